"""Helpers that read a flow's records, derive its state and traverse its graph."""

from collections.abc import Sequence
from graphlib import CycleError, TopologicalSorter
from itertools import count
from typing import Any, Final

from flowfabric import errors
from flowfabric.contracts.flows import FlowCancellationPolicy
from flowfabric.contracts.limits import FLOW_NODES_MAX
from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.inline_graphs import derive
from flowfabric.core.records import (
    Edge,
    Execution,
    Flow,
    FlowMember,
    FlowNode,
    FlowProgress,
    Key,
    Record,
    flow_identity,
    key_for,
)
from flowfabric.core.retention import renewed_flow_hold
from flowfabric.core.work import Work

DROPPED: Final = "dropped"
"""The outcome that a flow records for a member that was cancelled because no join needed it any more."""

OPEN: Final = "open"
RUNNING: Final = "running"
COMPLETED: Final = "completed"
FAILED: Final = "failed"
CANCELLED: Final = "cancelled"

SUCCESSFUL_OUTCOMES: Final = frozenset({TerminalOutcome.SUCCESS, DROPPED})
"""The member outcomes that do not count as failures."""


STEPS_LOADED_ALONE: Final = 16
"""The number of levels that a graph traversal loads one by one before it loads all nodes together."""


def flow_subject(command: Any) -> Key:
    """Return the record key of the flow that a command targets."""
    return key_for(Flow, flow_identity(command.flow_id))


def find_flow(work: Work, flow_id: str) -> Flow | None:
    """Return the flow, or None if it does not exist in the caller's namespace."""
    flow = work.read(Flow, flow_identity(flow_id))
    namespace = work.envelope.namespace
    if flow is None or flow.removing_since is not None:
        return None
    return flow if namespace in (None, flow.namespace) else None


def get_flow(work: Work, flow_id: str) -> Flow:
    """Return the flow with this id.

    Raises:
        FlowNotFound: the flow does not exist in the caller's namespace.
    """
    flow = find_flow(work, flow_id)
    if flow is None:
        raise errors.FlowNotFound(flow_id=flow_id)
    return flow


def flow_of(work: Work, execution: Execution) -> Flow | None:
    """Return the execution's flow, even if the flow is being deleted, or None for a non-member."""
    return None if execution.flow_id is None else work.read(Flow, flow_identity(execution.flow_id))


def progress_of(work: Work, flow: Flow) -> FlowProgress:
    """Return the flow's progress record, which counts the outcomes of its members."""
    return get_record(work, FlowProgress, flow.identity)


def get_record[AnyRecord: Record](work: Work, record_type: type[AnyRecord], identity: str) -> AnyRecord:
    """Return a record that another record refers to. Raise ``StoreCorrupt`` if it is missing."""
    record = work.read(record_type, identity)
    if record is None:
        raise errors.StoreCorrupt(record=key_for(record_type, identity))
    return record


def get_records[AnyRecord: Record](
    work: Work, record_type: type[AnyRecord], identities: list[str]
) -> list[AnyRecord]:
    """Load several referenced records together. Raise ``StoreCorrupt`` if any is missing."""
    pairs = zip(identities, work.read_all(record_type, identities), strict=True)
    return [record or get_record(work, record_type, identity) for identity, record in pairs]


def flow_state(flow: Flow, progress: FlowProgress) -> str:
    """Derive a flow's public state. The state is never stored, so it cannot become stale.

    Only sinks (members without outgoing edges) determine failure: if a join needed a failed member, its
    downstream member is skipped, and the skip propagates to a sink. A flow with ``ends_when_idle`` is
    finished whenever all its members have ended, so adding a member reopens it.
    """
    if flow.cancelled_at is not None:
        return CANCELLED
    ended = sum(progress.outcomes.values())
    may_end = flow.sealed_at is not None or (flow.ends_when_idle and flow.node_count > 0)
    if not may_end or ended < flow.node_count:
        return RUNNING if ended or flow.sealed_at is not None else OPEN
    return FAILED if progress.lost_sinks else COMPLETED


def require_open(work: Work, flow: Flow) -> None:
    """Raise if the flow no longer accepts members and edges.

    Raises:
        FlowAlreadyTerminal, FlowSealed: the flow has ended, or its graph is sealed.
    """
    if not flow.is_closed:
        return
    state = flow_state(flow, progress_of(work, flow))
    if state in (CANCELLED, COMPLETED, FAILED):
        raise errors.FlowAlreadyTerminal(flow_id=flow.flow_id, flow_state=state)
    raise errors.FlowSealed(flow_id=flow.flow_id)


def restart_retention(work: Work, flow: Flow) -> None:
    """Renew a flow's retention hold, after it has been sealed or cancelled, or its outcomes have changed."""
    progress = progress_of(work, flow)
    if (hold := renewed_flow_hold(flow, progress, work.now)) != progress.retention_hold:
        work.edit(progress).retention_hold = hold


def read_graph[AnyRecord: Record](
    work: Work, flow: Flow, record_type: type[AnyRecord], identities: list[str]
) -> list[AnyRecord | None]:
    """Read a flow's member, node, edge or join records.

    If the graph is inline (stored inside the flow record), these records are derived from it. Call ``spill``
    before modifying any of them.
    """
    if flow.graph is not None and (progress := progress_of(work, flow)).is_inline:
        return list(map(derive(flow, progress, record_type).get, identities))
    return work.read_all(record_type, identities)


def members_of(work: Work, flow: Flow, *, first: int = 0, limit: int = FLOW_NODES_MAX) -> list[FlowMember]:
    """Return up to ``limit`` flow members from position ``first``, in the order in which they were added.

    Raises:
        StoreCorrupt: a member record is missing.
    """
    positions = range(first, min(flow.node_count, first + limit))
    members = read_graph(work, flow, FlowMember, [f"{flow.identity}/{position}" for position in positions])
    present = [member for member in members if member is not None]
    if len(present) < len(positions):
        raise errors.StoreCorrupt(record=flow.key, members=len(present), expected=len(positions))
    return present


def require_members(work: Work, flow: Flow, execution_ids: list[str]) -> list[Execution]:
    """Load the given executions, and check that each is a member of the flow.

    Raises:
        ExecutionNotInFlow: an execution is missing or is not a member.
    """
    members = []
    for execution_id, execution in zip(execution_ids, work.read_all(Execution, execution_ids), strict=True):
        if execution is None or execution.flow_id != flow.flow_id:
            raise errors.ExecutionNotInFlow(execution_id=execution_id, flow_id=flow.flow_id)
        members.append(execution)
    return members


def find_edge(work: Work, flow: Flow, edge_id: str) -> Edge | None:
    return read_graph(work, flow, Edge, [f"{flow.identity}/{edge_id}"])[0]


def edges_of(work: Work, flow: Flow, execution_id: str, *, outgoing: bool) -> list[Edge]:
    """Return a member's outgoing or incoming edges, in the order in which they were staged.

    Raises:
        StoreCorrupt: an edge listed in the member's node is missing or connects other members.
    """
    [node] = read_graph(work, flow, FlowNode, [execution_id])
    if node is None or node.flow_id != flow.flow_id:
        return []
    links = node.outgoing if outgoing else node.incoming
    records = read_graph(work, flow, Edge, [f"{flow.identity}/{link.edge_id}" for link in links])
    edges = []
    for link, edge in zip(links, records, strict=True):
        ends = (execution_id, link.execution_id) if outgoing else (link.execution_id, execution_id)
        if edge is None or (edge.upstream_execution_id, edge.downstream_execution_id) != ends:
            raise errors.StoreCorrupt(
                record=key_for(Edge, f"{flow.identity}/{link.edge_id}"), named_by=node.key
            )
        edges.append(edge)
    return edges


def refuse_cycles(work: Work, flow: Flow, edges: Sequence[Edge], nodes_max: int) -> None:
    """Raise if the new edges, which must already be linked into the graph's nodes, create a cycle.

    An edge can be in a cycle only if its upstream member has incoming edges and its downstream member has
    outgoing edges, so the search starts only from such edges. Most graphs are built one edge at a time, in
    dependency order. For those, reading the two nodes of each new edge is enough.

    Raises:
        CycleDetected: the edges create a cycle, or more than ``nodes_max`` nodes are reachable from them.
    """
    upstreams = work.read_all(FlowNode, [edge.upstream_execution_id for edge in edges])
    downstreams = work.read_all(FlowNode, [edge.downstream_execution_id for edge in edges])
    inner = [
        edge
        for edge, upstream, downstream in zip(edges, upstreams, downstreams, strict=True)
        if upstream is not None and upstream.incoming and downstream is not None and downstream.outgoing
    ]
    reached = _reachable(work, flow, {edge.downstream_execution_id for edge in inner}, nodes_max)
    too_many = len(reached) > nodes_max
    cyclic: set[str] = set()
    try:
        TopologicalSorter(reached).prepare()
    except CycleError as cycle:
        cyclic = set(cycle.args[1])
    for edge in inner:
        if too_many or {edge.upstream_execution_id, edge.downstream_execution_id} <= cyclic:
            raise errors.CycleDetected(
                upstream_execution_id=edge.upstream_execution_id,
                downstream_execution_id=edge.downstream_execution_id,
                walked=len(reached),
            )


def _reachable(work: Work, flow: Flow, starts: set[str], nodes_max: int) -> dict[str, list[str]]:
    """Return the members reachable from ``starts``, each mapped to its direct successors.

    Each level of the graph may need another read from the store, after which the rule runs again. Beyond a
    depth of ``STEPS_LOADED_ALONE``, all nodes of the flow are therefore loaded together.
    """
    reached: dict[str, list[str]] = {}
    frontier = list(starts)
    for depth in count():
        if not frontier or len(reached) > nodes_max:
            break
        if depth == STEPS_LOADED_ALONE:
            members = members_of(work, flow)
            work.read_all(FlowNode, [member.execution_id for member in members])
        for execution_id, node in zip(frontier, work.read_all(FlowNode, frontier), strict=True):
            reached[execution_id] = [] if node is None else [link.execution_id for link in node.outgoing]
        following = dict.fromkeys(name for execution_id in frontier for name in reached[execution_id])
        frontier = [name for name in following if name not in reached]
    return reached


def refuse_cancelled_flow(work: Work, execution: Execution) -> None:
    """Reject an attempt to claim a flow member that is about to be cancelled along with its flow.

    Raises:
        ExecutionNotEligible: the flow was cancelled, and its cancellation policy covers this member.
    """
    flow = flow_of(work, execution)
    if flow is not None and flow.cancelled_at is not None and cancels(flow, execution):
        raise errors.ExecutionNotEligible(execution_id=execution.execution_id, flow_state=CANCELLED)


def cancels(flow: Flow, execution: Execution) -> bool:
    """Return whether the flow's cancellation policy covers this member. A rollback is never cancelled."""
    if execution.is_ending:
        return False
    if flow.cancellation_policy == FlowCancellationPolicy.CANCEL_ALL:
        return True
    never_ran = execution.attempt is None
    return flow.cancellation_policy == FlowCancellationPolicy.CANCEL_PENDING and never_ran
