"""State transitions, the building blocks of rules. Every change to an execution's state uses one of them.

Each transition leaves the record in a valid state and publishes the corresponding events. Index rows are
derived from the record, so transitions never update an index.
"""

from typing import Any, Final

from msgspec.structs import replace

from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.contracts.schedules import SCHEDULE_TAG, Overlap
from flowfabric.contracts.states import (
    AttemptLifecycle,
    BlockingReason,
    LifecyclePhase,
    TerminalOutcome,
    WaitpointState,
)
from flowfabric.core.events import Event, Family
from flowfabric.core.filters import reason_id_of
from flowfabric.core.merges import longest_key_window_ms
from flowfabric.core.policies import renewed_deadline
from flowfabric.core.records import (
    Attempt,
    Blocker,
    ChildCancellation,
    ChildGroup,
    CompensatingChildren,
    Execution,
    Lease,
    Message,
    PendingRelease,
    Schedule,
    Waitpoint,
    in_order,
    schedule_identity,
)
from flowfabric.core.retention import first_hold
from flowfabric.core.rules.shared.failing import clear_failing, note_progress
from flowfabric.core.rules.shared.failure_hooks import queue_failure_hook
from flowfabric.core.rules.shared.locks import (
    close_to_submissions,
    lock_blocker,
    note_stopping,
    release_lock,
    request_again,
    stopping_handler,
)
from flowfabric.core.rules.shared.lost_steps import keep_lost_steps
from flowfabric.core.rules.shared.mailbox import find_mailbox, move_to_mailbox, unread_names
from flowfabric.core.rules.shared.mailbox_pages import count_by_name
from flowfabric.core.rules.shared.results import apply_pending_result
from flowfabric.core.rules.shared.scheduled_runs import (
    discard_deleted,
    running_runs,
    set_stopping,
    tick_now,
    tick_when_stopped,
)
from flowfabric.core.state import is_terminal
from flowfabric.core.vocabulary import BlockerKind, Continuation, LeaseState
lazy from flowfabric.core.work import Work

ENDED: dict[TerminalOutcome, tuple[AttemptLifecycle, str]] = {
    TerminalOutcome.SUCCESS: (AttemptLifecycle.ENDED_SUCCESS, "attempt_success"),
    TerminalOutcome.FAILED: (AttemptLifecycle.ENDED_FAILURE, "attempt_failure"),
    TerminalOutcome.CANCELLED: (AttemptLifecycle.ENDED_CANCELLED, "attempt_cancelled"),
    TerminalOutcome.EXPIRED: (AttemptLifecycle.ENDED_FAILURE, "expired"),
    TerminalOutcome.SKIPPED: (AttemptLifecycle.ENDED_CANCELLED, "dependency_impossible"),
}
"""The final attempt state and the stream close reason for each execution outcome."""

CHANGED: Final = "changed"
"""The ``about`` value of the outbox message sent when a flow member or a child ends or is replayed."""

MEMBER_ENDED: Final = "ended"
"""The ``cause`` of the outbox message that reports that a flow member has ended."""

DEPENDENCIES_UNRESOLVED: Final = " dependencies unresolved"
"""The text that follows the number of unresolved dependencies in a dependency blocker's description."""


SUSPECT_LOSSES: Final = 2
"""The number of consecutive lost leases after which an execution is suspected of crashing its workers.

From then on, the execution runs alone in its process.
"""
LOSS_PAUSE_MS: Final = 5_000
"""The initial delay before reclaiming an execution that keeps losing its lease.

It applies once the execution has lost more than ``SUSPECT_LOSSES`` leases in a row, and doubles with each
further loss.
"""
LOSS_PAUSE_MS_MAX: Final = 3_600_000


def publish(
    work: Work,
    execution: Execution,
    family: Family,
    name: str,
    named: dict[str, Any] | None = None,
    /,
    **data: str | int | None,
) -> None:
    """Publish an event about an execution.

    Pass the event's data either as the dictionary ``named`` or as keyword arguments.
    """
    work.events.append(
        Event(
            family=family,
            name=name,
            namespace=execution.namespace,
            execution_id=execution.execution_id,
            at_ms=work.now,
            flow_id=execution.flow_id,
            data=named or data,
            tags=execution.tags,
        )
    )


def publish_lease(work: Work, execution: Execution, name: str, **more: str | int | None) -> None:
    """Publish an event about the execution's current lease."""
    lease, attempt = execution.lease, execution.attempt
    assert lease is not None
    assert attempt is not None
    data = {
        "lease_id": lease.lease_id,
        "lease_epoch": lease.epoch,
        "attempt_id": attempt.attempt_id,
        "attempt_index": attempt.attempt_index,
        "worker_id": lease.worker_id,
        "worker_instance_id": lease.worker_instance_id,
        **more,
    }
    publish(work, execution, Family.LEASE, name, data)


def publish_tags(work: Work, execution: Execution, name: str, tags: dict[str, str]) -> None:
    """Publish an event listing the tags that were attached to an execution or deleted with it."""
    if tags:
        publish(work, execution, Family.TAG, name, dict(in_order(tags)))


def queue_status_message(work: Work, execution: Execution, cause: str) -> None:
    """Queue an outbox message for the execution's flow or parent, reporting its end or replay.

    The message's identity includes the generation. A generation ends once and is reopened once, so the
    message is always new and need not be read first.
    """
    if execution.flow_id is not None or execution.parent is not None:
        cause = f"{cause}/{execution.replay_count}"
        work.add(Message(execution_id=execution.execution_id, about=CHANGED, cause=cause, due_at=work.now))


def wake_schedule(work: Work, execution: Execution) -> None:
    """Make the execution's schedule tick now if a queued run is waiting for this execution to end.

    A deleted schedule is discarded once none of its runs is running.
    """
    name = execution.schedule
    schedule = None if name is None else work.read(Schedule, schedule_identity(execution.namespace, name))
    if schedule is not None and schedule.waiting_replays:
        schedule = work.edit(schedule)
        ended_id = execution.execution_id
        schedule.waiting_replays = tuple(one for one in schedule.waiting_replays if one != ended_id)
        start_next_replay(work, schedule)
        if schedule.backfill.times and not schedule.waiting_replays:
            tick_now(work, schedule)
        tick_when_stopped(work, schedule)
    if schedule is not None and schedule.is_deleted:
        if not running_runs(work, schedule):
            discard_deleted(work, schedule)
        elif (
            execution.stopping
            and execution.execution_id in schedule.queue.running + schedule.backfill.running
        ):
            tick_when_stopped(work, work.edit(schedule))
    elif schedule is not None and any(
        queue.times and execution.execution_id in queue.running
        for queue in (schedule.queue, schedule.backfill)
    ):
        tick_now(work, work.edit(schedule))


def start_next_replay(work: Work, schedule: Schedule) -> None:
    """Unblock the first waiting replay if no other run is running. ``schedule`` must be an editable copy."""
    if schedule.timing.overlap is not Overlap.ALLOW and running_runs(work, schedule):
        return
    while schedule.waiting_replays:
        replay = work.read(Execution, schedule.waiting_replays[0])
        schedule.waiting_replays = schedule.waiting_replays[1:]
        if replay is not None and not is_terminal(replay):
            schedule.queue = replace(schedule.queue, running=(replay.execution_id,))
            if schedule.timing.overlap is not Overlap.ALLOW:
                schedule.backfill = replace(schedule.backfill, running=(replay.execution_id,))
            unblock_replay(work, replay)
            return


def unblock_replay(work: Work, replay: Execution) -> None:
    """Let a replay that has waited for its schedule start, and start its deadline."""
    # A cancellation may have unblocked it already, for its rollback.
    if any(blocker.kind is BlockerKind.SIBLINGS for blocker in replay.blockers):
        replay = work.edit(replay)
        remove_blocker(replay, BlockerKind.SIBLINGS)
        mark_transition(work, replay)
        if replay.rollback is None:
            replay.deadline_at = renewed_deadline(replay, work.now)


def cancel_children(
    work: Work, parent: Execution, reason: str, group: ChildGroup | None = None, *, rollback: bool = True
) -> None:
    """Queue an outbox message that cancels one group of children, or all attached children."""
    if not parent.next_child:
        return
    first, end = (0, parent.next_child) if group is None else (group.first, group.first + group.size)
    if group is None and parent.first_child and work.read(CompensatingChildren, parent.execution_id) is None:
        first = parent.first_child
    if group is None and rollback and parent.rollback is not None and parent.has_fixed_result:
        end = parent.rollback.first_child  # The later ones are compensations.
    message = Message(
        execution_id=parent.execution_id,
        about="children",
        cause=f"children/{'all' if group is None else first}/{parent.lease_epoch}",
        due_at=work.now,
        position=first,
        cancellation=ChildCancellation(
            behind=end,
            reason=reason,
            lease_epoch=parent.lease_epoch,
            spares_detached=group is None,
            rollback=rollback,
        ),
    )
    work.read_new(Message, message.identity)
    work.add(message)


def resume_children(work: Work, parent: Execution) -> None:
    """Queue an outbox message that continues the cancelled children whose submission is not repeated."""
    if not parent.next_child:
        return
    message = Message(
        execution_id=parent.execution_id,
        about="children",
        cause=f"children/resumed/{parent.replay_count}",
        due_at=work.now,
        position=parent.first_child,
        cancellation=ChildCancellation(
            behind=parent.next_child,
            reason="",
            lease_epoch=parent.lease_epoch,
            spares_detached=True,
            is_reverted=True,
        ),
    )
    work.read_new(Message, message.identity)
    work.add(message)


def keep_shared_effects(work: Work, completed: Execution) -> None:
    """Record that an execution with shared compensations has completed, so that they are never run.

    The completion is recorded on the execution from which all the forks descend, so that it survives a replay
    or deletion of ``completed``.
    """
    root = work.read(Execution, completed.first_original_id or completed.execution_id)
    if root is not None and completed.journal_id not in root.completed_journals:
        work.edit(root).completed_journals += (completed.journal_id,)


def clear_wake_conditions(execution: Execution) -> None:
    """Clear the execution's wake-up conditions, because its handler has resumed or ended."""
    execution.awaited_signals = execution.awaited_groups = execution.awaited_headroom = ()
    execution.awaited_executions = execution.awaited_values = ()


def mark_transition(work: Work, execution: Execution) -> None:
    """Set the execution's transition and mutation timestamps to the current time."""
    execution.last_transition_at = execution.last_mutation_at = work.now


def mark_due(execution: Execution, at: int) -> None:
    """Record that a wait which the submitter asked for has ended, unless the execution has started."""
    if execution.first_claimed_at is None:
        execution.due_at = max(at, execution.due_at or 0)


def count_lease_time(work: Work, execution: Execution) -> None:
    """Add the duration of a lease that ends now to the execution's running time."""
    if (lease := execution.lease) is not None:
        ended_at = min(lease.ended_at or work.now, lease.expires_at)
        execution.ran_ms += max(0, ended_at - lease.acquired_at)


def time_blocker(until_ms: int, reason: BlockingReason) -> Blocker:
    """Return a blocker that expires at ``until_ms``."""
    return Blocker(
        kind=BlockerKind.TIME, reason=reason, detail=f"delayed until {until_ms}", until_ms=until_ms
    )


def delay_blocker(work: Work, until_ms: int, reason: BlockingReason) -> Blocker | None:
    """Return a blocker that expires at ``until_ms``, or None if that time is not in the future."""
    return time_blocker(until_ms, reason) if until_ms > work.now else None


def pause_blocker(reason: str) -> Blocker:
    """Return the blocker for an execution that an operator has paused."""
    return Blocker(kind=BlockerKind.OPERATOR, reason=BlockingReason.PAUSED_BY_OPERATOR, detail=reason)


def add_blocker(execution: Execution, blocker: Blocker) -> None:
    """Add a blocker to the execution, replacing any blocker of the same kind."""
    others = [other for other in execution.blockers if other.kind is not blocker.kind]
    for index, other in enumerate(others):
        if other.kind is BlockerKind.ROUTE and other.until_ms is None and other.check_at is None:
            # A newly registered worker does not find an execution that has another blocker besides its route
            # blocker. Check the worker registry again once only the route blocker is left.
            others[index] = replace(other, check_at=execution.last_transition_at)
    execution.blockers = (*others, blocker)


def dependency_blocker(execution: Execution) -> Blocker | None:
    """Return a blocker for the execution's unresolved dependencies, or None if it need not wait."""
    if execution.unresolved_dependencies == 0 or execution.rollback is not None:
        return None
    return Blocker(
        kind=BlockerKind.DEPENDENCIES,
        reason=BlockingReason.WAITING_FOR_CHILDREN,
        detail=f"{execution.unresolved_dependencies}{DEPENDENCIES_UNRESOLVED}",
    )


def remove_blocker(execution: Execution, kind: BlockerKind) -> None:
    """Remove the execution's blocker of the given kind, keeping its other blockers."""
    execution.blockers = tuple(blocker for blocker in execution.blockers if blocker.kind is not kind)


def extend_lease(work: Work, execution: Execution, lease_ttl_ms: int, *, alone: bool | None = None) -> Lease:
    """Extend the lease, keeping its id and epoch. The expiry time never moves earlier.

    If the lease has lapsed before the attempt timed out, the timeout moves by the time since then.
    """
    lease, attempt = execution.lease, execution.attempt
    assert lease is not None
    if lease.expires_at < work.now and attempt is not None and (attempt.timeout_at or 0) > lease.expires_at:
        timeout_at = (attempt.timeout_at or 0) + work.now - lease.expires_at
        execution.attempt = replace(attempt, timeout_at=min(timeout_at, SAFE_INTEGER_MAX))
    renewed = replace(
        lease,
        expires_at=max(lease.expires_at, work.now + lease_ttl_ms),
        ttl_ms=lease_ttl_ms,
        last_renewed_at=work.now,
        alone=lease.alone if alone is None else alone,
    )
    execution.lease = renewed
    execution.last_mutation_at = work.now
    publish_lease(work, execution, "renewed", expires_at=renewed.expires_at)
    return renewed


def regain_lease(work: Work, execution: Execution) -> tuple[Lease, Attempt]:
    """Restore an expired lease that has not been reclaimed, as if it had never expired.

    This reopens the attempt's stream and gives the attempt the time that it had left.
    """
    lease, attempt = execution.lease, execution.attempt
    assert lease is not None
    assert attempt is not None
    left_ms = attempt.timeout_ms
    execution.lease = replace(lease, state=LeaseState.HELD, ended_at=None, reclaimable_at=None)
    execution.grant = None
    execution.lost_leases = max(0, execution.lost_leases - 1)
    execution.lost_alone = max(0, execution.lost_alone - lease.alone)
    attempt = replace(
        attempt,
        timeout_at=None if left_ms is None else min(lease.expires_at + left_ms, SAFE_INTEGER_MAX),
        stream_closed_at=None,
        stream_closed_reason=None,
    )
    execution.attempt = attempt
    mark_transition(work, execution)
    return extend_lease(work, execution, lease.ttl_ms), execution.attempt


def mark_lease_lost(
    work: Work,
    execution: Execution,
    state: LeaseState,
    *,
    reason: str = "",
    grace_ms: int = 0,
    by_operator: bool = False,
) -> None:
    """Mark the lease as expired or revoked. The execution stays active until it is reclaimed or ended.

    The attempt's timeout clock stops at the end of the lease. Expiry also closes the attempt's stream, so
    that readers do not wait for a dead worker.

    Args:
        work: the rule's view of the store.
        execution: an editable copy of the execution.
        state: the new lease state, ``EXPIRED`` or ``REVOKED``.
        reason: the reason for a revocation.
        grace_ms: how long to delay automatic reclaiming.
        by_operator: whether an operator revoked the lease. Otherwise the worker stopped responding. An
            execution that crashes its process causes this repeatedly, so the delay grows with each loss.
    """
    lease, attempt = execution.lease, execution.attempt
    assert lease is not None
    assert attempt is not None
    if not by_operator:
        execution.lost_leases += 1
        execution.lost_alone += lease.alone
        grace_ms = max(grace_ms, _pause_after_losses_ms(execution.lost_leases))
    reclaimable_at = work.now + grace_ms if grace_ms else None
    execution.lease = replace(
        lease, state=state, ended_at=work.now, revoke_reason=reason, reclaimable_at=reclaimable_at
    )
    if attempt.timeout_at is not None:
        remaining_ms = max(0, attempt.timeout_at - min(lease.expires_at, work.now))
        attempt = replace(attempt, timeout_at=None, timeout_ms=remaining_ms)
    if state is LeaseState.EXPIRED:
        attempt = replace(attempt, stream_closed_at=work.now, stream_closed_reason="lease_expired")
    execution.attempt = attempt
    mark_transition(work, execution)
    publish_lease(work, execution, state, reason=reason or None)


def _pause_after_losses_ms(losses: int) -> int:
    """Return how long to delay the reclaim of an execution that has lost ``losses`` leases in a row.

    The first ``SUSPECT_LOSSES`` losses cause no delay.
    """
    if losses <= SUSPECT_LOSSES:
        return 0
    return min(LOSS_PAUSE_MS << min(losses - SUSPECT_LOSSES - 1, 16), LOSS_PAUSE_MS_MAX)


def reset_lost_leases(execution: Execution) -> None:
    """Reset the counts of lost leases, because the execution has made progress."""
    execution.lost_leases = execution.lost_alone = 0


def release_lease(work: Work, execution: Execution, reason: str) -> None:
    """Release the lease and its quota slot, and subtract the elapsed time from the attempt's timeout."""
    lease, attempt = execution.lease, execution.attempt
    if lease is None or attempt is None:
        return
    publish_lease(work, execution, "released", reason=reason)
    if execution.admitted_round is not None:
        release_quota_slot(work, execution)
    if execution.lock is not None:
        note_stopping(work, execution)
    if SCHEDULE_TAG in execution.tags and (handler := stopping_handler(work, execution)):
        has_stopped = any(one.lease_id == handler.lease_id for one in execution.stopping)
        if not has_stopped:
            set_stopping(work, execution, handler)
    count_lease_time(work, execution)
    if lease.shielded_steps and (lease.state is not LeaseState.HELD or lease.expires_at <= work.now):
        keep_lost_steps(execution)
    execution.lease = None
    execution.held_back_count, execution.has_unfit_input, execution.cached_by = 0, False, ""
    if attempt.timeout_at is not None:
        remaining = max(0, attempt.timeout_at - min(lease.expires_at, work.now))
        execution.attempt = replace(attempt, timeout_ms=remaining, timeout_at=None)


def release_quota_slot(work: Work, execution: Execution) -> None:
    """Free the lease's quota slot.

    If the handler may still be running, the slot is freed after a delay; see ``leases.stopped``.
    """
    lease, quota_id = execution.lease, execution.quota_id
    if lease is None or quota_id is None or execution.admitted_round is None:
        return
    release = PendingRelease(
        execution_id=execution.execution_id,
        quota_policy_id=quota_id,
        round=execution.admitted_round,
        due_at=work.now,
    )
    is_alive = lease.state is LeaseState.HELD and lease.expires_at > work.now
    if lease.reports_stop and is_alive and work.presented_lease_id != lease.lease_id:
        release.lease_epoch, release.held_for, release.due_at = lease.epoch, lease, lease.expires_at
        execution.stopping_round = execution.admitted_round
    work.add(release)
    execution.admitted_round = None


def interrupt_attempt(work: Work, execution: Execution, suspension_id: str) -> None:
    """Suspend the current attempt, so that the next claim continues it."""
    assert execution.attempt is not None
    execution.attempt = replace(
        execution.attempt,
        state=AttemptLifecycle.SUSPENDED,
        suspended_at=work.now,
        suspension_id=suspension_id,
    )
    execution.continuation = Continuation.RESUME


def suspend_attempt(
    work: Work, execution: Execution, suspension_id: str, waitpoint_id: str, reason: BlockingReason
) -> None:
    """Release the lease and suspend the execution until a signal, an operator or a timeout resumes it."""
    release_lease(work, execution, "suspend")
    note_progress(work, execution)
    execution.expect_cleanup(is_expected=False)
    execution.has_unchecked_input &= execution.rollback is not None
    reset_lost_leases(execution)
    interrupt_attempt(work, execution, suspension_id)
    execution.phase = LifecyclePhase.SUSPENDED
    execution.suspended_reason = reason
    execution.suspension_id = suspension_id
    execution.waitpoint_id = waitpoint_id
    mark_transition(work, execution)


def close_waitpoints(work: Work, execution: Execution, waitpoint_ids: tuple[str, ...], reason: str) -> None:
    """Close the given waitpoints. Signals buffered at a pending waitpoint move to the mailbox."""
    identities = [f"{execution.execution_id}/{waitpoint_id}" for waitpoint_id in waitpoint_ids]
    for waitpoint in work.read_all(Waitpoint, identities):
        if waitpoint is None or waitpoint.state == WaitpointState.CLOSED:
            continue
        if waitpoint.state == WaitpointState.PENDING:
            move_to_mailbox(work, execution, waitpoint.waitpoint_key, waitpoint.buffered)
        waitpoint = work.edit(waitpoint)  # noqa: PLW2901 - rebinds the name to the editable copy
        waitpoint.state = WaitpointState.CLOSED
        waitpoint.closed_at = work.now
        waitpoint.close_reason = reason
        waitpoint.buffered = ()
    closed = set(waitpoint_ids)
    execution.open_waitpoint_ids = tuple(
        waitpoint_id for waitpoint_id in execution.open_waitpoint_ids if waitpoint_id not in closed
    )


def end_attempt(
    work: Work,
    execution: Execution,
    state: AttemptLifecycle,
    stream_reason: str,
    *,
    failure_reason: str = "",
    failure_category: str = "",
) -> None:
    """End the current attempt and close its frame stream.

    Waitpoints stay open, so tokens issued before a retry or a reclaim remain valid.
    """
    attempt = execution.attempt
    if attempt is None or attempt.ended_at is not None:
        return
    execution.attempt = replace(
        attempt,
        state=state,
        ended_at=work.now,
        timeout_at=None,
        stream_closed_at=work.now,
        stream_closed_reason=stream_reason,
        failure_reason=failure_reason,
        failure_category=failure_category,
    )


def make_runnable(work: Work, execution: Execution, blocker: Blocker | None = None) -> None:
    """Move the execution to the runnable phase, with an optional blocker.

    A dependency or an operator's pause that was added while the execution ran takes effect now, as a further
    blocker.
    """
    execution.phase = LifecyclePhase.RUNNABLE
    execution.suspended_reason = BlockingReason.NONE
    for new_blocker in (blocker, dependency_blocker(execution), lock_blocker(execution)):
        if new_blocker is not None:
            add_blocker(execution, new_blocker)
    if execution.pause_reason is not None:
        add_blocker(execution, pause_blocker(execution.pause_reason))
        execution.pause_reason = None
    mark_transition(work, execution)


def end_execution(
    work: Work,
    execution: Execution,
    outcome: TerminalOutcome,
    *,
    release_reason: str,
    stream_reason: str | None = None,
    failure_reason: str = "",
    failure_category: str = "",
) -> None:
    """End the execution. This is the only way into the terminal phase.

    Release the lease and the lock, clear the grant and blockers, close the open waitpoints and the attempt,
    and publish the completion event, all in one commit. For a flow member, an outbox message resolves its
    outgoing edges. The caller must close any suspension, because only the caller has the close reason.
    """
    state, default_reason = ENDED[outcome]
    stream_reason = stream_reason or default_reason
    release_lease(work, execution, release_reason)
    clear_failing(work, execution)
    if execution.open_waitpoint_ids:
        close_waitpoints(work, execution, execution.open_waitpoint_ids, stream_reason)
    end_attempt(
        work,
        execution,
        state,
        stream_reason,
        failure_reason=failure_reason,
        failure_category=failure_category,
    )
    if execution.attempt is not None or outcome is TerminalOutcome.SKIPPED:
        execution.continuation = Continuation.NONE
    execution.cancelled_from = execution.phase if outcome is TerminalOutcome.CANCELLED else None
    execution.phase = LifecyclePhase.TERMINAL
    execution.outcome = outcome
    execution.delayed_until = _awaited_start(execution) if execution.blockers else None
    execution.blockers = ()
    execution.hold_back = None
    execution.pause_reason = execution.grant = execution.suspension_id = execution.waitpoint_id = None
    execution.lacks_headroom = False
    execution.suspended_reason = BlockingReason.NONE
    execution.failure_reason = failure_reason
    execution.failure_category = failure_category
    execution.completed_at = work.now
    if execution.keyed_until is not None:
        execution.keyed_until = min(work.now + longest_key_window_ms(execution), SAFE_INTEGER_MAX)
    execution.retention_hold = first_hold(execution, work.now)
    mark_transition(work, execution)
    if execution.signal_count:
        _report_unread_signals(work, execution)
    publish(
        work,
        execution,
        Family.COMPLETION,
        outcome,
        generation=execution.replay_count,
        failure_reason=failure_reason or None,
        failure_category=failure_category or None,
    )
    queue_status_message(work, execution, MEMBER_ENDED)
    if execution.lock is not None:
        release_lock(work, execution)
    if execution.rollback is not None and execution.has_fixed_result:
        apply_pending_result(work, execution)
    if execution.overlap is not None and execution.overlap.newest_id:
        close_to_submissions(work, execution)
    clear_wake_conditions(execution)
    execution.retained_executions = ()
    if execution.is_awaited:
        execution.waiters_due_at = work.now
    if outcome is not TerminalOutcome.SUCCESS:
        _follow_up_failure(work, execution)
    elif execution.first_original_id is not None:
        keep_shared_effects(work, execution)
    if execution.tags:
        wake_schedule(work, execution)


def _report_unread_signals(work: Work, execution: Execution) -> None:
    mailbox = find_mailbox(work, execution)
    if mailbox is not None and (unread := count_by_name(mailbox).total()):
        names = ", ".join(unread_names(mailbox))
        publish(work, execution, Family.EXECUTION, "signals_unread", count=unread, names=names)


def _follow_up_failure(work: Work, execution: Execution) -> None:
    """Queue the hook and cancel the children of an execution that has ended without success."""
    execution.reason_id = reason_id_of(execution)
    queue_failure_hook(work, execution)
    # A rollback cancels the children when it begins. Children submitted after that are compensations.
    if execution.rollback is None or not (execution.rollback.is_finished or execution.has_fixed_result):
        cancel_children(work, execution, f"its parent has ended as {execution.outcome}")


def _awaited_start(execution: Execution) -> int | None:
    """Return the end of the delay of an execution that has not started, or None."""
    if execution.first_claimed_at is not None:
        return None
    return next((one.until_ms for one in execution.blockers if one.kind is BlockerKind.TIME), None)


def _replayed_start(work: Work, execution: Execution) -> int:
    """Return the start time of a replay, or 0.

    A replay takes no submissions, so it does not wait for them. It stays behind the runs with older inputs.
    """
    start_at, use = execution.delayed_until or 0, execution.overlap
    if not start_at or use is None or not use.newest_id:
        return start_at
    earlier = filter(None, work.read_all(Execution, use.earlier_ids))
    behind = max((_awaited_start(one) or 0 for one in earlier if not is_terminal(one)), default=0)
    return min(start_at, max(use.not_before, behind + 1))


def forget_journal(execution: Execution) -> None:
    """Reset the fields that describe a journal which a replay or a restart discards."""
    execution.compensations = execution.on_end_count = execution.child_count = execution.drift_count = 0
    execution.is_undone_elsewhere = execution.needs_format_5 = execution.is_strictness_waived = False
    execution.earlier_ends = execution.undone_count = 0
    execution.has_shielded = execution.has_cleaned_up = False
    execution.expect_cleanup(is_expected=False)
    execution.lost_steps = execution.left_step_names = execution.waiting_calls = ()
    execution.rollback = execution.first_drift = None
    execution.published_waitpoint_ids = execution.background_failures = ()


def reopen_execution(work: Work, execution: Execution, *, keep_journal: bool) -> None:
    """Make a finished execution runnable again. The next claim starts a new attempt.

    The outcome is cleared and the deadline restarts. The retry and reclaim counts are reset, because an
    execution that had exhausted them would otherwise end at its first failure.
    """
    execution.outcome = TerminalOutcome.NONE
    execution.continuation = Continuation.REPLAY
    execution.replay_count += 1
    execution.replayed_by_bulk = work.envelope.bulk_id or ""
    execution.retry_count = execution.reclaim_count = 0
    reset_lost_leases(execution)
    execution.retry_reason = f"replayed by {work.envelope.actor}" if work.envelope.actor else "replayed"
    execution.failure_reason = execution.failure_category = ""
    if not keep_journal or (execution.rollback is not None and execution.rollback.is_finished):
        # The journal is also discarded after a finished rollback, because its steps have been undone.
        keep_journal = False
        forget_journal(execution)
    if execution.rollback is None:
        execution.cancellation_reason = execution.cancelled_by = ""
        execution.interrupted_steps = ()
        execution.deadline_at = renewed_deadline(execution, work.now)
    elif (restart := execution.rollback.restart) is not None:
        restart = replace(restart, deadline_at=renewed_deadline(execution, work.now))
        execution.rollback = replace(execution.rollback, restart=restart)
    execution.cancelled_from = execution.completed_at = execution.resumed_suspension_id = None
    execution.retention_hold = execution.retention_from = execution.waiters_due_at = None
    execution.reason_id, execution.restarted_at = "", None
    execution.due_at, execution.ran_ms = work.now, 0
    execution.progress_pct = execution.progress_message = execution.progress_updated_at = None
    execution.progress_position = ()
    execution.has_result = False
    if execution.lock is not None:
        request_again(work, execution, keep_journal=keep_journal)
    if not keep_journal:
        if (latest := execution.round) is None:
            execution.notes_version = 0
        else:
            discarded = (*latest.discarded_journals, execution.journal_generation)
            execution.round = replace(latest, discarded_journals=discarded)
        execution.journal_generation = execution.replay_count + execution.restart_count
        if execution.forked_lock is not None:
            execution.forked_lock = replace(execution.forked_lock, revision=None, follows_state=False)
        if execution.version:
            execution.set_version(0)
        execution.fixed_inputs = None
    start_at, execution.delayed_until = _replayed_start(work, execution), None
    make_runnable(work, execution, delay_blocker(work, start_at, BlockingReason.WAITING_FOR_DELAY))
    queue_status_message(work, execution, "reopened")
