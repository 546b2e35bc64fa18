"""Inline graphs: small flows that store no separate records for their members, edges and joins.

While every join requires all of its upstreams, and no member has ended without success, those records can be
derived on demand from the graph and the set of successful members. Before any other change is made to the
flow, the graph is *spilled*: the derived records are stored, and the flow continues like a flow that was
built step by step.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from flowfabric.contracts.flows import EdgeGroupState
from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.records import (
    Edge,
    EdgeGroup,
    Flow,
    FlowMember,
    FlowNode,
    FlowProgress,
    InlineGraph,
    Link,
    Record,
)
from flowfabric.core.work import Work


def derive[AnyRecord: Record](
    flow: Flow, progress: FlowProgress, record_type: type[AnyRecord]
) -> dict[str, AnyRecord]:
    """Derive an inline flow's records of one type, keyed by identity. Return ``{}`` for any other flow."""
    if flow.graph is None or not progress.is_inline:
        return {}
    return {record.identity: record for record in _DERIVED[record_type](flow, flow.graph, progress)}


def derive_all(flow: Flow, progress: FlowProgress) -> list[Record]:
    """Derive all member, node, edge and join records of an inline flow."""
    return [record for record_type in _DERIVED for record in derive(flow, progress, record_type).values()]


def spill(work: Work, flow: Flow, progress: FlowProgress) -> None:
    """Store the derived member, edge and join records of an inline flow, so that they can be changed."""
    if not progress.is_inline:
        return
    for record in derive_all(flow, progress):
        work.add(record)
    progress = work.edit(progress)
    progress.is_inline, progress.succeeded = False, ()


def _members(flow: Flow, graph: InlineGraph, progress: FlowProgress) -> Iterator[FlowMember]:
    for position, (member, name) in enumerate(zip(graph.members, graph.names, strict=True)):
        counted = TerminalOutcome.SUCCESS.value if position in progress.succeeded else ""
        yield FlowMember(
            flow_id=flow.flow_id, position=position, execution_id=member, name=name, counted=counted
        )


def _nodes(flow: Flow, graph: InlineGraph, _: FlowProgress) -> list[FlowNode]:
    nodes = [FlowNode(execution_id=member, flow_id=flow.flow_id) for member in graph.members]
    for edge in graph.edges:
        nodes[edge.upstream].outgoing += (Link(edge.edge_id, graph.members[edge.downstream]),)
        nodes[edge.downstream].incoming += (Link(edge.edge_id, graph.members[edge.upstream]),)
    return [node for node in nodes if node.incoming or node.outgoing]


def _edges(flow: Flow, graph: InlineGraph, progress: FlowProgress) -> Iterator[Edge]:
    for revision, edge in enumerate(graph.edges, start=flow.node_count + 1):
        is_satisfied = edge.upstream in progress.succeeded
        yield Edge(
            flow_id=flow.flow_id,
            namespace=flow.namespace,
            edge_id=edge.edge_id,
            upstream_execution_id=graph.members[edge.upstream],
            downstream_execution_id=graph.members[edge.downstream],
            data_passing_ref=edge.data_passing_ref,
            created_at=flow.created_at,
            applied_at=flow.created_at,
            staged_revision=revision,
            state="satisfied" if is_satisfied else "pending",
            upstream_outcome=TerminalOutcome.SUCCESS.value if is_satisfied else "",
        )


def _groups(flow: Flow, graph: InlineGraph, progress: FlowProgress) -> Iterator[EdgeGroup]:
    satisfied = Counter(edge.downstream for edge in graph.edges if edge.upstream in progress.succeeded)
    for position, total in Counter(edge.downstream for edge in graph.edges).items():
        is_decided = satisfied[position] == total
        yield EdgeGroup(
            execution_id=graph.members[position],
            flow_id=flow.flow_id,
            total=total,
            satisfied=satisfied[position],
            state=EdgeGroupState.SATISFIED if is_decided else EdgeGroupState.PENDING,
            # The exact decision time is not stored, so use an upper bound. Users never see this value.
            decided_at=progress.counted_at if is_decided else None,
        )


_DERIVED: Final[dict[type[Record], Callable[[Flow, InlineGraph, FlowProgress], Iterable[Any]]]] = {
    FlowMember: _members,
    FlowNode: _nodes,
    Edge: _edges,
    EdgeGroup: _groups,
}
