"""Ending an execution from outside its handler, by cancellation, a deadline or an attempt timeout."""

from typing import Final

from flowfabric import errors
from flowfabric.contracts.executions import (
    CancelExecutionArgs,
    CancelExecutionResult,
    ExecutionAlreadyTerminal,
    ExecutionCancelled,
    ExecutionExpired,
    ExpireExecutionArgs,
    ExpireExecutionResult,
    ExpireReason,
)
from flowfabric.contracts.ids import OPERATOR_OVERRIDE
from flowfabric.contracts.states import LifecyclePhase, TerminalOutcome
from flowfabric.core.filters import OVERLAP
from flowfabric.core.policies import may_retry
from flowfabric.core.records import Execution
from flowfabric.core.registry import rule
from flowfabric.core.rules.executions.complete import retry_policy_of, schedule_retry
from flowfabric.core.rules.executions.read import find_execution
from flowfabric.core.rules.rollback.compensations import (
    end_cancelled_attempt,
    finish_rollback,
    roll_back_first,
)
from flowfabric.core.rules.shared.fencing import check_lease, fence_from_parts, is_stopping, not_active
from flowfabric.core.rules.shared.lost_steps import keep_lost_steps
from flowfabric.core.rules.shared.operator_log import log_action
from flowfabric.core.rules.shared.rounds import begin_pending_round
from flowfabric.core.rules.shared.transitions import end_execution
from flowfabric.core.rules.suspensions.resume import abandon_suspension
from flowfabric.core.state import is_terminal, public_state
lazy from flowfabric.core.work import Work

FLOW_CASCADE: Final = "flow_cascade"
SYSTEM_TIMEOUT: Final = "system_timeout"
UNFENCED: Final = frozenset({OPERATOR_OVERRIDE, FLOW_CASCADE, SYSTEM_TIMEOUT, OVERLAP})
"""The cancellation sources that may cancel a running execution without holding its lease."""

TIMEOUT: Final = "timeout"
"""The failure category of an attempt that took too long."""


@rule(CancelExecutionArgs, idempotent=False)
def cancel_execution(work: Work, args: CancelExecutionArgs) -> CancelExecutionResult:
    """Cancel an unfinished execution. Cancelling it again returns the same result.

    Raises:
        ExecutionNotFound, PartialFenceTriple, ExecutionNotActive (ended with another outcome),
        FenceRequired, ExecutionNotActive, LeaseRevoked, StaleLease: checked in this order.
    """
    execution = work.execution(args.execution_id)
    fence = fence_from_parts(args.lease_id, args.lease_epoch, args.attempt_id)
    if execution.outcome is TerminalOutcome.CANCELLED:
        return _cancelled(execution)
    if is_terminal(execution):
        raise not_active(
            execution, f"The run has ended as {public_state(execution)}, so nothing is cancelled."
        )
    if fence is not None:
        check_lease(work, execution, fence)
    elif execution.phase is LifecyclePhase.ACTIVE and args.source not in UNFENCED:
        raise errors.FenceRequired(execution_id=execution.execution_id, source=args.source)
    if execution.is_ending and args.rollback:
        return _cancelled(execution)
    phase = execution.phase
    execution = work.edit(execution)
    cancel(work, execution, args.reason, args.source, rollback=args.rollback)
    if fence is None and args.source not in (FLOW_CASCADE, SYSTEM_TIMEOUT):
        log_action(
            work,
            "cancelled",
            execution=execution,
            old=phase,
            source=args.source,
            reason=args.reason,
            rollback=None if args.rollback else "skipped",
        )
    return _cancelled(execution)


def cancel(work: Work, execution: Execution, reason: str, source: str, *, rollback: bool = True) -> None:
    """Cancel an unfinished execution, ending its suspension, attempt and lease.

    With ``rollback``, an execution that has compensations ends only after they have run, and an execution
    that is already rolling back is left unchanged. Without it, an execution whose result is fixed completes.
    """
    if rollback and execution.is_ending:
        return
    if (restart := execution.pending_restart) is not None:
        if rollback:
            execution.cancellation_reason, execution.cancelled_by = reason, source
            roll_back_first(work, execution, TerminalOutcome.CANCELLED)
            return
        begin_pending_round(work, execution, restart)
    if execution.phase is LifecyclePhase.SUSPENDED:
        abandon_suspension(work, execution, "cancelled")
    if execution.has_fixed_result:
        finish_rollback(work, execution)
        return
    execution.cancellation_reason = reason
    execution.cancelled_by = source
    if rollback and roll_back_first(work, execution, TerminalOutcome.CANCELLED):
        return
    if is_stopping(execution):
        # The rollback has not undone any step yet. Discard the rollback, so that a replay may keep the
        # journal.
        execution.rollback = None
    end_cancelled_attempt(work, execution)
    end_execution(work, execution, TerminalOutcome.CANCELLED, release_reason="cancelled")


def _cancelled(execution: Execution) -> ExecutionCancelled:
    return ExecutionCancelled(
        execution_id=execution.execution_id,
        public_state=public_state(execution),
        cancelled_from=execution.cancelled_from,
    )


@rule(ExpireExecutionArgs)
def expire_execution(work: Work, args: ExpireExecutionArgs) -> ExpireExecutionResult:
    """Enforce an execution deadline or an attempt timeout. Do nothing if it is not due.

    A timed-out attempt is retried if the retry policy allows it. The execution deadline ends the execution in
    any phase.
    """
    execution = find_execution(work, args)
    if execution is None or not _is_due(work, execution, args.expire_reason):
        return ExecutionAlreadyTerminal()
    execution = work.edit(execution)
    reason, release_reason = str(args.expire_reason), f"expired:{args.expire_reason}"
    policy = retry_policy_of(execution)
    timed_out = args.expire_reason is ExpireReason.ATTEMPT_TIMEOUT
    if timed_out and policy is not None and may_retry(policy, TIMEOUT, execution.retry_count):
        keep_lost_steps(execution)  # Its worker may be dead.
        schedule_retry(
            work, execution, policy, reason, TIMEOUT, release_reason=release_reason, stream_reason="expired"
        )
        return ExecutionExpired(execution_id=args.execution_id)
    if execution.phase is LifecyclePhase.SUSPENDED:
        abandon_suspension(work, execution, release_reason)
    if roll_back_first(work, execution, TerminalOutcome.EXPIRED, reason, TIMEOUT):
        return ExecutionExpired(execution_id=args.execution_id)
    end_execution(
        work,
        execution,
        TerminalOutcome.EXPIRED,
        release_reason=release_reason,
        failure_reason=reason,
        failure_category=TIMEOUT,
    )
    return ExecutionExpired(execution_id=args.execution_id)


def _is_due(work: Work, execution: Execution, reason: ExpireReason) -> bool:
    """Return whether the execution's deadline or attempt timeout, as selected by ``reason``, has passed."""
    if is_terminal(execution):
        return False
    due_at = execution.deadline_at if reason is ExpireReason.EXECUTION_DEADLINE else _timeout_of(execution)
    return due_at is not None and due_at <= work.now


def _timeout_of(execution: Execution) -> int | None:
    """Return when the attempt times out, or None if it has no timeout or its lease expires first.

    Only the time during which a lease is held counts towards the timeout. The two times must be compared
    because, after an outage, both may have passed before the lease is marked as expired.
    """
    attempt, lease = execution.attempt, execution.lease
    if attempt is None or lease is None or attempt.timeout_at is None:
        return None
    return attempt.timeout_at if attempt.timeout_at <= lease.expires_at else None
