"""The actions that end the delay of one execution, or of all that match a filter."""

from contextlib import aclosing
from typing import Final

from msgspec.structs import replace

from flowfabric.client.each_run import RunNowRequest, run_all_now, waiting_runs
from flowfabric.contracts.bulk import shown_ids
from flowfabric.contracts.counts import CappedCount
from flowfabric.contracts.failing import RunNowArgs, RunNowResult
from flowfabric.contracts.reads import ExecutionSummary
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.server.ui.bulk import SHOWN, paged_message, sent_ids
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

    def outcome(result: RunNowResult) -> FlashMessage:
        text = f"The delay of {kind} has ended." if result.changed else unchanged
        return FlashMessage(
            f"{kind} is paused, and starts only once you unpause it. {text}" if result.paused else text
        )

    return Dialog(
        title=f"Run {kind} now?",
        text=f"The delay before its start or its next try ends. {_EFFECT}",
        button="Run now",
        act=request.act(
            RunNowArgs(execution_id=run.execution_id, skip_sleep=skip_sleep),
            outcome,
        ),
        template="run_now_dialog",
        context={
            "may_skip_sleep": True,
            "filters": {},
            "examples": (),
            "count": CappedCount(count=1),
            "paused": 0,
        },
    )


@action("run-now", "run_now", query=(*FILTERS, "as_of"), fields={**SKIP_SLEEP, **SHOWN})
async def run_matching_now(request: PageRequest) -> Dialog:
    """End the delays of the executions that already matched the filter when the dialog was opened."""
    as_of = request.query_number("as_of", request.now)
    wanted = RunNowRequest(filter=filter_of(request), as_of=as_of, only_ids=sent_ids(request))
    rows, is_exact = await _preview(request, wanted)
    count, paused = CappedCount(count=len(rows), exact=is_exact), sum(row.paused for row in rows)
    may_skip_sleep = wanted.filter.kind is not None and not wanted.filter.failing

    async def act(reason: str) -> FlashMessage:
        skip_sleep = "skip_sleep" in request.form
        progress = await run_all_now(request, replace(wanted, skip_sleep=skip_sleep, reason=reason))
        parts = [paged_message(f"Ended the delay of {number(progress.done, 'run')}", progress).text]
        if progress.paused:
            parts.append(f"{number(progress.paused, 'run')} will not start until unpaused.")
        if progress.without_delay:
            sleeps = "" if skip_sleep or wanted.filter.failing else ", or asleep"
            parts.append(f"{number(progress.without_delay, 'run')} had no delay to end: already due{sleeps}.")
            if sleeps:
                first = "" if may_skip_sleep else "filter by a handler and "
                parts.append(f"To end sleeps, {first}tick “End current sleeps too”.")
        return FlashMessage(" ".join(parts))

    if count.exact and not count.count:
        text = "No matching run is waiting. Go back to see the current list."
        return Dialog(title="Nothing to run now", text=text, button="", act=act)
    title, button = f"Run {number(count, 'run')} now?", "Run now"
    text = f"The delay before the start or the next try of each ends. {_EFFECT}"
    if count.exact and paused == count.count:
        title, text, button = "Nothing to run now", "All matching runs are paused. Unpause them first.", ""
    return Dialog(
        title=title,
        text=text,
        button=button,
        act=act,
        template="run_now_dialog",
        context={
            "may_skip_sleep": may_skip_sleep,
            "paused": paused,
            "filters": filter_query(request),
            "examples": rows[:EXAMPLES],
            "shown_ids": wanted.only_ids
            or shown_ids([row.execution_id for row in rows], is_complete=is_exact),
            "count": count,
            "target": request.here(as_of=wanted.as_of),
        },
    )


async def _preview(request: PageRequest, wanted: RunNowRequest) -> tuple[list[ExecutionSummary], bool]:
    """Return the first matching runs, and whether there are no others."""
    found, pages = list[ExecutionSummary](), 0
    async with aclosing(waiting_runs(request, wanted)) as listed:
        async for rows in listed:
            if pages == PAGES_COUNTED:
                return found, False
            found += rows
            pages += 1
    return found, True
