"""Requests, which are signals that expect a reply, and the commands that read replies and notes."""

from typing import Final

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.executions import ResultPayload
from flowfabric.contracts.ids import (
    AttemptIndex,
    ExecutionId,
    LeaseFence,
    Name,
    OptionalName,
    SignalId,
    TimestampMs,
)
from flowfabric.contracts.journal import Ordinal
from flowfabric.contracts.words import Word

REQUEST_CATEGORY: Final = "flowfabric.request"
"""The ``signal_category`` that makes a signal a request."""


class ReplyState(Word):
    """Whether an awaited reply or note has come."""

    OPEN = "open"
    GIVEN = "given"
    DECLINED = "declined"
    UNANSWERED = "unanswered"


class ReplyView(Value):
    """A reply or a note, as far as there is one. The payload of a declined request is the reason."""

    state: ReplyState
    payload: bytes | None = None
    payload_encoding: str | None = None
    decided_at: TimestampMs | None = None


class AwaitedValue(Value):
    """The reply to a request or, without a ``signal_id``, a note, for which a handler waits."""

    execution_id: ExecutionId
    signal_id: SignalId | None = None
    note: OptionalName = ""


class ReplyWritten(Outcome, tag="Written"):
    """The request has an answer, or the run has no such request."""


class WriteReplyArgs(Command[ReplyWritten]):
    """Answer a request, unless it has an answer already. Requires the run's lease."""

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    signal_id: SignalId
    payload: ResultPayload | None = None
    payload_encoding: OptionalName | None = None
    is_declined: bool = False
    journal_name: Name | None = None
    """The name of a journal entry to write in the same commit, as for notes."""
    journal_ordinal: Ordinal = 0
    follows_state: bool = False


class ReadReplyArgs(Command[ReplyView]):
    """Read the reply to a request."""

    execution_id: ExecutionId
    signal_id: SignalId


class ReadNoteArgs(Command[ReplyView]):
    """Read one note. It is unanswered if the run has ended without it."""

    execution_id: ExecutionId
    name: Name
