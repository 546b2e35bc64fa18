"""Where a handler waits for budgets.

The rules this module keeps:

- A closed budget lets steps that have begun end, and lets waits and notifications go on. Other work waits.
- Code that has paid for a call and is not recorded yet waits on its worker: the next run would pay again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from flowfabric.contracts.branches import HeadroomWait
from flowfabric.handlers.branches import current_tries, is_inside_step
from flowfabric.handlers.calls import current_call, shortened
from flowfabric.task.journal import JournalCall
from flowfabric.task.reserved_blocks import reservations_around
from flowfabric.task.waits import Wait

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from flowfabric.handlers.branches import Try
    from flowfabric.task.journal import Journal
    from flowfabric.task.waits import Waits


class Spending:
    """The spending of one run of a handler, and the budgets that stop it."""

    def __init__(self, journal: Journal, waits: Callable[[], Waits]) -> None:
        self._journal, self._waits = journal, waits
        self._closed = list(journal.claim.closed_budget_ids)
        self._paid: set[Try | None] = set()
        """The tries of steps that have made a paid call; None stands for the code outside steps."""
        self._overdrawn: set[Try | None] = set()
        """Those whose reports have passed a budget that pauses."""

    @property
    def is_paused(self) -> bool:
        """Whether a budget is known to be closed."""
        return bool(self._closed)

    def note_payment(self) -> None:
        """The calling code makes a paid call, and would make it again if it ran again."""
        self._paid.add(_innermost_try())

    async def admit(self) -> None:
        """Return once the budgets let the current call begin. Notes and reports never wait."""
        call = current_call.get()
        assert isinstance(call, JournalCall)
        if call.is_optional:
            return
        reservations = reservations_around()
        is_reserved = any(one._id for one in reservations)
        if not (is_reserved or shortened(call.key) in self._journal.claim.approval_groups):
            await self.until_open()
        for reservation in reservations:
            await reservation._cover(call.key)
            await self._journal.begin()

    async def until_open(self) -> None:
        """Outside steps, wait for the budgets that are known to be closed."""
        while self._closed and not is_inside_step():
            await self._wait_until_open(self._closed[0])

    async def pause(self, budget_ids: Collection[str]) -> None:
        """A report has passed budgets. Its step may end and be recorded; a second such report in it waits."""
        self._closed += [one for one in budget_ids if one not in self._closed]
        if (own := _innermost_try()) in self._overdrawn:
            for budget_id in budget_ids:
                await self._wait_until_open(budget_id)
            self._overdrawn.discard(own)
        else:
            self._overdrawn.add(own)

    async def wait_for(self, headroom: HeadroomWait) -> None:
        """Wait until it is worth asking a budget again."""
        enclosing = (None, *current_tries())
        wait = Wait(headroom=headroom, must_stay=lambda: not self._paid.isdisjoint(enclosing))
        await self._waits().until_over(wait)
        await self._journal.begin()

    async def _wait_until_open(self, budget_id: str) -> None:
        await self.wait_for(HeadroomWait(budget_id=budget_id, dimension="any", amount=0, until_open=True))
        if budget_id in self._closed:
            self._closed.remove(budget_id)


def _innermost_try() -> Try | None:
    return next(reversed(current_tries()), None)
