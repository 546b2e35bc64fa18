"""The ``run-now`` subcommand."""

from argparse import Namespace

from msgspec.structs import replace

from flowfabric.cli.confirmation import counted, is_confirmed
from flowfabric.cli.exits import OK, REFUSED
from flowfabric.cli.output import print_note, print_result, printable, progress_line
from flowfabric.cli.session import open_engine, run
from flowfabric.cli.unknown_names import warn_of_unmatched
from flowfabric.cli.verbs.executions import execute_each, print_refusals, require_ids_or_filter
from flowfabric.cli.verbs.lists import filter_of, shown_filter
from flowfabric.client.each_run import Progress, RunNowRequest, run_all_now, waiting_runs
from flowfabric.contracts.bulk import shown_ids
from flowfabric.contracts.failing import RunNowArgs
from flowfabric.contracts.filters import ExecutionFilter


def run_now(arguments: Namespace) -> int:
    """Run ``flowfabric run-now``. With a filter, count the runs and ask first."""
    ids, selection = arguments.execution_ids, filter_of(arguments)
    require_ids_or_filter(arguments, selection)
    if ids:
        options = {"skip_sleep": arguments.skip_sleep, "reason": arguments.reason}
        return run(execute_each(arguments, [RunNowArgs(execution_id=one, **options) for one in ids]))
    request, count = run(_count(arguments, selection))
    summary = printable(
        f"{counted(count) if count else 'No run'} waiting. "
        f"Filter: {shown_filter(request.filter)}, in the namespace {arguments.namespace}."
    )
    question = f"End their delays{' and sleeps' if request.skip_sleep else ''}?"
    if arguments.yes or not count:
        print_note(summary)
    elif not is_confirmed(summary, question):
        return REFUSED
    progress = run(_act(arguments, request, count)) if count else Progress()
    print_result(arguments, {"count": progress.done}, f"ended the delay of {counted(progress.done)}")
    if progress.paused:
        print_note(f"Still paused: {counted(progress.paused)}. To let them start, use 'flowfabric unpause'.")
    if progress.without_delay and not request.skip_sleep:
        print_note("The others wait for no start and no try. To end sleeps too, add --skip-sleep.")
    print_refusals(progress.refusals)
    return REFUSED if progress.refused else OK


async def _count(arguments: Namespace, selection: ExecutionFilter) -> tuple[RunNowRequest, int]:
    async with open_engine(arguments) as engine:
        now = await engine.now()
        request = RunNowRequest(
            filter=selection.at(now), as_of=now, skip_sleep=arguments.skip_sleep, reason=arguments.reason
        )
        ids = [row.execution_id async for rows in waiting_runs(engine, request) for row in rows]
        if not ids:
            await warn_of_unmatched(engine, arguments.namespace, selection)
    return replace(request, only_ids=shown_ids(ids)), len(ids)


async def _act(arguments: Namespace, request: RunNowRequest, count: int) -> Progress:
    async with open_engine(arguments) as engine:
        with progress_line() as show:
            return await run_all_now(engine, request, lambda sofar: show(f"ended {sofar.done} of {count}"))
