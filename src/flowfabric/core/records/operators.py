"""Records for operator features: lane states and bulk actions."""

from functools import lru_cache

import msgspec

from flowfabric.contracts.bulk import BulkRefusal, BulkState, StartBulkArgs
from flowfabric.contracts.partitions import (
    Partition,
    partition_index,
)
from flowfabric.contracts.states import (
    LaneState,
)
from flowfabric.core.records.base import Record, spread_identity


class Lane(Record):
    """The state that an operator has set for a lane. A lane without this record is active."""

    KIND = "lane"

    namespace: str
    lane_id: str
    state: LaneState
    changed_at: int
    changed_by: str = ""
    reason: str = ""

    @property
    def identity(self) -> str:
        return lane_identity(self.namespace, self.lane_id)


@lru_cache(1_024)
def lane_identity(namespace: str, lane_id: str) -> str:
    """Return a lane record's identity. The length prefix is needed because names may contain ``/``."""
    name = f"{len(namespace)}/{namespace}/{lane_id}"
    return f"{Partition(index=partition_index(name.encode())).key}:{name}"


class BulkProgress(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The progress of a bulk action."""

    cursor: str | None = None
    passes: int = 0
    """The number of times that the cursor has reached the end of the matching executions."""
    batch: dict[str, int] = {}
    """Maps the id of each execution in the current batch to its replay count when it was selected."""
    in_flight: tuple[str, ...] = ()
    """The ids of the replayed executions that count towards the concurrency limit, ``at_once``."""
    done: int = 0
    refused: int = 0
    refusals: tuple[BulkRefusal, ...] = ()
    children_left_out: int = 0
    is_oldest_first: bool = False
    """Whether the cursor moves from the oldest execution to the newest. Earlier releases moved it back."""
    full_cursor: str | None = None
    """The cursor that 0.3.0 stored for ``Bulk.full_request``."""
    paused: int = 0
    without_delay: int = 0


class Bulk(Record):
    """A bulk action: one operation applied to every execution that matches a filter."""

    KIND = "bulk"

    namespace: str
    request: StartBulkArgs
    started_by: str
    started_at: int
    due_at: int
    """The time at which the bulk action next needs processing, to run a batch or to delete this record."""
    state: BulkState = BulkState.RUNNING
    ended_at: int | None = None
    progress: BulkProgress = msgspec.field(default_factory=BulkProgress)
    revision: int = 0
    full_request: StartBulkArgs | None = None
    """The request as it was made, if 0.3.0 has stored a simpler form in ``request``."""

    @property
    def identity(self) -> str:
        return spread_identity(self.request.bulk_id)

    @property
    def action(self) -> StartBulkArgs:
        """The request to carry out."""
        return self.full_request or self.request

    @property
    def is_over(self) -> bool:
        """Whether the bulk action has ended and its last batch is finished."""
        return self.state is not BulkState.RUNNING and not self.progress.batch
