"""Building a flow's graph: adding edges and setting join policies.

Invariants:

- A staged edge blocks its downstream member in the same commit, so a crash cannot leave an edge that is in
  the graph but not counted.
- Staging an edge never decides a join, because more edges may follow. Applying an edge can decide it, and
  ``add_edges`` evaluates each join once, after adding the last edge.
- Either member of a new edge may already have ended, because a fast worker can finish a member while the flow
  is still being built. A finished downstream member does not wait; its join applies again if it is replayed.
"""

from flowfabric import errors
from flowfabric.contracts.flows import (
    ALL_REQUIRED,
    ENGINE,
    SUCCESS_ONLY,
    AddEdgesArgs,
    AddEdgesResult,
    ApplyDependencyToChildArgs,
    ApplyDependencyToChildResult,
    DependencyAlreadyApplied,
    DependencyApplied,
    DescribeEdgeArgs,
    EdgeDependencyPolicy,
    EdgeGroupPolicyAlreadySet,
    EdgeGroupPolicySet,
    EdgeGroupState,
    EdgeList,
    EdgesAdded,
    EdgeSnapshot,
    EdgeStaged,
    ListEdgesArgs,
    NewEdge,
    OutgoingEdges,
    SetEdgeGroupPolicyArgs,
    SetEdgeGroupPolicyResult,
    StageDependencyEdgeArgs,
    StageDependencyEdgeResult,
)
from flowfabric.contracts.limits import EDGES_PER_NODE_MAX, FLOW_NODES_MAX, GRAPH_WALK_MAX
from flowfabric.contracts.states import LifecyclePhase
from flowfabric.core.records import (
    Edge,
    EdgeGroup,
    Execution,
    Flow,
    FlowNode,
    Link,
    key_for,
)
from flowfabric.core.registry import rule
from flowfabric.core.rules.flows.graph import (
    edges_of,
    find_edge,
    find_flow,
    flow_subject,
    get_flow,
    get_record,
    refuse_cycles,
    require_members,
    require_open,
    restart_retention,
)
from flowfabric.core.rules.flows.joins import (
    PENDING,
    count_member,
    edge_subject,
    evaluate_join,
    is_short,
    open_dependencies,
    required_successes,
    resolve_later,
    settle_edge,
    verdict_of,
    wait_for,
)
from flowfabric.core.state import is_terminal
from flowfabric.core.work import Work

# Staging and applying edges


@rule(StageDependencyEdgeArgs, subject=flow_subject)
def stage_dependency_edge(work: Work, args: StageDependencyEdgeArgs) -> StageDependencyEdgeResult:
    """Stage an edge in the flow's graph. Staging the same edge again returns the first result.

    Raises:
        SelfReferencingEdge, FlowNotFound, DependencyAlreadyExists (the id connects other members),
        FlowAlreadyTerminal, FlowSealed, StaleGraphRevision, ExecutionNotInFlow, FlowTooLarge,
        CycleDetected: checked in this order.
    """
    new_edge = NewEdge(
        edge_id=args.edge_id,
        upstream_execution_id=args.upstream_execution_id,
        downstream_execution_id=args.downstream_execution_id,
        data_passing_ref=args.data_passing_ref,
    )
    _refuse_self_reference(new_edge)
    flow = get_flow(work, args.flow_id)
    existing = _same_edge(work, flow, new_edge, args.dependency_kind)
    if existing is not None:
        return EdgeStaged(edge_id=args.edge_id, new_graph_revision=existing.staged_revision)
    require_open(work, flow)
    _require_revision(flow, args.expected_graph_revision)
    flow = work.edit(flow)
    require_members(work, flow, [new_edge.upstream_execution_id, new_edge.downstream_execution_id])
    edge = _link(work, flow, new_edge, args.dependency_kind)
    refuse_cycles(work, flow, [edge], GRAPH_WALK_MAX)
    _hold_back(work, flow, edge.downstream_execution_id)
    upstream = work.read(Execution, edge.upstream_execution_id)
    if upstream is not None and is_terminal(upstream):
        # The upstream member now has an outgoing edge, so its failure no longer fails the flow directly.
        # Count its outcome again.
        count_member(work, upstream)
        resolve_later(work, upstream)
    return EdgeStaged(edge_id=args.edge_id, new_graph_revision=flow.graph_revision)


def _refuse_self_reference(new_edge: NewEdge) -> None:
    if new_edge.upstream_execution_id == new_edge.downstream_execution_id:
        raise errors.SelfReferencingEdge(execution_id=new_edge.upstream_execution_id)


def _require_revision(flow: Flow, expected: int | None) -> None:
    if expected is not None and expected != flow.graph_revision:
        raise errors.StaleGraphRevision(expected=expected, current=flow.graph_revision)


def _same_edge(work: Work, flow: Flow, new_edge: NewEdge, kind: str | None = None) -> Edge | None:
    """Return the stored edge that matches ``new_edge``, or None if its id is unused.

    Raises:
        DependencyAlreadyExists: the id belongs to a different edge.
    """
    edge = find_edge(work, flow, new_edge.edge_id)
    if edge is None:
        return None
    same = (edge.upstream_execution_id, edge.downstream_execution_id, edge.data_passing_ref) == (
        new_edge.upstream_execution_id,
        new_edge.downstream_execution_id,
        new_edge.data_passing_ref,
    )
    if not same or kind not in (None, edge.dependency_kind):
        raise errors.DependencyAlreadyExists(
            edge_id=edge.edge_id,
            upstream_execution_id=edge.upstream_execution_id,
            downstream_execution_id=edge.downstream_execution_id,
        )
    return edge


def _link(work: Work, flow: Flow, new_edge: NewEdge, kind: str = SUCCESS_ONLY) -> Edge:
    """Create an edge between two members. ``flow`` must be an editable copy."""
    upstream_id, downstream_id = new_edge.upstream_execution_id, new_edge.downstream_execution_id
    upstream, downstream = _node(work, flow, upstream_id), _node(work, flow, downstream_id)
    if max(len(upstream.outgoing), len(downstream.incoming)) >= EDGES_PER_NODE_MAX:
        raise errors.FlowTooLarge(edge_id=new_edge.edge_id, edges_per_node_max=EDGES_PER_NODE_MAX)
    upstream.outgoing = (*upstream.outgoing, Link(new_edge.edge_id, downstream_id))
    downstream.incoming = (*downstream.incoming, Link(new_edge.edge_id, upstream_id))
    flow.graph_revision += 1
    flow.edge_count += 1
    flow.last_mutation_at = work.now
    edge = Edge(
        flow_id=flow.flow_id,
        namespace=flow.namespace,
        edge_id=new_edge.edge_id,
        upstream_execution_id=upstream_id,
        downstream_execution_id=downstream_id,
        data_passing_ref=new_edge.data_passing_ref,
        dependency_kind=kind,
        created_at=work.now,
        staged_revision=flow.graph_revision,
    )
    work.add(edge)
    return edge


def _node(work: Work, flow: Flow, execution_id: str) -> FlowNode:
    """Return an editable copy of the member's graph node, or a new node if it has no edges yet."""
    return work.edit(
        work.read(FlowNode, execution_id) or FlowNode(execution_id=execution_id, flow_id=flow.flow_id)
    )


def _group(work: Work, flow: Flow, execution_id: str) -> EdgeGroup:
    """Return an editable copy of the member's join, or a new join if it has none yet."""
    return work.edit(
        work.read(EdgeGroup, execution_id) or EdgeGroup(execution_id=execution_id, flow_id=flow.flow_id)
    )


def _hold_back(work: Work, flow: Flow, execution_id: str) -> None:
    """Count a new incoming edge in a member's join, and make the member wait for it if necessary.

    An all-of join that was already satisfied becomes pending again.
    """
    group = _group(work, flow, execution_id)
    flow.short_joins -= is_short(group)
    group.total += 1
    flow.short_joins += is_short(group)
    if group.state is EdgeGroupState.SATISFIED and verdict_of(group) is EdgeGroupState.PENDING:
        group.state, group.decided_at = EdgeGroupState.PENDING, None
    child = work.edit(get_record(work, Execution, execution_id))
    wait_for(work, child, open_dependencies(group))
    if child.phase is LifecyclePhase.RUNNABLE and child.unresolved_dependencies:
        child.grant = None


@rule(ApplyDependencyToChildArgs, subject=edge_subject)
def apply_dependency_to_child(work: Work, args: ApplyDependencyToChildArgs) -> ApplyDependencyToChildResult:
    """Confirm a staged edge, and resolve it immediately if its upstream member has already ended.

    Raises:
        FlowNotFound: the flow does not exist.
        InvalidDependency: no edge with this id was staged, or it connects other members.
    """
    flow = get_flow(work, args.flow_id)
    edge = find_edge(work, flow, args.edge_id)
    ends = (args.upstream_execution_id, args.downstream_execution_id)
    if edge is None or (edge.upstream_execution_id, edge.downstream_execution_id) != ends:
        raise errors.InvalidDependency(field="edge_id", value=args.edge_id, rule="an edge that was staged")
    if edge.applied_at is not None:
        return DependencyAlreadyApplied()
    edge = work.edit(edge)
    edge.applied_at = work.now
    upstream = work.read(Execution, edge.upstream_execution_id)
    if edge.state == PENDING and upstream is not None and is_terminal(upstream):
        settle_edge(work, edge, upstream)
    evaluate_join(work, edge.downstream_execution_id)
    group = get_record(work, EdgeGroup, edge.downstream_execution_id)
    return DependencyApplied(unsatisfied_count=open_dependencies(group))


# Adding edges in bulk


@rule(AddEdgesArgs, subject=flow_subject)
def add_edges(work: Work, args: AddEdgesArgs) -> AddEdgesResult:
    """Atomically add edges and join policies to a flow, and optionally seal its graph.

    Raises:
        FlowNotFound, FlowAlreadyTerminal, FlowSealed, StaleGraphRevision: checked in this order.
        InvalidInput: a join's policy can no longer be changed, or requires more upstreams than the join has.
        SelfReferencingEdge, DependencyAlreadyExists, ExecutionNotInFlow, CycleDetected, FlowTooLarge:
            see ``stage_dependency_edge``.
    """
    flow = get_flow(work, args.flow_id)
    require_open(work, flow)
    _require_revision(flow, args.expected_graph_revision)
    for new_edge in args.edges:
        _refuse_self_reference(new_edge)
    downstreams = dict.fromkeys([edge.downstream_execution_id for edge in args.edges])
    joins = downstreams | dict.fromkeys([group.downstream_execution_id for group in args.groups])
    ids = list(dict.fromkeys([edge.upstream_execution_id for edge in args.edges]) | joins)
    work.load(
        *[key_for(kind, member) for kind in (Execution, FlowNode, EdgeGroup) for member in ids],
        *[key_for(Edge, f"{flow.identity}/{edge.edge_id}") for edge in args.edges],
    )
    ended = {
        member.execution_id: member for member in require_members(work, flow, ids) if is_terminal(member)
    }
    for join in args.groups:
        _set_policy(work, flow, join.downstream_execution_id, join.policy)

    flow, revision = work.edit(flow), flow.graph_revision
    edges = {
        new_edge.edge_id: _same_edge(work, flow, new_edge) or _link(work, flow, new_edge)
        for new_edge in args.edges
    }
    added = [edge for edge in edges.values() if edge.staged_revision > revision]
    refuse_cycles(work, flow, added, FLOW_NODES_MAX)
    for edge in added:
        _hold_back(work, flow, edge.downstream_execution_id)
        # A finished upstream member now has an outgoing edge, so its failure no longer fails the flow
        # directly. Count its outcome again.
        if edge.upstream_execution_id in ended:
            count_member(work, ended[edge.upstream_execution_id])
    for edge in edges.values():
        if edge.applied_at is None:
            work.edit(edge).applied_at = work.now
        if edge.state == PENDING and edge.upstream_execution_id in ended:
            settle_edge(work, edge, ended[edge.upstream_execution_id])

    for member in joins:
        group = get_record(work, EdgeGroup, member)
        # Reject a join that requires more successes than it has edges, because it could never be decided.
        if is_short(group):
            limit = f"at most {group.total}, the incoming edges of {member}"
            raise errors.InvalidInput(
                field="policy.k",
                value=str(required_successes(group.policy, group.total)),
                rule=limit,
                rule_is="condition",
            )
        if member in downstreams and (group.satisfied or group.failed or group.skipped):
            evaluate_join(work, member)
    if args.seal:
        _seal(work, flow)
    return EdgesAdded(edge_count=flow.edge_count, new_graph_revision=flow.graph_revision)


def _seal(work: Work, flow: Flow) -> None:
    if flow.short_joins:
        limit = "no join that asks for more upstreams than it has"
        raise errors.InvalidInput(field="policy.k", value=str(flow.short_joins), rule=limit)
    flow.sealed_at = flow.last_mutation_at = work.now
    restart_retention(work, flow)


# Join policies


@rule(SetEdgeGroupPolicyArgs, subject=lambda args: key_for(EdgeGroup, args.downstream_execution_id))
def set_edge_group_policy(work: Work, args: SetEdgeGroupPolicyArgs) -> SetEdgeGroupPolicyResult:
    """Set a member's join policy. The policy is fixed once the member's first incoming edge is staged.

    Raises:
        FlowNotFound, FlowAlreadyTerminal, FlowSealed, ExecutionNotInFlow: checked in this order.
        InvalidInput: the member already has incoming edges under a different policy.
    """
    flow = get_flow(work, args.flow_id)
    require_open(work, flow)
    require_members(work, flow, [args.downstream_execution_id])
    changed = _set_policy(work, flow, args.downstream_execution_id, args.policy)
    return EdgeGroupPolicySet() if changed else EdgeGroupPolicyAlreadySet()


def _set_policy(work: Work, flow: Flow, execution_id: str, policy: EdgeDependencyPolicy) -> bool:
    group = work.read(EdgeGroup, execution_id)
    if group is not None and group.policy == policy:
        return False
    if group is not None and group.total:
        raise errors.InvalidInput(
            field="policy", value=type(policy).__name__, rule="edge_group_policy_already_fixed"
        )
    _group(work, flow, execution_id).policy = policy
    return True


# Reads


@rule(DescribeEdgeArgs, subject=flow_subject, query=True)
def describe_edge(work: Work, args: DescribeEdgeArgs) -> EdgeSnapshot | None:
    """Return a snapshot of an edge, or None if the flow or the edge does not exist."""
    flow = find_flow(work, args.flow_id)
    edge = None if flow is None else find_edge(work, flow, args.edge_id)
    return None if edge is None else _snapshot(edge)


@rule(ListEdgesArgs, subject=flow_subject, query=True)
def list_edges(work: Work, args: ListEdgesArgs) -> EdgeList:
    """Return a member's incoming or outgoing edges. The list is empty for an unknown flow.

    Raises:
        StoreCorrupt: an edge listed in the member's node is missing or connects other members.
    """
    flow = find_flow(work, args.flow_id)
    outgoing = isinstance(args.direction, OutgoingEdges)
    edges = [] if flow is None else edges_of(work, flow, args.direction.subject, outgoing=outgoing)
    return EdgeList(edges=tuple(_snapshot(edge) for edge in edges))


def _snapshot(edge: Edge) -> EdgeSnapshot:
    return EdgeSnapshot(
        edge_id=edge.edge_id,
        flow_id=edge.flow_id,
        upstream_execution_id=edge.upstream_execution_id,
        downstream_execution_id=edge.downstream_execution_id,
        dependency_kind=edge.dependency_kind,
        satisfaction_condition=ALL_REQUIRED,
        data_passing_ref=edge.data_passing_ref or None,
        edge_state=edge.state,
        created_at=edge.created_at,
        created_by=ENGINE,
    )
