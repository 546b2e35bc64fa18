"""The periods of work and waiting that a timeline draws."""

from collections.abc import Sequence
from enum import StrEnum
from itertools import pairwise
from typing import Final, NamedTuple

from flowfabric.contracts.states import AttemptLifecycle, TerminalOutcome
from flowfabric.contracts.steps import RunningStep
from flowfabric.core.journal.roles import RUN_FACTS, Role, role_of
from flowfabric.core.records import Attempt, ChildGroup, Execution, FailedSpan, JournalRecord, Waitpoint
lazy from flowfabric.server.ui.timeline.calls import Item
lazy from flowfabric.server.ui.timeline.story import Story

BOOKKEEPING: Final = RUN_FACTS | {
    Role.CHILD_END,
    Role.COMPENSATION,
    Role.NOTES,
    Role.RESERVATION,
    Role.TAGS,
    Role.USAGE,
    Role.WAITPOINT,
    Role.WAITPOINT_CLOSURE,
    Role.WINNERS,
}
"""The calls that have no row. They take no time, and the page shows their effects elsewhere."""
BANDS_MAX: Final = 100
"""The number of bands that a row of many calls can have: calls closer than this part of its length merge."""
FAILED_OUTCOMES: Final = (TerminalOutcome.FAILED, TerminalOutcome.EXPIRED)


class Activity(StrEnum):
    """What happened during a span. The values are classes in the style sheet."""

    WORK = "work"
    RUNNING = "running"
    FAILED = "failed"
    CHILD = "child"
    WAIT = "wait"
    AWAITED = "awaited"
    """A wait that is still open."""


class Span(NamedTuple):
    """A period in milliseconds of the store's clock."""

    start: int
    end: int
    activity: Activity


def spans_of(story: Story, items: Sequence[Item]) -> list[Span]:
    """Return the spans of some items. Entries that are not loaded become bands between their times."""
    spans = [span for item in items if item.source is not None for span in item_spans(story, item)]
    times = sorted(item.at for item in items if item.source is None)
    if not times or not spans:
        return spans
    activities = {span.activity for span in spans}
    activity = next((one for one in (Activity.WORK, Activity.CHILD) if one in activities), Activity.WAIT)
    gap_ms, start = max(1, (times[-1] - times[0]) // BANDS_MAX), times[0]
    for before, after in pairwise(times):
        if after - before > gap_ms:
            spans.append(Span(start, before, activity))
            start = after
    return [*spans, Span(start, times[-1], activity)]


def item_spans(story: Story, item: Item) -> list[Span]:
    """Return the spans of one loaded item."""
    match source := item.source:
        case JournalRecord():
            return _entry_spans(story, item, source)
        case FailedSpan():
            return [Span(source.started_at, source.ended_at, Activity.FAILED)]
        case RunningStep():
            return [Span(min(source.started_at, story.now), story.now, Activity.RUNNING)]
        case Waitpoint():
            since = source.wait.since if source.wait else source.activated_at or source.created_at
            end = max(since, min(source.closed_at or story.end, story.end))
            return [Span(since, end, Activity.AWAITED if is_awaited(story, source) else Activity.WAIT)]
    return []


def is_awaited(story: Story, waitpoint: Waitpoint) -> bool:
    """Return whether the execution still waits at a waitpoint."""
    return story.is_open and waitpoint.waitpoint_id in story.execution.open_waitpoint_ids


def _entry_spans(story: Story, item: Item, entry: JournalRecord) -> list[Span]:
    role, end = role_of(entry), entry.ended_at or entry.recorded_at
    start = min(entry.started_at or end, end)
    if role is Role.SLEEP:
        return [_pause(story, item, entry)]
    if role is Role.TRY:
        is_last = entry.failed_try is None or entry.failed_try.is_last
        return [Span(start, end, Activity.FAILED), *([] if is_last else [_pause(story, item, entry)])]
    if role in (Role.CHILDREN, Role.RESUBMISSION):
        group = story.groups.get(item.key)
        return [Span(end, end, Activity.CHILD)] if group is None else group_spans(story, group, end)
    if role is Role.FAILURE:
        # The children's own spans show their failure, at the time when it happened.
        return [] if item.call in story.groups else [Span(start, end, Activity.FAILED)]
    if role is Role.WAIT:
        return [Span(start, end, Activity.WAIT)]
    is_work = role not in BOOKKEEPING and (item.attachment is None or role is Role.STEP)
    return [Span(start, end, Activity.WORK)] if is_work else []


def _pause(story: Story, item: Item, entry: JournalRecord) -> Span:
    """Return a sleep, or the backoff after a try, up to its wake-up time or to whatever cut it short."""
    start, rollback = entry.ended_at or entry.recorded_at, story.execution.rollback
    ends = [entry.wake_at, story.cancelled.get(item.call), None if story.is_open else story.end]
    if rollback is not None and start <= rollback.requested_at:
        ends.append(rollback.requested_at)
    end = max(start, min((at for at in ends if at is not None), default=start))
    return (
        Span(start, max(start, story.now), Activity.AWAITED)
        if end > story.now
        else Span(start, end, Activity.WAIT)
    )


def group_spans(story: Story, group: ChildGroup, submitted_at: int) -> list[Span]:
    """Return the spans of a group of children, from their submission to their end."""
    last = story.children.get(group.child_id(group.size - 1))
    if group.size == 1 and last is not None:
        return child_spans(story, last)
    end = group.decided_at or (last and last.completed_at) or submitted_at
    if not group.is_decided:
        return [Span(submitted_at, story.end, Activity.RUNNING if story.is_open else Activity.CHILD)]
    return [
        Span(
            submitted_at, max(end, submitted_at), Activity.CHILD if group.failed is None else Activity.FAILED
        )
    ]


def child_spans(story: Story, child: Execution) -> list[Span]:
    """Return a child's wait for its first worker, and the time from then to its end."""
    end = child.completed_at or story.now
    activity = Activity.FAILED if child.outcome in FAILED_OUTCOMES else Activity.CHILD
    if child.started_at is None:
        return [Span(child.created_at, end, Activity.WAIT if child.completed_at else Activity.AWAITED)]
    if child.completed_at is None:
        activity = Activity.RUNNING if child.lease is not None else Activity.AWAITED
    return [Span(child.created_at, child.started_at, Activity.WAIT), Span(child.started_at, end, activity)]


def attempt_spans(story: Story) -> list[Span]:
    """Return an execution's attempts, and the waits before and between them."""
    spans, at = list[Span](), story.execution.created_at
    for attempt in story.attempts:
        if attempt.attempt_index == 0 or spans:
            spans.append(Span(min(at, attempt.started_at), attempt.started_at, Activity.WAIT))
        at = max(attempt.started_at, attempt.ended_at or story.end)
        is_running = attempt.ended_at is None and story.execution.lease is not None
        activity = (
            Activity.FAILED if has_failed(attempt) else Activity.RUNNING if is_running else Activity.WORK
        )
        spans.append(Span(attempt.started_at, at, activity))
    return [*spans, Span(at, story.end, Activity.WAIT)] if at < story.end or not spans else spans


def has_failed(attempt: Attempt) -> bool:
    """Return whether an attempt has failed or lost its worker."""
    return attempt.state in (AttemptLifecycle.ENDED_FAILURE, AttemptLifecycle.INTERRUPTED_RECLAIMED)
