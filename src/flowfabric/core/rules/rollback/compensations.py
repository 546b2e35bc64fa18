"""Rollback: an execution with registered compensations ends unsuccessfully only after they have run.

Invariants:

- Any unsuccessful end of such an execution is stored as the pending outcome, and the execution becomes
  runnable. The outcome takes effect when a worker completes the rollback.
- No compensation runs while the handler may still be running. The worker keeps its lease until it has stopped
  the handler or the lease expires; until then it may only record steps that have finished.
- A lease under which a shielded step has started counts like a compensation, which may follow that step.
- So does the start of a round, if the previous round began with a compensation.
- So do the clean-up steps that a worker has announced, if the execution is cancelled or expires.
- So does a running handler that can call steps, until its worker reports that it has left nothing to do.
- Descendants roll back first. Until they have, the execution is blocked, even if it has no compensations.
- A rollback has no deadline, and neither a budget nor a cancelled flow prevents it from being claimed.
"""

from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.journal import EDITION
from flowfabric.contracts.limits import TEXT_CHARS_MAX
from flowfabric.contracts.rollback import (
    BeginRollbackArgs,
    BeginRollbackResult,
    RollbackBegun,
    RollbackCause,
    RollbackInfo,
    RollbackNotPending,
)
from flowfabric.contracts.states import AttemptLifecycle, BlockingReason, LifecyclePhase, TerminalOutcome
from flowfabric.core.filters import failure_step_of
from flowfabric.core.projection import project
from flowfabric.core.records import Blocker, CompensatingChildren, Execution, Rollback, child_id
from flowfabric.core.registry import rule
from flowfabric.core.state import is_eligible, is_terminal
from flowfabric.core.vocabulary import BlockerKind, Continuation
lazy from flowfabric.core.rules.shared.failing import clear_failing
lazy from flowfabric.core.rules.shared.fencing import check_lease, has_lost_lease, is_stopping
lazy from flowfabric.core.rules.shared.transitions import (
    cancel_children,
    clear_wake_conditions,
    close_waitpoints,
    end_attempt,
    end_execution,
    interrupt_attempt,
    make_runnable,
    mark_transition,
    release_lease,
    remove_blocker,
    reset_lost_leases,
)
lazy from flowfabric.core.work import Work

COMPLETED: Final = "completed"
"""The reason that is recorded when a lease is released because the execution has completed."""
FAILED: Final = "failed_terminal"
"""The reason that is recorded when a lease is released because the execution has failed permanently."""
ROLLBACK: Final = "rollback"
"""The reason stored when a rollback releases a lease, closes a waitpoint or interrupts an attempt."""
ROLLBACK_FAILED: Final = "rollback_failed"
"""The failure category of an execution whose rollback failed."""
STOPPED: Final = (TerminalOutcome.CANCELLED, TerminalOutcome.EXPIRED)
"""The outcomes that stop a handler from outside, so that its clean-up blocks have yet to run."""
DESCENDANTS_MAX: Final = 200
CHILDREN_FIRST: Final = Blocker(
    kind=BlockerKind.CHILDREN,
    reason=BlockingReason.WAITING_FOR_CHILDREN,
    detail="its children roll back first",
)


def roll_back_first(
    work: Work,
    execution: Execution,
    outcome: TerminalOutcome,
    reason: str = "",
    category: str = "",
    *,
    by_holder: bool = False,
) -> bool:
    """Defer an execution's end until its own and its descendants' compensations have run.

    Args:
        work: the rule's view of the store.
        execution: an editable copy of the execution. The caller must have closed its suspension.
        outcome: the outcome after the rollback. If a rollback has already begun, its outcome is kept.
        reason: the failure reason to store when the execution ends.
        category: the failure category to store when the execution ends.
        by_holder: whether the request comes from the lease holder, whose handler has therefore stopped.

    Returns:
        False if there are no compensations, in which case the caller must end the execution.
    """
    if (rollback := execution.rollback) is not None:
        if rollback.restart is not None and rollback.restart.outcome is TerminalOutcome.NONE:
            restart = replace(rollback.restart, outcome=outcome, failure_reason=reason)
            execution.rollback = replace(rollback, restart=restart)
        return True
    lease = None if by_holder else execution.lease
    is_awaited = lease is not None and (lease.is_shielded or (lease.takes_task and outcome in STOPPED))
    is_expected = execution.is_opening or (execution.expects_compensation and outcome in STOPPED)
    needs_rerun = is_awaited or (is_expected and not by_holder)
    if execution.next_child:
        await_running_descendants(work, execution)
    if not (execution.compensations or needs_rerun or has_compensating_children(work, execution)):
        return False
    rollback = defer_end(work, execution, outcome, reason, category)
    running = () if lease is None else lease.shielded_steps
    execution.rollback = replace(rollback, needs_rerun=needs_rerun, shielded_steps=running)
    cancel_children(work, execution, f"its parent is rolled back, and ends as {outcome}")
    is_lost = not by_holder and has_lost_lease(work, execution)
    reports_stop = execution.compensations or is_awaited or (is_expected and execution.expects_cleanup)
    if by_holder or is_lost or execution.lease is None or not reports_stop:
        make_claimable(work, execution, is_lost=is_lost)
    return True


def defer_end(
    work: Work, execution: Execution, outcome: TerminalOutcome, reason: str = "", category: str = ""
) -> Rollback:
    """Store the pending outcome, and lift the time limits. ``execution`` must be an editable copy."""
    execution.rollback = Rollback(
        outcome=outcome,
        failure_reason=reason,
        failure_category=category,
        failure_step=failure_step_of(execution),
        done=0 if outcome is TerminalOutcome.SUCCESS else execution.undone_count,
        requested_at=work.now,
        lease_epoch=execution.lease_epoch,
    )
    if execution.attempt is not None:
        execution.attempt = replace(execution.attempt, timeout_at=None)
    execution.deadline_at = execution.pause_reason = None
    execution.reclaim_count = 0
    execution.last_mutation_at = work.now
    reset_lost_leases(execution)
    clear_failing(work, execution)
    close_waitpoints(work, execution, execution.open_waitpoint_ids, ROLLBACK)
    return execution.rollback


@rule(BeginRollbackArgs)
def begin_rollback(work: Work, args: BeginRollbackArgs) -> BeginRollbackResult:
    """Release the lease of a handler that has stopped, so that the pending rollback can be claimed.

    If that has nothing to do, end the execution instead.

    Raises:
        ExecutionNotFound: the execution does not exist.
        ExecutionNotActive, LeaseRevoked, StaleLease: see ``check_lease``.
    """
    execution = work.execution(args.execution_id)
    lease, _ = check_lease(work, execution, args.fence)
    if not is_stopping(execution):
        return RollbackNotPending()
    execution = work.edit(execution)
    assert execution.rollback is not None
    if args.is_outlived:
        work.presented_lease_id = ""  # The lease is released as if by another party.
    is_done = args.needs_rerun is False and lease.takes_task
    needs_rerun = execution.rollback.needs_rerun and (
        not is_done or lease.is_shielded or execution.is_opening
    )
    # A worker that reports its stop has itself listed the steps that it has left.
    execution.rollback = replace(
        execution.rollback, shielded_steps=(), has_run_blocks=args.has_run_blocks, needs_rerun=needs_rerun
    )
    is_seen = execution.has_seen_cleanup or args.has_seen_cleanup
    if args.needs_rerun and not execution.is_opening:
        execution.expect_cleanup(is_expected=True)
    execution.has_seen_cleanup = is_seen
    if is_done and not (needs_rerun or execution.compensations or has_compensating_children(work, execution)):
        _end_stopped(work, execution, execution.rollback)
    else:
        make_claimable(work, execution, is_lost=has_lost_lease(work, execution))
    return RollbackBegun()


def _end_stopped(work: Work, execution: Execution, rollback: Rollback) -> None:
    """End an execution that has nothing to roll back, with the history of one that has ended at once."""
    is_cancelled = rollback.outcome is TerminalOutcome.CANCELLED
    release_lease(work, execution, "cancelled" if is_cancelled else f"expired:{rollback.failure_reason}")
    if is_cancelled:
        end_cancelled_attempt(work, execution)
    finish_rollback(work, execution)


def end_cancelled_attempt(work: Work, execution: Execution) -> None:
    """End the attempt of an execution that is cancelled without a rollback."""
    end_attempt(
        work,
        execution,
        AttemptLifecycle.ENDED_CANCELLED,
        "attempt_cancelled",
        failure_reason=f"cancelled: {execution.cancellation_reason}",
        failure_category="cancelled",
    )


def make_claimable(work: Work, execution: Execution, *, is_lost: bool) -> None:
    """Make the execution runnable, so that a worker can claim it and run its rollback.

    The rollback continues the current attempt. If ``is_lost`` is set because the attempt's worker was lost,
    the rollback runs in a new attempt instead.
    """
    if execution.phase is LifecyclePhase.ACTIVE:
        release_lease(work, execution, ROLLBACK)
        if is_lost:
            end_attempt(work, execution, AttemptLifecycle.INTERRUPTED_RECLAIMED, "reclaimed")
            execution.continuation, execution.retry_reason = Continuation.RETRY, ROLLBACK
        else:
            interrupt_attempt(work, execution, ROLLBACK)
    execution.blockers = ()
    execution.hold_back = None
    execution.grant = execution.suspension_id = execution.waitpoint_id = None
    clear_wake_conditions(execution)
    must_wait = execution.has_full_rollback and has_compensating_children(work, execution)
    make_runnable(work, execution, CHILDREN_FIRST if must_wait else None)


def has_compensating_children(work: Work, execution: Execution) -> bool:
    """Return whether any unfinished descendant has compensations."""
    return execution.next_child > 0 and work.read(CompensatingChildren, execution.execution_id) is not None


def await_running_descendants(work: Work, execution: Execution) -> None:
    """Make an execution's end wait for those descendants whose running steps may still be undone.

    Only the latest ``DESCENDANTS_MAX`` are looked at, because a claim does not tell the child's parent.
    """
    parents, left = [execution], DESCENDANTS_MAX
    while parents and left:
        parent = parents.pop(0)
        numbers = range(max(parent.first_child, parent.next_child - left), parent.next_child)
        left -= len(numbers)
        ids = [child_id(parent.execution_id, parent.created_at, number) for number in numbers]
        for child in work.read_all(Execution, ids, unchecked=True):
            if child is None or child.parent_id is None or is_terminal(child):
                continue
            parents.append(child)
            await_if_running(work, child)


def await_if_running(work: Work, child: Execution) -> None:
    """Make the ends of a child's ancestors wait for it, if its running handler can call steps."""
    if child.lease is not None and child.lease.takes_task and not child.has_shielded:
        (child := work.edit(child)).has_shielded = True
        report_compensations(work, child)


def report_compensations(work: Work, child: Execution) -> None:
    """Update the ``CompensatingChildren`` records of a child's ancestors. This is idempotent.

    A child is tracked from the time when it may compensate until it ends, and while one of its children is.
    A parent is not told of a child's clean-up steps, because each wait may change them.
    """
    if not (child.may_compensate or child.next_child or child.replay_count or child.restart_count):
        return
    while (link := child.parent) is not None and link.depth:
        counts = (child.may_compensate and not is_terminal(child)) or has_compensating_children(work, child)
        number = link.group + link.position
        record = work.read(CompensatingChildren, link.execution_id)
        if counts == (record is not None and record.has(number)):
            return
        parent = work.read(Execution, link.execution_id)
        if parent is None or parent.removing_since is not None:
            return
        if child_id(parent.execution_id, parent.created_at, number) != child.execution_id:
            # The child's parent was deleted, and another execution has reused the parent's id.
            return
        changed = work.edit(record or CompensatingChildren(execution_id=link.execution_id))
        changed.mark(number, counts=counts)
        if not changed.bits:
            work.remove(changed)
            continue_after_children(work, parent)
        elif record is not None:
            # The parent already had children with compensations, so its ancestors need no update.
            return
        child = work.read(Execution, link.execution_id) or parent


def block_for_child_rollbacks(work: Work, execution: Execution) -> bool:
    """Block the claim of a rollback if descendants must roll back first. Return True if blocked.

    This happens if the worker died while holding the lease, or if a child registered a compensation late.
    ``execution`` must be an editable copy.
    """
    is_claimable = is_eligible(execution) or has_lost_lease(work, execution)
    if not (is_stopping(execution) and is_claimable and has_compensating_children(work, execution)):
        return False
    make_claimable(work, execution, is_lost=True)
    return True


def continue_after_children(work: Work, parent: Execution) -> None:
    """Unblock an execution's rollback once its descendants have rolled back.

    If the execution has no compensations of its own, finish the rollback instead.
    """
    if CHILDREN_FIRST not in parent.blockers:
        return
    parent = work.edit(parent)
    if parent.compensations or (parent.rollback is not None and parent.rollback.needs_rerun):
        remove_blocker(parent, CHILDREN_FIRST.kind)
        mark_transition(work, parent)
    else:
        finish_rollback(work, parent)


def finish_rollback(work: Work, execution: Execution) -> None:
    """End an execution with its pending outcome, after all compensations have run."""
    assert execution.rollback is not None
    rollback = execution.rollback = replace(execution.rollback, is_finished=True)
    end_execution(
        work,
        execution,
        rollback.outcome,
        release_reason=COMPLETED if execution.has_fixed_result else ROLLBACK,
        failure_reason=rollback.failure_reason,
        failure_category=rollback.failure_category,
    )
    if execution.has_full_rollback and not (execution.compensations or execution.has_cleaned_up):
        execution.rollback = None  # None of its own steps were undone, so a replay may keep the journal.


def fail_without_retry(
    work: Work, execution: Execution, reason: str, category: str, *, by_holder: bool
) -> None:
    """Fail an execution without a retry, rolling it back first unless the rollback itself has failed."""
    rollback = execution.rollback
    # If a rollback is pending but has not been claimed, it was requested before the worker died. Let the
    # rollback run.
    if is_stopping(execution):
        make_claimable(work, execution, is_lost=True)
        return
    if rollback is not None:
        cause = rollback.failure_reason or execution.cancellation_reason
        intended = "completed" if execution.has_fixed_result else f"{rollback.outcome}: {cause}"
        reason = f"{reason} (it was to end as {intended})"[:TEXT_CHARS_MAX]
        category = ROLLBACK_FAILED
    elif roll_back_first(work, execution, TerminalOutcome.FAILED, reason, category, by_holder=by_holder):
        return
    end_execution(
        work,
        execution,
        TerminalOutcome.FAILED,
        release_reason=FAILED,
        failure_reason=reason,
        failure_category=category,
    )


def runs_cleanup(execution: Execution) -> bool:
    """Return whether the execution's rollback runs the steps of the handler's clean-up blocks.

    A process of 0.2.0 drops the edition when it cancels a run. But only a later worker can have asked for the
    re-run of a first round without shielded steps.
    """
    rollback = execution.rollback
    if (
        rollback is None
        or rollback.outcome not in STOPPED
        or rollback.has_run_blocks
        or is_stopping(execution)
    ):
        return False
    was_announced = rollback.needs_rerun and not (execution.has_shielded or execution.restart_count)
    return execution.edition >= EDITION or was_announced


def rollback_info(execution: Execution) -> RollbackInfo | None:
    """Return the public view of the execution's rollback, or None if it has none or has completed."""
    rollback = execution.rollback
    if rollback is None or execution.outcome is TerminalOutcome.SUCCESS:
        return None
    total = execution.on_end_count if execution.has_fixed_result else execution.compensations
    return project(
        RollbackInfo,
        rollback,
        total=total,
        is_shared=execution.first_original_id is not None,
        restarts=rollback.restart is not None,
        earlier_ends=execution.earlier_ends,
    )


def rollback_cause(execution: Execution, rollback: Rollback) -> RollbackCause:
    """Return the details of the pending outcome, as a failure hook would get them."""
    if execution.has_fixed_result:
        return RollbackCause()
    reason = rollback.failure_reason or execution.cancellation_reason
    return RollbackCause(reason=reason, category=rollback.failure_category, step=rollback.failure_step)
