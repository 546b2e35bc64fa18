"""The result of a handler that has ``on_end`` functions, which is stored before the first of them starts.

Success is then the pending outcome of a rollback, so it is as fixed as any other. Unlike the others, it keeps
the handler's lease and leaves the children alone.
"""

from msgspec.structs import replace

from flowfabric.contracts.executions import CompleteExecutionArgs
from flowfabric.contracts.rollback import FixResultArgs, RollbackInfo
from flowfabric.contracts.states import TerminalOutcome
from flowfabric.core.projection import project
from flowfabric.core.records import Execution, PendingRestart, PendingResult
from flowfabric.core.registry import rule
from flowfabric.core.rules.rollback.compensations import defer_end, rollback_info
from flowfabric.core.rules.shared.fencing import fenced
from flowfabric.core.rules.shared.locks import require_lock_for_state
from flowfabric.core.rules.shared.transitions import keep_shared_effects
lazy from flowfabric.core.work import Work


@rule(FixResultArgs)
def fix_result(work: Work, args: FixResultArgs) -> RollbackInfo:
    """Make success the pending outcome, unless the execution has one already.

    Raises:
        ExecutionNotFound, ExecutionNotActive, LeaseRevoked, StaleLease: the caller does not hold the lease.
        InvalidInput: the command has a state, and the execution has no lock.
    """
    execution = work.execution(args.execution_id)
    fenced(work, execution, args.fence, attempt_index=args.attempt_index)
    if execution.rollback is None:
        defer_success(work, execution := work.edit(execution), args)
    info = rollback_info(execution)
    assert info is not None
    return info


def defer_success(work: Work, execution: Execution, args: FixResultArgs | CompleteExecutionArgs) -> None:
    """Store a result for the execution's end. ``execution`` must be an editable copy."""
    if args.writes_state:
        require_lock_for_state(execution)
    work.read_new(PendingResult, execution.execution_id)
    work.add(project(PendingResult, args, last_request=None, earlier_requests=()))
    restart = None
    if args.next_round is not None:
        restart = PendingRestart(deadline_at=execution.deadline_at, pause_reason=execution.pause_reason)
    rollback = defer_end(work, execution, TerminalOutcome.SUCCESS)
    execution.rollback = replace(rollback, first_child=execution.next_child, failure_step="", restart=restart)
    execution.has_unchecked_input, execution.needs_format_5 = False, True
    if execution.first_original_id is not None:
        keep_shared_effects(work, execution)
