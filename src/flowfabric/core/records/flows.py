"""Flows with their members, edges and joins."""

from __future__ import annotations

from functools import lru_cache

import msgspec

from flowfabric.contracts.flows import SUCCESS_ONLY, AllOfEdges, EdgeDependencyPolicy, EdgeGroupState
from flowfabric.contracts.ids import flow_partition
from flowfabric.core.records.base import Record, in_order


class InlineEdge(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An edge between the members at two positions."""

    edge_id: str
    upstream: int
    downstream: int
    data_passing_ref: str | None


class InlineGraph(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The whole graph of a small flow; see ``inline_graphs``. It never changes."""

    members: tuple[str, ...]
    names: tuple[str, ...]
    edges: tuple[InlineEdge, ...]


class Flow(Record):
    """What is asked of a flow: its graph, whether it is sealed, whether it was cancelled.

    How its members have ended is kept apart, so that a claim, which looks at this record, does not
    collide with the end of another member.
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
    """How many joins ask for more successes than they have upstreams so far."""
    submission_sha256: bytes = b""
    """A digest of the command that made it as a whole; empty if it was built step by step."""
    sealed_at: int | None = None
    """From then on the graph takes no members and no edges."""
    tags: dict[str, str] = {}
    cancelled_at: int | None = None
    cancel_reason: str | None = None
    cancellation_policy: str | None = None
    indexed: bool = False
    """Whether it has a row in the index by submission. Earlier releases wrote none."""
    removing_since: int | None = None
    """Set once its removal has begun. From then on it does not exist for anybody."""
    graph: InlineGraph | None = None

    def __post_init__(self) -> None:
        self.tags = in_order(self.tags)

    @property
    def identity(self) -> str:
        return flow_identity(self.flow_id)

    @property
    def is_closed(self) -> bool:
        """Whether it is sealed or cancelled, and so takes no more members and edges."""
        return self.sealed_at is not None or self.cancelled_at is not None

    @property
    def ends_when_idle(self) -> bool:
        """Whether ``create_flow`` made it and it is not closed. The contracts' clients cannot seal a flow."""
        return not self.submission_sha256 and not self.is_closed


@lru_cache(maxsize=4_096)
def flow_identity(flow_id: str) -> str:
    """The identity of a flow. Like that of its members it begins with the partition."""
    return f"{{fp:{flow_partition(flow_id)}}}:{flow_id}"


class FlowProgress(Record):
    """How the members of a flow have ended."""

    KIND = "flow_progress"

    flow_id: str
    namespace: str
    outcomes: dict[str, int] = {}
    """How many members have ended in which way."""
    counted_at: int | None = None
    """When a member was counted last."""
    retention_from: int | None = None
    """When its retention begins to count at the earliest; moved on when it was looked at too early."""
    lost_sinks: int = 0
    """How many members that no other depends on have ended without success."""
    is_inline: bool = False
    """Whether ``Flow.graph`` and ``succeeded`` stand for the records of members, edges and joins."""
    succeeded: tuple[int, ...] = ()
    """The positions of the members that are counted, while the graph is inline."""

    @property
    def identity(self) -> str:
        return flow_identity(self.flow_id)


class FlowMember(Record):
    """One place in a flow, numbered from 0 without gaps."""

    KIND = "flow_member"

    flow_id: str
    position: int
    execution_id: str
    name: str = ""
    counted: str = ""
    """As what the member is counted in the flow's progress; empty until it has ended."""
    lost_sink: bool = False
    """Whether the member is counted as one of the lost sinks."""
    cancel_requested_at: int | None = None
    """Set while the cancelled flow has still to cancel this member."""

    @property
    def identity(self) -> str:
        return f"{flow_identity(self.flow_id)}/{self.position}"


class Link(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One end of an edge: its id, and the execution at the other end."""

    edge_id: str
    execution_id: str


class FlowNode(Record):
    """The edges at both sides of a member, in the order in which they were staged."""

    KIND = "flow_node"

    execution_id: str
    flow_id: str
    incoming: tuple[Link, ...] = ()
    outgoing: tuple[Link, ...] = ()

    @property
    def identity(self) -> str:
        return self.execution_id


class Edge(Record):
    """One dependency: the downstream waits for the success of the upstream."""

    KIND = "edge"

    flow_id: str
    namespace: str
    edge_id: str
    upstream_execution_id: str
    downstream_execution_id: str
    created_at: int
    staged_revision: int
    """The graph's revision with this edge in it."""
    data_passing_ref: str | None = None
    dependency_kind: str = SUCCESS_ONLY
    """The caller's label, which does not change what the edge waits for."""
    applied_at: int | None = None
    state: str = "pending"
    """``pending``, ``satisfied`` or ``impossible``. Only a pending edge moves its group's counts."""
    upstream_outcome: str = ""
    upstream_generation: int = 0
    """The replay generation of the upstream that resolved the edge."""

    @property
    def identity(self) -> str:
        return f"{flow_identity(self.flow_id)}/{self.edge_id}"


class EdgeGroup(Record):
    """The join before one member. The counts are those of its edges."""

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
