"""One whole run on each store, with a real worker, the background duties and the real clock."""

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.audit import audit
from tests.support.simulations import on, store_url

pytestmark = [pytest.mark.essential, pytest.mark.realtime, pytest.mark.slow]


@on("memory", "sqlite", "postgres", "valkey", "cluster")
async def test_a_run_with_a_step_a_child_a_sleep_and_a_signal_completes(sim_backend, tmp_path):
    url = store_url(sim_backend, lambda: tmp_path)
    own_data = {
        "postgres": "&schema=whole_run",
        "valkey": "&prefix=whole_run",
        "cluster": "&prefix=whole_run",
    }
    ff, charges = FlowFabric(url + own_data.get(sim_backend, "")), []

    @ff.handler
    async def double(number: int) -> int:
        return 2 * number

    @ff.handler
    async def order(task: Task, number: int) -> list:
        await task.step("charge", charges.append, number)
        doubled = await task.call(double, number)
        await task.sleep(0.05)
        return [doubled, (await task.wait_for_signal("review")).payload]

    async with ff:
        async with ff.worker():
            run = await ff.submit(order, 21)
            await run.signal("review", "approved")
            assert await run.result(timeout=60) == [42, "approved"]
        assert charges == [21]
        assert list((await audit(ff.engine)).violations) == []
