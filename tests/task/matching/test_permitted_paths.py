"""Which departures from its journal hold a versioned handler back, and which do not."""

import pytest

from flowfabric import Task
from flowfabric.contracts.states import PublicState
from tests.worker.reruns import app_of, begin


async def test_a_member_of_an_undecided_race_may_make_new_calls_in_a_rerun(sim):
    async def order(task: Task):
        async def member():
            await task.sleep(60)
            await task.step("new", int)

        await task.race(member(), task.sleep(600))

    run = await begin(sim, app_of(order, version=1))
    await sim.crash()
    await sim.advance(120)
    assert await run.state() is PublicState.COMPLETED


@pytest.mark.slow
async def test_a_recorded_item_that_moves_to_a_new_call_is_not_processed_again(sim, did):
    def release(*items):
        async def order(task: Task):
            for item in items:
                await task.step("send", did.append, item)
            await task.sleep(60)

        return app_of(order)

    run = await begin(sim, release("old"))
    await sim.deploy(release("new", "old"))
    await sim.advance(61)
    assert (did, await run.state()) == (["old"], PublicState.WAITING)
