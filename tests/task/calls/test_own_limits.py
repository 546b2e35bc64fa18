"""A submission's ``limits`` replace only the dimensions that they name."""

import pytest

from flowfabric import Every, Task, step
from flowfabric.contracts import ExecutionPolicy
from flowfabric.errors import BudgetExceeded
from tests.support.simulations import also_served


@step
async def ask(task: Task) -> None:
    async with task.reserve(tokens=100, cents=10):
        pass


@pytest.fixture
def calls(ff):
    """The number of paid calls that each run of ``chat`` could make, by its input."""
    made = {}

    @ff.handler(limits={"tokens": 200, "cents": 30})
    async def chat(task: Task, way: str) -> None:
        for made[way] in range(10):
            try:
                await ask(task)
            except BudgetExceeded:
                return

    return made


@also_served
@pytest.mark.parametrize(("limits", "allowed"), [({"tokens": 5_000}, 3), ({"cents": 10}, 1), ({}, 2)])
async def test_every_way_to_submit_keeps_the_handler_s_other_limits(ff, calls, simulating, limits, allowed):
    @ff.handler
    async def parent(task: Task) -> None:
        await task.call("chat", "child", limits=limits)
        await task.submit("chat", "detached", detach=True, limits=limits)

    async with simulating(ff) as sim:
        await ff.submit("chat", "submit", limits=limits)
        await ff.submit("chat", "policy", policy=ExecutionPolicy(limits=limits))
        await ff.submit_many("chat", ["many"], limits=limits)
        await ff.create_schedule("often", Every(60), "chat", "schedule", limits=limits)
        (flow := ff.flow("flow")).add("chat", "member", limits=limits)
        await ff.submit_flow(flow)
        await ff.submit(parent)
        unclaimed = await ff.submit("chat", "replay", delay=30)
        await unclaimed.cancel()
        await unclaimed.replay(limits=limits)
        await sim.advance(61)
    ways = "submit", "policy", "many", "schedule", "member", "child", "detached", "replay"
    assert calls == dict.fromkeys(ways, allowed)
