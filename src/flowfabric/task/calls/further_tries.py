"""Room for a step's further tries inside a ``task.reserve`` block, in the block's budgets that have ``per``.

The block's ``requests`` cover one try of each step. A further try reserves an equal share of them again, by
the number of steps that have begun in the block, which is at least what it needs if the steps are alike.
Requests that an integration meters find their own room; see ``paid_calls``.
"""

# ruff: noqa: SLF001 - a try's room works with the block around it, which is of its base class

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from flowfabric import errors
from flowfabric.engine.ids import new_uuid4
from flowfabric.task.calls.paid_calls import PaidCall
from flowfabric.task.calls.reservations import REQUESTS, ReserveBlock
from flowfabric.task.journal.reserved_blocks import enclosing_reservations
lazy from flowfabric.task.runtime import Runtime


class TryRoom(ReserveBlock):
    """The reservation of one try. It has no journal entry, and lapses with the lease unless it is settled."""

    def __init__(self, block: ReserveBlock, step: str, requests: int, budget_ids: list[str]) -> None:
        super().__init__(block._runtime, block._budget, {REQUESTS: requests})
        self._accounts = [*budget_ids]
        self.block_id = block.id_within(step)
        self._level = block._level[0], True


async def reserve_try(runtime: Runtime, step: str, *, is_further: bool) -> list[TryRoom]:
    """Wait until a step's next try has room, wherever the blocks around it leave it none.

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
        if is_further or (block._counted.get(REQUESTS, 0) >= requests and block.is_around_caller()):
            steps = len({state.step for state in block._states} - {""}) or 1
            share = math.ceil(requests / steps)
            if budget_ids := await block.spend_requests(max(share, steps)):
                rooms.append(room := TryRoom(block, step, share, budget_ids))
                await room._reserve(new_uuid4())
    return rooms


async def try_in_rooms(rooms: list[TryRoom], try_once: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
    """Make a try, and then count its requests, whatever its outcome."""
    try:
        return await try_once(*arguments)
    finally:
        for room in rooms:
            with suppress(errors.FlowFabricError):  # It lapses instead, and the try's outcome is not lost.
                await room._settle(room.reservation_id, room._amounts)
