"""Cancelling a call takes effect even if the handler or the step returns at once."""

import asyncio
from datetime import timedelta

import pytest

from flowfabric import Task

CALLS = {
    "call": lambda task: task.call("ship", 1),
    "map": lambda task: task.map("ship", [1, 2]),
    "gather": lambda task: task.gather(task.call("ship", 1), task.call("ship", 2)),
    "asyncio.gather": lambda task: asyncio.gather(task.call("ship", 1), task.call("ship", 2)),
}


@pytest.mark.parametrize("in_step", [False, True])
@pytest.mark.parametrize("how", CALLS)
async def test_the_children_of_a_call_that_is_cancelled_last_are_cancelled(ff, sim, did, how, in_step):
    @ff.handler
    async def ship(task: Task, parcel: int):
        await task.sleep(3_600)
        await task.step("ship", did.append, parcel)

    @ff.handler
    async def order(task: Task):
        async def work():
            branches = [asyncio.ensure_future(one) for one in (CALLS[how](task), task.sleep(60))]
            _, pending = await asyncio.wait(branches, return_when=asyncio.FIRST_COMPLETED)
            for branch in pending:
                branch.cancel()

        await (task.step("work", work) if in_step else work())

    await (await ff.submit(order)).result()
    await sim.advance(timedelta(hours=2))
    assert did == []
