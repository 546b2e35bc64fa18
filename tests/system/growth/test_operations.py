"""A deletion costs the same whatever else the store holds, and a wait is linear in its flow's length."""

import pytest

from flowfabric import FlowFabric, Task
from tests.support.simulations import on
from tests.system.growth.costs import TickingSimulation, counting, growth
from tests.system.growth.rounds import echo

SUBMISSIONS = {
    "lock": [{"lock": "cart"}],
    "plain": [{}],
    "key": [{"idempotency_key": "own"}],
    "lock and key": [{"lock": "cart", "idempotency_key": "own"}],
    "joined keys": [{"lock": "cart", "overlap": "skip", "idempotency_key": key} for key in "abc"],
    "key that joins a run without a policy": [
        {"lock": "cart"},
        {"lock": "cart", "overlap": "skip", "idempotency_key": "joined"},
    ],
}


@on("memory", "sqlite", "postgres", "valkey")
@pytest.mark.parametrize("name", SUBMISSIONS)
async def test_a_deletion_costs_no_more_beside_other_runs(ff, sim_url, name):
    async def costs_of_deletion():
        run, *_ = [await ff.submit("unserved", **options) for options in SUBMISSIONS[name]]
        await run.cancel()
        await sim.settle()
        with counting() as costs:
            await run.delete("erasure request")
        return costs

    async with TickingSimulation(ff, url=sim_url) as sim:
        alone = await costs_of_deletion()
        await ff.submit_many("other", list(range(300)), idempotency_key="import")
        assert growth(alone, await costs_of_deletion()) == {}


async def costs_of_wait(shape, waiter, length):
    ff = FlowFabric("memory://")
    link = ff.handler(echo)

    @ff.handler
    async def wait(task: Task, flow_id: str) -> None:
        await ff.flow_run(flow_id).result()

    async with TickingSimulation(ff):
        flow, last = ff.flow(shape), ()
        for number in range(length):
            if shape == "chain":
                last = flow.add(link, number, after=last)
            else:
                flow.add(link, number, delay=(number + 1) % length * 200)
        run = await ff.submit_flow(flow)
        with counting() as costs:
            awaited = run if waiter == "client" else await ff.submit(wait, run.flow_id)
            await awaited.result()
        assert (await run.wait()).outcomes == {"success": length}
    return costs


@pytest.mark.slow
@pytest.mark.parametrize("waiter", ["client", "handler"])
@pytest.mark.parametrize("shape", ["chain", "hours long, with a quick last member"])
async def test_waiting_for_a_flow_costs_the_same_for_each_member(shape, waiter):
    # Both flows are too large to be stored in one record.
    assert growth(await costs_of_wait(shape, waiter, 130), await costs_of_wait(shape, waiter, 390), 3) == {}
