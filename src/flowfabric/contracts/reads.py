"""Commands that read executions: snapshots, states, results and paginated lists."""

from typing import Annotated

import msgspec
from msgspec import Meta

from flowfabric.contracts.base import Command, Value
from flowfabric.contracts.failing import FailingTry
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.ids import (
    Amount,
    AttemptId,
    AttemptIndex,
    ExecutionId,
    FlowId,
    LaneId,
    LeaseEpoch,
    LeaseId,
    Name,
    Namespace,
    OptionalName,
    TimestampMs,
    WaitpointId,
    WorkerInstanceId,
)
from flowfabric.contracts.lanes import LaneInfo
from flowfabric.contracts.limits import EXEC_CORE_FIELDS_MAX, EXPIRED_LEASES_PAGE_MAX, PAGE_ROWS_MAX
from flowfabric.contracts.pages import PageLimit, cap_limit
from flowfabric.contracts.partitions import PartitionIndex
from flowfabric.contracts.states import BlockingReason, PublicState, StateVector
from flowfabric.contracts.tenants import tenant_of
from flowfabric.contracts.words import promote_to_word

_PAGE = 50


# One execution


class AttemptSummary(Value):
    """The id and index of a run's current attempt."""

    attempt_id: AttemptId
    attempt_index: AttemptIndex


class LeaseSummary(Value):
    """A summary of a run's current lease."""

    lease_epoch: LeaseEpoch
    worker_instance_id: WorkerInstanceId
    expires_at: TimestampMs
    lease_id: LeaseId
    attempt_index: AttemptIndex
    last_heartbeat_at: TimestampMs | None = None


class ExecutionSnapshot(Value):
    """A snapshot of a run's state."""

    execution_id: ExecutionId
    flow_id: FlowId | None = None
    lane_id: LaneId
    namespace: Namespace
    public_state: PublicState
    blocking_reason: str | None = None
    """A ``BlockingReason``, or the free-form code that was given to ``block_route``."""
    blocking_detail: str | None = None
    current_attempt: AttemptSummary | None = None
    current_lease: LeaseSummary | None = None
    current_waitpoint: WaitpointId | None = None
    created_at: TimestampMs
    last_mutation_at: TimestampMs
    total_attempt_count: Amount
    tags: dict[str, str] = msgspec.field(default_factory=dict)
    required_capabilities: tuple[str, ...] = ()
    """The capabilities that a worker needs in order to claim the run."""

    @property
    def tenant(self) -> str | None:
        """The tenant that the run belongs to, or None."""
        return tenant_of(self.tags)

    def __post_init__(self) -> None:
        promote_to_word(self, "blocking_reason", BlockingReason)


class DescribeExecutionArgs(Command[ExecutionSnapshot | None]):
    """Read one run; ``None`` when it does not exist."""

    execution_id: ExecutionId


class ExecutionInfo(Value):
    """A run with its full state vector. Its three timestamps are serialised as strings of digits."""

    execution_id: ExecutionId
    namespace: Namespace
    lane_id: LaneId
    priority: int
    execution_kind: str
    state_vector: StateVector
    public_state: PublicState
    created_at: TimestampMs
    started_at: TimestampMs | None = None
    completed_at: TimestampMs | None = None
    current_attempt_index: AttemptIndex
    flow_id: FlowId | None = None
    blocking_detail: str = ""


class ReadExecutionInfoArgs(Command[ExecutionInfo | None]):
    """Read one run with its full state; ``None`` when it does not exist."""

    execution_id: ExecutionId


class ReadExecutionStateArgs(Command[PublicState | None]):
    """Read one run's public state; ``None`` when it does not exist."""

    execution_id: ExecutionId


class StateSummary(Value):
    """A run's state vector and the index of its current attempt."""

    state_vector: StateVector
    current_attempt_index: AttemptIndex


class GetExecutionResultArgs(Command[bytes | None]):
    """Read a run's result; ``None`` if it has no result or has not ended."""

    execution_id: ExecutionId


class ExecutionContext(Value):
    """A run's input, handler name and tags, as its handler gets them."""

    input_payload: bytes
    execution_kind: str
    tags: dict[str, str] = msgspec.field(default_factory=dict)


class ReadExecutionContextArgs(Command[ExecutionContext]):
    """Read a run's input, handler name and tags, as its handler gets them."""

    execution_id: ExecutionId


class GetExecutionNamespaceArgs(Command[str | None]):
    """Read the namespace of a run; ``None`` when it does not exist."""

    execution_id: ExecutionId


class ExecCoreFields(Value):
    """Selected fields of a run as text. Unset and unknown fields are ``None``."""

    fields: dict[str, str | None]


class ReadExecCoreFieldsArgs(Command[ExecCoreFields | None]):
    """Read selected fields of a run by name; ``None`` if the run does not exist."""

    execution_id: ExecutionId
    fields: Annotated[tuple[Name, ...], Meta(min_length=1, max_length=EXEC_CORE_FIELDS_MAX)]


# Lists


class ListExecutionsPage(Value):
    """A page of run ids.

    The ids of a single partition are sorted as text. A list across all partitions follows the store's key
    order.
    """

    executions: tuple[ExecutionId, ...]
    next_cursor: ExecutionId | None = None


class ListExecutionsArgs(Command[ListExecutionsPage]):
    """List run ids, in one partition or in all partitions."""

    partition: PartitionIndex | None = None
    cursor: ExecutionId | None = None
    limit: PageLimit = _PAGE

    def __post_init__(self) -> None:
        cap_limit(self)


class ExecutionSummary(Value):
    """A summary of a run for lists. ``created_at`` is serialised as a string of digits."""

    execution_id: ExecutionId
    namespace: Namespace
    lane_id: LaneId
    execution_kind: str
    public_state: PublicState
    priority: int
    created_at: TimestampMs
    blocking_detail: str = ""
    """A description of why the execution cannot run. Empty if it is not blocked."""
    changed_at: TimestampMs | None = None
    """The time at which the execution's state last changed."""
    started_at: TimestampMs | None = None
    """The time at which the execution was first claimed. After a replay, only claims since then count."""
    ended_at: TimestampMs | None = None
    attempts: Amount = 0
    retrying: bool = False
    reason: str = ""
    """The reason why the execution failed, was cancelled or is being retried."""
    reason_id: str = ""
    failure_reason: str = ""
    failure_step: str = ""
    flow_id: FlowId | None = None
    idempotency_key: str | None = None
    input_preview: str | None = None
    """The first 512 bytes of the input, or of a Celery task's arguments, if ``with_input`` was set."""
    tags: dict[str, str] = msgspec.field(default_factory=dict)
    parent_id: ExecutionId | None = None
    """The id of the parent, unless the run is detached."""
    failing: FailingTry | None = None
    steps_not_undone: tuple[str, ...] = ()
    """The first names of the shielded steps whose effects the run may have left at its end."""
    paused: bool = False
    """Whether an operator has paused the run."""

    @property
    def tenant(self) -> str | None:
        """The tenant that the run belongs to, or None."""
        return tenant_of(self.tags)


class FindIdsArgs(Command[tuple[ExecutionId, ...]]):
    """Return the ids of the runs whose id ends in this UUID, in any partition."""

    uuid: Name


class ListExecutionsResult(Value):
    """A page of run summaries. The cursor is opaque."""

    executions: tuple[ExecutionSummary, ...]
    total_returned: Amount
    next_cursor: str | None = None
    looked_back_to: TimestampMs | None = None
    """The earliest time that the search reached, if it stopped before it had filled the page."""
    searched: Amount = 0
    """The number of runs that this call examined for the filter's ``contains``."""
    unreadable: tuple[ExecutionId, ...] = ()
    """Those of them that may have the text in a value that a codec has encoded."""


class ListExecutionSummariesArgs(Command[ListExecutionsResult]):
    """List summaries of the runs that match a filter.

    Without a state filter, the newest runs come first. With a state filter, unfinished runs are listed in
    queue order (the order in which they will be processed), and ended runs by end time, latest first. One
    call scans at most about 3,000 runs, so a page for a rarely used lane may be short or empty and still have
    a cursor.
    """

    lane_id: LaneId | None = None
    public_state: PublicState | None = None
    cursor: OptionalName | None = None
    limit: PageLimit = _PAGE
    filter: ExecutionFilter = msgspec.field(default_factory=ExecutionFilter)
    newest_first: bool = False
    """Whether to list the newest executions first, even in states that are normally listed in queue order.

    If more than ten pages of executions match, they are listed in reverse queue order instead of being sorted
    by submission time.
    """
    with_input: bool = False
    with_unreadable: bool = False
    """Whether to list the runs that ``contains`` cannot read too, for a caller that can decode them."""
    masks_secrets: bool = False
    """Whether to mask secrets before matching ``contains``. A server sets it from the caller's role."""
    as_of: TimestampMs | None = None
    """If set, leave out the runs that have begun to match after this time."""

    def __post_init__(self) -> None:
        cap_limit(self)


class SuspendedExecutionEntry(Value):
    """A suspended run. ``suspended_at_ms`` holds its deadline, or 9999999999999 if it has none."""

    execution_id: ExecutionId
    suspended_at_ms: TimestampMs
    reason: str


class ListSuspendedPage(Value):
    """A page of suspended runs, earliest deadline first."""

    entries: tuple[SuspendedExecutionEntry, ...]
    next_cursor: ExecutionId | None = None


class ListSuspendedArgs(Command[ListSuspendedPage]):
    """List suspended runs, in one partition or in all partitions."""

    partition: PartitionIndex | None = None
    cursor: ExecutionId | None = None
    limit: PageLimit = _PAGE

    def __post_init__(self) -> None:
        cap_limit(self)


class ListLanesPage(Value):
    """A page of lanes and their states, sorted by name."""

    lanes: tuple[LaneId, ...]
    next_cursor: LaneId | None = None
    details: tuple[LaneInfo, ...] = ()
    """The state of each listed lane.

    For a caller that is not bound to a namespace, a lane name has one entry for each namespace that uses it.
    """


class ListLanesArgs(Command[ListLanesPage]):
    """List the lanes that contain runs, ended or not, or whose state an operator has set."""

    cursor: LaneId | None = None
    limit: PageLimit = _PAGE

    def __post_init__(self) -> None:
        cap_limit(self)


class ExpiredLeaseEntry(Value):
    """An expired lease whose run has not been reclaimed yet."""

    execution_id: ExecutionId
    lease_id: LeaseId
    lease_epoch: LeaseEpoch
    worker_instance_id: WorkerInstanceId
    expires_at: TimestampMs
    attempt_index: AttemptIndex


class ListExpiredLeasesPage(Value):
    """A page of expired leases, oldest first. The cursor is opaque."""

    entries: tuple[ExpiredLeaseEntry, ...]
    next_cursor: str | None = None


class ListExpiredLeasesArgs(Command[ListExpiredLeasesPage]):
    """List expired leases whose runs have not been reclaimed yet."""

    cursor: OptionalName | None = None
    limit: Annotated[int, Meta(ge=1, le=EXPIRED_LEASES_PAGE_MAX)] = PAGE_ROWS_MAX


class ServerTime(Value):
    """The current time according to the store's clock."""

    now_ms: TimestampMs


class ServerTimeArgs(Command[ServerTime]):
    """Read the store's clock."""
