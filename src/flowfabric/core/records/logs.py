"""The record of an execution's logs. The log records themselves are frames, with one stream per attempt."""

import msgspec

from flowfabric.core.records.base import Record


class AttemptLog(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The numbers of the first and the last log record that are stored for one attempt, starting at 1."""

    attempt_index: int
    first: int = 1
    last: int = 0


class LogMark(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The data by which a log record is recognised when a re-run of its handler logs it again."""

    place: int
    checksum: int
    attempt_index: int


class StoredLogRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The content of a log frame."""

    at: int
    severity: int
    level: str
    logger: str
    message: str
    step: str | None
    step_digest: int = 0


class RunLog(Record):
    """The state of an execution's logs. An execution that logs nothing has no such record."""

    KIND = "runlog"

    execution_id: str
    attempts: tuple[AttemptLog, ...] = ()
    received: tuple[tuple[int, int], ...] = ()
    """The latest lease epochs, each with the number of records that its worker has sent or dropped."""
    marks: tuple[LogMark, ...] = ()
    dropped: int = 0
    last_at: int = 0

    @property
    def identity(self) -> str:
        return self.execution_id

    def stream(self, attempt_index: int) -> str:
        """Return the storage key of an attempt's log frames, which readers of its output never see."""
        return f"{self.execution_id}/{attempt_index}/log"
