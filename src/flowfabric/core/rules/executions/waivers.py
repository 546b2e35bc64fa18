"""Waiving strictness for one execution. Only the worker's latest report decides whether that is possible."""

from flowfabric import errors
from flowfabric.contracts.states import LifecyclePhase
from flowfabric.contracts.waivers import ExecutionWaived, WaiveExecutionArgs
from flowfabric.core.records import Execution
from flowfabric.core.registry import rule
from flowfabric.core.rules.shared.operator_log import log_action
from flowfabric.core.rules.shared.transitions import mark_transition, remove_blocker
from flowfabric.core.state import is_terminal, public_state
from flowfabric.core.vocabulary import BlockerKind
lazy from flowfabric.core.work import Work


@rule(WaiveExecutionArgs, idempotent=False)
def waive_execution(work: Work, args: WaiveExecutionArgs) -> ExecutionWaived:
    """End a hold-back that only strictness has caused, and mark the execution's later claims as waived.

    Raises:
        ExecutionNotFound: the execution does not exist.
        ExecutionNotEligible: the execution is not held back, or would be with ``strict=False`` too.
    """
    execution = work.execution(args.execution_id)
    if not (if_waived := execution.if_waived):
        raise errors.ExecutionNotEligible(_refusal(execution), execution_id=args.execution_id)
    if not args.dry_run:
        execution = work.edit(execution)
        execution.is_strictness_waived = True
        execution.hold_back, execution.held_back_count, execution.has_unfit_input = None, 0, False
        execution.last_mutation_at = work.now
        # If its next try is due already, a transition would move it to the end of the queue.
        if any(one.kind is BlockerKind.ROUTE and one.until_ms is not None for one in execution.blockers):
            remove_blocker(execution, BlockerKind.ROUTE)
            mark_transition(work, execution)
        # The effect is not logged: it names steps, and the log outlasts a deletion of the execution.
        log_action(work, "waived", execution=execution, reason=args.reason)
    return ExecutionWaived(
        execution_id=args.execution_id, public_state=public_state(execution), if_waived=if_waived
    )


def _refusal(execution: Execution) -> str:
    if is_terminal(execution):
        return "The run has ended, so there is nothing to waive."
    if execution.hold_back is not None:
        return "The run would be held back with strict=False too, so it cannot be waived. Fix the cause."
    if execution.is_strictness_waived:
        return "The run has been waived already."
    if execution.held_back_count and execution.phase is LifecyclePhase.ACTIVE:
        return "A worker is trying the run now. Waive it if it is held back again."
    return "Strictness does not hold the run back, so there is nothing to waive."
