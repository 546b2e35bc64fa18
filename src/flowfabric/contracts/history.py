"""Commands that list an execution's attempts and the signals that it received."""

from typing import Annotated

from msgspec import Meta

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.ids import (
    Amount,
    AttemptId,
    AttemptIndex,
    ExecutionId,
    SignalId,
    TimestampMs,
    WaitpointId,
)
from flowfabric.contracts.limits import PAGE_ROWS_MAX, SIGNALS_PAGE_MAX
from flowfabric.contracts.states import AttemptLifecycle, AttemptType

_PAGE = 50


class AttemptInfo(Value):
    """One attempt of a run, with its cause and outcome."""

    attempt_id: AttemptId
    attempt_index: AttemptIndex
    attempt_type: AttemptType
    attempt_state: AttemptLifecycle
    previous_attempt_index: AttemptIndex | None = None
    cause: str = ""
    """The reason for the retry, reclaim or replay that started this attempt."""
    generation: Amount = 0
    """The number of times that the execution had been replayed when this attempt started."""
    worker_id: str
    worker_instance_id: str
    """The worker that last ran the attempt. A resumed attempt may have run on other workers before."""
    started_at: TimestampMs
    ended_at: TimestampMs | None = None
    suspended_at: TimestampMs | None = None
    resumed_at: TimestampMs | None = None
    failure_reason: str = ""
    failure_category: str = ""
    failure_step: str = ""
    failure_traceback: str = ""
    """The failure's traceback. Empty unless the request set ``with_tracebacks``."""
    stream_closed_at: TimestampMs | None = None
    stream_closed_reason: str | None = None


class ListAttemptsPage(Value):
    """A page of attempts, oldest first."""

    attempts: tuple[AttemptInfo, ...]
    next_cursor: AttemptIndex | None = None


class ListAttemptsArgs(Command[ListAttemptsPage]):
    """List a run's attempts, starting after the attempt index ``cursor``."""

    execution_id: ExecutionId
    cursor: AttemptIndex | None = None
    limit: Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)] = _PAGE
    with_tracebacks: bool = False


class SignalInfo(Value):
    """A stored signal."""

    sequence: Amount
    signal_id: SignalId
    signal_name: str
    signal_category: str
    source_type: str
    source_identity: str
    waitpoint_id: WaitpointId
    waitpoint_key: str
    target_scope: str
    effect: str
    """The effect that the signal had when it arrived."""
    accepted_at: TimestampMs
    created_at: TimestampMs | None = None
    correlation_id: str | None = None
    idempotency_key: str | None = None
    payload: bytes | None = None
    """The signal's payload. None unless the request set ``with_payloads``."""
    payload_encoding: str | None = None


class ListSignalsPage(Value):
    """A page of signals, in order of arrival."""

    signals: tuple[SignalInfo, ...]
    next_cursor: Amount | None = None


class ListSignalsArgs(Command[ListSignalsPage]):
    """List a run's signals, starting after the sequence number ``cursor``."""

    execution_id: ExecutionId
    cursor: Amount | None = None
    limit: Annotated[int, Meta(ge=1, le=SIGNALS_PAGE_MAX)] = _PAGE
    with_payloads: bool = False
