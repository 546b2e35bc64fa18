"""The execution page: status explanation, timeline, logs, output, children and costs."""

from typing import Final

from flowfabric import errors
from flowfabric.client.runs import ENDED
from flowfabric.contracts.blocking import UnpauseExecutionArgs
from flowfabric.contracts.children import ChildrenPage, ListChildrenArgs
from flowfabric.contracts.cursors import BEGINNING
from flowfabric.contracts.explaining import ExplainExecutionArgs
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.history import ListAttemptsArgs
from flowfabric.contracts.journal import ReadJournalArgs
from flowfabric.contracts.limits import POSITION_MAX, SAFE_INTEGER_MAX
from flowfabric.contracts.notes import ReadNotesArgs
from flowfabric.contracts.questions import ListQuestionsArgs
from flowfabric.contracts.reads import (
    DescribeExecutionArgs,
    ListExecutionsResult,
    ListExecutionSummariesArgs,
    ReadExecutionContextArgs,
    ReadExecutionInfoArgs,
)
from flowfabric.contracts.runs import ReadRunArgs, RunView
from flowfabric.contracts.spending import ReadCostArgs
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.waivers import WaiveExecutionArgs
from flowfabric.core.awaited_runs import AwaitedEnd, awaited_ends
from flowfabric.core.explain.endings import reason_words
from flowfabric.core.payloads.celery_messages import ID_TAG, shown_notes, task_call
from flowfabric.core.previews import input_preview
from flowfabric.core.waiting_causes import NEEDS_OPERATOR, is_paced
from flowfabric.server.ui.held_back import shown_states
from flowfabric.server.ui.history import read_logs
from flowfabric.server.ui.inbox import form_of
from flowfabric.server.ui.live import FRAMES_AT_ONCE, output_text, read_frames
from flowfabric.server.ui.replay import has_unfit_input
from flowfabric.server.ui.request import FlashMessage, PageRequest
from flowfabric.server.ui.routing import Context, Dialog, action, page
from flowfabric.server.ui.run_events import read_events
from flowfabric.server.ui.signals import sendable_signals
from flowfabric.server.ui.tags import original_of, plain_tags
from flowfabric.server.ui.timeline.page import QUERY as TIMELINE_QUERY
from flowfabric.server.ui.timeline.page import read_timeline

RECORDS_SHOWN: Final = 30
CHILDREN_WATCHED: Final = 50
FAILED_CHILDREN_SHOWN: Final = 20
OUTPUT_CHARS_MAX: Final = 100_000
OUTPUT_READS_MAX: Final = 30


async def _progress(request: PageRequest) -> object:
    """Read the parts of the execution page that can change without an event being logged.

    These are the execution's explanation, journal, children and logs and, while it is running, its progress.
    The page's live stream polls this function to detect changes.
    """
    execution_id = request.execution_id
    run = await request.read(ReadRunArgs(execution_id=execution_id))
    if run.public_state in ENDED:
        return run.public_state
    children = await request.read(ListChildrenArgs(execution_id=execution_id, limit=CHILDREN_WATCHED))
    explanation = await request.read(ExplainExecutionArgs(execution_id=execution_id))
    always = (
        explanation.sentence,
        children,
        await _failed_children(request),
        await read_logs(request, RECORDS_SHOWN),
    )
    if run.public_state is not PublicState.ACTIVE:
        return run.public_state, always
    journal = await request.read(
        ReadJournalArgs(execution_id=execution_id, since=SAFE_INTEGER_MAX, with_total=True)
    )
    return run, always, journal.total, await request.read(ReadNotesArgs(execution_id=execution_id))


# ``steps`` and ``cursor`` are ignored. They are accepted so that older addresses keep working.
@page(
    "executions/{execution_id}",
    "execution",
    "describe_execution",
    probe=_progress,
    query=("attempt", "cursor", "events", "frame", "level", "steps", *TIMELINE_QUERY),
)
async def execution(request: PageRequest) -> Context:
    """Show one execution."""
    execution_id = request.execution_id
    snapshot = await request.read(DescribeExecutionArgs(execution_id=execution_id))
    run = await request.read(ReadRunArgs(execution_id=execution_id))
    explanation = await request.read(ExplainExecutionArgs(execution_id=execution_id))
    attempt = request.query_number("attempt", run.current_attempt_index)
    output, last_frame, has_more = await _output(request, attempt)
    is_over, failed_children = run.public_state in ENDED, await _failed_children(request)
    data = (await request.read(ReadExecutionContextArgs(execution_id=execution_id))).input_payload
    notes = (await request.read(ReadNotesArgs(execution_id=execution_id))).document
    return {
        "snapshot": snapshot,
        "run": run,
        "is_over": is_over,
        "explanation": explanation,
        "position_max": POSITION_MAX,
        "needs_operator": explanation.code in NEEDS_OPERATOR and not is_paced(explanation),
        "can_debug": ID_TAG not in snapshot.tags,  # A Celery task keeps no journal to follow.
        "shown": await shown_states(request, [run]),
        "has_unfit_input": has_unfit_input(explanation),
        "is_retrying": await _is_retrying(request, run),
        "failure": reason_words(run.failure_reason),
        "awaited": await _awaited(request, run),
        "questions": (await request.read(ListQuestionsArgs(execution_id=execution_id))).questions,
        "form_of": form_of,
        "signals": {} if is_over else await sendable_signals(request),
        "input": data,
        "input_preview": input_preview(data),
        "task_call": task_call(data),
        "notes": shown_notes(notes, snapshot.tags),
        "original_id": original_of(snapshot.tags),
        "tags": plain_tags(snapshot.tags),
        "cost": await request.read(ReadCostArgs(execution_id=execution_id)),
        "family": await _family(request),
        "failed_children": failed_children,
        "output": output,
        "output_attempt": attempt,
        "later_output": last_frame if has_more else None,
        "live": None
        if is_over
        else {"attempt": attempt, "frame": last_frame, "level": request.query("level")},
        **await read_logs(request, RECORDS_SHOWN),
        **await read_events(request),
        **await read_timeline(request, failed_children.values()),
    }


async def _awaited(request: PageRequest, run: RunView) -> list[tuple[AwaitedEnd, str | None]]:
    """Return the ends of the runs that made this one fail, each with its kind unless it was deleted."""
    ends = [end._replace(reason=reason_words(end.reason)) for end in awaited_ends(run.failure_reason)]
    infos = [await request.execute(ReadExecutionInfoArgs(execution_id=end.execution_id)) for end in ends]
    return [
        (end, None if info is None else info.execution_kind) for end, info in zip(ends, infos, strict=True)
    ]


async def _is_retrying(request: PageRequest, run: RunView) -> bool:
    """Return whether an open execution's latest attempt has failed."""
    if run.public_state in ENDED:
        return False
    cursor = run.total_attempt_count - 2
    listed = await request.read(
        ListAttemptsArgs(execution_id=run.execution_id, cursor=cursor if cursor >= 0 else None)
    )
    return any(last.failure_reason and last.generation == run.generation for last in listed.attempts[-1:])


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


async def _family(request: PageRequest) -> ChildrenPage:
    """Return the id of the execution's parent, and the number of its children."""
    return await request.read(ListChildrenArgs(execution_id=request.execution_id, limit=1))


async def _failed_children(request: PageRequest) -> dict[str, ListExecutionsResult]:
    """Return the latest failed and the latest expired children, by state. Empty lists are left out."""
    lists = {}
    for state in (PublicState.FAILED, PublicState.EXPIRED) if (await _family(request)).total else ():
        criteria = ExecutionFilter(parent_id=request.execution_id, state=state)
        listed = await request.read(
            ListExecutionSummariesArgs(filter=criteria, with_input=True, limit=FAILED_CHILDREN_SHOWN)
        )
        if listed.executions:
            lists[str(state)] = listed
    return lists


@action("executions/{execution_id}/unpause", "unpause_execution", needs_reason=False)
async def unpause(request: PageRequest) -> Dialog:
    run = await request.read(ReadRunArgs(execution_id=request.execution_id))

    async def act(_reason: str) -> FlashMessage:
        await request.execute(UnpauseExecutionArgs(execution_id=run.execution_id))
        return FlashMessage(f"{run.execution_kind} is no longer paused.")

    text = "A worker may start the run again. A delay that has not passed still applies."
    return Dialog(title=f"Unpause {run.execution_kind}?", text=text, button="Unpause", act=act)


@action("executions/{execution_id}/waive", "waive_execution")
async def waive(request: PageRequest) -> Dialog:
    run = await request.read(ReadRunArgs(execution_id=request.execution_id))
    flash = FlashMessage(f"{run.execution_kind} continues as with strict=False.")
    act = request.act(WaiveExecutionArgs(execution_id=run.execution_id), flash)
    check = WaiveExecutionArgs(execution_id=run.execution_id, dry_run=True)
    try:
        # The form's request id belongs to the waiver itself, so the dry run must not use it.
        preview = await request.engine.execute(check, namespace=request.namespace)
    except errors.ExecutionNotEligible as refusal:
        return Dialog(title="Nothing to waive", text=refusal.message, button="", act=act)
    text = f"The run continues as with strict=False from now on. Then: {preview.if_waived}."
    return Dialog(title=f"Waive strictness for {run.execution_kind}?", text=text, button="Waive", act=act)
