"""Waking the executions that wait for a budget, and cancelling those of a breached budget.

Waiting executions are offered the free room with tenants in turn, and otherwise in the order in which they
began to wait. The rule ``offer_room`` decides which of them fit.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from flowfabric.contracts.budgets import EnforcementMode, OnHardLimit
from flowfabric.core.commands import (
    CancelForBudgetArgs,
    OfferRoomArgs,
    RoomOffered,
    RoomWanted,
    SettleBudgetHeadroomArgs,
    Settled,
)
from flowfabric.core.indexes import ATTACHED, WAITING, WANTED, budget_turn_row, index_scope
from flowfabric.core.records import Budget, BudgetUsage, Execution, key_for
from flowfabric.core.rules.budgets.promises import lacking_dimensions
from flowfabric.engine.claims.tenants import Turn, in_turns, load_readable, verified
from flowfabric.engine.operations.lists import Row, load_one, members
from flowfabric.engine.operations.registry import unwrap
from flowfabric.engine.operations.waking import ACTOR, any_failed, execute_one, unblock_waiters
from flowfabric.engine.outages import is_locked

if TYPE_CHECKING:
    from collections.abc import Iterable

    from flowfabric.engine.context import OutboxContext

PAGE: Final = 100
_DONE: Final = Settled(action="done")


async def release_for_budget(engine: OutboxContext, identity: str) -> bool:
    """Process one page of a budget's pending cancellations, and one page of its waiting executions.

    Returns:
        Whether the caller should continue with the next page immediately.

    Raises:
        Contention: an open transaction holds one of the executions, so the duty should try again soon.
    """
    store = engine.store
    budget = await load_one(store, Budget, identity)
    if budget is None or (budget.cancelling_at is None and budget.waking_at is None):
        return False
    budget_id, cancelled, woken, has_waiters = budget.budget_id, [], [], False
    if budget.cancelling_at is not None:
        rows = await store.read_index(ATTACHED, budget_id, upto=budget.cancelling_at, limit=PAGE)
        commands = [CancelForBudgetArgs(execution_id=member, budget_id=budget_id) for member in members(rows)]
        cancelled = await engine.execute_unrestricted(commands, actor=ACTOR)
    if budget.waking_at is not None and (usage := await load_one(store, BudgetUsage, identity)):
        waker = _Waker(engine, budget, usage)
        await waker.wake_page()
        woken, has_waiters = waker.results, await waker.has_waiters()
    settling = SettleBudgetHeadroomArgs(
        budget_identity=identity,
        wake_count=budget.wake_count,
        woken=budget.waking_at is not None and len(woken) < PAGE and not any_failed(woken),
        cancelled=budget.cancelling_at is not None and len(cancelled) < PAGE and not any_failed(cancelled),
        has_waiters=has_waiters,
    )
    is_settled = (settling.woken or settling.cancelled) and await execute_one(engine, settling) == _DONE
    if refusal := next(filter(is_locked, cancelled + woken), None):
        raise refusal
    return not any_failed(cancelled + woken) and not (is_settled and max(len(woken), len(cancelled)) < PAGE)


class _Waker:
    """One attempt to wake a page of a budget's waiting executions."""

    def __init__(self, engine: OutboxContext, budget: Budget, usage: BudgetUsage) -> None:
        self._engine, self._budget, self._usage = engine, budget, usage
        self._offered: set[str] = set()
        self._is_full = False
        self.results: list[Any] = []
        """The result or error of each wake-up."""

    async def wake_page(self) -> None:
        """Wake the executions that the budget has to refuse or cancel, and then those that fit."""
        budget = self._budget
        self.results += await unblock_waiters(self._engine, await self._refused_rows(), budget.budget_id)
        if budget.closed_at is not None:
            return
        if budget.per_ms:
            is_open_to_all = await self._serve_promises()
        else:
            is_open_to_all = bool(await self._fitting_rows(1)) and await self._serve_turns([], PAGE)
        while is_open_to_all and len(self.results) < PAGE:
            is_open_to_all = await self._serve_turns([], PAGE - len(self.results))
        # These rows reach past the executions that were passed over, and those to which 0.2.0 gave no turn.
        while not self._is_full and len(self.results) < PAGE:
            ids = [one for one in members(await self._fitting_rows(PAGE)) if one not in self._offered]
            if not await self._offer((await self._load(ids)).values()):
                break

    async def has_waiters(self) -> bool:
        """Return whether any execution still waits for the budget."""
        budget_id, read = self._budget.budget_id, self._engine.store.read_index
        wanted = ((WANTED, index_scope(budget_id, dimension)) for dimension in self._budget.largest_wanted)
        for scope in (*wanted, (WAITING, budget_id)):
            if await read(*scope, limit=1):
                return True
        return False

    async def _serve_promises(self) -> bool:
        """Serve the executions for which room is being kept, and if they fit, the next ones in turn."""
        engine, budget, usage = self._engine, self._budget, self._usage
        ids = [promise.execution_id for promise in usage.promises if promise.is_waiting]
        loaded = await self._load(ids)
        first = {one: wanted for one in ids if one in loaded and (wanted := self._wanted(loaded[one]))}
        absent, now = tuple(one for one in ids if one not in first), await engine.store.now()
        executions = [loaded[one] for one in first]
        if any(lacking_dimensions(budget, usage, wanted, now) for wanted in first.values()):
            await self._offer(executions, absent)
            return not self._is_full
        count = PAGE
        for execution in executions:
            engine.rounds.serve(self._turn_of(execution))
            # Read about as many as fit, and the one after them, which gets the next promise.
            for name, amount in first[execution.execution_id].amounts.items():
                if amount and (limit := budget.hard_limits.get(name)):
                    count = min(count, max(limit - usage.usage.get(name, 0), 0) // amount + 2)
        return await self._serve_turns(executions, count, absent)

    async def _serve_turns(self, first: list[Execution], count: int, absent: tuple[str, ...] = ()) -> bool:
        """Offer room to ``first`` and to the next executions in turn, and return whether all were woken."""
        engine = self._engine
        turns = in_turns(await engine.rounds.read(engine, self._budget.budget_id, count))[:count]
        waiting = [execution for _, execution in await verified(engine, turns)] if turns else []
        fresh = {one.execution_id: one for one in (*first, *waiting) if one.execution_id not in self._offered}
        chosen = await self._offer(fresh.values(), absent)
        for execution_id in chosen:
            engine.rounds.serve(self._turn_of(fresh[execution_id]))
        return bool(chosen) and len(chosen) == len(fresh) and not self._is_full

    async def _offer(self, executions: Iterable[Execution], absent: tuple[str, ...] = ()) -> tuple[str, ...]:
        """Wake those of the executions that fit, and return their ids."""
        waiters = tuple(wanted for execution in executions if (wanted := self._wanted(execution)))
        if not (waiters or absent):
            return ()
        offer = OfferRoomArgs(budget_identity=self._budget.identity, waiters=waiters, absent=absent)
        offered: RoomOffered = unwrap(await execute_one(self._engine, offer))
        self._offered.update(wanted.execution_id for wanted in waiters)
        self._is_full = offered.is_full
        rows = [(0, execution_id) for execution_id in offered.execution_ids]
        self.results += await unblock_waiters(self._engine, rows, self._budget.budget_id)
        return offered.execution_ids

    async def _load(self, ids: list[str]) -> dict[str, Execution]:
        """Load executions in order. One that is damaged is left out, so that it keeps no other waiting."""
        keys = list(dict.fromkeys(key_for(Execution, execution_id) for execution_id in ids))
        loaded = await load_readable(self._engine.store, keys)
        records = (loaded[key][1] for key in keys if key in loaded)
        return {record.execution_id: record for record in records if isinstance(record, Execution)}

    def _wanted(self, execution: Execution) -> RoomWanted | None:
        """Return what an execution waits for in this budget: of several calls, a nested or the smallest."""
        budget_id = self._budget.budget_id
        waits = [wait for wait in execution.awaited_headroom if wait.budget_id == budget_id]
        if wait := max(waits, key=lambda wait: wait.is_nested, default=None):
            return RoomWanted(
                execution_id=execution.execution_id,
                amounts=wait.amounts,
                is_nested=wait.is_nested,
                follows_others=wait.follows_others,
            )
        is_blocked = any(blocker.waits_for == budget_id for blocker in execution.blockers)
        return RoomWanted(execution_id=execution.execution_id, amounts={}) if is_blocked else None

    def _turn_of(self, execution: Execution) -> Turn:
        _, scope, order, member = budget_turn_row(execution, self._budget.budget_id)
        return Turn(order, member, scope)

    def _rooms(self) -> Iterable[tuple[str, str, int | None]]:
        """Yield each awaited dimension with its scope in ``wanted``, and its room if that is limited."""
        budget = self._budget
        # Check the mode, because a new declared value may have changed it since executions began to wait.
        is_enforced = budget.enforcement_mode is EnforcementMode.STRICT
        for dimension in budget.largest_wanted:
            limit = budget.hard_limits.get(dimension)
            room = limit - self._usage.usage.get(dimension, 0) if limit and is_enforced else None
            yield dimension, index_scope(budget.budget_id, dimension), room

    async def _fitting_rows(self, limit: int) -> list[Row]:
        """Return executions that fit in the dimension that refused them, and then those without amounts."""
        store, rows = self._engine.store, list[Row]()
        for _, scope, room in self._rooms():
            rows += await store.read_index(WANTED, scope, upto=room and max(0, room), limit=limit)
        return rows + await store.read_index(WAITING, self._budget.budget_id, limit=limit)

    async def _refused_rows(self) -> list[Row]:
        """Return a page of the executions whose reservation can only be refused, or cancels them."""
        budget, usage, read, rows = self._budget, self._usage, self._engine.store.read_index, list[Row]()
        for dimension, scope, room in self._rooms():
            if budget.on_hard_limit is OnHardLimit.CANCEL and room is not None:
                unspent = room + usage.reserved.get(dimension, 0) - usage.stalled.get(dimension, 0)
                rows += await read(WANTED, scope, after=(unspent + 1, ""), limit=PAGE)
            elif budget.closed_at is None and budget.on_hard_limit is OnHardLimit.DENY:
                rows += await read(WANTED, scope, limit=PAGE)
            elif budget.closed_at is None and room is not None:
                rows += await read(WANTED, scope, after=(budget.hard_limits[dimension] + 1, ""), limit=PAGE)
        return rows
