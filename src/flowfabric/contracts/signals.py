"""Commands that deliver signals, buffer early signals, and read the signals that resumed an attempt."""

from typing import Annotated, Final, TypeAlias

from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.ids import (
    Amount,
    AttemptIndex,
    DurationMs,
    ExecutionId,
    IdempotencyKey,
    LaneId,
    LeaseFence,
    Name,
    OptionalName,
    SignalId,
    TimestampMs,
    WaitpointId,
)
from flowfabric.contracts.keyring import WaitpointToken
from flowfabric.contracts.limits import SIGNAL_BYTES_MAX
from flowfabric.contracts.words import Word

SignalPayload: TypeAlias = Annotated[bytes, Meta(max_length=SIGNAL_BYTES_MAX)]


LINK_SOURCE: Final = "link"
"""The source type of a signal that a person sent by filling in the web form behind an answer link."""


class SignalEffect(Word):
    """The effect of a signal on its waitpoint."""

    RESUME_CONDITION_SATISFIED = "resume_condition_satisfied"
    APPENDED_TO_WAITPOINT = "appended_to_waitpoint"
    NO_OP = "no_op"
    SIGNAL_IGNORED_NOT_IN_CONDITION = "signal_ignored_not_in_condition"
    SIGNAL_IGNORED_MATCHER_FAILED = "signal_ignored_matcher_failed"
    APPENDED_TO_WAITPOINT_DUPLICATE = "appended_to_waitpoint_duplicate"
    BUFFERED_FOR_PENDING_WAITPOINT = "buffered_for_pending_waitpoint"


class SignalAccepted(Outcome, tag="Accepted"):
    """The signal was stored. ``effect`` describes its effect on the waitpoint."""

    signal_id: SignalId
    effect: SignalEffect


class SignalBuffered(Outcome, tag="Buffered"):
    """The signal was buffered, and will be delivered when the run suspends on the waitpoint."""

    signal_id: SignalId


class SignalDuplicate(Outcome, tag="Duplicate"):
    """A signal with this idempotency key, or this id, was received before."""

    existing_signal_id: SignalId


DeliverSignalResult: TypeAlias = SignalAccepted | SignalDuplicate
BufferSignalResult: TypeAlias = SignalBuffered | SignalDuplicate


class DeliverSignalArgs(Command[DeliverSignalResult]):
    """Send a signal to a waitpoint. A pending waitpoint buffers the signal until it is activated."""

    execution_id: ExecutionId
    waitpoint_id: WaitpointId
    signal_id: SignalId
    signal_name: Name
    signal_category: OptionalName
    source_type: OptionalName
    source_identity: OptionalName
    payload: SignalPayload | None = None
    payload_encoding: OptionalName | None = None
    correlation_id: OptionalName | None = None
    idempotency_key: IdempotencyKey | None = None
    target_scope: OptionalName = "waitpoint"
    created_at: TimestampMs | None = None
    dedup_ttl_ms: DurationMs | None = None
    resume_delay_ms: DurationMs | None = None
    max_signals_per_execution: Amount | None = None
    signal_maxlen: Amount | None = None
    waitpoint_token: WaitpointToken
    now: TimestampMs | None = None


class SendSignalArgs(Command[DeliverSignalResult]):
    """Send a named signal to a run.

    The signal is delivered to the run's current wait for that name. If there is no such wait, the signal is
    buffered for the next one. The idempotency key is valid for as long as the run is stored.
    """

    execution_id: ExecutionId
    signal_id: SignalId
    signal_name: Name
    signal_category: OptionalName = ""
    source_type: OptionalName = ""
    source_identity: OptionalName = ""
    payload: SignalPayload | None = None
    payload_encoding: OptionalName | None = None
    correlation_id: OptionalName | None = None
    idempotency_key: IdempotencyKey | None = None
    target_scope: OptionalName = "execution"
    declared_only: bool = False
    """If true, reject the signal unless its name is declared in the execution's policy.

    An undeclared name is rejected even if the handler is currently waiting for it.
    """


class BufferSignalArgs(Command[BufferSignalResult]):
    """Send a signal to a pending waitpoint."""

    execution_id: ExecutionId
    waitpoint_id: WaitpointId
    signal_id: SignalId
    signal_name: Name
    signal_category: OptionalName
    source_type: OptionalName
    source_identity: OptionalName
    payload: SignalPayload | None = None
    payload_encoding: OptionalName | None = None
    idempotency_key: IdempotencyKey | None = None
    target_scope: OptionalName = "waitpoint"
    waitpoint_token: WaitpointToken
    now: TimestampMs | None = None


class DeliverApprovalSignalArgs(Command[DeliverSignalResult]):
    """Send an operator's approval decision. The engine looks up the waitpoint token itself.

    The idempotency key is ``approval:<signal_name>:<idempotency_suffix>``.
    """

    execution_id: ExecutionId
    lane_id: LaneId
    waitpoint_id: WaitpointId
    signal_id: SignalId | None = None
    signal_name: Name
    idempotency_suffix: OptionalName
    source_identity: OptionalName = ""
    payload: SignalPayload | None = None
    payload_encoding: OptionalName | None = None
    dedup_ttl_ms: DurationMs | None = None
    max_signals_per_execution: Amount | None = None
    signal_maxlen: Amount | None = None


class ResumeSignal(Value):
    """One of the signals that satisfied the run's resume condition."""

    signal_id: SignalId
    signal_name: str
    signal_category: str
    source_type: str
    source_identity: str
    correlation_id: str | None = None
    accepted_at: TimestampMs
    payload: bytes | None = None
    payload_encoding: str | None = None
    waitpoint_id: WaitpointId | None = None
    waitpoint_key: str = ""
    sequence: Amount = 0
    """The signal's sequence number among all signals that the execution has received."""


class ObservedSignals(Value):
    """The signals that met the last suspension's condition, in the order of their arrival."""

    signals: tuple[ResumeSignal, ...] = ()


class ObserveSignalsArgs(Command[ObservedSignals]):
    """Read the signals that resumed the attempt."""

    execution_id: ExecutionId
    fence: LeaseFence | None = None
    attempt_index: AttemptIndex
