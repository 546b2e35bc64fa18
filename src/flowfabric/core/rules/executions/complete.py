"""Completing and failing an attempt.

Repeating either command with the same fence returns the first result and changes nothing.
"""

from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.executions import (
    CompleteExecutionArgs,
    CompleteExecutionResult,
    ExecutionCompleted,
    ExpireReason,
    FailExecutionArgs,
    FailExecutionResult,
    RetryScheduled,
    TerminalFailed,
)
from flowfabric.contracts.journal import EDITION
from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.contracts.policy import RetryPolicy, parse_policy, parse_retry_policy
from flowfabric.contracts.states import AttemptLifecycle, BlockingReason, TerminalOutcome
from flowfabric.core.events import Family
from flowfabric.core.policies import TRANSIENT, adopt_policy, may_retry, retry_delay_ms
from flowfabric.core.records import Execution, FailedSpan, Traceback
from flowfabric.core.registry import rule
from flowfabric.core.rules.executions.delay import yield_lease
from flowfabric.core.rules.rollback.compensations import (
    COMPLETED,
    fail_without_retry,
    finish_rollback,
    make_claimable,
    roll_back_first,
)
from flowfabric.core.rules.rollback.results import defer_success
from flowfabric.core.rules.shared.failing import clear_failing, note_failed_attempt
from flowfabric.core.rules.shared.fencing import fenced, store_release_result, stored_release_result
from flowfabric.core.rules.shared.mailbox import find_mailbox, unread_names
from flowfabric.core.rules.shared.results import store_result
from flowfabric.core.rules.shared.rounds import RESTARTED, begin_pending_round, begin_round
from flowfabric.core.rules.shared.transitions import (
    delay_blocker,
    end_attempt,
    end_execution,
    make_runnable,
    publish,
    release_lease,
    reset_lost_leases,
)
from flowfabric.core.state import public_state
from flowfabric.core.vocabulary import Continuation
lazy from flowfabric.core.work import Work

RETRIED: Final = "failed_retry_scheduled"
"""The reason that is recorded when a lease is released because the attempt failed and will be retried."""


@rule(CompleteExecutionArgs)
def complete_execution(work: Work, args: CompleteExecutionArgs) -> CompleteExecutionResult:
    """Complete the execution and store its result, or finish its rollback if one is in progress.

    If the caller has not run the execution's ``on_end`` functions, the next claim does so first.
    """
    execution = work.execution(args.execution_id)
    stored_result = stored_release_result(execution, args.fence, args)
    if stored_result is not None:
        return stored_result
    lease, attempt = fenced(work, execution, args.fence, args.source, args.attempt_index)
    execution = work.edit(execution)
    clear_failing(work, execution)
    if args.unreached_steps:
        publish(work, execution, Family.EXECUTION, "steps_unreached", steps=args.unreached_steps)
    if execution.rollback is not None and (restart := execution.rollback.restart) is not None:
        begin_pending_round(work, execution, restart)
        _queue_round(work, execution, restart.outcome, restart.failure_reason)
    elif execution.rollback is not None:
        finish_rollback(work, execution)
    elif execution.on_end_count:
        defer_success(work, execution, args)
        make_claimable(work, execution, is_lost=False)
    elif args.next_round is not None:
        begin_round(work, execution, args)
        _queue_round(work, execution, TerminalOutcome.NONE)
    else:
        execution.has_unchecked_input = False
        end_execution(work, execution, TerminalOutcome.SUCCESS, release_reason=COMPLETED)
        store_result(work, execution, args)
    outcome = ExecutionCompleted(execution_id=args.execution_id, public_state=public_state(execution))
    if execution.signal_count and execution.outcome is TerminalOutcome.SUCCESS:
        outcome = replace(outcome, unread_signals=unread_names(find_mailbox(work, execution)) or None)
    store_release_result(execution, lease, attempt, args, outcome)
    return outcome


def _queue_round(work: Work, execution: Execution, outcome: TerminalOutcome, reason: str = "") -> None:
    """Make a new round claimable, unless an outcome or the deadline has been waiting to end it."""
    yield_lease(work, execution, RESTARTED)
    category, is_overdue = "", execution.deadline_at is not None and execution.deadline_at <= work.now
    if outcome is TerminalOutcome.NONE and is_overdue:
        outcome, reason, category = TerminalOutcome.EXPIRED, str(ExpireReason.EXECUTION_DEADLINE), "timeout"
    if outcome is not TerminalOutcome.NONE and not roll_back_first(
        work, execution, outcome, reason, category
    ):
        end_execution(
            work,
            execution,
            outcome,
            release_reason=RESTARTED,
            failure_reason=reason,
            failure_category=category,
        )


@rule(FailExecutionArgs)
def fail_execution(work: Work, args: FailExecutionArgs) -> FailExecutionResult:
    """Fail the attempt. Schedule a retry if the policy allows one; otherwise fail the execution."""
    execution = work.execution(args.execution_id)
    stored_result = stored_release_result(execution, args.fence, args)
    if stored_result is not None:
        return stored_result
    lease, attempt = fenced(work, execution, args.fence, args.source, args.attempt_index)
    next_policy = parse_policy(args.next_attempt_policy_json)
    execution = work.edit(execution)
    # During a rollback, the stored details of the original failure must not be overwritten.
    if execution.rollback is None:
        _keep_failure_details(work, execution, args)
        execution.has_unchecked_input = False
    policy = (
        None if execution.rollback or args.is_final else retry_policy_of(execution, args.retry_policy_json)
    )
    if policy is not None and args.failure_category == TRANSIENT and execution.edition >= EDITION:
        policy = replace(policy, retryable_categories=())  # The handler has asked for this retry.
    outcome: FailExecutionResult
    if policy is not None and may_retry(policy, args.failure_category, execution.retry_count):
        outcome = schedule_retry(
            work, execution, policy, args.failure_reason, args.failure_category, delay_ms=args.retry_after_ms
        )
        if execution.expects_cleanup:
            execution.expect_cleanup(is_expected=False)  # The failure has run the blocks.
        if next_policy is not None:
            adopt_policy(execution, next_policy)
    else:
        fail_without_retry(work, execution, args.failure_reason, args.failure_category, by_holder=True)
        outcome = TerminalFailed()
    store_release_result(execution, lease, attempt, args, outcome)
    return outcome


def _keep_failure_details(work: Work, execution: Execution, args: FailExecutionArgs) -> None:
    assert execution.attempt is not None
    step, span = args.failed_step, None
    if step is not None and execution.lease is not None:
        leased_at = execution.lease.acquired_at
        ended_at = max(work.now - step.age_ms, leased_at)
        span = FailedSpan(step.name, step.ordinal, max(ended_at - step.took_ms, leased_at), ended_at)
    execution.attempt = replace(
        execution.attempt, failure_step=args.failure_step, failed_span=span or execution.attempt.failed_span
    )
    if args.failure_traceback:
        index = execution.attempt.attempt_index
        work.add(Traceback(execution_id=args.execution_id, attempt_index=index, text=args.failure_traceback))


def retry_policy_of(execution: Execution, fallback_json: str = "") -> RetryPolicy | None:
    """Return the execution's stored retry policy, or parse ``fallback_json`` if it has none."""
    stored = None if execution.policy is None else execution.policy.retry_policy
    return stored if stored is not None else parse_retry_policy(fallback_json)


def schedule_retry(
    work: Work,
    execution: Execution,
    policy: RetryPolicy,
    reason: str,
    category: str,
    *,
    delay_ms: int | None = None,
    release_reason: str = RETRIED,
    stream_reason: str = "attempt_failure",
) -> RetryScheduled:
    """End the failed attempt and delay the execution for its backoff. The next claim starts the retry."""
    if delay_ms is None:
        delay_ms = retry_delay_ms(policy.backoff, execution.retry_count, work.envelope.random)
    delay_until = min(work.now + delay_ms, SAFE_INTEGER_MAX)
    release_lease(work, execution, release_reason)
    reset_lost_leases(execution)
    end_attempt(
        work,
        execution,
        AttemptLifecycle.ENDED_FAILURE,
        stream_reason,
        failure_reason=reason,
        failure_category=category,
    )
    note_failed_attempt(work, execution, reason, delay_until)
    execution.retry_count += 1
    execution.retry_reason = reason
    execution.continuation = Continuation.RETRY
    make_runnable(work, execution, delay_blocker(work, delay_until, BlockingReason.WAITING_FOR_RETRY_BACKOFF))
    return RetryScheduled(delay_until=delay_until, next_attempt_index=execution.attempt_count)
