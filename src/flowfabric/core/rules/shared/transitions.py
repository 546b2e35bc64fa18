"""The steps that rules are made of. Every change of an execution's state goes through one of these.

The rule this module keeps: each step leaves the record in a legal situation together with the
events that belong to it. Index rows follow from the record, so no step mentions an index.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.contracts.states import (
    AttemptLifecycle,
    BlockingReason,
    LifecyclePhase,
    TerminalOutcome,
    WaitpointState,
)
from flowfabric.core.events import Event, Family
from flowfabric.core.filters import reason_id_of
from flowfabric.core.policies import idempotency_window_ms, renewed_deadline
from flowfabric.core.records import (
    Attempt,
    Blocker,
    ChildCancellation,
    ChildGroup,
    Execution,
    Lease,
    Message,
    PendingRelease,
    Schedule,
    Waitpoint,
    in_order,
    schedule_identity,
)
from flowfabric.core.rules.shared.mailbox import keep_unused, names_of, unread_signals
from flowfabric.core.vocabulary import BlockerKind, Continuation, LeaseState

if TYPE_CHECKING:
    from flowfabric.core.work import Work

ENDED: dict[TerminalOutcome, tuple[AttemptLifecycle, str]] = {
    TerminalOutcome.SUCCESS: (AttemptLifecycle.ENDED_SUCCESS, "attempt_success"),
    TerminalOutcome.FAILED: (AttemptLifecycle.ENDED_FAILURE, "attempt_failure"),
    TerminalOutcome.CANCELLED: (AttemptLifecycle.ENDED_CANCELLED, "attempt_cancelled"),
    TerminalOutcome.EXPIRED: (AttemptLifecycle.ENDED_FAILURE, "expired"),
    TerminalOutcome.SKIPPED: (AttemptLifecycle.ENDED_CANCELLED, "dependency_impossible"),
}
"""What the outcome of an execution makes of its attempt, and why the attempt's stream closes."""

CHANGED: Final = "changed"
"""What the messages are about that tell of a member: that it ended, or runs again."""

MEMBER_ENDED: Final = "ended"
"""The cause of the message that a member has ended."""

DEPENDENCIES_UNRESOLVED: Final = " dependencies unresolved"
"""What a blocker says behind the number of open dependencies."""


SUSPECT_LOSSES: Final = 2
"""After so many lost leases in a row it may be the work that ends its workers: it runs alone from then on."""
LOSS_PAUSE_MS: Final = 5_000
"""How long it waits after the next one. The pause doubles each time after that."""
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
    """Publish an event about an execution. Its data is either ``named``, or the keywords."""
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
    """Publish which tags an execution got, or went away with."""
    if tags:
        publish(work, execution, Family.TAG, name, dict(in_order(tags)))


def tell_flow(work: Work, execution: Execution, cause: str) -> None:
    """Owe the flow of a member, or the parent of a child, the news that it has ended or runs again.

    The identity holds the generation, which ends once and is reopened once, so the message is new
    without having been looked for.
    """
    if execution.flow_id is not None or execution.parent is not None:
        cause = f"{cause}/{execution.replay_count}"
        work.add(Message(execution_id=execution.execution_id, about=CHANGED, cause=cause, due_at=work.now))


def _wake_schedule(work: Work, execution: Execution) -> None:
    """Make the execution's schedule due if one of its times waits for this end."""
    name = execution.schedule
    schedule = None if name is None else work.read(Schedule, schedule_identity(execution.namespace, name))
    if schedule is not None and any(
        queue.times and execution.execution_id in queue.running
        for queue in (schedule.queue, schedule.backfill)
    ):
        work.edit(schedule).due_at = work.now


def cancel_children(
    work: Work, parent: Execution, reason: str, group: ChildGroup | None = None, *, rollback: bool = True
) -> None:
    """Have the children of one group cancelled, or all that are not detached, by a message."""
    if not parent.next_child:
        return
    first, behind = (0, parent.next_child) if group is None else (group.first, group.first + group.size)
    message = Message(
        execution_id=parent.execution_id,
        about="children",
        cause=f"children/{'all' if group is None else first}/{parent.lease_epoch}",
        due_at=work.now,
        position=first,
        cancellation=ChildCancellation(
            behind=behind,
            reason=reason,
            lease_epoch=parent.lease_epoch,
            spares_detached=group is None,
            rollback=rollback,
        ),
    )
    work.read_new(Message, message.identity)
    work.add(message)


def keep_shared_effects(work: Work, completed: Execution) -> None:
    """Note that a sharer of compensations has completed, where it outlasts its replay and its retention."""
    root = work.read(Execution, completed.first_original_id or completed.execution_id)
    if root is not None and completed.journal_id not in root.completed_journals:
        work.edit(root).completed_journals += (completed.journal_id,)


def forget_awaited(execution: Execution) -> None:
    """The handler goes on or has ended, so what it has waited for wakes it no more."""
    execution.awaited_signals = execution.awaited_groups = execution.awaited_headroom = ()
    execution.awaited_executions = ()


def mark_transition(work: Work, execution: Execution) -> None:
    """Stamp a change of state."""
    execution.last_transition_at = execution.last_mutation_at = work.now


def time_blocker(until_ms: int, reason: BlockingReason) -> Blocker:
    """A blocker that goes away by itself."""
    return Blocker(
        kind=BlockerKind.TIME, reason=reason, detail=f"delayed until {until_ms}", until_ms=until_ms
    )


def delay_blocker(work: Work, until_ms: int, reason: BlockingReason) -> Blocker | None:
    """A blocker until an instant, or None if the instant is not in the future."""
    return time_blocker(until_ms, reason) if until_ms > work.now else None


def pause_blocker(reason: str) -> Blocker:
    """A blocker that an operator sets and takes away."""
    return Blocker(kind=BlockerKind.OPERATOR, reason=BlockingReason.PAUSED_BY_OPERATOR, detail=reason)


def add_blocker(execution: Execution, blocker: Blocker) -> None:
    """Block for one more reason; a blocker of the same kind is replaced."""
    others = [other for other in execution.blockers if other.kind is not blocker.kind]
    for place, other in enumerate(others):
        if other.kind is BlockerKind.ROUTE and other.until_ms is None and other.check_at is None:
            # Behind another blocker, a registering worker does not find it: check once it is alone again.
            others[place] = replace(other, check_at=execution.last_transition_at)
    execution.blockers = (*others, blocker)


def dependency_blocker(execution: Execution) -> Blocker | None:
    """The blocker of an execution whose dependencies are not all met; None if nothing is open."""
    if execution.unresolved_dependencies == 0 or execution.rollback is not None:
        return None
    return Blocker(
        kind=BlockerKind.DEPENDENCIES,
        reason=BlockingReason.WAITING_FOR_CHILDREN,
        detail=f"{execution.unresolved_dependencies}{DEPENDENCIES_UNRESOLVED}",
    )


def remove_blocker(execution: Execution, kind: BlockerKind) -> None:
    """Take one blocker away; the others stay."""
    execution.blockers = tuple(blocker for blocker in execution.blockers if blocker.kind is not kind)


def extend_lease(work: Work, execution: Execution, lease_ttl_ms: int, *, alone: bool | None = None) -> Lease:
    """Extend the lease. It never gets shorter, and keeps its id and epoch."""
    lease = execution.lease
    assert lease is not None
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
    """Hold an expired lease again that nobody else has taken over: it has lasted all the time.

    So the attempt's stream is open again, and its time is over when it would have been.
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
    return extend_lease(work, execution, lease.ttl_ms), attempt


def lapse_lease(
    work: Work,
    execution: Execution,
    state: LeaseState,
    *,
    reason: str = "",
    grace_ms: int = 0,
    by_operator: bool = False,
) -> None:
    """Mark the lease as expired or revoked. The execution stays active until it is reclaimed or ended.

    The attempt's time stops where its lease ran out. An expired lease also closes the attempt's stream,
    so that readers do not wait for a worker that is gone.

    Args:
        work: what the rule may change.
        execution: a copy.
        state: what becomes of the lease.
        reason: why it was revoked.
        grace_ms: how long nobody reclaims it by himself.
        by_operator: whether somebody took it away. Otherwise its holder has fallen silent, which work that
            ends its process brings about again and again; so it waits longer each time.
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
        left = max(0, attempt.timeout_at - min(lease.expires_at, work.now))
        attempt = replace(attempt, timeout_at=None, timeout_ms=left)
    if state is LeaseState.EXPIRED:
        attempt = replace(attempt, stream_closed_at=work.now, stream_closed_reason="lease_expired")
    execution.attempt = attempt
    mark_transition(work, execution)
    publish_lease(work, execution, state, reason=reason or None)


def _pause_after_losses_ms(losses: int) -> int:
    """How long work waits whose holders fell silent so often in a row; not at all after the first two."""
    if losses <= SUSPECT_LOSSES:
        return 0
    return min(LOSS_PAUSE_MS << min(losses - SUSPECT_LOSSES - 1, 16), LOSS_PAUSE_MS_MAX)


def forget_losses(execution: Execution) -> None:
    """Count lost leases anew, because the execution has got further."""
    execution.lost_leases = execution.lost_alone = 0


def release_lease(work: Work, execution: Execution, reason: str) -> None:
    """Take the lease back, free its place in the quota, and subtract the time used from the timeout."""
    attempt = execution.attempt
    if execution.lease is None or attempt is None:
        return
    publish_lease(work, execution, "released", reason=reason)
    if execution.admitted_round is not None:
        give_admission_back(work, execution)
    execution.lease = None
    execution.held_back_count = 0
    if attempt.timeout_at is not None:
        remaining = max(0, attempt.timeout_at - work.now)
        execution.attempt = replace(attempt, timeout_ms=remaining, timeout_at=None)


def give_admission_back(work: Work, execution: Execution) -> None:
    """Free the lease's place in the quota: at once, unless its code may still run; see ``rules.stopping``."""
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
    """Put the current attempt aside; the next claim continues it."""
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
    """Take the lease back and let the execution wait for signals, an operator or a deadline."""
    release_lease(work, execution, "suspend")
    forget_losses(execution)
    interrupt_attempt(work, execution, suspension_id)
    execution.phase = LifecyclePhase.SUSPENDED
    execution.suspended_reason = reason
    execution.suspension_id = suspension_id
    execution.waitpoint_id = waitpoint_id
    mark_transition(work, execution)


def close_waitpoints(work: Work, execution: Execution, waitpoint_ids: tuple[str, ...], reason: str) -> None:
    """Close those of the waitpoints that are open. What came too early for a wait is not lost by it."""
    identities = [f"{execution.execution_id}/{waitpoint_id}" for waitpoint_id in waitpoint_ids]
    for waitpoint in work.read_all(Waitpoint, identities):
        if waitpoint is None or waitpoint.state == WaitpointState.CLOSED:
            continue
        if waitpoint.state == WaitpointState.PENDING:
            keep_unused(work, execution, waitpoint.waitpoint_key, waitpoint.buffered)
        waitpoint = work.edit(waitpoint)  # noqa: PLW2901 - from here on it is the copy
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
    """End the current attempt for good, and with it its frame stream.

    Waitpoints stay open: a token that was handed out before a retry or a reclaim is still good.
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
    """Let the execution wait for a worker, or for what blocks it to go away first.

    An edge that was added during a run has not interrupted it, and holds it back from now on; so
    does a pause that an operator has asked for meanwhile.
    """
    execution.phase = LifecyclePhase.RUNNABLE
    execution.suspended_reason = BlockingReason.NONE
    for found in (blocker, dependency_blocker(execution)):
        if found is not None:
            add_blocker(execution, found)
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

    The lease, grant, blockers, open waitpoints and running attempt go, and the completion event
    is published in the same commit. A member's flow is told by a message, which resolves the edges
    that leave it. A suspension is closed by the caller, which knows why.
    """
    state, default_reason = ENDED[outcome]
    stream_reason = stream_reason or default_reason
    release_lease(work, execution, release_reason)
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
    execution.blockers = ()
    execution.pause_reason = execution.grant = execution.suspension_id = execution.waitpoint_id = None
    execution.held_back = False
    execution.suspended_reason = BlockingReason.NONE
    execution.failure_reason = failure_reason
    execution.failure_category = failure_category
    execution.completed_at = execution.retention_from = work.now
    if execution.keyed_until is not None:
        window_ms = idempotency_window_ms(execution.policy)
        execution.keyed_until = min(work.now + window_ms, SAFE_INTEGER_MAX)
    mark_transition(work, execution)
    if execution.signal_count and (unread := unread_signals(work, execution)):
        names = ", ".join(names_of(unread))
        publish(work, execution, Family.EXECUTION, "signals_unread", count=len(unread), names=names)
    publish(
        work,
        execution,
        Family.COMPLETION,
        outcome,
        generation=execution.replay_count,
        failure_reason=failure_reason or None,
        failure_category=failure_category or None,
    )
    tell_flow(work, execution, MEMBER_ENDED)
    forget_awaited(execution)
    execution.retained_executions = ()
    if execution.is_awaited:
        execution.waiters_due_at = work.now
    if outcome is not TerminalOutcome.SUCCESS:
        execution.reason_id = reason_id_of(execution)
        # A rollback has cancelled them when it began; those that it has submitted since are compensations.
        if execution.rollback is None or not execution.rollback.is_finished:
            cancel_children(work, execution, f"its parent has ended as {outcome}")
    elif execution.first_original_id is not None:
        keep_shared_effects(work, execution)
    if execution.tags:
        _wake_schedule(work, execution)


def reopen_execution(work: Work, execution: Execution, *, keep_journal: bool) -> None:
    """Let an ended execution run again in a new attempt, which the next claim opens.

    How it ended is forgotten, and it has all its retries and reclaims again: otherwise one that
    had used them up would fail at its first stumble. Its deadline counts again, too.
    """
    execution.outcome = TerminalOutcome.NONE
    execution.continuation = Continuation.REPLAY
    execution.replay_count += 1
    execution.retry_count = execution.reclaim_count = 0
    forget_losses(execution)
    execution.retry_reason = f"replayed by {work.envelope.actor}" if work.envelope.actor else "replayed"
    execution.failure_reason = execution.failure_category = ""
    if not keep_journal or (execution.rollback is not None and execution.rollback.is_finished):
        keep_journal = False  # it would tell of what was undone
        execution.compensations, execution.rollback, execution.is_undone_elsewhere = 0, None, False
    if execution.rollback is None:
        execution.cancellation_reason = execution.cancelled_by = ""
        execution.deadline_at = renewed_deadline(execution, work.now)
    execution.cancelled_from = execution.completed_at = execution.resumed_suspension_id = None
    execution.retention_from = execution.waiters_due_at = None
    execution.reason_id, execution.restarted_at = "", None
    execution.progress_pct = execution.progress_message = execution.progress_updated_at = None
    execution.has_result = False
    if not keep_journal:
        execution.journal_generation = execution.replay_count
        execution.child_count = 0
        if execution.version:
            execution.set_version(0)
        execution.published_waitpoint_ids = ()
        execution.notes_version = 0
    make_runnable(work, execution)
    tell_flow(work, execution, "reopened")
