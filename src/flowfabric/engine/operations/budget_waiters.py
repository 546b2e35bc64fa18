"""Waking the executions that wait for a budget, and cancelling those of a breached budget.

Waiting executions are offered the free room with tenants in turn, and otherwise in the order in which they
began to wait. The rule ``offer_room`` decides which of them fit.
"""

from collections.abc import Iterable
from itertools import zip_longest
from typing import Any, Final

from msgspec.structs import replace

from flowfabric.contracts.branches import HeadroomWait
from flowfabric.contracts.budgets import EnforcementMode, OnHardLimit
from flowfabric.contracts.tenants import tenant_of
from flowfabric.core.commands import (
    CancelForBudgetArgs,
    OfferRoomArgs,
    RoomOffered,
    RoomWanted,
    SettleBudgetHeadroomArgs,
    Settled,
    UnblockWaiterArgs,
)
from flowfabric.core.indexes import ATTACHED, WAITING, WANTED, budget_turn_row, index_scope
from flowfabric.core.records import Budget, BudgetUsage, Execution, key_for
from flowfabric.core.rules.budgets.manage import without_lowering
from flowfabric.core.rules.budgets.promises import lacking_dimensions
from flowfabric.engine.claims.tenants import Turn, in_turns, load_readable, verified
from flowfabric.engine.operations.budget_obstacles import Obstacles
from flowfabric.engine.operations.lists import Row, load_one, members
from flowfabric.engine.operations.parked_waiters import ParkedWaiters
from flowfabric.engine.operations.registry import unwrap
from flowfabric.engine.operations.waking import ACTOR, any_failed, execute_one, unblock_waiters
from flowfabric.engine.outages import is_locked
lazy from flowfabric.engine.context import OutboxContext

PAGE: Final = 100
PACED_PAGE: Final = 3
"""The size of the first page in a paced budget, which usually wakes one execution at a time."""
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
    now = await store.now()
    if budget.cancelling_at is not None:
        rows = await store.read_index(ATTACHED, budget_id, upto=budget.cancelling_at, limit=PAGE)
        commands = [CancelForBudgetArgs(execution_id=member, budget_id=budget_id) for member in members(rows)]
        cancelled = await engine.execute_unrestricted(commands, actor=ACTOR)
    if budget.waking_at is not None and (usage := await load_one(store, BudgetUsage, identity)):
        waker = _Waker(engine, budget, usage, now)
        await waker.wake_page()
        woken, has_waiters = waker.results, await waker.has_waiters()
    settling = SettleBudgetHeadroomArgs(
        budget_identity=identity,
        wake_count=budget.wake_count,
        woken=budget.waking_at is not None and len(woken) < PAGE and not any_failed(woken),
        cancelled=budget.cancelling_at is not None and len(cancelled) < PAGE and not any_failed(cancelled),
        has_waiters=has_waiters,
        checked_at=now,
    )
    is_settled = (settling.woken or settling.cancelled) and await execute_one(engine, settling) == _DONE
    if refusal := next(filter(is_locked, cancelled + woken), None):
        raise refusal
    return not any_failed(cancelled + woken) and not (is_settled and max(len(woken), len(cancelled)) < PAGE)


class _Waker:
    """One attempt to wake a page of a budget's waiting executions."""

    def __init__(self, engine: OutboxContext, budget: Budget, usage: BudgetUsage, now: int) -> None:
        self._engine, self._budget, self._usage, self._now = engine, budget, usage, now
        self._page = PAGE if usage.pacing is None else PACED_PAGE
        self._offered: set[str] = set()
        self._parked = ParkedWaiters(engine.store, budget.budget_id)
        self._obstacles = Obstacles(engine.store, budget, now)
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
            count = min(self._page + 2 * len(self._offered), PAGE - len(self.results))
            is_open_to_all = await self._serve_turns([], count)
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
        first = {one: calls[0] for one in ids if one in loaded and (calls := self._calls(loaded[one]))}
        absent = tuple(one for one in ids if one not in first)
        executions = [loaded[one] for one in first]
        if any(lacking_dimensions(budget, usage, wanted, self._now) for wanted in first.values()):
            for execution_id in await self._offer(executions, absent):
                engine.rounds.serve(self._turn_of(loaded[execution_id]))
            return not self._is_full
        count = self._page
        for execution in executions:
            engine.rounds.serve(self._turn_of(execution))
            # Read about as many as fit, and the one after them, which gets the next promise.
            for name, amount in first[execution.execution_id].amounts.items():
                if amount and (limit := budget.hard.get(name)) is not None:
                    count = min(count, max(limit - usage.usage.get(name, 0), 0) // amount + 2)
        return await self._serve_turns(executions, count, absent)

    async def _serve_turns(self, first: list[Execution], count: int, absent: tuple[str, ...] = ()) -> bool:
        """Offer room to ``first`` and to the next executions in turn, and return whether to go on."""
        engine = self._engine
        turns = in_turns(await engine.rounds.read(engine, self._budget.budget_id, count))[:count]
        waiting = [execution for _, execution in await verified(engine, turns)] if turns else []
        fresh = {one.execution_id: one for one in (*first, *waiting) if one.execution_id not in self._offered}
        chosen = await self._offer(
            fresh.values(), absent, by_call=bool(self._budget.per_ms), ahead=len(first)
        )
        for execution_id in chosen:
            engine.rounds.serve(self._turn_of(fresh[execution_id]))
        if self._budget.per_ms and len(self._offered) - len(self.results) < PAGE:
            return (
                bool(fresh) and not self._is_full
            )  # The next read reaches past those that were passed over.
        return bool(chosen) and len(chosen) == len(fresh) and not self._is_full

    async def _offer(
        self,
        executions: Iterable[Execution],
        absent: tuple[str, ...] = (),
        *,
        by_call: bool = False,
        ahead: int = 0,
    ) -> tuple[str, ...]:
        """Wake those of the executions that fit, and return their ids.

        With ``by_call``, each call of an execution takes one of its tenant's turns. The first calls of the
        first ``ahead`` executions stay in front.
        """
        first: list[RoomWanted] = []
        by_tenant: dict[str | None, list[RoomWanted]] = {}
        for number, execution in enumerate(executions):
            calls = self._calls(execution)
            if calls and await self._parked.includes(execution):
                calls = [replace(calls[0], is_parked=True)]
            elif calls and calls[0].amounts:
                obstacle = await self._obstacles.find(execution, self._waits(execution)[0])
                calls[0] = replace(calls[0], obstacle=obstacle)
            if number < ahead or not by_call:
                first += calls[:1]
                calls = calls[1:] if by_call else []
            by_tenant.setdefault(tenant_of(execution.tags), []).extend(calls)
        lines = list(by_tenant.values())
        # The tenant that has had its turn in front comes last in the round.
        rounds = zip_longest(*lines[1:], *lines[:1]) if ahead else zip_longest(*lines)
        waiters = (*first, *(call for one_round in rounds for call in one_round if call))
        if not (waiters or absent):
            return ()
        offer = OfferRoomArgs(budget_identity=self._budget.identity, waiters=waiters, absent=absent)
        offered: RoomOffered = unwrap(await execute_one(self._engine, offer))
        self._offered.update(wanted.execution_id for wanted in waiters)
        self._is_full = offered.is_full
        # They are claimed in this order too. Without `per`, those that start first may use up all the room.
        commands = [
            UnblockWaiterArgs(execution_id=execution_id, waits_for=self._budget.budget_id, place=place)
            for place, execution_id in enumerate(dict.fromkeys(offered.execution_ids), len(self.results))
        ]
        self.results += await self._engine.execute_unrestricted(commands, actor=ACTOR)
        return offered.execution_ids

    async def _load(self, ids: list[str]) -> dict[str, Execution]:
        """Load executions in order. One that is damaged is left out, so that it keeps no other waiting."""
        keys = list(dict.fromkeys(key_for(Execution, execution_id) for execution_id in ids))
        loaded = await load_readable(self._engine.store, keys)
        records = (loaded[key][1] for key in keys if key in loaded)
        return {record.execution_id: record for record in records if isinstance(record, Execution)}

    def _calls(self, execution: Execution) -> list[RoomWanted]:
        """Return up to a page of an execution's calls that wait for this budget: nested, then by size."""
        budget_id, own_id = self._budget.budget_id, execution.execution_id
        if any(blocker.waits_for == budget_id for blocker in execution.blockers):
            return [RoomWanted(execution_id=own_id, amounts={})]
        calls: list[RoomWanted] = []
        for wait in self._waits(execution):
            wanted = RoomWanted(
                execution_id=own_id,
                amounts=wait.amounts,
                is_nested=wait.is_nested,
                is_cleanup=execution.is_undoing,
            )
            calls += [wanted] * min(max(wait.calls, 1), PAGE - len(calls))
        return calls

    def _waits(self, execution: Execution) -> list[HeadroomWait]:
        waits = (wait for wait in execution.awaited_headroom if wait.budget_id == self._budget.budget_id)
        return sorted(waits, key=lambda wait: not wait.is_nested)

    def _turn_of(self, execution: Execution) -> Turn:
        _, scope, order, member = budget_turn_row(execution, self._budget.budget_id)
        return Turn(order, member, scope)

    def _rooms(self) -> Iterable[tuple[str, str, int | None]]:
        """Yield each awaited dimension with its scope in ``wanted``, and its room if that is limited."""
        budget = self._budget
        # Check the mode, because a new declared value may have changed it since executions began to wait.
        is_enforced = budget.enforcement_mode is EnforcementMode.STRICT
        for dimension in budget.largest_wanted:
            limit = budget.hard.get(dimension)
            room = limit - self._usage.usage.get(dimension, 0) if limit is not None and is_enforced else None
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
        limits = without_lowering(budget).hard
        for dimension, scope, room in self._rooms():
            if budget.on_hard_limit is OnHardLimit.CANCEL and room is not None:
                unspent = room + usage.reserved.get(dimension, 0) - usage.stalled.get(dimension, 0)
                rows += await read(WANTED, scope, after=(unspent + 1, ""), limit=PAGE)
            elif budget.closed_at is None and budget.on_hard_limit is OnHardLimit.DENY and not budget.per_ms:
                rows += await read(WANTED, scope, limit=PAGE)
            elif (
                budget.closed_at is None and room is not None and (limit := limits.get(dimension)) is not None
            ):
                rows += await read(WANTED, scope, after=(limit + 1, ""), limit=PAGE)
        return rows
