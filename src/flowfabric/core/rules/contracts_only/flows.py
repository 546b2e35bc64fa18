"""Rules that resolve an edge by hand, or tell whether a member's dependencies block it."""

from flowfabric import errors
from flowfabric.contracts.flows import (
    BlockedPromoted,
    DependencyAlreadyResolved,
    DependencyImpossible,
    DependencySatisfied,
    EdgeGroupState,
    EligibilityStatus,
    EvaluateFlowEligibilityArgs,
    EvaluateFlowEligibilityResult,
    PromoteBlockedToEligibleArgs,
    PromoteBlockedToEligibleResult,
    ResolveDependencyArgs,
    ResolveDependencyResult,
)
from flowfabric.contracts.states import LifecyclePhase, TerminalOutcome
from flowfabric.core.inline_graphs import spill
from flowfabric.core.records import (
    EdgeGroup,
    Execution,
)
from flowfabric.core.registry import rule
from flowfabric.core.rules.executions.read import find_execution
from flowfabric.core.rules.flows.graph import (
    find_edge,
    flow_of,
    get_flow,
    progress_of,
    read_graph,
)
from flowfabric.core.rules.flows.joins import (
    PENDING,
    edge_subject,
    evaluate_join,
    settle_edge,
)
from flowfabric.core.state import is_terminal
from flowfabric.core.work import Work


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
