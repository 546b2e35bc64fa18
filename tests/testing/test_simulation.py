"""An app in virtual time."""

from datetime import timedelta

import pytest

from flowfabric import SignalTimeout, Task
from flowfabric.testing import Stuck
from tests.simulations import START, everywhere

DAY = timedelta(days=1)


@everywhere
async def test_an_order_lives_through_a_crash_an_answer_and_a_month(ff, sim):
    did = []

    async def charge():
        did.append("charge")
        if len(did) == 1:
            await sim.crash()

    @ff.handler(lane="orders", capabilities=["bank"])
    async def order(task: Task):
        await task.step("charge", charge)
        await task.sleep(DAY)
        did.append((await task.wait_for_signal("packed")).payload)
        with pytest.raises(SignalTimeout):
            await task.wait_for_signal("delivered", timeout=30 * DAY)
        await task.emit("news", "lost")

    run = await ff.submit(order)
    with pytest.raises(Stuck, match=r"^order .* never ends: waits for signal 'packed'\.$"):
        await run.result()
    assert (sim.now, await sim.waits(run)) == (START + DAY, ["packed"])
    sim.answers["packed"] = "box"
    assert [frame.payload async for frame in run.stream()] == [b"lost"]
    assert (sim.now, did) == (START + 31 * DAY, ["charge", "charge", "box", "box"])
