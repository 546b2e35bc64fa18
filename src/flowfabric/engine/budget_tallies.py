"""Budget tallies: each process adds up the spending that it commits, by budget, hour and dimension.

The sums are saved with the other tallies, so a usage report needs no further write. All processes add to one
record per budget and day. A process numbers its additions, so a repeated addition is ignored.
"""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Final, TypeAlias

from flowfabric.contracts.base import Command
from flowfabric.contracts.limits import DAY_MS, SAFE_INTEGER_MAX
from flowfabric.core.commands import AddBudgetTallyArgs
from flowfabric.core.records import FORGOTTEN, BudgetLedger, Record
from flowfabric.engine.ids import new_uuid4
lazy from flowfabric.core.rules.tallies import budget_tally_keys
lazy from flowfabric.engine.cache import RecordCache

HOURS: Final = 24
BudgetDay: TypeAlias = tuple[str, str, int]
"""A budget's namespace and id, and the start of a UTC day."""


class BudgetTallies:
    """One engine's unsaved spending."""

    def __init__(self, submit: Callable[[Command[bool]], Awaitable[object]], cache: RecordCache) -> None:
        self._submit = submit
        self._cache = cache
        self._writer = new_uuid4()[-12:]
        self._numbers = count(1)
        self._counted: dict[BudgetDay, dict[str, list[int]]] = {}
        self._sent: dict[BudgetDay, AddBudgetTallyArgs] = {}
        """The unacknowledged additions. They may have been applied, so they are resent unchanged."""

    def count(self, before: Record | None, ledger: BudgetLedger, now: int) -> None:
        """Count the growth of a ledger's settled amounts. A later release or correction is not subtracted."""
        # That ledger only takes over amounts that were counted before.
        if ledger.spender == FORGOTTEN:
            return
        earlier = before.settled if isinstance(before, BudgetLedger) else {}
        day, hour = (ledger.namespace, ledger.budget_id, now - now % DAY_MS), now % DAY_MS * HOURS // DAY_MS
        for dimension, amount in ledger.settled.items():
            if (growth := amount - earlier.get(dimension, 0)) > 0:
                hours = self._counted.setdefault(day, {}).setdefault(dimension, [0] * HOURS)
                hours[hour] = min(hours[hour] + growth, SAFE_INTEGER_MAX)

    def unsaved(self) -> list[AddBudgetTallyArgs]:
        """Return the unacknowledged additions, and the later spending as additions with higher numbers."""
        return [*self._sent.values(), *map(self._addition, self._counted)]

    async def save(self) -> Exception | None:
        """Send the new spending in one batch. Return the first error; the next call then retries."""
        # Unacknowledged additions are resent first, and a second round sends the spending since then.
        for _ in range(2 if self._sent else 1):
            for day in self._counted.keys() - self._sent.keys():
                self._sent[day] = self._addition(day)
                del self._counted[day]
            sent = dict(self._sent)
            # Other processes write these records too, so a cached copy would cause a conflict.
            self._cache.invalidate([key for addition in sent.values() for key in budget_tally_keys(addition)])
            results = await asyncio.gather(*map(self._submit, sent.values()))
            for (day, addition), result in zip(sent.items(), results, strict=True):
                if not isinstance(result, Exception) and self._sent.get(day) is addition:
                    del self._sent[day]
            if error := next((result for result in results if isinstance(result, Exception)), None):
                return error
        return None

    def _addition(self, day: BudgetDay) -> AddBudgetTallyArgs:
        namespace, budget_id, day_at = day
        return AddBudgetTallyArgs(
            namespace=namespace,
            budget_id=budget_id,
            day_at=day_at,
            writer=self._writer,
            number=next(self._numbers),
            spending={dimension: tuple(hours) for dimension, hours in self._counted[day].items()},
        )
