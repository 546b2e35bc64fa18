"""Records of flows and their members, edges and joins."""

from functools import lru_cache

import msgspec

from flowfabric.contracts.flows import SUCCESS_ONLY, AllOfEdges, EdgeDependencyPolicy, EdgeGroupState
from flowfabric.contracts.ids import flow_partition
from flowfabric.core.records.base import Record, in_order
from flowfabric.core.records.retention import RetentionHold


class InlineEdge(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An edge of an inline graph, which refers to its two members by position."""

    edge_id: str
    upstream: int
    downstream: int
    data_passing_ref: str | None


class InlineGraph(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The complete, immutable graph of a small flow. See ``core.inline_graphs``."""

    members: tuple[str, ...]
    names: tuple[str, ...]
    edges: tuple[InlineEdge, ...]


class Flow(Record):
    """A flow's definition: its graph, and whether it is sealed or cancelled.

    Member outcomes are stored separately in ``FlowProgress``. Every claim of a member reads this record, and
    would otherwise conflict with the completion of other members.
    """

    KIND = "flow"

    flow_id: str
    namespace: str
    flow_kind: str
    created_at: int
    last_mutation_at: int
    graph_revision: int = 0
    node_count: int = 0
    edge_count: int = 0
    short_joins: int = 0
    """The number of joins that currently have fewer incoming edges than the successes that they require."""
    submission_sha256: bytes = b""
    """A digest of the command that submitted the whole flow. Empty if the flow was built step by step."""
    calls_sha256: bytes = b""
    """The same digest with the members' arguments in place of their inputs' bytes.

    Empty before format 4, and if the client has generated the flow's id.
    """
    given_sha256: bytes = b""
    """``calls_sha256`` without the options that handlers supply, if the flow has an idempotency key."""
    reduced_sha256: bytes = b""
    """``given_sha256`` with the members' reduced digests, if any member has one."""
    default_checksums: tuple[int, ...] = ()
    """See ``CreateExecutionArgs``."""
    sealed_at: int | None = None
    """The time at which the flow was sealed. A sealed flow accepts no more members or edges."""
    tags: dict[str, str] = {}
    cancelled_at: int | None = None
    cancel_reason: str | None = None
    cancellation_policy: str | None = None
    indexed: bool = False
    """Whether the flow is listed in the index of flows by creation time.

    False for flows written by earlier releases, which did not have this index.
    """
    removing_since: int | None = None
    """The time at which deletion of the flow began, or None.

    From that time on, the flow is treated as nonexistent.
    """
    is_deleted: bool = False
    """Whether the deletion was requested, and is not due to retention."""
    key_expired_under: tuple[int, int | None] | None = None
    """The ``RetentionPolicy`` of the sweep that found the key expired, and kept the flow only for a failure.

    A submitter applies it again before replacing the flow, because it may not know the deployment's periods.
    """
    key_expired_for: int | None = None
    """The ``counted_at`` of the flow's progress at that sweep. A later end takes the key again."""
    graph: InlineGraph | None = None

    def __post_init__(self) -> None:
        self.tags = in_order(self.tags)

    @property
    def identity(self) -> str:
        return flow_identity(self.flow_id)

    @property
    def is_closed(self) -> bool:
        """Whether the flow is sealed or cancelled, and so accepts no more members or edges."""
        return self.sealed_at is not None or self.cancelled_at is not None

    @property
    def ends_when_idle(self) -> bool:
        """Whether the flow counts as finished whenever all of its members have ended.

        This applies to a flow that was made by ``create_flow`` and is neither sealed nor cancelled, because
        low-level clients may never seal their flows.
        """
        return not self.submission_sha256 and not self.is_closed


@lru_cache(maxsize=4_096)
def flow_identity(flow_id: str) -> str:
    """Return a flow's identity. Like its members' ids, it starts with the partition tag."""
    return f"{{fp:{flow_partition(flow_id)}}}:{flow_id}"


class FlowProgress(Record):
    """The outcome counts of a flow's members."""

    KIND = "flow_progress"

    flow_id: str
    namespace: str
    outcomes: dict[str, int] = {}
    """The number of finished members, by outcome."""
    counted_at: int | None = None
    """The time at which a member's outcome was last counted."""
    retention_hold: RetentionHold | None = None
    retention_from: int | None = None
    """The date that formats 1 to 4 stored in place of a hold; see ``core.earlier_retention``."""
    lost_sinks: int = 0
    """The number of sinks (members without dependents) that ended without success."""
    is_inline: bool = False
    """Whether the member, edge and join records are derived from ``Flow.graph`` and ``succeeded``."""
    succeeded: tuple[int, ...] = ()
    """The positions of the members counted as successful. Used only while the graph is inline."""

    @property
    def identity(self) -> str:
        return flow_identity(self.flow_id)


class FlowMember(Record):
    """One member of a flow. Positions are numbered from 0 without gaps."""

    KIND = "flow_member"

    flow_id: str
    position: int
    execution_id: str
    name: str = ""
    counted: str = ""
    """The outcome under which ``FlowProgress`` counts the member. Empty until the member has ended."""
    lost_sink: bool = False
    """Whether the member is counted in ``FlowProgress.lost_sinks``."""
    cancel_requested_at: int | None = None
    """The time at which this member's cancellation was requested because its flow was cancelled.

    None unless that request is still pending.
    """

    @property
    def identity(self) -> str:
        return f"{flow_identity(self.flow_id)}/{self.position}"


class Link(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A node's reference to an edge: the edge id and the execution at the other end."""

    edge_id: str
    execution_id: str


class FlowNode(Record):
    """A flow member's incoming and outgoing edges, in the order in which they were added."""

    KIND = "flow_node"

    execution_id: str
    flow_id: str
    incoming: tuple[Link, ...] = ()
    outgoing: tuple[Link, ...] = ()

    @property
    def identity(self) -> str:
        return self.execution_id


class Edge(Record):
    """A dependency in a flow: the downstream execution waits for the upstream execution to succeed."""

    KIND = "edge"

    flow_id: str
    namespace: str
    edge_id: str
    upstream_execution_id: str
    downstream_execution_id: str
    created_at: int
    staged_revision: int
    """The graph revision that added this edge."""
    data_passing_ref: str | None = None
    dependency_kind: str = SUCCESS_ONLY
    """A label chosen by the caller. It does not affect how the edge is resolved."""
    applied_at: int | None = None
    state: str = "pending"
    """The edge's state: ``pending``, ``satisfied`` or ``impossible``.

    The join's counts change only when a pending edge is resolved.
    """
    upstream_outcome: str = ""
    upstream_generation: int = 0
    """The upstream execution's replay count when its outcome resolved the edge."""

    @property
    def identity(self) -> str:
        return f"{flow_identity(self.flow_id)}/{self.edge_id}"


class EdgeGroup(Record):
    """The join of one member's incoming edges, with the number of edges in each state."""

    KIND = "edge_group"

    execution_id: str
    flow_id: str
    policy: EdgeDependencyPolicy = AllOfEdges()
    total: int = 0
    satisfied: int = 0
    failed: int = 0
    skipped: int = 0
    state: EdgeGroupState = EdgeGroupState.PENDING
    decided_at: int | None = None

    @property
    def identity(self) -> str:
        return self.execution_id
