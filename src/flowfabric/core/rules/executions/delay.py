"""Voluntary lease release: a worker delays an execution, or holds it back until other code is deployed.

The next claim continues the same attempt, whose frame stream stays open. Repeating either command with the
same fence returns the first result and changes nothing.
"""

from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.executions import (
    INPUT_MISFIT,
    JOURNAL_MISFIT,
    DelayedNotPromoted,
    DelayedPromoted,
    DelayExecutionArgs,
    DelayExecutionResult,
    ExecutionDelayed,
    ExecutionHeldBack,
    HoldBackExecutionArgs,
    HoldBackExecutionResult,
    PromoteDelayedArgs,
    PromoteDelayedResult,
)
from flowfabric.contracts.journal import RecordSleepArgs
from flowfabric.contracts.states import BlockingReason, LifecyclePhase
from flowfabric.core.commands import RetryHeldBackArgs, Settled
from flowfabric.core.journal.roles import Role
from flowfabric.core.records import Blocker, Execution, HoldBack, PendingRelease
from flowfabric.core.registry import rule
from flowfabric.core.rules.executions.read import find_execution
from flowfabric.core.rules.journal import has_entries, record_sleep
from flowfabric.core.rules.shared.failing import note_progress, note_wait
from flowfabric.core.rules.shared.fencing import fenced, store_release_result, stored_release_result
from flowfabric.core.rules.shared.transitions import (
    delay_blocker,
    interrupt_attempt,
    make_runnable,
    mark_due,
    mark_transition,
    release_lease,
    remove_blocker,
)
from flowfabric.core.state import public_state
from flowfabric.core.vocabulary import BlockerKind, LockPhase
lazy from flowfabric.core.work import Work

WORKER_DELAY = "worker_delay"
WAITING_CHILDREN = "waiting_children"
HELD_BACK = "held_back"

HOLD_BACK_MS: Final = 1_000
"""The delay before a held-back execution is first tried again.

The delay doubles each time the execution is held back.
"""
HOLD_BACK_MS_MAX: Final = 3_600_000


@rule(DelayExecutionArgs)
def delay_execution(work: Work, args: DelayExecutionArgs) -> DelayExecutionResult:
    """Release the lease, and delay the execution until ``delay_until``.

    If that time has already passed, the execution can be claimed again immediately. If the command's sleep is
    already recorded, the recorded time applies.

    Raises:
        ExecutionNotFound, FenceRequired, ExecutionNotActive, LeaseRevoked, StaleLease: checked in this order.
        JournalMismatch: the sleep's journal key holds another kind of entry.
    """
    execution = work.execution(args.execution_id)
    stored_result = stored_release_result(execution, args.fence, args)
    if stored_result is not None:
        return stored_result
    lease, attempt = fenced(work, execution, args.fence, args.source, args.attempt_index)
    entry, until = None, args.delay_until
    if args.sleep is not None and args.fence is not None:
        recording = RecordSleepArgs(
            execution_id=args.execution_id,
            fence=args.fence,
            attempt_index=args.attempt_index,
            name=args.sleep.name,
            ordinal=args.sleep.ordinal,
            wake_at=until,
            role=Role.SLEEP.value,
            full_name=args.sleep.full_name,
        )
        entry = record_sleep(work, recording).entry
        until = entry.wake_at or 0
    execution = work.edit(execution)
    if until > work.now:
        note_progress(work, execution)
    note_wait(work, execution, args.retried_tries)
    yield_lease(work, execution, WORKER_DELAY, delay_blocker(work, until, BlockingReason.WAITING_FOR_DELAY))
    if args.expects_cleanup is not None:
        execution.expect_cleanup(is_expected=args.expects_cleanup, is_seen=args.has_seen_cleanup)
    execution.waiting_calls = execution.waiting_calls if execution.rollback else args.waiting_calls
    if args.is_cached and has_entries(work, execution, args.cached_entries):
        execution.cached_by = lease.worker_instance_id
    outcome = ExecutionDelayed(
        execution_id=args.execution_id, public_state=public_state(execution), entry=entry
    )
    store_release_result(execution, lease, attempt, args, outcome)
    return outcome


@rule(HoldBackExecutionArgs)
def hold_back_execution(work: Work, args: HoldBackExecutionArgs) -> HoldBackExecutionResult:
    """Release the lease of an execution that this worker's code cannot run.

    The execution is offered to workers again after a delay that grows each time.

    Raises:
        ExecutionNotFound, ExecutionNotActive, LeaseRevoked, StaleLease: checked in this order.
    """
    execution = work.execution(args.execution_id)
    stored_result = stored_release_result(execution, args.fence, args)
    if stored_result is not None:
        return stored_result
    lease, attempt = fenced(work, execution, args.fence, attempt_index=args.attempt_index)
    execution = work.edit(execution)
    times = execution.held_back_count
    retry_at = work.now + min(HOLD_BACK_MS * 2 ** min(times, 16), HOLD_BACK_MS_MAX)
    blocker = Blocker(
        kind=BlockerKind.ROUTE,
        reason=BlockingReason.WAITING_FOR_CAPABLE_WORKER,
        detail=args.reason,
        until_ms=retry_at,
    )
    yield_lease(work, execution, HELD_BACK, blocker)
    if args.expects_cleanup and not execution.expects_cleanup:
        execution.expect_cleanup(is_expected=True)
    execution.hold_back = HoldBack(reason=args.reason, if_waived=args.if_waived)
    execution.held_back_count, execution.held_back_by = times + 1, args.release
    if not (times and execution.held_back_since):
        execution.held_back_since = work.now
    execution.has_unfit_input = args.reason.startswith((INPUT_MISFIT, JOURNAL_MISFIT))
    if not args.has_begun:
        execution.set_version(0)
    outcome = ExecutionHeldBack(
        execution_id=args.execution_id, public_state=public_state(execution), retry_at=retry_at
    )
    store_release_result(execution, lease, attempt, args, outcome)
    return outcome


def yield_lease(work: Work, execution: Execution, reason: str, blocker: Blocker | None = None) -> None:
    """Release the lease and make the execution runnable. The next claim continues the same attempt."""
    release_lease(work, execution, reason)
    interrupt_attempt(work, execution, reason)
    make_runnable(work, execution, blocker)


def yield_unstarted(work: Work, execution: Execution, reason: str) -> None:
    """Yield a lease under which no handler has started, so that the next claim counts in its place."""
    admitted_round = execution.admitted_round
    yield_lease(work, execution, reason)
    # After a reclaim, the handler may have started under an earlier lease of the same admission.
    if admitted_round == execution.lease_epoch and execution.is_admission_counted:
        release = work.read(PendingRelease, f"{execution.execution_id}/{admitted_round}")
        assert release is not None
        work.edit(release).is_unused = execution.owes_admission = True


@rule(PromoteDelayedArgs)
def promote_delayed(work: Work, args: PromoteDelayedArgs) -> PromoteDelayedResult:
    """Remove the execution's timed blockers that have expired, keeping its other blockers."""
    execution = find_execution(work, args)
    if execution is None or execution.phase is not LifecyclePhase.RUNNABLE:
        return DelayedNotPromoted(reason="not_runnable" if execution else "execution_not_found")
    instants = [blocker.until_ms for blocker in execution.blockers if blocker.until_ms is not None]
    if not instants or min(instants) > work.now:
        return DelayedNotPromoted(reason="not_yet_due" if instants else "not_delayed")
    execution = work.edit(execution)
    for blocker in execution.blockers:
        if blocker.kind is BlockerKind.TIME and (blocker.until_ms or 0) <= work.now:
            mark_due(execution, blocker.until_ms or 0)
    execution.blockers = tuple(
        blocker for blocker in execution.blockers if blocker.until_ms is None or blocker.until_ms > work.now
    )
    if execution.lock is not None and execution.lock.phase is LockPhase.NEW and len(execution.blockers) == 1:
        execution.lock = replace(execution.lock, due_since=max(*instants, execution.last_transition_at))
    mark_transition(work, execution)
    return DelayedPromoted(execution_id=args.execution_id)


@rule(RetryHeldBackArgs)
def retry_held_back(work: Work, args: RetryHeldBackArgs) -> Settled:
    """Unblock a held-back execution immediately, so that a worker with different code can try it.

    Do nothing if that worker runs the same release as the worker that held the execution back.
    """
    execution = find_execution(work, args)
    if execution is None:
        return Settled(action="gone")
    is_held = any(
        blocker.kind is BlockerKind.ROUTE and blocker.until_ms is not None for blocker in execution.blockers
    )
    if execution.held_back_by == args.release or not is_held:
        return Settled(action="kept")
    execution = work.edit(execution)
    remove_blocker(execution, BlockerKind.ROUTE)
    mark_transition(work, execution)
    return Settled(action="unblocked")
