"""The execution page: status explanation, timeline, logs, output, children and costs."""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from flowfabric.client.runs import ENDED
from flowfabric.contracts.children import ChildrenPage, ListChildrenArgs
from flowfabric.contracts.cursors import BEGINNING
from flowfabric.contracts.events import (
    AnyEvent,
    CompletionEvent,
    LeaseEvent,
    ListEventsArgs,
    SignalEvent,
    TagEvent,
)
from flowfabric.contracts.executions import CancelExecutionArgs
from flowfabric.contracts.explaining import ExplainExecutionArgs
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.history import ListAttemptsArgs
from flowfabric.contracts.journal import ListStepsArgs, ReadJournalArgs
from flowfabric.contracts.notes import ReadNotesArgs
from flowfabric.contracts.questions import ListQuestionsArgs
from flowfabric.contracts.reads import (
    DescribeExecutionArgs,
    ListExecutionsResult,
    ListExecutionSummariesArgs,
    ReadExecutionContextArgs,
)
from flowfabric.contracts.runs import ReadRunArgs, RunView
from flowfabric.contracts.spending import ReadCostArgs
from flowfabric.contracts.states import PublicState
from flowfabric.server.ui.formats import look
from flowfabric.server.ui.history import read_logs
from flowfabric.server.ui.inbox import form_of
from flowfabric.server.ui.lanes import NEEDS_OPERATOR
from flowfabric.server.ui.live import FRAMES_AT_ONCE, is_renewal, output_text, read_frames
from flowfabric.server.ui.replay import has_unfit_input
from flowfabric.server.ui.request import FlashMessage, PageRequest
from flowfabric.server.ui.routing import Context, Dialog, action, page
from flowfabric.server.ui.signals import sendable_signals
from flowfabric.server.ui.timeline import Bar, timeline

STEPS_SHOWN: Final = 100
EVENTS_READ: Final = 500
"""How many events the execution page reads.

The number is high because most events are lease renewals, which the page does not show.
"""
ATTEMPTS_SHOWN: Final = 20
RECORDS_SHOWN: Final = 30
CHILDREN_SHOWN: Final = 50
FAILED_CHILDREN_SHOWN: Final = 20
SUBTREES_SHOWN: Final = 10
"""How many descendants the execution page expands to list their first few children.

For the other descendants, the page shows only the number of children.
"""
OUTPUT_CHARS_MAX: Final = 100_000
OUTPUT_READS_MAX: Final = 30


async def _progress(request: PageRequest) -> object:
    """Read the parts of the execution page that can change without an event being logged.

    These are the execution's children and logs and, while it is running, its progress. The page's live
    stream polls this function to detect changes.
    """
    execution_id = request.execution_id
    run = await request.read(ReadRunArgs(execution_id=execution_id))
    children = await request.read(ListChildrenArgs(execution_id=execution_id, limit=CHILDREN_SHOWN))
    always = children, await _failed_children(request, children), await read_logs(request, RECORDS_SHOWN)
    if run.public_state is not PublicState.ACTIVE:
        return run.public_state, always
    entries = len(await _journal_times(request))
    return run, always, entries, await request.read(ReadNotesArgs(execution_id=execution_id))


@page(
    "executions/{execution_id}",
    "execution",
    "describe_execution",
    probe=_progress,
    query=("attempt", "cursor", "events", "frame", "level", "steps"),
)
async def execution(request: PageRequest) -> Context:
    """Show one execution."""
    execution_id = request.execution_id
    snapshot = await request.read(DescribeExecutionArgs(execution_id=execution_id))
    run = await request.read(ReadRunArgs(execution_id=execution_id))
    explanation = await request.read(ExplainExecutionArgs(execution_id=execution_id))
    events = await request.read(
        ListEventsArgs(execution_id=execution_id, cursor=request.query("events"), limit=EVENTS_READ)
    )
    attempt = request.query_number("attempt", run.current_attempt_index)
    output, last_frame, has_more = await _output(request, attempt)
    is_over, tree = run.public_state in ENDED, await _tree(request)
    return {
        "snapshot": snapshot,
        "run": run,
        "is_over": is_over,
        "explanation": explanation,
        "needs_operator": explanation.code in NEEDS_OPERATOR,
        "has_unfit_input": has_unfit_input(explanation),
        "questions": (await request.read(ListQuestionsArgs(execution_id=execution_id))).questions,
        "form_of": form_of,
        "signals": {} if is_over else await sendable_signals(request),
        "input": (await request.read(ReadExecutionContextArgs(execution_id=execution_id))).input_payload,
        "notes": (await request.read(ReadNotesArgs(execution_id=execution_id))).document,
        "cost": await request.read(ReadCostArgs(execution_id=execution_id)),
        "tree": tree,
        "failed_children": await _failed_children(request, tree[execution_id]),
        "events": [
            (event.at_ms, *_describe_event(event)) for event in events.events if not is_renewal(event)
        ],
        "later_events": events.next_cursor,
        "output": output,
        "output_attempt": attempt,
        "later_output": last_frame if has_more else None,
        "live": None
        if is_over
        else {"attempt": attempt, "frame": last_frame, "level": request.query("level")},
        **await read_logs(request, RECORDS_SHOWN),
        **await _history(request, run, snapshot.created_at),
    }


async def _history(request: PageRequest, run: RunView, created_at: int) -> Context:
    """Build the template context for the timeline of an execution's latest steps.

    If the ``steps`` query parameter is given, the timeline ends at that position in the journal instead.
    """
    # Most of a long journal is not shown, so the entries before the first one shown are only counted.
    times = await _journal_times(request)
    earlier = times[: max(0, request.query_number("steps", len(times)) - STEPS_SHOWN)]
    since = earlier[-1] if earlier else 0
    entries = (await request.read(ReadJournalArgs(execution_id=run.execution_id, since=since))).entries
    skipped = bisect_left(earlier, since)
    end = request.query_number("steps", skipped + len(entries))
    start = max(skipped, end - STEPS_SHOWN)
    omitted = run.total_attempt_count - ATTEMPTS_SHOWN
    listed = await request.read(
        ListAttemptsArgs(execution_id=run.execution_id, cursor=omitted - 1 if omitted > 0 else None)
    )
    current = None
    if run.public_state not in ENDED and end >= skipped + len(entries):
        word, _, tone = look(run.public_state)
        is_wait = run.public_state is not PublicState.ACTIVE
        current = Bar(key="now", name=word, start=created_at, end=request.now, tone=tone, is_wait=is_wait)
    failed = [
        attempt
        for attempt in listed.attempts[-1:]
        if attempt.failure_reason and attempt.generation == run.generation
    ]
    return {
        "timeline": timeline(
            entries[start - skipped : end - skipped],
            listed.attempts,
            run.completed_at or request.now,
            current,
            run.running_steps,
        ),
        "earlier_steps": start,
        "retried": failed[0] if failed and current else None,
    }


async def _journal_times(request: PageRequest) -> list[int]:
    """Return the time of each journal entry, in order, without loading the entries."""
    times, cursor = list[int](), None
    while True:
        listed = await request.read(ListStepsArgs(execution_id=request.execution_id, cursor=cursor))
        times += (step.recorded_at for step in listed.steps)
        if (cursor := listed.next_cursor) is None:
            return times


async def _output(request: PageRequest, attempt: int) -> tuple[str, str, bool]:
    """Return an attempt's output text, the id of the last frame read, and whether more output may follow.

    The output starts after the frame that the ``frame`` query parameter names, if it is given.
    """
    text, after = "", request.query("frame") or BEGINNING.value
    for _ in range(OUTPUT_READS_MAX):
        frames = await read_frames(request, attempt, after)
        text, after = text + output_text(frames), frames[-1].id if frames else after
        if len(frames) < FRAMES_AT_ONCE:
            return text, after, False
        if len(text) > OUTPUT_CHARS_MAX:
            break
    return text, after, True


async def _tree(request: PageRequest) -> dict[str, ChildrenPage]:
    """Return the execution's tree of descendants, as a page of children for each parent id.

    The tree has one page of the execution's own children, and the first few children of its nearest
    descendants.
    """
    pending = [
        ListChildrenArgs(
            execution_id=request.execution_id, after=request.query("cursor"), limit=CHILDREN_SHOWN
        )
    ]
    tree: dict[str, ChildrenPage] = {}
    while pending and len(tree) <= SUBTREES_SHOWN:
        command = pending.pop(0)
        children_page = tree[command.execution_id] = await request.read(command)
        pending += [
            ListChildrenArgs(execution_id=child.execution_id, limit=5)
            for child in children_page.children
            if child.child_count
        ]
    return tree


async def _failed_children(request: PageRequest, family: ChildrenPage) -> dict[str, ListExecutionsResult]:
    """Return the latest failed and the latest expired children, by state. Empty lists are left out."""
    lists = {}
    for state in (PublicState.FAILED, PublicState.EXPIRED) if family.total else ():
        criteria = ExecutionFilter(parent_id=request.execution_id, state=state)
        listed = await request.read(
            ListExecutionSummariesArgs(filter=criteria, with_input=True, limit=FAILED_CHILDREN_SHOWN)
        )
        if listed.executions:
            lists[str(state)] = listed
    return lists


def _describe_event(event: AnyEvent) -> tuple[str, str]:
    match event:
        case CompletionEvent():
            return "ended", event.outcome
        case LeaseEvent():
            return f"lease {event.change}", (event.reason or "").replace("_", " ")
        case SignalEvent():
            return f"signal {event.signal_name}", event.source_identity
        case TagEvent():
            return f"tags {event.change}", ", ".join(event.changed)
        case _:
            details = (event.data.get(name) for name in ("actor", "reason"))
            return event.name.replace("_", " "), ": ".join(str(detail) for detail in details if detail)


@action("executions/{execution_id}/cancel", "cancel_execution")
async def cancel(request: PageRequest) -> Dialog:
    run = await request.read(ReadRunArgs(execution_id=request.execution_id))

    async def act(reason: str) -> FlashMessage:
        outcome = await request.execute(CancelExecutionArgs(execution_id=run.execution_id, reason=reason))
        return FlashMessage(
            f"{run.execution_kind} is {'cancelled' if outcome.public_state in ENDED else 'rolling back'}."
        )

    text = "The execution stops, and its children are cancelled too. You can replay it later."
    return Dialog(title=f"Cancel {run.execution_kind}?", text=text, button="Cancel the execution", act=act)
