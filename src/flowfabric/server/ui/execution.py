"""One execution: why it is where it is, what happened, its output, its children and their costs."""

from __future__ import annotations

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
from flowfabric.contracts.executions import CancelExecutionArgs, ReplayExecutionArgs
from flowfabric.contracts.explaining import ExplainExecutionArgs
from flowfabric.contracts.history import ListAttemptsArgs
from flowfabric.contracts.journal import ReadJournalArgs
from flowfabric.contracts.notes import ReadNotesArgs
from flowfabric.contracts.questions import ListQuestionsArgs
from flowfabric.contracts.reads import DescribeExecutionArgs, ReadExecutionContextArgs
from flowfabric.contracts.runs import ReadRunArgs, RunView
from flowfabric.contracts.spending import ReadCostArgs
from flowfabric.contracts.states import PublicState
from flowfabric.server.ui.formats import look
from flowfabric.server.ui.inbox import fields_of
from flowfabric.server.ui.lanes import NEEDS_SOMEBODY
from flowfabric.server.ui.live import FRAMES_AT_ONCE, is_renewal, output_text, read_frames
from flowfabric.server.ui.request import Said, Visit
from flowfabric.server.ui.routing import JOURNAL, Context, Dialog, action, page
from flowfabric.server.ui.timeline import Bar, timeline

STEPS_SHOWN: Final = 100
EVENTS_READ: Final = 500
"""Most events of long work are renewals of its lease, which are not shown."""
ATTEMPTS_SHOWN: Final = 20
CHILDREN_SHOWN: Final = 50
SUBTREES_SHOWN: Final = 10
"""So many descendants show their first children too; the others say how many they have."""
OUTPUT_CHARS_MAX: Final = 100_000
OUTPUT_READS_MAX: Final = 30


async def _progress(visit: Visit) -> object:
    """What changes without an event of this execution: children, and progress, steps and notes as it runs."""
    execution_id = visit.execution_id
    run = await visit.read(ReadRunArgs(execution_id=execution_id))
    children = await visit.read(ListChildrenArgs(execution_id=execution_id, limit=CHILDREN_SHOWN))
    if run.public_state is not PublicState.ACTIVE:
        return run.public_state, children
    journal = await visit.read(ReadJournalArgs(execution_id=execution_id))
    return run, children, len(journal.entries), await visit.read(ReadNotesArgs(execution_id=execution_id))


@page(
    "executions/{execution_id}",
    "execution",
    "describe_execution",
    probe=_progress,
    query=("attempt", "cursor", "events", "frame", "steps"),
)
async def execution(visit: Visit) -> Context:
    """Read all about one execution."""
    execution_id = visit.execution_id
    snapshot = await visit.read(DescribeExecutionArgs(execution_id=execution_id))
    run = await visit.read(ReadRunArgs(execution_id=execution_id))
    why = await visit.read(ExplainExecutionArgs(execution_id=execution_id))
    events = await visit.read(
        ListEventsArgs(execution_id=execution_id, cursor=visit.query("events"), limit=EVENTS_READ)
    )
    attempt = visit.query_number("attempt", run.current_attempt_index)
    output, last_frame, has_more = await _output(visit, attempt)
    is_over = run.public_state in ENDED
    return {
        "snapshot": snapshot,
        "run": run,
        "is_over": is_over,
        "why": why,
        "needs_somebody": why.code in NEEDS_SOMEBODY,
        "questions": (await visit.read(ListQuestionsArgs(execution_id=execution_id))).questions,
        "fields_of": fields_of,
        "input": (await visit.read(ReadExecutionContextArgs(execution_id=execution_id))).input_payload,
        "notes": (await visit.read(ReadNotesArgs(execution_id=execution_id))).document,
        "cost": await visit.read(ReadCostArgs(execution_id=execution_id)),
        "tree": await _tree(visit),
        "events": [(event.at_ms, *_event_words(event)) for event in events.events if not is_renewal(event)],
        "later_events": events.next_cursor,
        "output": output,
        "output_attempt": attempt,
        "later_output": last_frame if has_more else None,
        "live": None if is_over else {"attempt": attempt, "frame": last_frame},
        **await _history(visit, run, snapshot.created_at),
    }


async def _history(visit: Visit, run: RunView, created_at: int) -> Context:
    """The timeline of the last steps, or of those before the position ``steps=``."""
    entries = (await visit.read(ReadJournalArgs(execution_id=run.execution_id))).entries
    end = visit.query_number("steps", len(entries))
    start = max(0, end - STEPS_SHOWN)
    left_out = run.total_attempt_count - ATTEMPTS_SHOWN
    listed = await visit.read(
        ListAttemptsArgs(execution_id=run.execution_id, cursor=left_out - 1 if left_out > 0 else None)
    )
    current = None
    if run.public_state not in ENDED and end >= len(entries):
        word, _, tone = look(run.public_state)
        is_wait = run.public_state is not PublicState.ACTIVE
        current = Bar(key="now", name=word, start=created_at, end=visit.now, tone=tone, is_wait=is_wait)
    failed = [one for one in listed.attempts[-1:] if one.failure_reason and one.generation == run.generation]
    return {
        "timeline": timeline(entries[start:end], listed.attempts, run.completed_at or visit.now, current),
        "earlier_steps": start,
        "retried": failed[0] if failed and current else None,
    }


async def _output(visit: Visit, attempt: int) -> tuple[str, str, bool]:
    """The output of an attempt behind ``frame=``, the id of its last frame, and whether more may follow."""
    text, after = "", visit.query("frame") or BEGINNING.value
    for _ in range(OUTPUT_READS_MAX):
        frames = await read_frames(visit, attempt, after)
        text, after = text + output_text(frames), frames[-1].id if frames else after
        if len(frames) < FRAMES_AT_ONCE:
            return text, after, False
        if len(text) > OUTPUT_CHARS_MAX:
            break
    return text, after, True


async def _tree(visit: Visit) -> dict[str, ChildrenPage]:
    """A page of the children, and the first children of the nearest descendants, by their parents' ids."""
    asked = [
        ListChildrenArgs(execution_id=visit.execution_id, after=visit.query("cursor"), limit=CHILDREN_SHOWN)
    ]
    tree: dict[str, ChildrenPage] = {}
    while asked and len(tree) <= SUBTREES_SHOWN:
        command = asked.pop(0)
        found = tree[command.execution_id] = await visit.read(command)
        asked += [
            ListChildrenArgs(execution_id=one.execution_id, limit=5)
            for one in found.children
            if one.child_count
        ]
    return tree


def _event_words(event: AnyEvent) -> tuple[str, str]:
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
            said = (event.data.get(name) for name in ("actor", "reason"))
            return event.name.replace("_", " "), ": ".join(str(words) for words in said if words)


@action("executions/{execution_id}/replay", "replay_execution", fields=JOURNAL)
async def replay(visit: Visit) -> Dialog:
    """Run an execution again."""
    run = await visit.read(ReadRunArgs(execution_id=visit.execution_id))
    keep_journal = visit.form.get("journal") == "keep"
    command = ReplayExecutionArgs(execution_id=run.execution_id, keep_journal=keep_journal)
    act = visit.act(command, Said(f"{run.execution_kind} will run again."))
    return Dialog(title=f"Replay {run.execution_kind}?", button="Replay", act=act, template="replay_dialog")


@action("executions/{execution_id}/cancel", "cancel_execution")
async def cancel(visit: Visit) -> Dialog:
    """Cancel an execution."""
    run = await visit.read(ReadRunArgs(execution_id=visit.execution_id))

    async def act(reason: str) -> Said:
        done = await visit.execute(CancelExecutionArgs(execution_id=run.execution_id, reason=reason))
        return Said(
            f"{run.execution_kind} is {'cancelled' if done.public_state in ENDED else 'rolling back'}."
        )

    text = "The execution stops, and its children are cancelled too. You can replay it later."
    return Dialog(title=f"Cancel {run.execution_kind}?", text=text, button="Cancel the execution", act=act)
