"""Estimating how many executions wait before one in its lane, quota, budget or lock.

The reads are bounded, write nothing and share no snapshot. An execution with a tenant counts only that
tenant's executions, mostly from the ``turns`` index, whose rows are not verified here.

A position is not stored, because it would change with every start. Lists carry none, because each costs
several reads.
"""

from collections.abc import Iterable
from typing import Final

from flowfabric.contracts.explaining import ReadPositionArgs
from flowfabric.contracts.limits import POSITION_MAX
from flowfabric.contracts.states import LifecyclePhase
from flowfabric.contracts.tenants import TENANT_TAG
from flowfabric.core.explain.facts import Position
from flowfabric.core.indexes import (
    ELIGIBLE,
    KEY_DIGITS,
    RESUMING,
    TURNS,
    WAITING,
    IndexRow,
    claim_order,
    eligible_row,
    eligible_scope,
    index_rows,
    index_scope,
    short_digest,
    turn_row,
)
from flowfabric.core.journal.journal_formats import registered_formats
from flowfabric.core.records import (
    Budget,
    Execution,
    Lock,
    LockWaiter,
    budget_identity,
    execution_of_ticket,
    key_for,
)
from flowfabric.core.state import first_blocker, is_paused
from flowfabric.core.vocabulary import BlockerKind
from flowfabric.core.work import Envelope
from flowfabric.engine.claims.queue_names import QueueMatcher
from flowfabric.engine.operations.lists import (
    load_all,
    load_executions,
    load_many,
    load_one,
    load_outlines,
    require_execution,
)
from flowfabric.engine.operations.registry import operation
from flowfabric.engine.operations.slots import live_workers
lazy from flowfabric.engine.context import Context

QUEUES_MAX: Final = 64
"""The maximum number of a lane's queues that are read."""
TENANTS_MAX: Final = 256
"""The maximum number of tenants whose waiters for a budget are counted for an execution without a tenant."""
LOCK_WAITERS_MAX: Final = 5_000
"""The number of a lock's waiters that are loaded at once, and that are searched for those of a tenant."""
_END_OF_QUEUE: Final = 2**53
"""A sort value after that of every row."""


@operation(ReadPositionArgs)
async def read_position(engine: Context, args: ReadPositionArgs, envelope: Envelope) -> int | None:
    """Return the number of executions that wait before one, or None if it waits in no queue.

    Raises:
        ExecutionNotFound: the execution does not exist or belongs to another namespace.
    """
    position = await position_of(
        engine, await require_execution(engine, args.execution_id, envelope.namespace)
    )
    return None if position is None else position.ahead


async def position_of(engine: Context, execution: Execution) -> Position | None:
    """Return an execution's position, or None if it waits in no queue."""
    if (line := _line_of(execution)) is None:
        return None
    ahead = _Ahead(engine, execution)
    match line:
        case BlockerKind.BUDGET:
            await _add_budget_waiters(engine, execution, ahead)
        case BlockerKind.LOCK:
            await _add_lock_waiters(engine, execution, ahead)
        case BlockerKind.QUOTA:
            await _add_quota_waiters(engine, execution, ahead)
        case _:
            await _add_lane_waiters(engine, execution, ahead)
    # A tenant is not told that a search was cut short, because the other tenants' executions cause that.
    is_all = not ahead.is_full and (ahead.tenant is not None or not ahead.is_cut_short)
    return Position(line, min(len(ahead.ids), POSITION_MAX), is_all)


async def competing_queues(engine: Context, execution: Execution) -> tuple[list[str], bool]:
    """Return the lane's queues that compete for an execution's workers, and whether that is all.

    If no live worker can run the execution, these are the queues that no live worker serves.
    """
    prefix, own = index_scope(execution.namespace, execution.lane_id, ""), eligible_scope(execution)
    scopes = await engine.store.index_scopes(ELIGIBLE, prefix, limit=QUEUES_MAX)
    offers = {
        (
            worker.capabilities,
            worker.kinds,
            tuple(worker.versions.items()),
            registered_formats(worker.journal_formats),
        )
        for worker in await live_workers(engine, execution, await engine.store.now())
    }
    matchers = [QueueMatcher(execution.namespace, [execution.lane_id], *offer) for offer in offers]
    if capable := [matcher for matcher in matchers if matcher.serves(own)]:
        queues = [scope for scope in scopes if any(matcher.serves(scope) for matcher in capable)]
    else:
        queues = [scope for scope in scopes if not any(matcher.serves(scope) for matcher in matchers)]
    return list(dict.fromkeys([own, *queues])), len(scopes) < QUEUES_MAX


def _line_of(execution: Execution) -> BlockerKind | None:
    """Return whether an execution waits in the queue of a lane, a quota, a budget or a lock."""
    if is_paused(execution):
        return None
    # A handler that waits for a budget may wait for signals, children or a time in its other branches.
    if execution.awaited_headroom:
        return BlockerKind.BUDGET
    if execution.phase is not LifecyclePhase.RUNNABLE:
        return None
    if (blocker := first_blocker(execution)) is None:
        return BlockerKind.LANE
    # A budget's or quota's blocker that was set by hand names no queue.
    return blocker.kind if blocker.waits_for or blocker.kind is BlockerKind.LOCK else None


class _Ahead:
    """The ids of the executions before one. An execution that moves between two reads counts once."""

    def __init__(self, engine: Context, execution: Execution) -> None:
        self._store = engine.store
        self._execution = execution
        self.tenant = execution.tags.get(TENANT_TAG)
        self.ids: set[str] = set()
        self.is_cut_short = False

    @property
    def is_full(self) -> bool:
        return len(self.ids) >= POSITION_MAX

    async def add_before(self, row: IndexRow) -> None:
        """Add the executions that precede a row in its scope."""
        if self.is_full:
            return
        index, scope, order, _ = row
        own_id = self._execution.execution_id
        for at, member in await self._store.read_index(index, scope, upto=order, limit=POSITION_MAX + 1):
            other_id = member.partition(" ")[0]
            # An earlier release may have left a row of this execution behind.
            if other_id != own_id and (at, other_id) < (order, own_id):
                self.ids.add(other_id)

    async def add_queue(self, index: str, line: str, queue: str, order: int) -> None:
        """Add the executions before a sort value in a queue, or in the tenant's part of it."""
        if self.tenant is None:
            await self.add_before((index, queue, order, ""))
        else:
            await self.add_before(turn_row(self._execution, line, queue, order))

    async def add_budget(self, budget_id: str, order: int) -> None:
        """Add the executions before a sort value among a budget's waiters, or among the tenant's."""
        scopes = [turn_row(self._execution, budget_id, budget_id, order)[1]]
        if self.tenant is None:
            tenants = await self._store.index_scopes(TURNS, short_digest(budget_id), limit=TENANTS_MAX)
            self.is_cut_short |= len(tenants) == TENANTS_MAX
            scopes += tenants
        for scope in dict.fromkeys(scopes):
            await self.add_before((TURNS, scope, order, ""))


async def _add_lane_waiters(engine: Context, execution: Execution, ahead: _Ahead) -> None:
    """Add the earlier executions of the lane, and those that the execution's quota or budget has blocked.

    Workers block a backlog from its front, which must not move the rest of it forward.
    """
    await _add_claimable(engine, execution, ahead, eligible_row(execution)[2])
    if execution.admitted_round is None:
        await _add_blocked_by_quota(execution, ahead)
    is_new = not (execution.lease_epoch or execution.lacks_headroom)
    if is_new and execution.policy is not None and execution.policy.budget_ids:
        for budget in await load_all(engine.store, Budget, map(budget_identity, execution.policy.budget_ids)):
            if budget.closed_at is not None or budget.per_ms:
                await ahead.add_budget(budget.budget_id, _END_OF_QUEUE)


async def _add_quota_waiters(engine: Context, execution: Execution, ahead: _Ahead) -> None:
    """Add the earlier executions that the quota blocks, and those of the lane that have yet to ask it."""
    await _add_claimable(engine, execution, ahead, claim_order(execution.priority, execution.created_at))
    claimable = await load_outlines(engine, ahead.ids, execution.namespace, "policy quota_key")
    ahead.ids = {other_id for other_id, other in claimable.items() if other.quota_id == execution.quota_id}
    await _add_blocked_by_quota(execution, ahead)


async def _add_claimable(engine: Context, execution: Execution, ahead: _Ahead, order: int) -> None:
    queues, is_all = await competing_queues(engine, execution)
    ahead.is_cut_short |= not is_all
    for queue in queues:
        await ahead.add_queue(ELIGIBLE, index_scope(execution.namespace, execution.lane_id), queue, order)


async def _add_blocked_by_quota(execution: Execution, ahead: _Ahead) -> None:
    if (quota_id := execution.quota_id) is None:
        return
    order, resuming = claim_order(execution.priority, execution.created_at), quota_id + RESUMING
    if execution.counts_in_window:
        await ahead.add_queue(WAITING, quota_id, quota_id, order)
    if execution.quota_key:  # The executions that resume under a key go before those that begin.
        upto = _END_OF_QUEUE if execution.counts_in_window else order
        await ahead.add_queue(WAITING, resuming, resuming, upto)


async def _add_budget_waiters(engine: Context, execution: Execution, ahead: _Ahead) -> None:
    """Add the earlier waiters of the budgets, and those of the lane that a budget has already woken."""
    await _add_claimable(engine, execution, ahead, claim_order(execution.priority, await engine.store.now()))
    claimable = await load_outlines(engine, ahead.ids, execution.namespace, "first_budget_wait_at")
    ahead.ids = {other_id for other_id, other in claimable.items() if other.first_budget_wait_at}
    awaited = {wait.budget_id for wait in execution.awaited_headroom}
    awaited.update(one.waits_for for one in execution.blockers if one.kind is BlockerKind.BUDGET)
    by_prefix = {short_digest(budget_id): budget_id for budget_id in awaited if budget_id}
    for index, scope, order, _ in sorted(index_rows(execution)):
        if index == TURNS and (budget_id := by_prefix.get(scope[:KEY_DIGITS])):
            await ahead.add_budget(budget_id, order)


async def _add_lock_waiters(engine: Context, execution: Execution, ahead: _Ahead) -> None:
    """Add the earlier waiters of the lock, and the holders that still wait in another queue.

    The queue is a linked list. It is followed from the execution towards the front, so that a tenant finds
    its own executions behind a long queue of others.
    """
    store, lock_id = engine.store, execution.lock_id
    lock = await load_one(store, Lock, lock_id)
    if lock is None or lock.holding(execution.ticket):
        return
    own = await load_one(store, LockWaiter, f"{lock_id}/{execution.ticket}")
    ticket = lock.last if own is None else own.previous
    keys = await store.list_keys(key_for(LockWaiter, f"{lock_id}/"), limit=LOCK_WAITERS_MAX) if ticket else []
    loaded = await load_many(store, LockWaiter, (key.partition("/")[2] for key in keys), LockWaiter)
    waiters, single_loads = {waiter.ticket: waiter for waiter in loaded}, 0
    earlier: list[str] = []
    searched_max = POSITION_MAX if ahead.tenant is None else LOCK_WAITERS_MAX
    while ticket and len(earlier) < searched_max and single_loads < POSITION_MAX:
        earlier.append(execution_of_ticket(ticket))
        if (waiter := waiters.get(ticket)) is None:
            waiter, single_loads = await load_one(store, LockWaiter, f"{lock_id}/{ticket}"), single_loads + 1
        if waiter is None:  # It has just left the queue.
            ahead.is_cut_short = True
            break
        ticket = waiter.previous
    holders = await load_executions(engine, lock.holder_ids, execution.namespace)
    earlier += [holder.execution_id for holder in holders if _line_of(holder) is not None]
    ahead.ids.update(await _of_tenant(engine, earlier, ahead.tenant))
    ahead.ids.discard(execution.execution_id)


async def _of_tenant(engine: Context, ids: list[str], tenant: str | None) -> Iterable[str]:
    if tenant is None:
        return ids
    outlines = await load_outlines(engine, ids, None, "tags")
    return (other_id for other_id, other in outlines.items() if other.tags.get(TENANT_TAG) == tenant)
