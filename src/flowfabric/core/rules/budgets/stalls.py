"""Deadlock avoidance for reservations that would wait inside ``reserve`` blocks.

A block's reservation is *stalled* once a reservation inside it, in the same execution or in a descendant, has
had to wait for the same budget. It stays stalled until it is settled or lapses.

A reservation inside a block may wait only if it fits beside all stalled reservations. The one that began to
wait last therefore depends on no other waiting reservation, so there is no cycle. A reservation outside all
blocks keeps nothing from ending, and may always wait.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from msgspec.structs import replace

from flowfabric.contracts.limits import CHILD_DEPTH_MAX
from flowfabric.core.records import BudgetLedger, ChildGroup, Execution, ledger_identity
from flowfabric.core.rules.shared.shares import net

if TYPE_CHECKING:
    from collections.abc import Iterator

    from flowfabric.core.records import Budget, BudgetUsage, UsageReservation
    from flowfabric.core.work import Work

Enclosing = list[tuple[BudgetLedger, "UsageReservation"]]
"""The open reservations of the blocks around a new reservation, each with its ledger."""


def enclosing_reservations(
    work: Work, budget: Budget, execution: Execution, block_ids: tuple[str, ...]
) -> Enclosing:
    """Return the reservations of an execution's given blocks, and of its ancestors' blocks around it."""
    enclosing: Enclosing = []
    for spender, ids in [(execution.execution_id, block_ids), *_blocks_of_ancestors(work, execution)]:
        identity = ledger_identity(budget.budget_id, budget.period, spender)
        if ids and (ledger := work.read(BudgetLedger, identity)) is not None:
            enclosing += [
                (ledger, reservation)
                for reservation in ledger.open_reservations
                if reservation.block_id in ids and any(reservation.amounts.values())
            ]
    return enclosing


def _blocks_of_ancestors(work: Work, execution: Execution) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield each ancestor's id, with the blocks inside which it submitted the next one in the line."""
    child: Execution | None = execution
    for _ in range(CHILD_DEPTH_MAX):
        if child is None or child.parent is None or child.parent_id is None:
            return
        group = work.read_unchecked(ChildGroup, f"{child.parent_id}/{child.parent.group}")
        yield child.parent_id, () if group is None else group.block_ids
        child = work.read_unchecked(Execution, child.parent_id)


def held_while_waiting(usage: BudgetUsage, enclosing: Enclosing) -> dict[str, int]:
    """Return the amounts that a reservation inside these blocks must not wait for."""
    held = Counter(usage.stalled if enclosing else {})
    for _, reservation in enclosing:
        if not reservation.is_stalled:
            held.update(reservation.amounts)
    return dict(held)


def stall(work: Work, usage: BudgetUsage, enclosing: Enclosing) -> None:
    """Mark reservations as stalled. ``usage`` must be an editable copy."""
    for stored, reservation in enclosing:
        if not reservation.is_stalled:
            ledger = work.edit(stored)
            ledger.reservations = tuple(
                replace(one, is_stalled=True) if one == reservation else one for one in ledger.reservations
            )
            usage.stalled = net(usage.stalled, reservation.amounts)
