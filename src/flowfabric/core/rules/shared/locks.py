"""An execution's side of its lock: requesting it and releasing it. See ``core.rules.locks``.

Replaying a parent with its journal does not run a child again that relied on an outdated state, so the parent
sees the same failure. A failed rollback can always be replayed, and sees the state that it first read.
"""

import hashlib
from collections.abc import Sequence

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.executions import CompleteExecutionArgs
from flowfabric.contracts.ids import partition_of
from flowfabric.contracts.journal import FORMAT_4
from flowfabric.contracts.limits import CHILD_DEPTH_MAX
from flowfabric.contracts.states import BlockingReason
from flowfabric.core.records import (
    Blocker,
    Execution,
    Lock,
    LockRelease,
    LockState,
    LockUse,
    NewestRun,
    PendingResult,
    StoppingHandler,
    execution_of_ticket,
    lock_identity,
)
from flowfabric.core.state import is_terminal
from flowfabric.core.vocabulary import BlockerKind, LeaseState, LockPhase
lazy from flowfabric.core.work import Work


def lock_blocker(execution: Execution) -> Blocker | None:
    """Return the blocker of an execution that does not hold its lock yet, or None."""
    use = execution.lock
    if use is None or use.phase is LockPhase.HELD:
        return None
    return Blocker(kind=BlockerKind.LOCK, reason=BlockingReason.WAITING_FOR_LOCK, detail=f"lock {use.name}")


def request_again(work: Work, execution: Execution, *, keep_journal: bool) -> None:
    """Give an execution whose ticket was released a new one. ``execution`` must be an editable copy."""
    use = execution.lock
    assert use is not None
    execution.lock = LockUse(
        name=use.name,
        request_number=max(work.now, use.request_number + 1),
        is_handler_lock=use.is_handler_lock,
        revision=relied_revision(execution, use) if keep_journal else None,
        follows_state=use.follows_state and keep_journal,
        stopping=use.stopping,
    )


def request_after(work: Work, former: LockUse | None, name: str, *, is_handler_lock: bool) -> LockUse:
    """Return a request for the lock of a new input. ``former`` is the request for the input before it."""
    use = LockUse(name=name, request_number=work.now, is_handler_lock=is_handler_lock)
    if former is None:
        return use
    return replace(
        use,
        # The former ticket may not be released yet, and must not be used again.
        request_number=max(work.now, former.request_number + 1),
        revision=former.revision if former.name == name or not former.revision else None,
        follows_state=former.follows_state,
        stopping=former.stopping,
    )


def note_use_of_state(work: Work, execution: Execution) -> None:
    """Record that the journal gets a result that may depend on the state of the execution's lock."""
    if execution.lock is not None and not execution.lock.follows_state:
        work.edit(execution).lock = replace(execution.lock, follows_state=True)


def relied_revision(execution: Execution, use: LockUse) -> str | None:
    """Return the revision of the state on which the journal relies, or None if it suits any state.

    A journal of an earlier format does not say whether its handler has read the state.
    """
    may_follow = use.follows_state or execution.journal_format < FORMAT_4
    return use.revision if may_follow and execution.version else None


def suits_any_empty_lock(execution: Execution, use: LockUse) -> bool:
    """Return whether a journal of an earlier format was written under a lock without a state.

    Such a journal counts as relying on the state, although most locks never have one.
    """
    return execution.journal_format < FORMAT_4 and use.revision == ""


def note_stopping(work: Work, execution: Execution) -> None:
    """Record that the handler may still be running, if its lease is being released by another party."""
    if handler := stopping_handler(work, execution):
        _set_stopping(work, execution, handler)


def stopping_handler(work: Work, execution: Execution) -> StoppingHandler | None:
    """Return the handler that the release of the lease leaves running, if any."""
    lease = execution.lease
    assert lease is not None
    is_alive = lease.state is not LeaseState.EXPIRED and lease.expires_at > work.now
    if not is_alive or work.presented_lease_id == lease.lease_id:
        return None
    return StoppingHandler(
        ticket=execution.ticket, lease_id=lease.lease_id, ttl_ms=lease.ttl_ms, until=lease.expires_at
    )


def _set_stopping(work: Work, execution: Execution, handler: StoppingHandler) -> None:
    """Store the time until which a handler counts as running. ``execution`` must be an editable copy."""
    use = execution.lock or execution.forked_lock
    assert use is not None
    others = (other for other in use.stopping if other.lease_id != handler.lease_id)
    use = replace(use, stopping=tuple(one for one in (*others, handler) if one.until > work.now))
    execution.lock, execution.forked_lock = (None, use) if execution.lock is None else (use, None)


def stopping_handlers(work: Work, execution: Execution) -> list[StoppingHandler]:
    """Return the handlers that have lost their lease and keep a lock, including that of a replaced input."""
    use = execution.lock or execution.forked_lock
    return [] if use is None else [handler for handler in use.stopping if handler.until > work.now]


def _stopped_at(work: Work, execution: Execution, ticket: str) -> int:
    return max([work.now, *(one.until for one in stopping_handlers(work, execution) if one.ticket == ticket)])


def release_lock(work: Work, execution: Execution) -> None:
    """Queue the release of an execution's ticket, for the time when its handlers have stopped."""
    work.add(
        LockRelease(
            namespace=execution.namespace,
            ticket=execution.ticket,
            lock_id=execution.lock_id,
            due_at=_stopped_at(work, execution, execution.ticket),
            revision=round_revision(execution, execution.ticket),
        )
    )


def close_to_submissions(work: Work, execution: Execution) -> None:
    """Delete the ``NewestRun`` record of an execution with an overlap policy, if it still names it.

    If an earlier debounced run has yet to begin, the record names that one instead, so that the next
    submission cannot overtake it.
    """
    assert execution.overlap is not None
    newest = work.read(NewestRun, execution.overlap.newest_id)
    if newest is None or newest.run_id != execution.execution_id:
        return
    # A run in another partition could not delete the record at its own end.
    partition = partition_of(execution.execution_id)
    local_ids = [one for one in execution.overlap.earlier_ids if partition_of(one) == partition]
    if waiting := waiting_runs(work, local_ids):
        work.edit(newest).run_id = waiting[0]
    else:
        work.remove(newest)


def waiting_runs(work: Work, execution_ids: Sequence[str]) -> tuple[str, ...]:
    """Return the ids of those executions that have neither ended nor begun."""
    executions = filter(None, work.read_all(Execution, execution_ids))
    return tuple(one.execution_id for one in executions if is_waiting(one))


def is_waiting(execution: Execution) -> bool:
    """Return whether an execution has neither ended nor begun. A claim that computed its lock is no start."""
    lacks_lock = execution.lock is not None and execution.lock.phase is not LockPhase.HELD
    return not is_terminal(execution) and (lacks_lock or not execution.lease_epoch)


def state_revision(work: Work, namespace: str, name: str) -> str:
    """Return the revision of a lock's state, including the change that its holder has yet to deliver."""
    lock = work.read_unchecked(Lock, lock_identity(namespace, name))
    release = work.read_unchecked(LockRelease, lock.holder) if lock is not None and lock.holder else None
    if release is not None and release.revision is not None:
        return release.revision
    if lock is not None and lock.holder:
        holder = work.read_unchecked(Execution, execution_of_ticket(lock.holder))
        if holder is not None and (revision := round_revision(holder, lock.holder)) is not None:
            return revision
    return "" if lock is None else lock.revision


def refuse_lock_of_ancestor(work: Work, parent: Execution | None, name: str) -> None:
    """Raise ``InvalidInput`` if ``parent`` or one of its ancestors holds the lock that a child needs."""
    for _ in range(CHILD_DEPTH_MAX + 1):
        if parent is None:
            return
        if parent.lock is not None and parent.lock.name == name and not is_terminal(parent):
            raise errors.InvalidInput(
                f"A child cannot take the lock {name!r}, because its ancestor {parent.execution_id} holds it "
                "until it ends. Use task.submit(..., detach=True) to queue the work, and do not wait for it.",
                field="lock",
            )
        parent = None if parent.parent_id is None else work.read_unchecked(Execution, parent.parent_id)


def refuse_second_state_change(execution: Execution, lock: str | None) -> None:
    """Raise ``ReplayNotAllowed`` if a replay or a fork that keeps recorded steps would set the state again.

    ``set_state`` is not journalled, so the handler would apply its change to its own result. ``lock`` is the
    lock of the replay or the fork, if it is known.
    """
    held = execution.lock
    if held is not None and held.has_set_state and lock in (None, held.name):
        raise errors.ReplayNotAllowed(
            f"The run has completed and set the state of the lock {held.name!r}, and running it again "
            "with its recorded steps would apply that change a second time. Pass trust_journal "
            "(--trust-journal) if it should.",
            execution_id=execution.execution_id,
        )


def write_state(
    work: Work, execution: Execution, data: bytes | None, encoding: str | None, set_after: int
) -> None:
    """Add a new state, or its deletion, to the release of an execution that has just completed.

    ``execution`` must be an editable copy.

    Raises:
        InvalidInput: the execution has no lock.
    """
    use = require_lock_for_state(execution)
    release = work.read(LockRelease, execution.ticket)
    assert release is not None
    execution.lock = replace(use, has_set_state=True, state_set_after=set_after)
    if (revision := _store_under_ticket(work, execution, data, encoding)) != use.revision:
        work.edit(release).revision = revision


def keep_round_state(
    work: Work, execution: Execution, returned: CompleteExecutionArgs | PendingResult
) -> None:
    """Make a round's state that of the next round, and of the lock at its release.

    ``execution`` must be an editable copy.
    """
    if returned.writes_state:
        use = require_lock_for_state(execution)
        revision = _store_under_ticket(work, execution, returned.state_payload, returned.state_encoding)
        if revision != use.revision:
            execution.lock = replace(use, revision=revision, has_round_state=True)
    if execution.lock is not None:
        execution.lock = replace(execution.lock, follows_state=False)


def round_revision(execution: Execution, ticket: str) -> str | None:
    """Return the revision of the state that a restart has stored under a ticket, or None."""
    use = execution.lock
    return use.revision if use is not None and use.has_round_state and execution.ticket == ticket else None


def _store_under_ticket(work: Work, execution: Execution, data: bytes | None, encoding: str | None) -> str:
    """Store a state unless the execution runs with it already, and return its revision."""
    use, ticket = require_lock_for_state(execution), execution.ticket
    revision = "" if data is None else hashlib.sha256(f"{encoding}/".encode() + data).hexdigest()[:32]
    if revision != use.revision:
        earlier = work.read(LockState, ticket) if use.has_round_state else None
        if data is not None:
            work.add(LockState(namespace=execution.namespace, owner=ticket, data=data, encoding=encoding))
        elif earlier is not None:
            work.remove(earlier)
    return revision


def require_lock_for_state(execution: Execution) -> LockUse:
    """Return the lock whose state a command replaces, or raise ``InvalidInput`` if there is none."""
    if execution.lock is None:
        raise errors.InvalidInput(
            field="writes_state", rule="only for an execution that has a lock", rule_is="condition"
        )
    if (execution.places or 1) > 1:
        raise errors.InvalidInput(
            field="writes_state", rule="only for a lock with one place", rule_is="condition"
        )
    return execution.lock


def report_lock_stop(work: Work, execution: Execution, lease_id: str, *, has_stopped: bool) -> None:
    """Release a lock whose handler has stopped, or postpone the release while the handler is running.

    A worker that is about to end its own lease reports beforehand if a thread of the handler remains.
    """
    handler = next((one for one in stopping_handlers(work, execution) if one.lease_id == lease_id), None)
    lease = None if execution.lock is None else execution.lease
    if handler is None and not has_stopped and lease is not None and lease.lease_id == lease_id:
        handler = StoppingHandler(ticket=execution.ticket, lease_id=lease_id, ttl_ms=lease.ttl_ms, until=0)
    # To limit the number of writes, postpone the release no more often than a lease is renewed.
    if handler is None or (not has_stopped and 3 * (handler.until - work.now) > 2 * handler.ttl_ms):
        return
    execution = work.edit(execution)
    _set_stopping(work, execution, replace(handler, until=work.now + (0 if has_stopped else handler.ttl_ms)))
    if (release := work.read(LockRelease, handler.ticket)) is not None:
        work.edit(release).due_at = _stopped_at(work, execution, handler.ticket)
