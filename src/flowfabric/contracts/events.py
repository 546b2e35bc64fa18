"""Event feeds, which return events in commit order starting from a cursor.

A cursor is an opaque position in one store's event log. The empty cursor means "from now on", and ``start``
means the oldest retained event. A consumer that saves the cursor of the last event it processed, and
resumes from that cursor, receives every event at least once.
"""

from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.bulk import BulkState
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.ids import (
    Amount,
    AttemptId,
    AttemptIndex,
    ExecutionId,
    FlowId,
    LeaseEpoch,
    LeaseId,
    Name,
    TimestampMs,
)
from flowfabric.contracts.limits import (
    EVENT_CURSOR_CHARS_MAX,
    PAGE_ROWS_MAX,
    TAG_VALUE_CHARS_MAX,
    TAIL_BLOCK_MS_MAX,
)
from flowfabric.contracts.states import TerminalOutcome
from flowfabric.contracts.words import Word

FROM_NOW: Final = ""
FROM_START: Final = "start"

_PAGE: Final = 100

EventCursor: TypeAlias = Annotated[str, Meta(max_length=EVENT_CURSOR_CHARS_MAX)]
EventsLimit: TypeAlias = Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)]
Tag: TypeAlias = tuple[
    Annotated[str, Meta(min_length=1, max_length=256)], Annotated[str, Meta(max_length=TAG_VALUE_CHARS_MAX)]
]


class Family(Word):
    """The feed an event belongs to."""

    EXECUTION = "execution"
    LEASE = "lease"
    SIGNAL = "signal"
    COMPLETION = "completion"
    OPERATOR = "operator"
    TAG = "tag"
    BUDGET = "budget"


class LeaseChange(Word):
    """The change that a lease event reports."""

    ACQUIRED = "acquired"
    RENEWED = "renewed"
    EXPIRED = "expired"
    REVOKED = "revoked"
    RECLAIMED = "reclaimed"
    RELEASED = "released"


class SignalResult(Word):
    """The effect of a signal. Duplicate signals have no effect and produce no event."""

    SATISFIED = "satisfied"
    """The signal satisfied the resume condition and ended the wait."""
    APPENDED = "appended"
    """The signal counts towards the resume condition, which needs more signals."""
    BUFFERED = "buffered"
    """The signal was buffered for a wait that has not started yet."""
    IGNORED = "ignored"
    """The signal does not match the resume condition."""


class TagChange(Word):
    """Whether tags were attached or cleared. Tags are cleared when retention deletes their run."""

    ATTACHED = "attached"
    CLEARED = "cleared"


class FeedEvent(Value):
    """Base class with the fields common to all feed events."""

    cursor: EventCursor
    """The cursor to pass in order to continue reading after this event."""
    at_ms: TimestampMs
    namespace: str
    """The event's namespace. Empty for an operator action that affects all namespaces."""
    execution_id: str
    """The execution's id. Empty if the event concerns several executions, such as a whole flow."""
    flow_id: str | None = None
    tags: dict[str, str] = msgspec.field(default_factory=dict)
    """The execution's tags at the time of the event."""


class CompletionEvent(FeedEvent, tag="Completion"):
    """An event that reports the end of a run.

    If the run is replayed, a second completion event is emitted when it ends again.
    """

    outcome: TerminalOutcome
    generation: Amount
    failure_reason: str | None = None
    failure_category: str | None = None


class LeaseEvent(FeedEvent, tag="Lease"):
    """A lease was acquired, renewed, released, revoked or reclaimed, or it expired."""

    change: LeaseChange
    lease_id: LeaseId
    lease_epoch: LeaseEpoch
    attempt_id: AttemptId
    attempt_index: AttemptIndex
    worker_id: str
    worker_instance_id: str
    expires_at: TimestampMs | None = None
    """The new expiry time, set when a lease is renewed."""
    reason: str | None = None
    previous_epoch: LeaseEpoch | None = None
    """The epoch of the previous lease.

    This field and ``previous_worker_instance_id`` are set when another worker reclaims the execution.
    """
    previous_worker_instance_id: str | None = None


class SignalEvent(FeedEvent, tag="Signal"):
    """A signal was received."""

    signal_id: str
    signal_name: str
    waitpoint_id: str
    source_identity: str
    sequence: Amount
    effect: SignalResult


class TagEvent(FeedEvent, tag="Tag"):
    """Tags were set on a run, or cleared because retention has deleted the run."""

    change: TagChange
    changed: dict[str, str]


class HistoryEvent(FeedEvent, tag="History"):
    """A generic event about a run, a flow or an operator action, identified by ``name``."""

    family: Family
    name: str
    data: dict[str, str | int | None] = msgspec.field(default_factory=dict)


AnyEvent: TypeAlias = CompletionEvent | LeaseEvent | SignalEvent | TagEvent | HistoryEvent


_FAMILY_OF: Final[dict[type[FeedEvent], Family]] = {
    CompletionEvent: Family.COMPLETION,
    LeaseEvent: Family.LEASE,
    SignalEvent: Family.SIGNAL,
    TagEvent: Family.TAG,
}


def family_of(event: AnyEvent) -> Family:
    """Return the feed that an event belongs to."""
    return event.family if isinstance(event, HistoryEvent) else _FAMILY_OF[type(event)]


class EventsPage(Outcome, tag="Events"):
    """A page of events in commit order. ``next_cursor`` advances even if no event matched."""

    events: tuple[AnyEvent, ...]
    next_cursor: EventCursor


class TailEventsArgs(Command[EventsPage]):
    """Read the events after a cursor, waiting up to ``block_ms`` if there are none yet.

    The engine stores no state per consumer, so a disconnected consumer uses no resources. No events are
    skipped because a consumer is slow.
    """

    families: Annotated[frozenset[Family], Meta(min_length=1)]
    after: EventCursor = FROM_NOW
    execution_id: ExecutionId | None = None
    flow_id: FlowId | None = None
    """If set, return only the events of this flow and of its member executions."""
    tag: Tag | None = None
    """If set, return only the events of executions that had this tag at the time of the event."""
    limit: EventsLimit = _PAGE
    block_ms: Annotated[int, Meta(ge=0, le=TAIL_BLOCK_MS_MAX)] = 0


class EventHistory(Outcome, tag="History"):
    """A page of the retained events of one run."""

    events: tuple[AnyEvent, ...]
    next_cursor: EventCursor | None
    """The cursor for the next page, or None on the last page."""
    trimmed: bool
    """True if earlier events may have been deleted from the log."""


class ListEventsArgs(Command[EventHistory]):
    """Read the events of one run, oldest first."""

    execution_id: ExecutionId
    families: Annotated[frozenset[Family], Meta(min_length=1)] = frozenset(Family)
    cursor: EventCursor | None = None
    limit: EventsLimit = _PAGE


class BulkResult(Value):
    """A bulk action's state, and the numbers of runs that it has changed and that have refused it."""

    state: BulkState
    done: Amount
    refused: Amount


class OperatorAction(Value):
    """An entry of the operator log."""

    event: HistoryEvent
    execution_kind: str = ""
    """The kind of the run that was acted on. Empty if there is none, or if it is no longer retained."""
    bulk: BulkResult | None = None
    """The result of the bulk action that the event has started. It is kept for a week after the end."""


class OperatorLogPage(Value):
    """A page of the operator log, newest first."""

    actions: tuple[OperatorAction, ...]
    next_cursor: EventCursor | None
    """The cursor for the next, older page, or None on the last page."""


class ExportLogged(Outcome, tag="Logged"):
    """The export is in the operator log."""


class LogExportArgs(Command[ExportLogged]):
    """Record in the operator log that the caller begins to export the runs that match a filter."""

    filter: ExecutionFilter
    """The export's filter. The text of ``contains`` is not recorded."""
    format: Name


class ReadOperatorLogArgs(Command[OperatorLogPage]):
    """Read the operator log, newest first. A bulk action is one entry, however many runs it has changed."""

    execution_id: ExecutionId | None = None
    """If set, return only the actions on this run, including its part in bulk actions."""
    after: EventCursor = FROM_START
    """If set, return only the actions after the event with this cursor."""
    cursor: EventCursor | None = None
    limit: EventsLimit = _PAGE
