"""A run's recorded steps and stored log records."""

from typing import Any

from flowfabric.codec import decode_result
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.logs import LogRecord, LogsPage, ReadLogsArgs
from flowfabric.contracts.steps import ReadStepsArgs, RecordedStep, StepOrder
lazy from flowfabric.client.run_calls import Sender


class Step:
    """A step that has returned, as listed by ``Run.steps``.

    Attributes:
        number: the step's position in the order in which the steps were recorded, starting at 1.
        name: the name that the handler gave.
        branch: the path of the branches and steps that contain the step, or an empty string.
        started_at: the start of the step's last try, in milliseconds since 1970.
        duration_ms: the duration of that try. Like ``started_at``, it is None if it was not recorded.
    """

    def __init__(self, recorded: RecordedStep) -> None:
        self.number, self.name, self.branch = recorded.number, recorded.name, recorded.branch
        self.started_at, self.duration_ms = recorded.started_at, recorded.duration_ms
        self._recorded = recorded

    def __repr__(self) -> str:
        return f"<Step {self.number} {self.name!r}, {self.duration_ms} ms>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Step) and self._recorded == other._recorded

    def __hash__(self) -> int:
        return hash(self._recorded)

    @property
    def result(self) -> Any:
        """The step's result, decoded without a type."""
        data, encoding = self._recorded.result, self._recorded.result_encoding
        return data if encoding is None else decode_result(data, encoding, Any)


class Logs(list[LogRecord]):
    """A run's log records, oldest first, as returned by ``Run.logs``.

    Attributes:
        dropped: the number of records that were removed to stay within the limits.
    """

    def __init__(self, page: LogsPage) -> None:
        super().__init__(page.logs)
        self.dropped = page.dropped


async def read_steps(
    sender: Sender, execution_id: str, order: StepOrder, limit: int | None
) -> list[RecordedStep]:
    """Read all steps of an execution, or the first ``limit``."""
    steps, cursor = list[RecordedStep](), None
    while limit is None or len(steps) < limit:
        size = PAGE_ROWS_MAX if limit is None else min(PAGE_ROWS_MAX, limit - len(steps))
        page = await sender.execute(
            ReadStepsArgs(execution_id=execution_id, order=order, cursor=cursor, limit=size)
        )
        steps += page.steps
        if (cursor := page.next_cursor) is None:
            break
    return steps


async def read_logs(sender: Sender, execution_id: str, level: str | None) -> LogsPage:
    """Read all log records of an execution into one page."""
    records, cursor = list[LogRecord](), None
    while True:
        page = await sender.execute(ReadLogsArgs(execution_id=execution_id, level=level, cursor=cursor))
        records += page.logs
        if (cursor := page.next_cursor) is None:
            return LogsPage(logs=tuple(records), dropped=page.dropped)
