"""Fencing: the checks that a command comes from the holder of the current lease.

A fence is the triple (lease id, lease epoch, attempt id). Every store compares the whole triple, because an
epoch alone can repeat after a failover. The checks run in this order, and the first failure determines the
error: phase, revocation, identity, writes.

A failover can also keep a lease and lose later commits under it. So a fence may list the writes that its
holder has seen acknowledged, and is refused if the store lacks one. It lists them by their numbers, or names
the last of a series of journal entries, which is looked up only if the store's era has changed.

A lease ends when a newer lease is granted, when it is revoked, or when the execution ends; time alone never
ends it. Expiry only allows other workers to reclaim the execution. Until one does, the holder can continue,
and its next command renews the lease.
"""

from typing import Any

import msgspec

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.handles import Handle, HandleKind, HandlePayload, encode_handle
from flowfabric.contracts.ids import (
    OPERATOR_OVERRIDE,
    FenceWrites,
    LeaseFence,
)
from flowfabric.contracts.states import LifecyclePhase
from flowfabric.core.lease_writes import includes, with_write
from flowfabric.core.records import (
    Attempt,
    Execution,
    JournalRecord,
    Key,
    Lease,
    LeaseWrites,
    ReleasedLease,
    journal_identity,
    key_for,
)
from flowfabric.core.registry import RULES
from flowfabric.core.rules.shared.transitions import regain_lease
from flowfabric.core.vocabulary import LeaseState
lazy from flowfabric.core.work import Work

_encode = msgspec.msgpack.Encoder().encode


def fence_from_parts(
    lease_id: str | None, lease_epoch: int | None, attempt_id: str | None
) -> LeaseFence | None:
    """Build a fence from three optional fields, or return None if all three are None.

    Raises:
        PartialFenceTriple: only some of the fields are set.
    """
    parts = (lease_id, lease_epoch, attempt_id)
    if all(part is None for part in parts):
        return None
    if lease_id is None or lease_epoch is None or attempt_id is None:
        raise errors.PartialFenceTriple
    return msgspec.convert(
        {"lease_id": lease_id, "lease_epoch": lease_epoch, "attempt_id": attempt_id}, LeaseFence
    )


def not_active(execution: Execution, message: str | None = None) -> errors.ExecutionNotActive:
    """Build an ``ExecutionNotActive`` error whose details describe the execution's current state."""
    return errors.ExecutionNotActive(
        message,
        terminal_outcome=execution.outcome,
        lease_epoch=execution.lease_epoch,
        lifecycle_phase=execution.phase,
        attempt_id="" if execution.attempt is None else execution.attempt.attempt_id,
    )


def check_lease(
    work: Work, execution: Execution, fence: LeaseFence | None, *, in_partition: bool = True
) -> tuple[Lease, Attempt]:
    """Return the execution's current lease and attempt, after checking them against ``fence`` if given.

    The fence's writes are ignored unless the command commits in the execution's partition.

    Raises:
        ExecutionNotActive, LeaseRevoked, StaleLease: checked in this order.
    """
    lease, attempt = execution.lease, execution.attempt
    if execution.phase is not LifecyclePhase.ACTIVE or lease is None or attempt is None:
        raise not_active(execution)
    if lease.state is LeaseState.REVOKED:
        raise errors.LeaseRevoked(execution_id=execution.execution_id)
    current = lease.lease_id, lease.epoch, attempt.attempt_id
    if fence is not None:
        if (fence.lease_id, fence.lease_epoch, fence.attempt_id) != current:
            raise errors.StaleLease(execution_id=execution.execution_id, current_epoch=lease.epoch)
        work.presented_lease_id = lease.lease_id
        if fence.writes is not None and in_partition:
            check_writes(work, execution, lease, fence.writes)
            work.presented_writes = execution.execution_id, fence.writes
    return lease, attempt


def check_writes(work: Work, execution: Execution, lease: Lease, writes: FenceWrites) -> None:
    """Raise ``StaleLease`` if the store lacks a write that it has acknowledged under the current lease."""
    execution_id, entry, is_lost = execution.execution_id, writes.entry, False
    if entry is not None and work.era and entry.era == work.era:
        work.relies_on_era = True
    elif entry is not None:
        identity = journal_identity(execution_id, execution.journal_generation, entry.name, entry.ordinal)
        record = work.read(JournalRecord, identity)
        is_lost = record is None or record.recorded_at != entry.recorded_at
    if writes.acknowledged and not is_lost:
        stored = work.read(LeaseWrites, f"{execution_id}/{lease.lease_id}")
        is_lost = stored is None or not includes(stored.committed, writes.acknowledged)
    if is_lost:
        raise errors.StaleLease(
            "The store has lost writes that it acknowledged under this lease, probably in a failover. "
            "Release the lease, and continue from the stored journal.",
            execution_id=execution_id,
            has_lost_writes=True,
        )


def acknowledge_by_era(work: Work) -> int:
    """Let a new, immutable journal entry stand for its write's number, and return the era for the holder.

    Return 0 if the number has to be stored, because the holder accepts no era or the era is unknown.
    """
    if work.presented_writes is None or not (work.era and work.presented_writes[1].accepts_era):
        return 0
    work.presented_writes, work.relies_on_era = None, True
    return work.era


def count_write(work: Work, execution_id: str, writes: FenceWrites) -> None:
    """Store the number of a command that its rule has accepted, or drop the count if the lease has ended."""
    if not (writes.number or writes.acknowledged):
        return
    lease_id = work.presented_lease_id
    identity = f"{execution_id}/{lease_id}"
    changed = work.writes.get(key_for(Execution, execution_id))
    if isinstance(changed, Execution) and changed.lease is None:
        if writes.acknowledged and (stored := work.read(LeaseWrites, identity)) is not None:
            work.remove(stored)
    elif writes.number:
        stored = work.read_new(LeaseWrites, identity)
        committed = with_write(() if stored is None else stored.committed, writes)
        work.add(LeaseWrites(execution_id=execution_id, lease_id=lease_id, committed=committed))


def key_of_writes(command: Any) -> Key:
    """Return the key of the record with which the numbers in a command's fence are checked."""
    return key_for(LeaseWrites, f"{command.execution_id}/{command.fence.lease_id}")


def is_leased(execution: Execution, fence: LeaseFence) -> bool:
    """Return whether ``fenced`` would accept a fence, for checks outside a rule."""
    lease, attempt = execution.lease, execution.attempt
    if execution.phase is not LifecyclePhase.ACTIVE or lease is None or attempt is None:
        return False
    current = lease.lease_id, lease.epoch, attempt.attempt_id
    is_current = (fence.lease_id, fence.lease_epoch, fence.attempt_id) == current
    return (
        is_current
        and lease.state is not LeaseState.REVOKED
        and (lease.is_shielded or lease.takes_task or not is_stopping(execution))
    )


def is_stopping(execution: Execution) -> bool:
    """Return whether a rollback waits for the handler to stop, or for the next claim."""
    rollback = execution.rollback
    return (
        rollback is not None and rollback.lease_epoch == execution.lease_epoch and execution.has_full_rollback
    )


def spends_for_rollback(execution: Execution) -> bool:
    """Return whether the lease holder is running compensations, whose usage is never refused."""
    return execution.is_undoing and not is_stopping(execution)


def has_lost_lease(work: Work, execution: Execution) -> bool:
    """Return whether the lease is revoked or past its expiry time, even if not yet marked as expired."""
    lease = execution.lease
    if execution.phase is not LifecyclePhase.ACTIVE or lease is None:
        return False
    return lease.state is not LeaseState.HELD or lease.expires_at <= work.now


def fenced(
    work: Work,
    execution: Execution,
    fence: LeaseFence | None,
    source: str = "",
    attempt_index: int | None = None,
    *,
    serves_step: bool = False,
) -> tuple[Lease, Attempt]:
    """Check a command's fence, and return the current lease and attempt.

    A lease that was marked as expired, but not reclaimed, is restored. A command without a fence is accepted
    only if its ``source`` is an operator override. ``attempt_index`` is checked even then, so that an
    override cannot affect a later attempt. A command that ``serves_step`` is accepted while a rollback waits
    for running steps.

    Raises:
        FenceRequired: there is neither a fence nor an operator override.
        ExecutionNotActive, LeaseRevoked, StaleLease: see ``check_lease``.
    """
    if fence is None and source != OPERATOR_OVERRIDE:
        raise errors.FenceRequired(execution_id=execution.execution_id)
    lease, attempt = check_lease(work, execution, fence)
    if is_stopping(execution) and not (serves_step and (lease.is_shielded or lease.takes_task)):
        raise errors.LeaseRevoked(execution_id=execution.execution_id, awaits_rollback=True)
    if attempt_index not in (None, attempt.attempt_index):
        raise errors.StaleLease(
            execution_id=execution.execution_id, current_attempt_index=attempt.attempt_index
        )
    return regain_lease(work, work.edit(execution)) if lease.state is LeaseState.EXPIRED else (lease, attempt)


def handle_of(work: Work, execution: Execution, kind: HandleKind, lease: Lease, attempt: Attempt) -> Handle:
    """Encode the opaque handle that is returned to the lease holder."""
    payload = HandlePayload(
        execution_id=execution.execution_id,
        attempt_index=attempt.attempt_index,
        attempt_id=attempt.attempt_id,
        lease_id=lease.lease_id,
        lease_epoch=lease.epoch,
        lease_ttl_ms=lease.ttl_ms,
        lane_id=execution.lane_id,
        worker_instance_id=lease.worker_instance_id,
    )
    return encode_handle(work.envelope.backend, kind, payload)


def stored_release_result[R](execution: Execution, fence: LeaseFence | None, command: Command[R]) -> R | None:
    """Return the stored result if the same command type has already released the lease with this fence."""
    released = execution.released
    if released is None or fence is None or released.operation != type(command).__name__:
        return None
    released_fence = released.lease_id, released.epoch, released.attempt_id
    if (fence.lease_id, fence.lease_epoch, fence.attempt_id) != released_fence:
        return None
    answer: R = RULES[type(command)].outcome_decoder.decode(released.outcome)
    return answer


def store_release_result(
    execution: Execution, lease: Lease, attempt: Attempt, command: Command[Any], outcome: Any
) -> None:
    """Store the result of a command that released the lease, so that a retry gets the same result."""
    execution.released = ReleasedLease(
        lease_id=lease.lease_id,
        epoch=lease.epoch,
        attempt_id=attempt.attempt_id,
        operation=type(command).__name__,
        outcome=_encode(outcome),
    )
