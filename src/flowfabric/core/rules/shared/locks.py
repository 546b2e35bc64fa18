"""An execution's side of its lock: requesting it and releasing it. See ``core.rules.locks``."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

from msgspec.structs import replace

from flowfabric import errors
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
    StoppingHandler,
)
from flowfabric.core.state import is_terminal
from flowfabric.core.vocabulary import BlockerKind, LeaseState, LockPhase

if TYPE_CHECKING:
    from flowfabric.core.work import Work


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
        revision=use.revision if keep_journal and execution.version else None,
        stopping=use.stopping,
    )


def note_stopping(work: Work, execution: Execution) -> None:
    """Record that the handler may still be running, if its lease is being released by another party."""
    lease = execution.lease
    assert lease is not None
    is_alive = lease.state is not LeaseState.EXPIRED and lease.expires_at > work.now
    if is_alive and work.presented_lease_id != lease.lease_id:
        handler = StoppingHandler(
            ticket=execution.ticket, lease_id=lease.lease_id, ttl_ms=lease.ttl_ms, until=lease.expires_at
        )
        _set_stopping(work, execution, handler)


def _set_stopping(work: Work, execution: Execution, handler: StoppingHandler) -> None:
    """Store the time until which a handler counts as running. ``execution`` must be an editable copy."""
    assert execution.lock is not None
    others = (other for other in execution.lock.stopping if other.lease_id != handler.lease_id)
    running = tuple(one for one in (*others, handler) if one.until > work.now)
    execution.lock = replace(execution.lock, stopping=running)


def _stopped_at(work: Work, execution: Execution, ticket: str) -> int:
    assert execution.lock is not None
    return max([work.now, *(one.until for one in execution.lock.stopping if one.ticket == ticket)])


def release_lock(work: Work, execution: Execution) -> None:
    """Queue the release of an execution's ticket, for the time when its handlers have stopped."""
    work.add(
        LockRelease(
            namespace=execution.namespace,
            ticket=execution.ticket,
            lock_id=execution.lock_id,
            due_at=_stopped_at(work, execution, execution.ticket),
        )
    )


def close_to_submissions(work: Work, execution: Execution) -> None:
    """Delete the ``NewestRun`` record of an execution with an overlap policy, if it still names it."""
    assert execution.overlap is not None
    newest = work.read(NewestRun, execution.overlap.newest_id)
    if newest is not None and newest.run_id == execution.execution_id:
        work.remove(newest)


def refuse_changed_state(work: Work, execution: Execution, advice: str) -> None:
    """Raise ``ReplayNotAllowed`` if the lock's state differs from the state that the journal is based on."""
    use = execution.lock
    if use is None or use.revision is None or not execution.version:
        return
    lock = work.read_unchecked(Lock, execution.lock_id)
    revision = "" if lock is None else lock.revision
    release = work.read_unchecked(LockRelease, lock.holder) if lock is not None and lock.holder else None
    if release is not None and release.revision is not None:
        revision = release.revision
    if revision != use.revision:
        raise errors.ReplayNotAllowed(
            f"The state of the lock {use.name!r} has changed since the execution ran. {advice}",
            execution_id=execution.execution_id,
        )


def refuse_lock_of_ancestor(work: Work, parent: Execution | None, name: str) -> None:
    """Raise ``InvalidInput`` if ``parent`` or one of its ancestors holds the lock that a child needs."""
    for _ in range(CHILD_DEPTH_MAX + 1):
        if parent is None or is_terminal(parent):
            return
        if parent.lock is not None and parent.lock.name == name:
            raise errors.InvalidInput(
                f"A child cannot take the lock {name!r}, because its ancestor {parent.execution_id} holds it "
                "until it ends. Use task.submit(..., detach=True) to queue the work, and do not wait for it.",
                field="lock",
            )
        parent = None if parent.parent_id is None else work.read_unchecked(Execution, parent.parent_id)


def write_state(work: Work, execution: Execution, data: bytes | None, encoding: str | None) -> None:
    """Add a new state, or its deletion, to the release of an execution that has just completed.

    Raises:
        InvalidInput: the execution has no lock.
    """
    if execution.lock is None:
        raise errors.InvalidInput(field="writes_state", rule="only for an execution that has a lock")
    release = work.read(LockRelease, execution.ticket)
    assert release is not None
    revision = "" if data is None else hashlib.sha256(f"{encoding}/".encode() + data).hexdigest()[:32]
    if revision != execution.lock.revision:
        work.edit(release).revision = revision
        if data is not None:
            work.add(
                LockState(namespace=execution.namespace, owner=release.ticket, data=data, encoding=encoding)
            )


def report_lock_stop(work: Work, execution: Execution, lease_id: str, *, has_stopped: bool) -> None:
    """Release a lock whose handler has stopped, or postpone the release while the handler is running.

    A worker that is about to end its own lease reports beforehand if a thread of the handler remains.
    """
    use, lease = execution.lock, execution.lease
    if use is None:
        return
    handler = next((one for one in use.stopping if one.lease_id == lease_id and one.until > work.now), None)
    if handler is None and not has_stopped and lease is not None and lease.lease_id == lease_id:
        handler = StoppingHandler(ticket=execution.ticket, lease_id=lease_id, ttl_ms=lease.ttl_ms, until=0)
    # To limit the number of writes, postpone the release no more often than a lease is renewed.
    if handler is None or (not has_stopped and 3 * (handler.until - work.now) > 2 * handler.ttl_ms):
        return
    execution = work.edit(execution)
    _set_stopping(work, execution, replace(handler, until=work.now + (0 if has_stopped else handler.ttl_ms)))
    if (release := work.read(LockRelease, handler.ticket)) is not None:
        work.edit(release).due_at = _stopped_at(work, execution, handler.ticket)
