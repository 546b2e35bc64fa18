"""Counting executions: by filter, by state and lane, and by the reason of their failure."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.filters import ExecutionFilter, Since
from flowfabric.contracts.ids import Amount, ExecutionId, LaneId, Name, Namespace, OptionalName, TimestampMs
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.states import PublicState


class ExecutionCount(Value):
    """How many executions fit a filter, as far as one call has looked."""

    count: Amount
    next_cursor: str | None = None
    """Where to go on counting; absent when all are counted."""


class CountExecutionsArgs(Command[ExecutionCount]):
    """Count the executions that fit a filter. Add up the answers until one has no cursor."""

    filter: ExecutionFilter = msgspec.field(default_factory=ExecutionFilter)
    cursor: OptionalName | None = None


class CappedCount(Value):
    """A number; if it is not exact, there are at least so many."""

    count: Amount
    exact: bool = True


class LaneCounts(Value):
    """The load of one lane."""

    namespace: Namespace
    lane_id: LaneId
    states: dict[str, CappedCount]
    oldest_waiting_since: TimestampMs | None = None
    """The longest that any work at the head of its queues has waited for a worker, as an instant."""


class StateCounts(Value):
    """How many executions are in each public state."""

    states: dict[str, CappedCount]
    retrying: CappedCount
    """These are counted in their states, too."""
    lanes: tuple[LaneCounts, ...] = ()


class CountStatesArgs(Command[StateCounts]):
    """Count what fits a filter by state, and by state in each of the first hundred lanes.

    A count stops at 10,000, or after looking at ``rows_max`` executions where no index answers the filter.
    """

    filter: ExecutionFilter = msgspec.field(default_factory=ExecutionFilter)
    by_lane: bool = True
    rows_max: Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)] = PAGE_ROWS_MAX


class VersionCount(Value):
    """How much open work of a kind began with one version of its handler."""

    namespace: Namespace
    kind: str
    version: Amount
    count: Amount


class VersionCounts(Value):
    """Open work that has begun. If the counts are not exact, there is more, and perhaps of other versions."""

    versions: tuple[VersionCount, ...]
    exact: bool


class CountVersionsArgs(Command[VersionCounts]):
    """Count open work by kind and version, looking at 1,000 executions of each state at most."""


class FailureReason(Value):
    """Failures of one kind and step whose reasons differ only in numbers, quotations and addresses."""

    reason_id: str
    namespace: Namespace
    kind: str
    state: PublicState
    step: str
    text: str
    """The reason, with … for what differs."""
    count: Amount
    exact: bool
    first_at: TimestampMs
    """The earliest failure that was counted."""
    last_at: TimestampMs
    last_execution_id: ExecutionId


class ListFailureReasonsArgs(Command[tuple[FailureReason, ...]]):
    """Group what has failed or expired by its reason, the most frequent first."""

    since: Since | None = None
    kind: Name | None = None
    limit: Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)] = 50
