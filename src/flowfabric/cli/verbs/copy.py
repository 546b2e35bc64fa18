"""The ``copy`` subcommand, which copies a store."""

from argparse import Namespace

from flowfabric.cli.exits import UsageError, invalid_as_usage
from flowfabric.cli.output import end_progress, print_note, print_progress, print_result
from flowfabric.cli.session import password_of
from flowfabric.copying.procedure import Side, copy_store, lift_fence
from flowfabric.stores.copy import Role


async def copy(arguments: Namespace) -> int:
    """Run ``flowfabric copy``."""
    if arguments.lift_fence == (arguments.target_url is not None):
        raise UsageError("Give either the URL of the target, or --lift-fence for the store in FF_URL.")
    with invalid_as_usage():
        source = Side(arguments.url, "source", password_of(arguments))
        target = None if arguments.lift_fence else Side(arguments.target_url, "target")
    if target is None:
        return await _lift(arguments, source)
    progress = _Progress()
    try:
        copied = await copy_store(source, target, progress.show)
    finally:
        progress.end()
    counts = (
        ""
        if copied.runs is None
        else f" (runs: {copied.runs:,}, records: {copied.records:,}, events: {copied.events:,})"
    )
    return print_result(
        arguments,
        copied,
        f"{copied.source} was copied to {copied.target}{counts}",
        note="The source is fenced. Start all processes with the target's URL.",
    )


async def _lift(arguments: Namespace, store: Side) -> int:
    fence = await lift_fence(store)
    result = {"store": store.label, "lifted": fence is not None}
    if fence is None:
        return print_result(arguments, result, f"{store.label} has no fence")
    note = f"Let no process use {fence.other}, or runs execute twice." if fence.role is Role.SOURCE else ""
    return print_result(arguments, result, f"{store.label} is open again", note=note)


class _Progress:
    """Prints a line for each activity, and on a terminal a count below it."""

    def __init__(self) -> None:
        self._activity = ""
        self._is_counting = False

    def show(self, activity: str, count: int) -> None:
        if activity != self._activity:
            self.end()
            self._activity = activity
            print_note(activity)
        if count:
            self._is_counting = True
            print_progress(f"  {count:,}")

    def end(self) -> None:
        if self._is_counting:
            self._is_counting = False
            end_progress()
