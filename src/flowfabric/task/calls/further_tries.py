"""Room for a step's further tries inside a ``task.reserve`` block, in the block's budgets that have ``per``.

The block's ``requests`` cover one try of each step. A failed try has sent at most an equal share of
them, by the number of steps of its name that have begun in the block, if those steps are alike.

That share is settled and reserved again. The new room joins the block's reservation, because the try may have
sent less, and later steps then need the rest. A step that begins meanwhile waits for it too.
If that wait could be a deadlock, the block settles and reserves all its requests instead.
Requests that an integration meters find their own room; see ``paid_calls``.
"""

# ruff: noqa: SLF001 - a try's room works with the block around it, which is of its base class

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from flowfabric import errors
from flowfabric.contracts.spending import SettleUsageArgs
from flowfabric.core.journal.roles import split
from flowfabric.engine.ids import new_uuid4
from flowfabric.task.calls.paid_calls import PaidCall
from flowfabric.task.calls.reservations import REQUESTS, ReserveBlock
from flowfabric.task.journal.reserved_blocks import enclosing_reservations
lazy from flowfabric.task.runtime import Runtime


class TryRoom(ReserveBlock):
    """The reservation for one try. It has no journal entry, and lapses with the lease if it is left open."""

    def __init__(self, block: ReserveBlock, step: str) -> None:
        super().__init__(block._runtime, block._budget, {REQUESTS: 0})
        self._block, self._step = block, step
        self.block_id, self.reservation_id = block.id_within(step), ""
        self._level = block._level[0], True

    async def reserve(self, share: int, failed_at: int | None, *, joins_block: bool) -> None:
        """Settle a share of the block's requests, and wait until the settled requests are reserved again."""
        block, short = self._block, self._block._short_steps
        whole, short[self._step] = block._amounts[REQUESTS], share
        try:
            while True:
                # Another try that refilled the block in between would make this wait look like a deadlock.
                async with block._lock:
                    if failed_at is not None and failed_at < block._refilled_at and share <= block._spare:
                        block._spare -= share
                        return
                    settled = await block.spend_requests(min(sum(short.values()), whole))
                    if not (requests := max([share, *settled.values()])) or not settled:
                        return
                    self._accounts, self._amounts = [*settled], {REQUESTS: requests}
                    try:
                        headroom = await self._try_to_reserve(new_uuid4(), self._amounts)
                    except errors.BudgetExceeded:
                        if sum(short.values()) >= whole:
                            raise
                        short[self._step] = whole  # A block that holds nothing may always wait.
                        continue
                    if headroom is None:
                        if joins_block:
                            await self._join_block()
                            block._spare, block._refilled_at = requests - share, await self._journal.now()
                        return
                await self._wait_for(headroom)
        finally:
            del short[self._step]

    async def _join_block(self) -> None:
        runtime, block = self._runtime, self._block
        for budget_id in self._accounts:
            command = SettleUsageArgs(
                execution_id=runtime.execution_id,
                reservation_id=self.reservation_id,
                spent={},
                budget_id=budget_id,
                joins=block.reservation_id,
            )
            await runtime.leased.execute(command)
        del block._spent_requests[block.reservation_id]


async def reserve_try(runtime: Runtime, step: str, *, failed_at: int | None) -> list[TryRoom]:
    """Wait until a step's next try has room, wherever the blocks around it leave it none.

    ``failed_at`` is the time at which the previous try has failed, or None before the first.

    Raises:
        BudgetExceeded: a budget denies the requests.
    """
    rooms = []
    for block in enclosing_reservations.get():
        if (
            not isinstance(block, ReserveBlock)
            or isinstance(block, PaidCall)
            or block._runtime is not runtime
        ):
            continue
        requests = block._amounts.get(REQUESTS, 0)
        if not (requests and block.is_open) or REQUESTS in block._inner:
            continue
        # A block that has raised in an earlier attempt has counted all its requests then.
        is_counted = block._counted.get(REQUESTS, 0) >= requests
        if failed_at is not None or ((is_counted or block._short_steps) and block.is_around_caller()):
            begun = {state.step for state in block._states if state.step}
            alike = sum(_name_of(other) == _name_of(step) for other in begun) or 1
            share = math.ceil(requests / alike) if is_counted or failed_at is not None else 0
            rooms.append(room := TryRoom(block, step))
            await room.reserve(share, failed_at, joins_block=not is_counted)
    return rooms


async def try_in_rooms(rooms: list[TryRoom], try_once: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
    """Run a try, and then settle the reservations that have not joined their blocks, even if it fails."""
    try:
        return await try_once(*arguments)
    finally:
        for room in rooms:
            with suppress(errors.FlowFabricError):  # It lapses instead, and the try's outcome is not lost.
                await room._settle(room.reservation_id, room._amounts)


def _name_of(step: str) -> str:
    """Return a step's own name, given its ``path > name[ordinal]``."""
    return split(step.rpartition("[")[0])[1]
