"""Commands that count executions by filter, state, lane, handler version or failure reason."""

from typing import Annotated

import msgspec
from msgspec import Meta

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.filters import ExecutionFilter, Since, refuse_contains
from flowfabric.contracts.ids import Amount, ExecutionId, LaneId, Name, Namespace, OptionalName, TimestampMs
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.states import PublicState


class ExecutionCount(Value):
    """The number of matching runs found by one call. The count may be partial."""

    count: Amount
    next_cursor: str | None = None
    """The cursor for continuing the count, or None if the count is complete."""


class CountExecutionsArgs(Command[ExecutionCount]):
    """Count the runs that match a filter.

    If the result has a cursor, the count is partial. Repeat the command with each returned cursor, and add up
    the counts.
    """

    filter: ExecutionFilter = msgspec.field(default_factory=ExecutionFilter)
    cursor: OptionalName | None = None

    def validate(self) -> None:
        """Reject a filter with ``contains``."""
        refuse_contains(self.filter)


class CappedCount(Value):
    """A count that may have been cut short. If ``exact`` is false, the true number may be higher."""

    count: Amount
    exact: bool = True


class LaneCounts(Value):
    """The number of runs in each state in one lane."""

    namespace: Namespace
    lane_id: LaneId
    states: dict[str, CappedCount]
    oldest_waiting_since: TimestampMs | None = None
    """The time since which the lane's longest-waiting execution has been waiting for a worker.

    None if no execution is waiting. Only the first execution in each of the lane's queues is considered.
    """
    queue_heads: tuple[ExecutionId, ...] = ()
    """The first execution of each of the lane's queues, longest-waiting first, and at most five."""


class StateCounts(Value):
    """The number of runs in each public state."""

    states: dict[str, CappedCount]
    retrying: CappedCount
    """The number of executions being retried. They are also included in ``states``."""
    lanes: tuple[LaneCounts, ...] = ()
    held_back: CappedCount = CappedCount(count=0)
    """The number of held-back executions. They are also included in ``states``."""
    failing: CappedCount = CappedCount(count=0)
    """The number of failing executions. They are also included in ``states``."""


class CountStatesArgs(Command[StateCounts]):
    """Count matching runs by state, in total and for each of the first 100 lanes.

    Each count stops at 10,000. If no index covers the filter, it stops after scanning ``rows_max`` runs,
    unless ten times as many, and at most 3,000, complete it.
    """

    filter: ExecutionFilter = msgspec.field(default_factory=ExecutionFilter)
    by_lane: bool = True
    rows_max: Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)] = PAGE_ROWS_MAX

    def validate(self) -> None:
        """Reject a filter with ``contains``."""
        refuse_contains(self.filter)


class VersionCount(Value):
    """The number of unfinished runs of a handler that started with a given version."""

    namespace: Namespace
    kind: str
    version: Amount
    count: Amount


class VersionCounts(Value):
    """Counts of started, unfinished runs by handler and version.

    If ``exact`` is false, some runs were not counted, and these may have other versions.
    """

    versions: tuple[VersionCount, ...]
    exact: bool


class CountVersionsArgs(Command[VersionCounts]):
    """Count unfinished runs by handler and version, scanning at most 1,000 in each state."""


class FailureReason(Value):
    """A group of similar failures.

    The failures have the same handler and step. Their reasons name the same HTTP statuses and hosts, and
    differ only in other numbers, paths and quoted text.
    """

    reason_id: str
    namespace: Namespace
    kind: str
    state: PublicState
    step: str
    text: str
    """The reason of every failure in the group, with … in place of the parts that may vary."""
    count: Amount
    exact: bool
    first_at: TimestampMs
    """The time of the earliest failure counted in this group."""
    last_at: TimestampMs
    last_execution_id: ExecutionId
    next_try_at: TimestampMs | None = None
    """In a group of failing runs, the time of the earliest next try, or None if all of them are paused."""
    paused: Amount = 0
    """In a group of failing runs, the number that are paused. ``state`` is that of the last run."""


class ListFailureReasonsArgs(Command[tuple[FailureReason, ...]]):
    """Group failed and expired runs by reason, most frequent first."""

    since: Since | None = None
    kind: Name | None = None
    limit: Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)] = 50
    until: Since | None = None
    failing: bool = False
    """Whether to group the newest 10,000 failing runs instead. The times then apply to their submission."""
