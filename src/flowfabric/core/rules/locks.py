"""Locks: a queue of tickets, its holders, and a state that only a sole holder's completion changes.

A lock and its executions may be in different partitions, so two rules keep them in agreement. ``update_lock``
writes the lock's side and ``follow_lock`` the execution's side. Each acts on the current state of the other
side, so it can be repeated at any time, and an outbox row lists the pair until both sides agree.
A failover can undo the last commits of one partition alone, so while an execution waits, the rules run again
from time to time for the pairs that span two partitions.

Invariants:

- An execution is claimable only after ``follow_lock`` has seen its ticket as a holder. The ticket stays a
  holder until the execution has ended and its handler has stopped.
- The new state and the release reach the lock in one commit, so the next holder sees the state.
- An execution joins the queue only when nothing else blocks it, so a delayed execution blocks no other.
- A ticket whose execution no longer wants the lock is dropped, at the latest when it becomes a holder.
- If the first waiter may enter, the newest holder's grant is unconfirmed, and its confirmation admits more.

The first waiter enters when the number of holders is below its own ``places`` and below that of each holder.
Executions that are due in the same millisecond may swap if more than 100 timers are due at once, or if they
were submitted in one millisecond with ids of their own.
"""

from typing import Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.locks import LockRequested, RequestLockArgs
from flowfabric.core.commands import FollowLockArgs, Settled, UpdateLockArgs
from flowfabric.core.indexes import lock_row
from flowfabric.core.records import (
    Execution,
    Key,
    Lock,
    LockRelease,
    LockState,
    LockUse,
    LockWaiter,
    execution_of_ticket,
    key_for,
)
from flowfabric.core.records.locks import LockHolder
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.declarations import declarations_in_force
from flowfabric.core.rules.executions.delay import yield_unstarted
from flowfabric.core.rules.rollback.compensations import fail_without_retry
from flowfabric.core.rules.shared.debounce import queue_behind_debounced
from flowfabric.core.rules.shared.fencing import fenced, store_release_result, stored_release_result
from flowfabric.core.rules.shared.locks import refuse_lock_of_ancestor, request_after
from flowfabric.core.rules.shared.transitions import mark_transition, remove_blocker
from flowfabric.core.state import is_terminal
from flowfabric.core.vocabulary import BlockerKind, LockPhase
lazy from flowfabric.core.work import Work

OVERTAKEN_MAX: Final = 32
"""The maximum number of waiters that a ticket passes because its execution became due before theirs."""
ADMITTED_MAX: Final = 8
"""The maximum number of waiters that one command admits. Each needs a load, because the queue is linked."""

CHECK_MS: Final = 60_000
"""The interval at which a lock with waiters checks a holder in another partition."""
WAITER_CHECK_MS_MAX: Final = 3_600_000
"""The longest interval at which a waiter checks its place. It grows from ``CHECK_MS`` with the wait."""

LOCK: Final = "lock"
"""The reason for releasing a lease that a lock has caused."""
STATE_CHANGED: Final = "state_changed"
"""The failure category of a replay or a fork whose lock's state changed while it waited for the lock."""

_DONE, _KEPT = Settled(action="done"), Settled(action="kept")


@rule(RequestLockArgs)
def request_lock(work: Work, args: RequestLockArgs) -> LockRequested:
    """Give a claimed execution a lock, and release its lease until it holds the lock.

    Raises:
        ExecutionNotFound, ExecutionNotActive, LeaseRevoked, StaleLease: checked in this order.
        InvalidInput: the execution has a lock already, or one of its ancestors holds this lock.
    """
    execution = work.execution(args.execution_id)
    if (stored_result := stored_release_result(execution, args.fence, args)) is not None:
        return stored_result
    lease, attempt = fenced(work, execution, args.fence, attempt_index=args.attempt_index)
    if execution.lock is not None:
        raise errors.InvalidInput(field="lock", value=args.lock, rule="one lock for each execution")
    if execution.parent_id is not None:
        refuse_lock_of_ancestor(work, work.read_unchecked(Execution, execution.parent_id), args.lock)
    execution = work.edit(execution)
    # A run that has never begun keeps the place that its submitter would have given it.
    due_since = execution.created_at if execution.lease_epoch == 1 and not execution.replay_count else None
    use = request_after(work, execution.forked_lock, args.lock, is_handler_lock=True)
    execution.lock, execution.forked_lock = replace(use, due_since=due_since), None
    if execution.places is None and args.places > 1:
        execution.places = args.places
    yield_unstarted(work, execution, LOCK)
    if due_since is not None:
        declared = declarations_in_force(work, execution.namespace, execution.execution_kind)
        queue_behind_debounced(work, execution, declared[0].carried_tags if declared else (), is_new=False)
    is_late = not (
        execution.schedule or execution.hook_of or execution.input_revision or execution.replay_count
    )
    outcome = LockRequested(execution_id=args.execution_id, is_late=is_late)
    store_release_result(execution, lease, attempt, args, outcome)
    return outcome


def _lock_key(args: UpdateLockArgs | FollowLockArgs) -> Key:
    return key_for(Lock, args.lock_id)


def _execution_key(args: UpdateLockArgs | FollowLockArgs) -> Key:
    return key_for(Execution, execution_of_ticket(args.ticket))


def _read_both(work: Work, args: UpdateLockArgs | FollowLockArgs) -> tuple[Lock | None, Execution | None]:
    """Return the lock, and the ticket's execution if it is unfinished and the ticket is still its own."""
    work.load(_lock_key(args), _execution_key(args))
    execution = work.read(Execution, execution_of_ticket(args.ticket))
    if execution is not None and (is_terminal(execution) or execution.ticket != args.ticket):
        execution = None
    return work.read(Lock, args.lock_id), execution


def _waiter(work: Work, lock: Lock | None, ticket: str) -> LockWaiter | None:
    if lock is None or not (lock.waiting and ticket):
        return None
    return work.read(LockWaiter, f"{lock.identity}/{ticket}")


def _spans_partitions(lock_id: str, ticket: str) -> bool:
    return lock_id.partition("}")[0] != ticket.partition("}")[0]


# The lock's side


@rule(UpdateLockArgs, subject=no_subject, reads=lambda args: (_lock_key(args), _execution_key(args)))
def update_lock(work: Work, args: UpdateLockArgs) -> Settled:
    """Queue a ticket, confirm that it holds the lock, or withdraw it and pass the lock on."""
    lock, execution = _read_both(work, args)
    if lock is None or (holder := lock.holding(args.ticket)) is None:
        waiter = _waiter(work, lock, args.ticket)
        if execution is None and lock is not None and waiter is not None:
            _leave_queue(work, lock := work.edit(lock), waiter)
            _admit(work, lock)
        elif execution is not None and waiter is None and (row := lock_row(execution)) is not None:
            _join(work, lock, execution, due_since=row[2])
        return _DONE
    if holder.check_at is not None and holder.check_at <= work.now:
        holder = _with_check(work, lock, replace(holder, check_at=None))
        _replace_holder(lock := work.edit(lock), holder)
    if execution is None:
        release = work.read(LockRelease, args.ticket)
        if release is None or release.due_at <= work.now:
            _pass_on(work, work.edit(lock), args.ticket, release)
            return _DONE
    elif execution.lock is not None and execution.lock.phase is not LockPhase.HELD:
        return _KEPT
    if holder.granting_at is not None:
        _replace_holder(lock := work.edit(lock), replace(holder, granting_at=None))
        if lock.holders[-1].ticket == args.ticket:
            _admit(work, lock)
    return _DONE


def _join(work: Work, lock: Lock | None, execution: Execution, *, due_since: int) -> None:
    assert execution.lock is not None
    ticket, places = execution.ticket, execution.places or 1
    if lock is None:
        work.add(lock := Lock(namespace=execution.namespace, name=execution.lock.name))
    lock = work.edit(lock)
    lock.indexed = True
    if not lock.waiting and lock.has_room(places):
        lock.set_holders([*lock.holders, LockHolder(ticket, places, granting_at=work.now)])
        return
    before, after = _waiter(work, lock, lock.last), None
    waiter = LockWaiter(
        namespace=lock.namespace, lock_id=lock.identity, ticket=ticket, due_since=due_since, places=places
    )
    if (use := execution.overlap) is not None and use.earlier_ids:
        waiter.input_order = use.input_order
    for _ in range(OVERTAKEN_MAX):
        if before is None or before.due_since < due_since:
            break
        if before.due_since == due_since and not (0, "") < waiter.input_order < before.input_order:
            break
        before, after = _waiter(work, lock, before.previous), before
    work.read_new(LockWaiter, waiter.identity)
    work.add(waiter)
    _link(work, lock, before, waiter)
    _link(work, lock, waiter, after)
    lock.waiting += 1
    _admit(work, lock)


def _admit(work: Work, lock: Lock) -> None:
    """Make the first waiters holders while they may enter. ``lock`` must be an editable copy."""
    for _ in range(ADMITTED_MAX):
        first = _waiter(work, lock, lock.first) if lock.has_room() else None
        if first is None or not lock.has_room(first.places):
            break
        _leave_queue(work, lock, first)
        lock.set_holders([*lock.holders, LockHolder(first.ticket, first.places, granting_at=work.now)])
    if lock.waiting:
        lock.set_holders(_with_check(work, lock, holder) for holder in lock.holders)


def _with_check(work: Work, lock: Lock, holder: LockHolder) -> LockHolder:
    """Return a holder with a time at which the loss of its release would be noticed, if it needs one."""
    if holder.check_at is None and lock.waiting and _spans_partitions(lock.identity, holder.ticket):
        return replace(holder, check_at=work.now + CHECK_MS)
    return holder


def _replace_holder(lock: Lock, holder: LockHolder) -> None:
    lock.set_holders(holder if other.ticket == holder.ticket else other for other in lock.holders)


def _leave_queue(work: Work, lock: Lock, waiter: LockWaiter) -> None:
    _link(work, lock, _waiter(work, lock, waiter.previous), _waiter(work, lock, waiter.next))
    work.remove(waiter)
    lock.waiting -= 1


def _link(work: Work, lock: Lock, before: LockWaiter | None, after: LockWaiter | None) -> None:
    """Make two waiters adjacent. None stands for an end of the queue. ``lock`` must be an editable copy."""
    if before is None:
        lock.first = "" if after is None else after.ticket
    else:
        work.edit(before).next = "" if after is None else after.ticket
    if after is None:
        lock.last = "" if before is None else before.ticket
    else:
        work.edit(after).previous = "" if before is None else before.ticket


def _pass_on(work: Work, lock: Lock, ticket: str, release: LockRelease | None) -> None:
    """Store a holder's new state, and give its place to the first waiters. ``lock`` must be editable."""
    if release is not None and release.revision not in (None, lock.revision):
        stored = (
            work.read(LockState, lock.identity) if lock.revision else work.read_new(LockState, lock.identity)
        )
        if release.revision and (pending := work.read(LockState, release.ticket)) is not None:
            work.add(replace(pending, owner=lock.identity))
        elif stored is not None:
            work.remove(stored)
        lock.revision = release.revision or ""
    lock.indexed = True
    lock.set_holders(holder for holder in lock.holders if holder.ticket != ticket)
    _admit(work, lock)
    if not lock.holder and not lock.revision:
        work.remove(lock)


# The execution's side


@rule(FollowLockArgs, subject=no_subject, reads=lambda args: (_execution_key(args), _lock_key(args)))
def follow_lock(work: Work, args: FollowLockArgs) -> Settled:
    """Unblock the execution that holds the lock, note whether it is queued, or delete a delivered release."""
    lock, execution = _read_both(work, args)
    is_holder = lock is not None and lock.holding(args.ticket) is not None
    if execution is None:
        release = work.read(LockRelease, args.ticket)
        if release is None or is_holder or _waiter(work, lock, args.ticket) is not None:
            return _KEPT
        work.remove(release)
        if release.revision and (pending := work.read(LockState, args.ticket)) is not None:
            work.remove(pending)
        return _DONE
    use = execution.lock
    assert use is not None
    if use.phase is LockPhase.HELD:
        return _DONE
    if lock is not None and is_holder:
        _grant(work, work.edit(execution), replace(use, check_at=None), lock.revision)
    elif _waiter(work, lock, args.ticket) is None:
        if use.phase is LockPhase.QUEUED:  # The lock's partition has lost the ticket, so it joins again.
            work.edit(execution).lock = replace(use, phase=LockPhase.NEW, check_at=None)
    elif use.phase is LockPhase.NEW or (use.check_at is not None and use.check_at <= work.now):
        pause_ms = min(max(CHECK_MS, work.now - execution.last_transition_at), WAITER_CHECK_MS_MAX)
        check_at = work.now + pause_ms if _spans_partitions(execution.lock_id, args.ticket) else None
        work.edit(execution).lock = replace(use, phase=LockPhase.QUEUED, check_at=check_at)
    return _DONE


def _grant(work: Work, execution: Execution, use: LockUse, revision: str) -> None:
    """Unblock the holder. If its journal is based on another state, it may only roll back."""
    execution.lock = replace(
        use, phase=LockPhase.HELD, revision=revision if use.revision is None else use.revision
    )
    remove_blocker(execution, BlockerKind.LOCK)
    mark_transition(work, execution)
    if use.revision not in (None, revision) and execution.rollback is None:
        reason = (
            f"the state of the lock {use.name!r} changed while it waited, and its journal has results from "
            "the old state; replay it without the journal, or with trust_journal if they are still right"
        )
        fail_without_retry(work, execution, reason, STATE_CHANGED, by_holder=False)
