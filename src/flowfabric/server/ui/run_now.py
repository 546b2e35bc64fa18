"""The actions that end the delay of one execution, or of all that match a filter."""

from __future__ import annotations

from contextlib import aclosing
from typing import Final

from msgspec.structs import replace

from flowfabric.client.each_run import RunNowRequest, run_all_now, waiting_runs
from flowfabric.contracts.counts import CappedCount
from flowfabric.contracts.failing import RunNowArgs
from flowfabric.contracts.reads import ExecutionSummary
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.server.ui.bulk import paged_message
from flowfabric.server.ui.executions import FILTERS, filter_of, filter_query
from flowfabric.server.ui.formats import number
from flowfabric.server.ui.request import FlashMessage, PageRequest
from flowfabric.server.ui.routing import Dialog, action

SKIP_SLEEP: Final = {"skip_sleep": ("yes",)}
PAGES_COUNTED: Final = 8
EXAMPLES: Final = 3
_EFFECT: Final = "No try is added, and a pause, a lock, a quota or a budget still applies."


@action("executions/{execution_id}/run-now", "run_now", fields=SKIP_SLEEP)
async def run_one_now(request: PageRequest) -> Dialog:
    """End the delay of one execution."""
    run = await request.read(ReadRunArgs(execution_id=request.execution_id))
    kind, skip_sleep = run.execution_kind, "skip_sleep" in request.form
    unchanged = (
        f"{kind} waits for no start{', try or sleep' if skip_sleep else ' and no try'}. Nothing has changed."
    )
    return Dialog(
        title=f"Run {kind} now?",
        text=f"The delay before its start or its next try ends. {_EFFECT}",
        button="Run now",
        act=request.act(
            RunNowArgs(execution_id=run.execution_id, skip_sleep=skip_sleep),
            lambda result: FlashMessage(f"The delay of {kind} has ended." if result.changed else unchanged),
        ),
        template="run_now_dialog",
        context={"may_skip_sleep": True, "filters": {}, "examples": (), "count": CappedCount(count=1)},
    )


@action("run-now", "run_now", query=(*FILTERS, "as_of"), fields=SKIP_SLEEP)
async def run_matching_now(request: PageRequest) -> Dialog:
    """End the delays of the executions that match the filter and existed when the dialog was opened."""
    wanted = RunNowRequest(filter=filter_of(request), as_of=request.query_number("as_of", request.now))
    count, examples = await _preview(request, wanted)

    async def act(reason: str) -> FlashMessage:
        options = {"skip_sleep": "skip_sleep" in request.form, "reason": reason}
        progress = await run_all_now(request, replace(wanted, **options))
        return paged_message(f"Ended the delay of {number(progress.done, 'run')}", progress)

    if count.exact and not count.count:
        text = "No matching run is waiting. Go back to see the current list."
        return Dialog(title="Nothing to run now", text=text, button="", act=act)
    return Dialog(
        title=f"Run {number(count, 'run')} now?",
        text=f"The delay before the start or the next try of each ends. {_EFFECT}",
        button="Run now",
        act=act,
        template="run_now_dialog",
        context={
            "may_skip_sleep": wanted.filter.kind is not None and not wanted.filter.failing,
            "filters": filter_query(request),
            "examples": examples,
            "count": count,
            "target": request.here(as_of=wanted.as_of),
        },
    )


async def _preview(request: PageRequest, wanted: RunNowRequest) -> tuple[CappedCount, list[ExecutionSummary]]:
    count, pages, examples = 0, 0, list[ExecutionSummary]()
    async with aclosing(waiting_runs(request, wanted)) as listed:
        async for rows in listed:
            if pages == PAGES_COUNTED:
                return CappedCount(count=count, exact=False), examples
            count, pages, examples = count + len(rows), pages + 1, [*examples, *rows][:EXAMPLES]
    return CappedCount(count=count), examples
