"""The log records that a handler writes with ``logging``, stored with its execution."""

from typing import Annotated, Final, TypeAlias

from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.ids import (
    Amount,
    AttemptIndex,
    ExecutionId,
    LeaseEpoch,
    OptionalName,
    Text,
    TimestampMs,
)
from flowfabric.contracts.limits import PAGE_ROWS_MAX, U32_MAX

LOG_RECORDS_MAX: Final = 1_000
"""The number of log records that are kept for each attempt: the newest ones."""
LOG_ATTEMPTS_MAX: Final = 100
"""The number of attempts whose log records are kept: the newest ones that have any."""
LOG_MESSAGE_BYTES_MAX: Final = 4_096

Digest: TypeAlias = Annotated[int, Meta(ge=0, le=2**48)]


class NewLogRecord(Value, omit_defaults=True):
    """A log record as its worker sends it."""

    age_ms: Amount
    """The time since the record was logged. Unlike a timestamp, it does not depend on the worker's clock."""
    severity: Amount
    """The level's number in ``logging``, such as 20 for ``INFO``."""
    level: OptionalName
    logger: OptionalName
    message: Text
    step: OptionalName | None = None
    place: Digest = 0
    """A digest of the record's position in the handler's code and journal, or 0 if a re-run logs it again.

    A record is not stored if its attempt has a record with this place, or if an earlier attempt has one
    with the same message too.
    """
    is_new: bool = False
    """Whether the record follows a step that has run again. If so, it is never discarded as a repeat."""
    step_digest: Digest = 0
    """A digest of the step's journal key, which tells steps of the same name apart, or 0."""


class LogsAppended(Outcome, tag="Appended"):
    """The log records are stored, or were stored before."""


class AppendLogsArgs(Command[LogsAppended]):
    """Store log records. The lease may have ended, so that a stopped handler's last records are kept."""

    execution_id: ExecutionId
    attempt_index: AttemptIndex
    lease_epoch: LeaseEpoch
    first: Annotated[int, Meta(ge=0, le=U32_MAX)]
    """The number of records that were logged before these under this lease.

    Records that were sent before are skipped, and records that were never sent count as dropped.
    """
    records: Annotated[tuple[NewLogRecord, ...], Meta(min_length=1, max_length=LOG_RECORDS_MAX)]


class LogRecord(Value):
    """A stored log record."""

    at: TimestampMs
    level: str
    """The level's name, such as ``INFO``."""
    logger: str
    message: str
    """The message, followed by the traceback if there is one."""
    step: str | None
    """The name of the step that logged the record, or None outside steps."""
    attempt: AttemptIndex
    """The zero-based index of the attempt, as in ``task.attempt``."""


class LogsPage(Value):
    """A page of a run's log records, oldest first."""

    logs: tuple[LogRecord, ...]
    dropped: Amount = 0
    """The number of records of the whole execution, at any level, that were removed to stay within bounds."""
    next_cursor: str | None = None


class ReadLogsArgs(Command[LogsPage]):
    """Read the log records of all attempts of a run."""

    execution_id: ExecutionId
    level: OptionalName | None = None
    """The lowest level to return, as a name such as ``warning`` or a number."""
    from_end: bool = False
    """Whether to start with the last page. The cursor then leads to earlier pages."""
    cursor: OptionalName | None = None
    limit: Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)] = PAGE_ROWS_MAX
    step_digest: Digest = 0
    """Unless 0, return only the records of the step with this ``NewLogRecord.step_digest``."""
