"""Rules that get or set one flow tag, or manually resolve a finished member's edges."""

from flowfabric import errors
from flowfabric.contracts.flows import (
    AckCancelMemberArgs,
    BlockedPromoted,
    CancelMemberAcknowledged,
    CascadeCompletionArgs,
    CascadeCompletionResult,
    CompletionCascaded,
    DependencyAlreadyResolved,
    DependencyImpossible,
    DependencySatisfied,
    EdgeGroupState,
    EligibilityStatus,
    EvaluateFlowEligibilityArgs,
    EvaluateFlowEligibilityResult,
    GetFlowTagArgs,
    PromoteBlockedToEligibleArgs,
    PromoteBlockedToEligibleResult,
    ResolveDependencyArgs,
    ResolveDependencyResult,
    SetFlowTagArgs,
    SetFlowTagsArgs,
    SetFlowTagsResult,
)
from flowfabric.contracts.states import LifecyclePhase, TerminalOutcome
from flowfabric.core.inline_graphs import spill
from flowfabric.core.records import (
    EdgeGroup,
    Execution,
    FlowMember,
    FlowNode,
)
from flowfabric.core.registry import rule
from flowfabric.core.rules.executions.read import find_execution
from flowfabric.core.rules.flows.graph import (
    find_edge,
    find_flow,
    flow_of,
    flow_subject,
    get_flow,
    progress_of,
    read_graph,
)
from flowfabric.core.rules.flows.joins import (
    PENDING,
    edge_subject,
    evaluate_join,
    follow_upstream,
    settle_edge,
)
from flowfabric.core.rules.flows.members import set_flow_tags
from flowfabric.core.state import is_terminal
from flowfabric.core.work import Work


@rule(SetFlowTagArgs, subject=flow_subject, idempotent=False)
def set_flow_tag(work: Work, args: SetFlowTagArgs) -> SetFlowTagsResult:
    """Set a single tag through ``set_flow_tags``."""
    return set_flow_tags(work, SetFlowTagsArgs(flow_id=args.flow_id, tags={args.key: args.value}))


@rule(GetFlowTagArgs, subject=flow_subject, query=True)
def get_flow_tag(work: Work, args: GetFlowTagArgs) -> str | None:
    """Return the value of one flow tag, or None if the tag or the flow does not exist."""
    flow = find_flow(work, args.flow_id)
    return None if flow is None else flow.tags.get(args.key)


@rule(AckCancelMemberArgs)
def ack_cancel_member(work: Work, args: AckCancelMemberArgs) -> CancelMemberAcknowledged:
    """Clear a finished flow member's pending cancellation request. Do nothing if there is none."""
    flow = find_flow(work, args.flow_id)
    execution = work.read(Execution, args.execution_id)
    if flow is None or execution is None or execution.flow_id != flow.flow_id:
        return CancelMemberAcknowledged()
    member = work.read(FlowMember, f"{flow.identity}/{execution.flow_position}")
    if member is not None and member.cancel_requested_at is not None and is_terminal(execution):
        work.edit(member).cancel_requested_at = None
    return CancelMemberAcknowledged()


@rule(CascadeCompletionArgs)
def cascade_completion(work: Work, args: CascadeCompletionArgs) -> CascadeCompletionResult:
    """Resolve any outgoing edges of a finished member that are still pending.

    Raises:
        ExecutionNotFound, ExecutionNotTerminal: checked in this order.
    """
    execution = work.execution(args.execution_id)
    if not is_terminal(execution):
        raise errors.ExecutionNotTerminal(execution_id=args.execution_id, lifecycle_phase=execution.phase)
    flow = flow_of(work, execution)
    if flow is not None and execution.flow_position not in progress_of(work, flow).succeeded:
        spill(work, flow, progress_of(work, flow))
    node = work.read(FlowNode, args.execution_id)
    resolved, skipped = follow_upstream(work, execution, () if node is None else node.outgoing)
    return CompletionCascaded(resolved=resolved, skipped=skipped)


@rule(ResolveDependencyArgs, subject=edge_subject)
def resolve_dependency(work: Work, args: ResolveDependencyArgs) -> ResolveDependencyResult:
    """Resolve one edge immediately. Its upstream member must have ended with the stated outcome.

    Raises:
        FlowNotFound: the flow does not exist.
        InvalidDependency: the edge does not exist, or its upstream member does not have that outcome.
    """
    flow = get_flow(work, args.flow_id)
    edge = find_edge(work, flow, args.edge_id)
    if edge is None:
        raise errors.InvalidDependency(field="edge_id", value=args.edge_id, rule="an edge of the flow")
    if edge.state != PENDING:
        return DependencyAlreadyResolved()
    upstream = work.read(Execution, edge.upstream_execution_id)
    if upstream is None or upstream.outcome != args.upstream_outcome:
        raise errors.InvalidDependency(
            field="upstream_outcome", value=args.upstream_outcome, rule="the outcome of the upstream"
        )
    spill(work, flow, progress_of(work, flow))
    settle_edge(work, edge, upstream)
    evaluate_join(work, edge.downstream_execution_id)
    succeeded = upstream.outcome is TerminalOutcome.SUCCESS
    return DependencySatisfied() if succeeded else DependencyImpossible()


@rule(PromoteBlockedToEligibleArgs)
def promote_blocked_to_eligible(
    work: Work, args: PromoteBlockedToEligibleArgs
) -> PromoteBlockedToEligibleResult:
    """Confirm that an execution has no unresolved dependencies.

    This changes nothing, because the commit that satisfies a join also unblocks its member.

    Raises:
        ExecutionNotFound, Terminal, NotRunnable, NotBlockedByDeps, DepsNotSatisfied: checked in this order.
    """
    execution = work.execution(args.execution_id)
    if is_terminal(execution):
        raise errors.Terminal(execution_id=args.execution_id)
    if execution.phase is not LifecyclePhase.RUNNABLE:
        raise errors.NotRunnable(execution_id=args.execution_id, lifecycle_phase=execution.phase)
    flow = flow_of(work, execution)
    if flow is None or read_graph(work, flow, EdgeGroup, [args.execution_id]) == [None]:
        raise errors.NotBlockedByDeps(execution_id=args.execution_id)
    if execution.unresolved_dependencies:
        raise errors.DepsNotSatisfied(
            execution_id=args.execution_id, unresolved=execution.unresolved_dependencies
        )
    return BlockedPromoted()


@rule(EvaluateFlowEligibilityArgs, query=True)
def evaluate_flow_eligibility(work: Work, args: EvaluateFlowEligibilityArgs) -> EvaluateFlowEligibilityResult:
    """Return a status that shows whether an execution is blocked by its dependencies."""
    return EligibilityStatus(status=_eligibility(work, find_execution(work, args)))


def _eligibility(work: Work, execution: Execution | None) -> str:
    if execution is None:
        return "not_found"
    group = work.read(EdgeGroup, execution.execution_id)
    if group is not None and group.state is EdgeGroupState.IMPOSSIBLE:
        return "impossible"
    if is_terminal(execution):
        return "terminal"
    if execution.phase is not LifecyclePhase.RUNNABLE:
        return "not_runnable"
    return "blocked_by_dependencies" if execution.unresolved_dependencies else "eligible"
