"""Flows: groups of executions and the dependencies between them."""

from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.bulk import BulkRefusal
from flowfabric.contracts.executions import CreateExecutionArgs, TagsSet
from flowfabric.contracts.ids import (
    Amount,
    EdgeId,
    ExecutionId,
    FlowId,
    LeaseFence,
    Name,
    Namespace,
    OptionalName,
    PrefixedTags,
    Text,
    TimestampMs,
)
from flowfabric.contracts.limits import (
    EDGES_PER_REQUEST_MAX,
    MEMBERS_PER_REQUEST_MAX,
    PAGE_ROWS_MAX,
    SUBMIT_BYTES_MAX,
    U32_MAX,
)
from flowfabric.contracts.member_errors import name_member
from flowfabric.contracts.pages import PageLimit, cap_limit
from flowfabric.contracts.partitions import PartitionIndex
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.words import Word
from flowfabric.errors import InvalidInput

SUCCESS_ONLY = "success_only"
ALL_REQUIRED = "all_required"
ENGINE = "engine"

SIBLING_QUORUM_SATISFIED: Final = "sibling_quorum_satisfied"
"""The reason given to an upstream execution that is cancelled because it is no longer needed.

Enough other upstream executions have succeeded to satisfy the join (the downstream's dependency condition).
"""
SIBLING_QUORUM_IMPOSSIBLE: Final = "sibling_quorum_impossible"
"""The reason given to an upstream execution that is cancelled because its success could no longer help.

The join (the downstream's dependency condition) can no longer be satisfied.
"""

_PAGE = 50

Count32: TypeAlias = Annotated[int, Meta(ge=0, le=U32_MAX)]
NewExecutions: TypeAlias = Annotated[
    tuple[CreateExecutionArgs, ...], Meta(min_length=1, max_length=MEMBERS_PER_REQUEST_MAX)
]
QuorumSize: TypeAlias = Annotated[int, Meta(ge=1, le=U32_MAX)]


# Join policies


class OnSatisfied(Word):
    """Whether unfinished upstream runs are cancelled once their downstream no longer needs them."""

    CANCEL_REMAINING = "cancel_remaining"
    LET_RUN = "let_run"


class AllOfEdges(Value, tag_field="kind", tag="all_of"):
    """A join policy that requires every upstream to succeed."""


class AnyOfEdges(Value, tag_field="kind", tag="any_of"):
    """A join policy that requires any one upstream to succeed."""

    on_satisfied: OnSatisfied = OnSatisfied.CANCEL_REMAINING


class QuorumOfEdges(Value, tag_field="kind", tag="quorum"):
    """A join policy that requires ``k`` upstreams to succeed."""

    k: QuorumSize
    on_satisfied: OnSatisfied = OnSatisfied.CANCEL_REMAINING


EdgeDependencyPolicy: TypeAlias = AllOfEdges | AnyOfEdges | QuorumOfEdges


class EdgeGroupState(Word):
    """The state of a join, which is the condition that a run's incoming dependency edges must meet."""

    PENDING = "pending"
    SATISFIED = "satisfied"
    IMPOSSIBLE = "impossible"
    CANCELLED = "cancelled"


class EdgeGroupSnapshot(Value):
    """The state of a run's join, which combines all of its incoming edges."""

    downstream_execution_id: ExecutionId
    policy: EdgeDependencyPolicy
    total_deps: Count32
    satisfied_count: Count32
    failed_count: Count32
    skipped_count: Count32
    running_count: Count32
    group_state: EdgeGroupState


# Flows and their member executions


class FlowCreated(Outcome, tag="Created"):
    """The flow was created."""

    flow_id: FlowId


class FlowExists(Outcome, tag="AlreadySatisfied"):
    """The flow already exists."""

    flow_id: FlowId


CreateFlowResult: TypeAlias = FlowCreated | FlowExists


class CreateFlowArgs(Command[CreateFlowResult]):
    """Create an empty flow, to which runs and edges can be added.

    Until the flow is sealed (closed to additions) or cancelled, its outcome is provisional. It is reported as
    ``completed`` or ``failed`` whenever all its members have ended, and adding a member reopens it. Retention
    deletes such a flow after 30 idle days.
    """

    flow_id: FlowId
    flow_kind: Name
    namespace: Namespace
    now: TimestampMs | None = None


class MemberAdded(Outcome, tag="Added"):
    """The run was added to the flow."""

    execution_id: ExecutionId
    new_node_count: Count32


class MemberExists(Outcome, tag="AlreadyMember"):
    """The run is already a member of the flow."""

    execution_id: ExecutionId
    node_count: Count32


AddExecutionToFlowResult: TypeAlias = MemberAdded | MemberExists


class AddExecutionToFlowArgs(Command[AddExecutionToFlowResult]):
    """Add a run to a flow. Both must be in the same partition."""

    flow_id: FlowId
    execution_id: ExecutionId
    now: TimestampMs | None = None


# Cancelling


class FlowCancellationPolicy(Word):
    """Which members are cancelled together with a flow."""

    FLOW_ONLY = "flow_only"
    CANCEL_FLOW_ONLY = "cancel_flow_only"
    CANCEL_ALL = "cancel_all"
    CANCEL_PENDING = "cancel_pending"


class FlowCancelled(Outcome, tag="Cancelled"):
    """The flow is cancelled, along with all members that the cancellation policy selects.

    ``member_execution_ids`` lists all members, or at most the first 1,000 if the flow had already ended.
    """

    cancellation_policy: str
    member_execution_ids: tuple[str, ...]


class CancellationScheduled(Outcome, tag="CancellationScheduled"):
    """The flow is cancelled; its members are being cancelled."""

    cancellation_policy: str
    member_count: Count32
    member_execution_ids: tuple[str, ...]


class PartiallyCancelled(Outcome, tag="PartiallyCancelled"):
    """The flow is cancelled. Some members could not be cancelled yet, and the engine will retry them."""

    cancellation_policy: str
    member_execution_ids: tuple[str, ...]
    failed_member_execution_ids: tuple[str, ...]


CancelFlowResult: TypeAlias = FlowCancelled | CancellationScheduled | PartiallyCancelled


class CancelFlowArgs(Command[CancelFlowResult]):
    """Cancel a flow and the members that the cancellation policy selects.

    If ``wait`` is true, the command cancels those members before it returns, and reports any failures.
    """

    flow_id: FlowId
    reason: Text
    cancellation_policy: FlowCancellationPolicy
    wait: bool = False
    now: TimestampMs | None = None
    escalate: bool = False
    """Whether a policy that selects more members replaces that of an earlier cancellation."""


class FlowCancelStarted(Outcome, tag="Cancelled"):
    """This request cancelled the flow. ``member_execution_ids`` lists its members."""

    cancellation_policy: str
    member_execution_ids: tuple[str, ...]
    member_count: Count32 = 0
    """The total number of members in the flow."""


class FlowAlreadyEnded(Outcome, tag="AlreadyTerminal"):
    """The flow had already ended. The fields give its members and any stored cancellation details."""

    stored_cancellation_policy: str | None
    stored_cancel_reason: str | None
    member_execution_ids: tuple[str, ...]


CancelFlowHeader: TypeAlias = FlowCancelStarted | FlowAlreadyEnded


class CancelFlowHeaderArgs(Command[CancelFlowHeader]):
    """Mark a flow as cancelled and return immediately. Its members are then cancelled in the background."""

    flow_id: FlowId
    reason: Text
    cancellation_policy: FlowCancellationPolicy
    now: TimestampMs | None = None
    escalate: bool = False
    """See ``CancelFlowArgs.escalate``."""


# Edges


class EdgeStaged(Outcome, tag="Staged"):
    """The edge was staged: it is in the flow's graph and blocks its downstream run.

    The upstream's outcome takes effect only after ``ApplyDependencyToChildArgs`` has applied the edge. Stage
    all incoming edges of a run before applying any of them. Otherwise its join could be decided by only some
    of the edges.
    """

    edge_id: EdgeId
    new_graph_revision: Amount


StageDependencyEdgeResult: TypeAlias = EdgeStaged


class StageDependencyEdgeArgs(Command[StageDependencyEdgeResult]):
    """Add an edge to a flow's graph, provided that the graph is at ``expected_graph_revision``."""

    flow_id: FlowId
    edge_id: EdgeId
    upstream_execution_id: ExecutionId
    downstream_execution_id: ExecutionId
    dependency_kind: OptionalName = SUCCESS_ONLY
    """A label for the dependency, which is stored and returned unchanged.

    The label has no effect on behaviour: every edge waits for its upstream execution to succeed.
    """
    data_passing_ref: OptionalName | None = None
    expected_graph_revision: Amount
    now: TimestampMs | None = None


class DependencyApplied(Outcome, tag="Applied"):
    """The edge was applied: the downstream run now depends on the upstream run."""

    unsatisfied_count: Count32


class DependencyAlreadyApplied(Outcome, tag="AlreadyApplied"):
    """The edge was already applied."""


ApplyDependencyToChildResult: TypeAlias = DependencyApplied | DependencyAlreadyApplied


class ApplyDependencyToChildArgs(Command[ApplyDependencyToChildResult]):
    """Activate a previously staged dependency edge on its downstream run.

    If the upstream run has already ended, the edge is resolved immediately.
    """

    flow_id: FlowId
    edge_id: EdgeId
    downstream_execution_id: ExecutionId
    upstream_execution_id: ExecutionId
    graph_revision: Amount
    dependency_kind: OptionalName = SUCCESS_ONLY
    data_passing_ref: OptionalName | None = None
    now: TimestampMs | None = None


class DependencySatisfied(Outcome, tag="Satisfied"):
    """The dependency is satisfied: the upstream run completed."""


class DependencyImpossible(Outcome, tag="Impossible"):
    """The dependency cannot be satisfied: the upstream run ended without success."""


class DependencyAlreadyResolved(Outcome, tag="AlreadyResolved"):
    """The edge was already resolved."""


ResolveDependencyResult: TypeAlias = DependencySatisfied | DependencyImpossible | DependencyAlreadyResolved


class ResolveDependencyArgs(Command[ResolveDependencyResult]):
    """Resolve an edge whose upstream has ended. ``upstream_outcome`` must match the actual outcome."""

    flow_id: FlowId
    edge_id: EdgeId
    upstream_outcome: Name
    now: TimestampMs | None = None


class NewEdge(Value):
    """A dependency edge to add to a flow."""

    edge_id: EdgeId
    upstream_execution_id: ExecutionId
    downstream_execution_id: ExecutionId
    data_passing_ref: OptionalName | None = None


class GroupPolicy(Value):
    """The join policy for the incoming edges of one run."""

    downstream_execution_id: ExecutionId
    policy: EdgeDependencyPolicy


class EdgesAdded(Outcome, tag="Added"):
    """All edges were added to the graph and applied."""

    edge_count: Count32
    new_graph_revision: Amount


AddEdgesResult: TypeAlias = EdgesAdded


class AddEdgesArgs(Command[AddEdgesResult]):
    """Atomically add edges and join policies to a flow. ``seal`` permanently closes the graph.

    A sealed flow ends when its last member ends. It completes if every member without dependents completed,
    and fails otherwise.
    """

    flow_id: FlowId
    edges: Annotated[tuple[NewEdge, ...], Meta(max_length=EDGES_PER_REQUEST_MAX)] = ()
    groups: Annotated[tuple[GroupPolicy, ...], Meta(max_length=EDGES_PER_REQUEST_MAX)] = ()
    seal: bool = False
    expected_graph_revision: Amount | None = None

    def validate(self) -> None:
        """Reject duplicate edges and duplicate join policies."""
        _require_distinct("edges", [edge.edge_id for edge in self.edges])
        _require_distinct("groups", [group.downstream_execution_id for group in self.groups])


class FlowSubmitted(Outcome, tag="Submitted"):
    """The flow was created with all of its members, edges and joins."""

    flow_id: FlowId
    execution_ids: tuple[ExecutionId, ...]


SubmitFlowResult: TypeAlias = FlowSubmitted | FlowExists


class SubmitFlowArgs(Command[SubmitFlowResult]):
    """Atomically create a flow with its members, edges and joins, and by default seal it.

    Unlike with a flow built step by step, no member can be claimed before its edges exist.
    """

    flow_id: FlowId
    flow_kind: Name
    namespace: Namespace
    executions: NewExecutions
    edges: Annotated[tuple[NewEdge, ...], Meta(max_length=EDGES_PER_REQUEST_MAX)] = ()
    groups: Annotated[tuple[GroupPolicy, ...], Meta(max_length=EDGES_PER_REQUEST_MAX)] = ()
    seal: bool = True
    member_names: Annotated[tuple[OptionalName, ...], Meta(max_length=MEMBERS_PER_REQUEST_MAX)] = ()
    """The members' display names for lists and graphs, in the same order as ``executions``."""
    has_generated_id: bool = False
    """Whether the client has generated ``flow_id`` for this submission, so that only a resend can repeat it.

    Other flows are also recognised in another form, such as with members given by name instead of by handler.
    """

    def validate(self) -> None:
        """Reject duplicate ids, oversized inputs and members with idempotency keys.

        Members need no idempotency keys, because the flow id identifies the request.
        """
        _require_distinct("executions", [execution.execution_id for execution in self.executions])
        _require_distinct("edges", [edge.edge_id for edge in self.edges])
        _require_distinct("groups", [group.downstream_execution_id for group in self.groups])
        payload_bytes = 0
        for index, execution in enumerate(self.executions):
            try:
                execution.validate()
            except InvalidInput as error:
                name_member(error, self.member_names[index] if index < len(self.member_names) else "")
                raise
            payload_bytes += len(execution.input_payload)
            if execution.idempotency_key:
                raise InvalidInput(
                    field="executions",
                    value=execution.execution_id,
                    rule="without idempotency keys",
                    rule_is="condition",
                )
        if payload_bytes > SUBMIT_BYTES_MAX:
            raise InvalidInput(
                field="executions",
                value=f"{payload_bytes} bytes of input",
                rule=f"at most {SUBMIT_BYTES_MAX} in all; build larger flows step by step",
            )


class EdgeGroupPolicySet(Outcome, tag="Set"):
    """The join policy was stored."""


class EdgeGroupPolicyAlreadySet(Outcome, tag="AlreadySet"):
    """The same join policy was already stored."""


SetEdgeGroupPolicyResult: TypeAlias = EdgeGroupPolicySet | EdgeGroupPolicyAlreadySet


class SetEdgeGroupPolicyArgs(Command[SetEdgeGroupPolicyResult]):
    """Set the join policy for a run's incoming edges. Send it before staging the first edge."""

    flow_id: FlowId
    downstream_execution_id: ExecutionId
    policy: EdgeDependencyPolicy
    now: TimestampMs | None = None


# Eligibility


class BlockedPromoted(Outcome, tag="Promoted"):
    """The run is not blocked by any dependency."""


PromoteBlockedToEligibleResult: TypeAlias = BlockedPromoted


class PromoteBlockedToEligibleArgs(Command[PromoteBlockedToEligibleResult]):
    """Ensure that a run whose dependencies are satisfied is no longer blocked by them."""

    execution_id: ExecutionId
    now: TimestampMs | None = None


class EligibilityStatus(Outcome, tag="Status"):
    """Whether a run's dependencies allow it to start."""

    status: str
    """The execution's eligibility according to its dependencies.

    One of ``eligible``, ``blocked_by_dependencies``, ``impossible``, ``not_runnable``, ``terminal`` or
    ``not_found``.
    """


EvaluateFlowEligibilityResult: TypeAlias = EligibilityStatus


class EvaluateFlowEligibilityArgs(Command[EvaluateFlowEligibilityResult]):
    """Read whether a run's dependencies allow it to start."""

    execution_id: ExecutionId


# Tags


SetFlowTagsResult: TypeAlias = TagsSet


class SetFlowTagsArgs(Command[SetFlowTagsResult]):
    """Add or replace tags on a flow. Other tags are unchanged."""

    flow_id: FlowId
    tags: PrefixedTags

    def validate(self) -> None:
        """Reject an empty set of tags."""
        if not self.tags:
            raise InvalidInput(field="tags", value="{}", rule="at least one tag")


# Reads


class FlowSnapshot(Value):
    """A snapshot of a flow's state."""

    flow_id: FlowId
    flow_kind: str
    namespace: Namespace
    public_flow_state: str
    graph_revision: Amount
    node_count: Count32
    edge_count: Count32
    created_at: TimestampMs
    last_mutation_at: TimestampMs
    cancelled_at: TimestampMs | None = None
    cancel_reason: str | None = None
    cancellation_policy: str | None = None
    tags: dict[str, str] = msgspec.field(default_factory=dict)
    edge_groups: tuple[EdgeGroupSnapshot, ...] = ()
    """The state of the incoming dependencies (the join) of each of the flow's first 1,000 members.

    Use ``list_flow_members`` to page through the joins of all members.
    """
    sealed: bool = False
    outcomes: dict[str, int] = msgspec.field(default_factory=dict)
    """The number of finished members, by outcome."""


class DescribeFlowArgs(Command[FlowSnapshot | None]):
    """Read one flow; ``None`` if it does not exist.

    The result includes the state of the incoming dependencies (the joins) of the first 1,000 members.
    """

    flow_id: FlowId
    with_joins: bool = True
    """If false, ``edge_groups`` is left empty, and the read costs the same for a flow of any size."""


class FlowMemberInfo(Value):
    """A member run of a flow, with the state of its incoming dependencies (its join)."""

    position: Amount
    execution_id: ExecutionId
    execution_kind: str
    public_state: PublicState
    cancel_requested: bool = False
    """True if the flow is cancelled and this member's cancellation is still pending."""
    join: EdgeGroupSnapshot | None = None
    """The combined state of the member's incoming dependency edges, or None if it has no incoming edges."""
    failure_reason: str = ""
    """The reason why the member failed, expired or was cancelled, truncated."""
    name: str = ""
    """The member's name in the flow, if the submitter gave it a name."""


class ListFlowMembersPage(Value):
    """A page of flow members, in the order in which they were added."""

    members: tuple[FlowMemberInfo, ...]
    next_cursor: Amount | None = None


class ListFlowMembersArgs(Command[ListFlowMembersPage | None]):
    """List a flow's members, starting after ``cursor``. The result is ``None`` if the flow does not exist."""

    flow_id: FlowId
    cursor: Amount | None = None
    limit: Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)] = _PAGE


class FlowStatus(Word):
    """The status of a flow: ``active`` while it is unfinished, or its final outcome."""

    ACTIVE = "active"
    COMPLETED = "completed"
    FAILED = "failed"
    CANCELLED = "cancelled"


class FlowSummary(Value):
    """A summary of a flow, as shown in lists."""

    flow_id: FlowId
    created_at: TimestampMs
    status: FlowStatus
    flow_kind: str = ""
    public_flow_state: str = ""
    node_count: Amount = 0
    ended_count: Amount = 0
    """The number of members that have ended, with any outcome."""
    failed_count: Amount = 0
    """The number of members that have failed or expired."""
    namespace: str = ""


class ListFlowsPage(Value):
    """A page of flows, sorted by id."""

    flows: tuple[FlowSummary, ...]
    next_cursor: FlowId | None = None


class ListFlowsArgs(Command[ListFlowsPage]):
    """List flows, in one partition or in all partitions.

    Flows of one partition are sorted by id; across partitions they follow the store's key order. One call
    scans at most about 5,000 flows. If most of the scanned flows belong to other namespaces, a page may be
    short or empty and still have a cursor.
    """

    partition: PartitionIndex | None = None
    cursor: FlowId | None = None
    limit: PageLimit = _PAGE

    def __post_init__(self) -> None:
        cap_limit(self)


class ListRecentFlowsPage(Value):
    """A page of flows, newest first. The cursor is opaque."""

    flows: tuple[FlowSummary, ...]
    next_cursor: str | None = None


class ListRecentFlowsArgs(Command[ListRecentFlowsPage]):
    """List flows, newest first."""

    cursor: OptionalName | None = None
    limit: Annotated[int, Meta(ge=1, le=PAGE_ROWS_MAX)] = _PAGE


class GraphEdge(Value):
    """An edge in a flow graph: ``downstream`` depends on ``upstream``."""

    upstream: ExecutionId
    downstream: ExecutionId


class FlowGraph(Value):
    """A flow's edges and members. The members are in the order in which they were added."""

    members: tuple[FlowMemberInfo, ...]
    edges: tuple[GraphEdge, ...]


class ReadFlowGraphArgs(Command[FlowGraph | None]):
    """Read the whole graph of a flow; ``None`` when the flow does not exist."""

    flow_id: FlowId


class FlowReplayed(Value):
    """The number of flow members that were replayed, and the number that could not be."""

    replayed: Amount
    refused: Amount
    refusals: tuple[BulkRefusal, ...] = ()
    """Details of the first 100 members that could not be replayed."""


class ReplayFlowArgs(Command[FlowReplayed]):
    """Replay a flow's failed, expired and skipped members, and the dropped ones that they need, in order.

    By default each of those members keeps its journal, unless it was rolled back.
    """

    flow_id: FlowId
    keep_journal: bool | None = None
    reason: Text = ""
    trust_journal: bool = False
    """Whether to keep the journals in any case; see ``ReplayExecutionArgs.trust_journal``."""


class EdgeSnapshot(Value):
    """A snapshot of one dependency edge between two runs."""

    edge_id: EdgeId
    flow_id: FlowId
    upstream_execution_id: ExecutionId
    downstream_execution_id: ExecutionId
    dependency_kind: str
    satisfaction_condition: str
    data_passing_ref: str | None = None
    edge_state: str
    created_at: TimestampMs
    created_by: str


class DescribeEdgeArgs(Command[EdgeSnapshot | None]):
    """Read one edge; ``None`` when it does not exist."""

    flow_id: FlowId
    edge_id: EdgeId


class OutgoingEdges(Value, tag="Outgoing"):
    """Selects the outgoing edges of a run."""

    from_node: ExecutionId

    @property
    def subject(self) -> ExecutionId:
        """The execution whose outgoing edges are selected."""
        return self.from_node


class IncomingEdges(Value, tag="Incoming"):
    """Selects the incoming edges of a run."""

    to_node: ExecutionId

    @property
    def subject(self) -> ExecutionId:
        """The execution whose incoming edges are selected."""
        return self.to_node


EdgeDirection: TypeAlias = OutgoingEdges | IncomingEdges


class EdgeList(Value):
    """A list of edges, in the order in which they were staged."""

    edges: tuple[EdgeSnapshot, ...]


class ListEdgesArgs(Command[EdgeList]):
    """List the incoming or the outgoing edges of a run."""

    flow_id: FlowId
    direction: EdgeDirection


class ParentResult(Value):
    """The result of one successful upstream run."""

    edge_id: EdgeId
    upstream_execution_id: ExecutionId
    name: str
    """The ``data_passing_ref`` of the edge that passes this result downstream."""
    result: bytes | None = None
    encoding: str | None = None


class ParentResults(Value):
    """The results of a run's upstream runs, in the order of their dependency edges."""

    results: tuple[ParentResult, ...]


class ReadParentResultsArgs(Command[ParentResults]):
    """Read the results of a run's upstream runs.

    A result is included only if the upstream has completed and its edge has a ``data_passing_ref``.
    """

    execution_id: ExecutionId


class FixParentResultsArgs(Command[ParentResults]):
    """Read the upstream results for a handler, and keep them for its later reads. Requires the lease."""

    execution_id: ExecutionId
    fence: LeaseFence
    last_recorded_at: TimestampMs | None = None
    """The time of the latest journal entry. If none followed the last read, a new attempt reads anew."""


def _require_distinct(field: str, ids: list[str]) -> None:
    if len(set(ids)) < len(ids):
        raise InvalidInput(field=field, value=str(len(ids)), rule="none of them named twice")
