"""The choices of a replay dialog. The engine's replay rule decides which of them are offered."""

import asyncio
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.bulk import BulkRefusal
from flowfabric.contracts.executions import ExecutionReplayed, ReplayExecutionArgs
from flowfabric.core.payloads.celery_messages import is_celery_run
from flowfabric.core.rules.replays import is_undone
from flowfabric.engine.operations.bulk import refusals_among
from flowfabric.engine.operations.lists import load_executions
from flowfabric.engine.queries import Queries
from flowfabric.server.ui.request import PageRequest
from flowfabric.server.ui.routing import JOURNAL, Dialog

CHECKED_MAX: Final = 100
"""The number of runs for which a dialog tries each choice. With more runs, it offers every choice."""


def keep_journal_of(choice: str | None) -> bool | None:
    """Return ``keep_journal`` for a value of the form field ``journal``."""
    return {"keep": True, "trust": True, "clear": False}.get(choice or "")


class ReplayChoices(NamedTuple):
    """The offered values of the form field ``journal``, and their refusals among the checked runs."""

    offered: list[str]
    """Empty for Celery tasks, which have no journal."""
    refusals: dict[str, list[BulkRefusal]]
    checked: int
    is_complete: bool
    """Whether all the runs of the replay were checked."""
    unfinished_rollbacks: int
    """The number of runs for which keeping the journal continues a rollback instead of the handler."""
    needs_other_lock: bool
    """Whether ``keep`` is refused unless the lock is changed."""
    by_rule: str | None
    """The ``journal`` value that equals ``keep_journal=None``, or None if all checked runs refuse that."""

    @property
    def default(self) -> str | None:
        """The preselected choice, or None if the operator must choose."""
        return self.by_rule if self.by_rule in self.offered else None


async def with_replay_choices(
    request: PageRequest,
    dialog: Dialog,
    ids: Sequence[str],
    *,
    is_complete: bool = True,
    is_held: bool = False,
    may_change_lock: bool = False,
) -> Dialog:
    """Add the choices for replaying these runs with their stored inputs to a dialog.

    If every choice would be refused, the dialog says why and has no button. It keeps its ``act``, so a form
    that is sent twice still reports its first outcome. ``may_change_lock`` says that the dialog can give a
    completed run another lock, to which its state has not been applied yet.
    """
    ids, is_complete = ids[:CHECKED_MAX], is_complete and 0 < len(ids) <= CHECKED_MAX
    results = {choice: await _rehearse(request, ids, choice) for choice in JOURNAL["journal"]}
    refusals = {choice: _refusals(results[choice]) for choice in results}
    offered = [choice for choice, refused in refusals.items() if not is_complete or len(refused) < len(ids)]
    if not offered:
        # Give the reason against the choice that has the fewest conditions.
        text = refusals["trust" if is_held else "clear"][0].message
        return replace(dialog, title="Nothing to replay", text=text, button="", template="dialog")
    kept = {one.keeps_journal for one in results["default"].values() if isinstance(one, ExecutionReplayed)}
    by_rule: str | None = "default"
    if is_complete and len(kept) <= 1:
        by_rule = None if not kept else "keep" if kept.pop() else "clear"
        offered = [choice for choice in offered if choice != "default"]
    needs_other_lock = may_change_lock and "trust" in offered and "keep" not in offered
    if needs_other_lock:
        offered.insert(0, "keep")
    runs = await load_executions(request.engine, ids, request.namespace)
    # The runs of one handler or of one group of failures are alike, even those that were not checked.
    is_uniform = is_complete or request.query("kind") or request.query("why")
    if runs and is_uniform and all(map(is_celery_run, runs)):
        offered, needs_other_lock = [], False
    rollbacks = sum(run.rollback is not None and not is_undone(run) for run in runs)
    choices = ReplayChoices(offered, refusals, len(ids), is_complete, rollbacks, needs_other_lock, by_rule)
    return replace(dialog, context={**dialog.context, "replay": choices})


async def _rehearse(request: PageRequest, ids: Sequence[str], choice: str) -> dict[str, Any]:
    """Run the replay rule as a query, which commits nothing, and return each run's outcome or error."""
    engine = request.engine
    queries, envelope = Queries(engine.store, engine.cache), engine.envelope(None, request.namespace, "")
    replays = (
        ReplayExecutionArgs(
            execution_id=one, keep_journal=keep_journal_of(choice), trust_journal=choice == "trust"
        )
        for one in ids
    )
    results = await asyncio.gather(*(queries.submit(replay, envelope) for replay in replays))
    return dict(zip(ids, results, strict=True))


def _refusals(results: dict[str, Any]) -> list[BulkRefusal]:
    refusals = refusals_among(results)
    # Among several runs, the upstream member that a join lacks may be replayed first.
    return [one for one in refusals if len(results) == 1 or one.code != errors.DepsNotSatisfied.code]
