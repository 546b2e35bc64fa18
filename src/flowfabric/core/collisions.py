"""A report of lanes that hash to the same partition.

``new_execution_id(lane=…)`` puts all executions of a lane in one partition. Two lanes in the same partition
work correctly but share its throughput, so this report helps with choosing lane names. Ids that are
partitioned by their own UUID, such as those from ``submit``, are not affected.
"""

from collections import defaultdict
from collections.abc import Iterable
from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta

from flowfabric.contracts.base import Value
from flowfabric.contracts.ids import LaneId, lane_partition, parse_lane_id
from flowfabric.contracts.partitions import FLOW_PARTITIONS, PartitionIndex
from flowfabric.errors import InvalidInput

PARTITIONS_MAX: Final = 65_535
ELEVATED_FROM_PERCENT: Final = 5
REMEDIATE_ABOVE_PERCENT: Final = 15


class CollisionSeverity(StrEnum):
    """The severity of collisions, based on the percentage of lanes that share a partition."""

    CLEAN = "clean"
    """No lanes share a partition."""
    WATCH = "watch"
    """Less than 5 % of the lanes share a partition."""
    ELEVATED = "elevated"
    """Between 5 and 15 % of the lanes share a partition."""
    REMEDIATE = "remediate"
    """More than 15 % of the lanes share a partition."""

    @property
    def advice(self) -> str:
        """The recommended action, as a sentence."""
        return _ADVICE[self]


_ADVICE: Final = {
    CollisionSeverity.CLEAN: "Every lane has a partition of its own.",
    CollisionSeverity.WATCH: "No action is needed unless the lanes that share a partition are busy.",
    CollisionSeverity.ELEVATED: "Keep busy lanes in separate partitions; renaming a lane moves it.",
    CollisionSeverity.REMEDIATE: "Rename busy lanes that share a partition, or create ids without a lane, "
    "which spread across partitions.",
}


class LanePartition(Value):
    """A lane, its partition, and the other lanes in that partition."""

    lane_id: LaneId
    partition: PartitionIndex
    shared_with: tuple[LaneId, ...] = ()


class CollisionReport(Value):
    """The lanes sorted by partition, with the number and severity of their collisions."""

    partitions: Annotated[int, Meta(ge=1, le=PARTITIONS_MAX)]
    lanes: tuple[LanePartition, ...]
    colliding: int
    """The number of lanes that share a partition with another lane."""
    severity: CollisionSeverity


def report_collisions(lanes: Iterable[str], partitions: int = FLOW_PARTITIONS) -> CollisionReport:
    """Report which lanes share a partition, given the partition count. Duplicate names count once.

    >>> report_collisions(["hot", "coding"]).severity
    <CollisionSeverity.CLEAN: 'clean'>

    Raises:
        InvalidInput: a lane name is invalid, or the partition count is out of range.
    """
    if not 1 <= partitions <= PARTITIONS_MAX:
        raise InvalidInput(field="partitions", value=str(partitions), rule=f"from 1 to {PARTITIONS_MAX}")
    by_partition: dict[int, list[LaneId]] = defaultdict(list)
    for lane in sorted(set(lanes)):
        by_partition[lane_partition(parse_lane_id(lane), partitions)].append(lane)
    placements = tuple(
        LanePartition(
            lane_id=lane, partition=partition, shared_with=tuple(other for other in shared if other != lane)
        )
        for partition, shared in sorted(by_partition.items())
        for lane in shared
    )
    colliding = sum(bool(placement.shared_with) for placement in placements)
    return CollisionReport(
        partitions=partitions,
        lanes=placements,
        colliding=colliding,
        severity=_severity(colliding, len(placements)),
    )


def _severity(colliding: int, lanes: int) -> CollisionSeverity:
    """Classify the collision rate, in integer arithmetic so that the 5 and 15 % boundaries are exact."""
    if colliding == 0:
        return CollisionSeverity.CLEAN
    if 100 * colliding < ELEVATED_FROM_PERCENT * lanes:
        return CollisionSeverity.WATCH
    if 100 * colliding <= REMEDIATE_ABOVE_PERCENT * lanes:
        return CollisionSeverity.ELEVATED
    return CollisionSeverity.REMEDIATE
