"""Pausing a handler while a budget is closed or has too little headroom (the amount left below its limit).

- While a budget is closed, running steps finish, and waits and notifications continue. Other calls are
  delayed until the budget reopens.
- If the handler has made a paid call whose result is not recorded yet, it stays on its worker during the
  pause, since a re-run would pay for the call again.
"""

from collections.abc import Callable, Collection, Iterable
from functools import partial

from flowfabric.contracts.branches import HeadroomWait
from flowfabric.core.journal.roles import shortened
from flowfabric.reruns.branches import Try, current_tries, is_inside_step
from flowfabric.reruns.calls import current_call
from flowfabric.task.journal.journal import Journal, JournalCall
from flowfabric.task.journal.reserved_blocks import reservations_around
from flowfabric.task.journal.waits import Wait, Waits


class Spending:
    """A tracker of one handler run's paid calls, and of the budgets that are blocking the run."""

    def __init__(self, journal: Journal, waits: Callable[[], Waits]) -> None:
        self._journal, self._waits = journal, waits
        self._closed = list(journal.claim.closed_budget_ids)
        self._paid: set[Try | None] = set()
        """The step tries that have made a paid call. None represents the code outside steps."""
        self._overdrawn: set[Try | None] = set()
        """The step tries that have reported usage beyond the limit of a budget whose policy is to pause."""
        self.answers: dict[str, list[dict[str, int]]] = {}
        """For each answer that can be fetched several times, the successive totals that were counted."""

    @property
    def is_paused(self) -> bool:
        """Whether a budget is known to be closed, so that the handler's new calls must wait."""
        return bool(self._closed)

    def exempt(self) -> None:
        """Stop waiting for closed budgets, because only compensations remain."""
        self._closed.clear()

    def note_payment(self) -> None:
        """Record that the current code is making a paid call, which a re-run would repeat."""
        self._paid.add(_innermost_try())

    async def admit(self) -> None:
        """Wait until the budgets allow the current call to start. Notes and usage reports never wait."""
        call = current_call.get()
        assert isinstance(call, JournalCall)
        if not call.may_spend:
            return
        reservations = reservations_around()
        is_reserved = any(block.reservation_id for block in reservations)
        is_notification = shortened(call.key) in self._journal.claim.approval_groups
        if not (is_reserved or is_notification or call.is_optional):
            await self.until_open()
        for reservation in reservations:
            await reservation.cover(call.key)
            await self._journal.begin()

    async def until_open(self) -> None:
        """Wait until all budgets that are known to be closed have reopened.

        Inside a step, return immediately.
        """
        while self._closed and not is_inside_step():
            await self._wait_until_open(self._closed[0])

    async def pause(self, budget_ids: Collection[str]) -> None:
        """Mark budgets as closed after a usage report has exceeded their limits.

        The current step may still finish and be recorded. If the same step exceeds a limit a second time,
        this method waits until the budgets reopen.
        """
        self._closed += [budget_id for budget_id in budget_ids if budget_id not in self._closed]
        if (current_try := _innermost_try()) in self._overdrawn:
            for budget_id in budget_ids:
                await self._wait_until_open(budget_id)
            self._overdrawn.discard(current_try)
        else:
            self._overdrawn.add(current_try)

    def must_stay(self, tries: Iterable[Try]) -> bool:
        """Return whether a re-run would repeat a paid call of these tries, or of the code outside steps."""
        return not self._paid.isdisjoint((None, *tries))

    async def wait_for(self, headroom: HeadroomWait, retry_at: int | None = None) -> None:
        """Wait until it is worth checking again whether a budget has the requested headroom."""
        wait = Wait(headroom=headroom, retry_at=retry_at, must_stay=partial(self.must_stay, current_tries()))
        await self._waits().until_over(wait)
        await self._journal.begin()

    async def _wait_until_open(self, budget_id: str) -> None:
        await self.wait_for(HeadroomWait(budget_id=budget_id, dimension="any", amount=0, until_open=True))
        if budget_id in self._closed:
            self._closed.remove(budget_id)


def _innermost_try() -> Try | None:
    return next(reversed(current_tries()), None)
