"""Finding the waiting calls of a budget that another of their budgets cannot serve now."""

import math
from collections import Counter

from msgspec.structs import replace

from flowfabric.contracts.branches import HeadroomWait
from flowfabric.core.commands import Obstacle, RoomWanted
from flowfabric.core.records import Budget, BudgetUsage, Execution, budget_identity, key_for
from flowfabric.core.rules.budgets.promises import lacking_dimensions
from flowfabric.core.rules.budgets.usage import known_amounts
from flowfabric.engine.claims.tenants import load_readable
from flowfabric.stores.base import Store


class Obstacles:
    """The other budgets of one budget's waiters. Each is read once, and may be out of date."""

    def __init__(self, store: Store, budget: Budget, now: int) -> None:
        self._store, self._budget, self._now = store, budget, now
        self._others: dict[str, tuple[Budget, BudgetUsage] | None] = {}

    async def find(self, execution: Execution, wait: HeadroomWait) -> Obstacle | None:
        """Return a call's obstacle. Without a slower one, count the call in its other budgets."""
        own, execution_id = self._budget, execution.execution_id
        amounts = {one.dimension: one.amount for one in wait.all_amounts}
        # A nested call holds room already, which only its progress frees.
        others = [] if wait.is_nested else await self._load(wait.other_budget_ids)
        wanted = RoomWanted(execution_id=execution_id, amounts=amounts, is_returning=True)
        faster = [budget for budget, _ in others if _slowness(budget, amounts) < _slowness(own, amounts)]
        full = [budget for budget, usage in others if lacking_dimensions(budget, usage, wanted, self._now)]
        is_slower = any(budget not in faster or budget.hold_end(self._now) for budget in full)
        if not is_slower:
            for budget, usage in others:
                if all(one.execution_id != execution_id or one.yields_at for one in usage.promises):
                    taken = Counter(usage.usage) + Counter(known_amounts(budget, amounts))
                    self._others[budget.budget_id] = budget, replace(usage, usage=dict(taken))
        if not (is_slower or faster):
            return None
        return Obstacle(
            is_slower=is_slower,
            is_asked_first=any(budget.budget_id < own.budget_id for budget in full),
            was_awaited=any(budget.budget_id in execution.budget_wait_times for budget in full),
            has_sent=any(
                promise.execution_id == execution_id and promise.until > self._now
                for budget, usage in others
                if budget in full
                for promise in usage.promises
            ),
        )

    async def _load(self, budget_ids: tuple[str, ...]) -> list[tuple[Budget, BudgetUsage]]:
        for budget_id in budget_ids:
            if budget_id not in self._others:
                keys = [key_for(kind, budget_identity(budget_id)) for kind in (Budget, BudgetUsage)]
                match [record for _, record in (await load_readable(self._store, keys)).values()]:
                    case [Budget() as budget, BudgetUsage() as usage]:
                        # Calls expire in all their budgets together, but one budget is processed first.
                        due = (Counter(amounts) for at, amounts in usage.expiring if at <= self._now)
                        left = Counter(usage.usage) - sum(due, Counter[str]())
                        self._others[budget_id] = budget, replace(usage, usage=dict(left))
                    case _:
                        self._others[budget_id] = None
        return [other for budget_id in budget_ids if (other := self._others[budget_id])]


def _slowness(budget: Budget, amounts: dict[str, int]) -> tuple[float, str]:
    """Return the time in which a budget regains one call's room, and its id to break a tie."""
    shares = (amounts.get(name, 0) / limit for name, limit in budget.hard_limits.items() if limit)
    interval_ms = budget.per_ms or budget.reset_interval_ms
    return interval_ms * max(shares, default=0) if interval_ms else math.inf, budget.budget_id
