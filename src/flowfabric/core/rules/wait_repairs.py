"""Lost wake-ups: deciding whether a waiting execution's condition already holds.

The duty that repairs such waits, the audit and explanations all use ``missing_wake_ups``. It reads only
fields that the waits themselves need, so it also covers executions of earlier releases.

A pass reads only the first 32 outstanding children of a group, since children share their parent's shard,
which loses an end together with its report.
"""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

import msgspec

from flowfabric.contracts.base import Command
from flowfabric.contracts.branches import HeadroomWait
from flowfabric.contracts.budgets import OnHardLimit
from flowfabric.contracts.states import LifecyclePhase
from flowfabric.core.commands import (
    AdvanceWaitScanArgs,
    FollowLockArgs,
    ResendStatusArgs,
    Settled,
    UnblockWaiterArgs,
    UpdateLockArgs,
    WakeParentArgs,
    WakeWaiterArgs,
)
from flowfabric.core.records import (
    WAIT_SCAN_ID,
    Budget,
    BudgetUsage,
    ChildGroup,
    CompensatingChildren,
    Execution,
    Lock,
    LockRelease,
    LockWaiter,
    Message,
    Notes,
    QuotaPolicy,
    Reply,
    WaitScan,
    budget_identity,
    child_id,
    execution_of_ticket,
    key_for,
    quota_identity,
)
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.rollback.compensations import CHILDREN_FIRST, has_compensating_children
from flowfabric.core.rules.shared.shares import read_total
from flowfabric.core.state import is_terminal
from flowfabric.core.topics import NOTES
from flowfabric.core.vocabulary import BlockerKind, LockPhase
from flowfabric.core.work import Work
lazy from flowfabric.core.rules.branches import child_group, ended_executions, has_headroom, wake
lazy from flowfabric.core.rules.budgets.manage import applies_to, denies, fits
lazy from flowfabric.core.rules.flows.graph import edges_of, flow_of
lazy from flowfabric.core.rules.flows.joins import PENDING
lazy from flowfabric.core.rules.quotas.manage import has_room
lazy from flowfabric.core.rules.shared.replies import decided_values
lazy from flowfabric.core.rules.shared.transitions import CHANGED

PASS_INTERVAL_MS: Final = 300_000
"""The time between the end of one pass over the waiting executions and the start of the next."""
TAKEOVER_MS: Final = 4_000
"""The time without progress after which another process may continue a pass."""
CHILDREN_CHECKED_MAX: Final = 32
"""The number of a group's outstanding children that are read. Later ones are read once these have ended."""


class WakeUp(msgspec.Struct, frozen=True):
    """A wake-up that a waiting execution should have received."""

    wait: str
    """The kind of wait, such as ``quota`` or ``result``."""
    command: Command[Settled]
    message_owner: str = ""
    """The id of the execution whose outbox messages may still deliver it. A rule cannot list those."""


def missing_wake_ups(work: Work, execution: Execution) -> list[WakeUp]:
    """Return the wake-ups whose condition holds, and that no record lists as due for delivery."""
    found: list[WakeUp] = []
    # The `awaited_` fields stay until the next claim if a timer or a signal has ended the wait.
    handler_waits = execution.phase is LifecyclePhase.SUSPENDED
    for blocker in execution.blockers:
        if blocker.waits_for:
            is_free = _is_quota_free if blocker.kind is BlockerKind.QUOTA else _is_budget_open
            if is_free(work, execution, blocker.waits_for):
                unblock = UnblockWaiterArgs(execution_id=execution.execution_id, waits_for=blocker.waits_for)
                found.append(WakeUp(blocker.kind.value, unblock))
        elif blocker == CHILDREN_FIRST:
            found += _for_rollback(work, execution)
        elif blocker.kind in (BlockerKind.CHILDREN, BlockerKind.BUDGET):
            handler_waits = True
        elif blocker.kind is BlockerKind.LOCK:
            found += _for_lock(work, execution)
        elif blocker.kind is BlockerKind.SIBLINGS and (link := execution.parent) is not None:
            group = work.read(ChildGroup, f"{link.execution_id}/{link.group}")
            if group is not None and group.started == link.position and not group.is_stopped:
                found += _for_groups(work, group)
        elif blocker.kind is BlockerKind.DEPENDENCIES and (flow := flow_of(work, execution)) is not None:
            edges = edges_of(work, flow, execution.execution_id, outgoing=False)
            pending = [edge.upstream_execution_id for edge in edges if edge.state == PENDING]
            found += [_status_of(upstream, "dependency") for upstream in _ended(work, pending)]
    if handler_waits:
        found += _for_handler(work, execution)
    return found


def _is_quota_free(work: Work, execution: Execution, quota_id: str) -> bool:
    quota = work.read(QuotaPolicy, quota_identity(quota_id))
    if quota is None:  # The record of an idle key is deleted.
        return bool(execution.quota_key) and quota_id == execution.quota_id
    is_own = quota.namespace == execution.namespace
    return is_own and quota.waking_at is None and has_room(work, quota, execution)


def _is_budget_open(work: Work, execution: Execution, budget_id: str) -> bool:
    budget = work.read(Budget, budget_identity(budget_id))
    if budget is None or not applies_to(budget, execution):
        return False
    return budget.closed_at is None and budget.waking_at is None


def _is_reservation_decided(work: Work, execution: Execution, wanted: HeadroomWait) -> bool:
    """Return whether a budget should have woken a reservation, in order to grant or to refuse it."""
    if not has_headroom(work, execution, wanted):
        return False
    identity, dimension = budget_identity(wanted.budget_id), wanted.dimension
    budget, usage = work.read(Budget, identity), work.read(BudgetUsage, identity)
    if budget is None or usage is None:
        return True
    if budget.waking_at is not None or budget.cancelling_at is not None:
        return False
    if wanted.until_open or fits(budget, usage.usage, dimension, wanted.amount):
        return budget.closed_at is None
    if budget.on_hard_limit is OnHardLimit.CANCEL:
        # An open reservation wakes the refused ones when it is settled.
        return not usage.reserved.get(dimension)
    return budget.closed_at is None and denies(budget, execution, dimension, wanted.amount)


def _for_handler(work: Work, waiter: Execution) -> Iterator[WakeUp]:
    """Yield the wake-ups of the waits that ``suspend_branches`` has stored."""
    own = waiter.execution_id
    for wanted in waiter.awaited_headroom:
        if _is_reservation_decided(work, waiter, wanted):
            unblock = UnblockWaiterArgs(execution_id=own, waits_for=wanted.budget_id)
            yield WakeUp("budget" if wanted.until_open else "reservation", unblock, own)

    ended_ids = ended_executions(work, waiter, waiter.awaited_executions)
    for ended_id in ended_ids:
        ended = work.read(Execution, ended_id)
        if ended is None or ended.waiters_due_at is None:
            yield WakeUp("result", WakeWaiterArgs(execution_id=own, ended_id=ended_id), own)

    values = [value for value in waiter.awaited_values if value.execution_id not in ended_ids]
    for value in decided_values(work, waiter, values) if values else ():
        owner, signal_id = value.execution_id, value.signal_id
        record = work.read(Reply, f"{owner}/{signal_id}") if signal_id else work.read(Notes, owner)
        if record is None or record.waiters_due_at is None:
            command = WakeWaiterArgs(execution_id=own, ended_id=owner, value=signal_id or NOTES)
            yield WakeUp("reply" if signal_id else "note", command, own)

    identities = [f"{own}/{first}" for first in waiter.awaited_groups]
    groups = [group for group in work.read_all(ChildGroup, identities) if group is not None]
    if any(group.is_decided for group in groups):
        yield WakeUp("child", WakeParentArgs(parent_id=own))
    else:
        yield from _for_groups(work, *groups)


def _for_groups(work: Work, *groups: ChildGroup) -> list[WakeUp]:
    """Return a wake-up for each child whose end its group has not counted."""
    outstanding: list[str] = []
    for group in groups:
        ended = int.from_bytes(read_total(work, group).ended)
        positions = (position for position in range(group.submitted) if not ended >> position & 1)
        outstanding += map(group.child_id, islice(positions, CHILDREN_CHECKED_MAX))
    return [_status_of(child, "child") for child in _ended(work, outstanding)]


def _for_rollback(work: Work, parent: Execution) -> Iterator[WakeUp]:
    """Yield a wake-up for each descendant that has ended, but for which a rollback still waits."""
    record = work.read(CompensatingChildren, parent.execution_id)
    numbers = () if record is None else islice(record.numbers(), CHILDREN_CHECKED_MAX)
    for child in _ended(work, [child_id(parent.execution_id, parent.created_at, one) for one in numbers]):
        if has_compensating_children(work, child):
            yield from _for_rollback(work, child)
        else:
            yield _status_of(child, "child")


def _for_lock(work: Work, execution: Execution) -> Iterator[WakeUp]:
    """Yield the wake-up for a lost grant, a lost place in the queue, or a lost release."""
    if execution.lock is None or execution.lock.phase is not LockPhase.QUEUED:
        return  # A new request is its own outbox entry.
    lock_id, ticket = execution.lock_id, execution.ticket
    work.load(key_for(Lock, lock_id), key_for(LockWaiter, f"{lock_id}/{ticket}"))
    lock = work.read(Lock, lock_id)
    if lock is not None and (own := lock.holding(ticket)) is not None and own.granting_at is not None:
        return
    if lock is None or work.read(LockWaiter, f"{lock_id}/{ticket}") is None:
        yield WakeUp("lock", FollowLockArgs(lock_id=lock_id, ticket=ticket))
        return
    # Only the first waiter reads every holder, so that a pass is linear in the number of runs.
    holders = lock.holders if lock.first == ticket else lock.holders[:1]
    tickets = [holder.ticket for holder in holders if holder.granting_at is None]
    runs = work.read_all(Execution, [*map(execution_of_ticket, tickets)])
    staying = {run.ticket for run in runs if run is not None and not is_terminal(run)}
    left = [one for one in tickets if one not in staying]
    for one, release in zip(left, work.read_all(LockRelease, left), strict=True):
        if release is None:
            yield WakeUp("lock", UpdateLockArgs(lock_id=lock_id, ticket=one))


def _ended(work: Work, execution_ids: Iterable[str]) -> list[Execution]:
    executions = filter(None, work.read_all(Execution, execution_ids))
    return [one for one in executions if is_terminal(one) and one.removing_since is None]


def _status_of(ended: Execution, wait: str) -> WakeUp:
    return WakeUp(wait, ResendStatusArgs(ended_id=ended.execution_id), ended.execution_id)


# Commands


@rule(ResendStatusArgs, subject=no_subject, reads=lambda args: (key_for(Execution, args.ended_id),))
def resend_status(work: Work, args: ResendStatusArgs) -> Settled:
    """Queue the message again that reports an execution's end to its parent and its flow."""
    if not _ended(work, [args.ended_id]):
        return Settled(action="gone")
    message = Message(execution_id=args.ended_id, about=CHANGED, cause="resent", due_at=work.now)
    work.read(Message, message.identity)
    work.add(message)
    return Settled(action="queued")


@rule(WakeParentArgs, subject=no_subject, reads=lambda args: (key_for(Execution, args.parent_id),))
def wake_parent(work: Work, args: WakeParentArgs) -> Settled:
    """Wake an execution if a child group that it waits for is decided."""
    parent = work.read(Execution, args.parent_id)
    if parent is None or not any(child_group(work, parent, one).is_decided for one in parent.awaited_groups):
        return Settled(action="gone")
    wake(work, work.edit(parent), "children")
    return Settled(action="woken")


@rule(AdvanceWaitScanArgs, subject=no_subject, reads=lambda _: (key_for(WaitScan, WAIT_SCAN_ID),))
def advance_wait_scan(work: Work, args: AdvanceWaitScanArgs) -> bool:
    """Store the progress of a pass. Return False if another process has stored its own meanwhile."""
    scan = work.read(WaitScan, WAIT_SCAN_ID) or WaitScan()
    if scan.revision != args.revision:
        return False
    pause_ms = PASS_INTERVAL_MS if args.cursor is None else TAKEOVER_MS
    work.add(WaitScan(revision=scan.revision + 1, due_at=work.now + pause_ms, cursor=args.cursor))
    return True
