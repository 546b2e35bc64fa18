"""Reservations as a handler holds them: made before a paid call, and settled when its block is left."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Self

from flowfabric import errors
from flowfabric.arguments import amounts as checked_amounts
from flowfabric.arguments import refusal, require
from flowfabric.branching.branches import current_branch, current_caller
from flowfabric.contracts.branches import HeadroomWait
from flowfabric.contracts.budgets import OnHardLimit
from flowfabric.contracts.check import check
from flowfabric.contracts.ids import budget_id_of
from flowfabric.contracts.limits import NAME_CHARS_MAX
from flowfabric.contracts.spending import OverLimit, ReserveUsageArgs, SettleUsageArgs
from flowfabric.minting import new_uuid4
from flowfabric.task.waits import Wait

if TYPE_CHECKING:
    from flowfabric.task.claimed import Claimed


class Reservation:
    """Amounts that are held while a paid call runs; see ``Task.reserve``."""

    def __init__(self, task: Claimed, budget: str | None, amounts: dict[str, int]) -> None:
        if not checked_amounts(amounts, "amounts"):
            raise refusal("amounts", amounts, "at least one, as in reserve(tokens=4_000)")
        if budget is not None:
            require(budget, str, "budget", "the name or id of a budget")
        self._task = task
        self._budget = budget
        self._amounts = amounts
        self._id = ""
        self._accounts: list[str | None] = []
        """The budgets in which it may have been made; None stands for the execution's own costs."""
        self._spent: dict[str, int] = {}
        self._at_work = ExitStack()

    def settle(self, **amounts: int) -> None:
        """Say what the call has cost. It counts in full when the block is left, also past a limit.

        Called again, the later amount of a dimension counts.

        Raises:
            InvalidInput: an amount is negative or no whole number.
            RuntimeError: the block has been left.
        """
        if not self._accounts:
            raise RuntimeError("settle() belongs inside the block of task.reserve()")
        spent = {**self._spent, **checked_amounts(amounts, "amounts")}
        check(SettleUsageArgs(execution_id=self._task.execution_id, reservation_id=self._id, spent=spent))
        self._spent = spent

    async def __aenter__(self) -> Self:
        await self._reserve()
        self._at_work.enter_context(self._task._run.in_step(current_caller()))
        return self

    async def __aexit__(self, raised: type[BaseException] | None, *_: object) -> None:
        with self._at_work:
            await self._leave(has_raised=raised is not None)

    async def _reserve(self) -> None:
        async with self._task._journal.unjournalled("reserve"):
            await self._reserve_in_all()

    async def _reserve_in_all(self) -> None:
        """Reserve in all accounts, waiting for those that pause."""
        task = self._task
        if self._accounts:
            raise RuntimeError("this reservation is in use; call task.reserve() for each paid call")
        while True:
            await task._begin()
            self._id, self._spent = new_uuid4(), {}
            with task._run.in_step(current_caller()):
                try:
                    refused = await self._try_all()
                except BaseException:
                    with suppress(errors.FlowFabricError):
                        await self._settle({})
                    raise
                if refused is None:
                    return
                budget_id = self._accounts.pop()
                await self._settle({})
            if refused.on_hard_limit is OnHardLimit.CANCEL and budget_id in task._budget_ids:
                await task._give_back()  # the cancellation is on its way, and a failure must not overtake it
            if budget_id is None or refused.on_hard_limit is not OnHardLimit.PAUSE:
                raise exceeded(refused, is_own=budget_id is None)
            amount = self._amounts.get(refused.dimension, 0)
            headroom = HeadroomWait(budget_id=budget_id, dimension=refused.dimension, amount=amount)
            await task._waits.until_over(Wait(headroom=headroom))

    async def _try_all(self) -> OverLimit | None:
        """Ask the accounts until one refuses. All ask in one order, so two cannot refuse each other."""
        task, budget = self._task, self._budget
        budget_ids = (
            sorted(task._budget_ids) if budget is None else [budget_id_of(task._leased.namespace, budget)]
        )
        for budget_id in (*budget_ids, None):
            self._accounts.append(budget_id)
            answer = await task._leased.execute(
                ReserveUsageArgs(
                    execution_id=task.execution_id,
                    fence=task._fence,
                    reservation_id=self._id,
                    amounts=self._amounts,
                    budget_id=budget_id,
                    known_dimensions_only=budget is None,
                    step=current_step() if budget_id is None else "",
                )
            )
            if isinstance(answer, OverLimit):
                return answer
        return None

    async def _leave(self, *, has_raised: bool) -> None:
        """Settle. If the handler was stopped in the middle of the call, nobody knows what that has cost."""
        has_failed = has_raised and not self._task._leased.is_ending()
        async with self._task._journal.unjournalled("settle"):
            await self._settle(self._spent if has_failed else {**self._amounts, **self._spent})

    async def _settle(self, spent: dict[str, int]) -> None:
        task = self._task
        accounts, self._accounts = self._accounts, []
        commands = [
            SettleUsageArgs(
                execution_id=task.execution_id, reservation_id=self._id, spent=spent, budget_id=budget_id
            )
            for budget_id in accounts
        ]
        await asyncio.shield(asyncio.gather(*map(task._leased.execute_unfenced, commands)))


def exceeded(limit: OverLimit, *, is_own: bool) -> errors.BudgetExceeded:
    """What a handler gets to see of a hard limit."""
    used = f"{limit.current_usage} of {limit.hard_limit} {limit.dimension} are spent or reserved"
    return errors.BudgetExceeded(
        f"The limits of {limit.name} leave no room: {used}. Replay it with higher limits."
        if is_own
        else f"The budget {limit.name!r} leaves no room: {used}. Raise it or wait for its reset.",
        name=limit.name,
        dimension=limit.dimension,
        current_usage=limit.current_usage,
        hard_limit=limit.hard_limit,
        is_final=True,
    )


def current_step() -> str:
    """The innermost step that this code runs in, as ``name[ordinal]``; empty outside of steps."""
    branch = current_branch()
    path = branch.path if branch is not None and branch.is_in_step else ""
    return path[: path.rfind("] > ") + 1][-NAME_CHARS_MAX:]
