"""Deadlock avoidance for reservations that would wait inside ``reserve`` blocks.

A block's reservation is *stalled* while a reservation inside it waits for the same budget, in the same
execution or in a descendant that the block awaits with ``call`` or ``map``. If that wait is abandoned, the
block stays stalled until it is settled or lapses.

A reservation inside a block may wait only if it fits beside all stalled reservations. The one that began to
wait last therefore depends on no other waiting reservation, so there is no cycle. A reservation that stalls
nothing for which others wait keeps nobody from going on, and may always wait.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.limits import CHILD_DEPTH_MAX
from flowfabric.contracts.spending import ReserveUsageArgs
from flowfabric.core.filters import digest
from flowfabric.core.records import (
    Budget,
    BudgetLedger,
    BudgetUsage,
    ChildGroup,
    Execution,
    UsageReservation,
    ledger_identity,
)
from flowfabric.core.rules.shared.shares import net
lazy from flowfabric.core.work import Work

WAITERS_MAX: Final = 100
"""The number of waiters that a reservation names. With more, it stays stalled until it is settled."""
_OTHERS: Final = "others"


class EnclosingBlocks:
    """The open reservations, in one budget, of the blocks around a requested reservation."""

    def __init__(self, work: Work, budget: Budget, execution: Execution, args: ReserveUsageArgs) -> None:
        self._work, self._budget = work, budget
        self._waiter_id = digest(execution.execution_id, args.block_id)[:12]
        self._held: list[tuple[BudgetLedger, UsageReservation]] = []
        own = execution.execution_id, args.enclosing_block_ids
        for spender, block_ids in (own, *_blocks_of_ancestors(work, execution)):
            identity = ledger_identity(budget.budget_id, budget.period, spender)
            if block_ids and (ledger := work.read(BudgetLedger, identity)) is not None:
                self._held += [(ledger, one) for one in ledger.open_reservations if one.block_id in block_ids]

    @property
    def hold_room(self) -> bool:
        """Whether any block around the request has an open reservation in the budget."""
        return any(any(one.amounts.values()) for _, one in self._held)

    def unavailable(self, usage: BudgetUsage, exceeded: Iterable[str]) -> dict[str, int]:
        """Return the amounts that the request must not wait for, if it exceeds the given dimensions."""
        scarce = {*self._budget.largest_wanted, *exceeded}
        if not any(one.amounts.get(name) for _, one in self._held for name in scarce):
            return {}
        others = (Counter(one.amounts) for _, one in self._held if not one.waiter_ids)
        return dict(sum(others, Counter(usage.stalled)))

    def note_wait(self, usage: BudgetUsage) -> None:
        """Note that the request waits. ``usage`` must be an editable copy."""
        for ledger, one in self._held:
            waiter_id = self._waiter_id if len(one.waiter_ids) < WAITERS_MAX else _OTHERS
            if self._waiter_id not in one.waiter_ids and waiter_id not in one.waiter_ids:
                self._set_waiters(usage, ledger, one, (*one.waiter_ids, waiter_id))

    def note_answer(self, usage: BudgetUsage) -> None:
        """Note that the request is granted or refused. ``usage`` must be an editable copy."""
        for ledger, one in self._held:
            if self._waiter_id in one.waiter_ids:
                others = tuple(waiter_id for waiter_id in one.waiter_ids if waiter_id != self._waiter_id)
                self._set_waiters(usage, ledger, one, others)

    def _set_waiters(
        self, usage: BudgetUsage, ledger: BudgetLedger, held: UsageReservation, waiter_ids: tuple[str, ...]
    ) -> None:
        ledger = self._work.edit(ledger)
        ledger.reservations = tuple(
            replace(one, waiter_ids=waiter_ids) if one == held else one for one in ledger.reservations
        )
        sign = bool(waiter_ids) - bool(held.waiter_ids)
        usage.stalled = net(usage.stalled, {name: sign * amount for name, amount in held.amounts.items()})


def _blocks_of_ancestors(work: Work, execution: Execution) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield each ancestor's id, with the blocks in which it awaits the execution or a nearer ancestor."""
    child: Execution | None = execution
    for _ in range(CHILD_DEPTH_MAX):
        if child is None or child.parent is None or child.parent_id is None:
            return
        group = work.read_unchecked(ChildGroup, f"{child.parent_id}/{child.parent.group}")
        if group is None or group.block_ids is None:
            return
        yield child.parent_id, group.block_ids
        child = work.read_unchecked(Execution, child.parent_id)
