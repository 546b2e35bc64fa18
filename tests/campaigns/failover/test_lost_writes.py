"""A handler does not continue from writes that a real failover has lost under its lease."""

import asyncio
from collections import defaultdict

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.core.records import Execution, key_for
from tests.campaigns.failover.recovery import until_reachable
from tests.campaigns.failover.rounds import SHARDS
from tests.support.polling import until
from tests.worker.stage import working

pytestmark = [pytest.mark.server, pytest.mark.slow]


async def test_a_signal_whose_receipt_was_not_replicated_is_received_once(cluster, tmp_path):
    store, passed, opened = (
        cluster.store(tmp_path, shards=SHARDS, timeout_ms=5_000),
        [],
        defaultdict(asyncio.Event),
    )
    ff = FlowFabric(store=store)

    async def pause(point):
        passed.append(point)
        await opened[point].wait()

    @ff.handler(retries=0)
    async def collect(task: Task) -> list[int]:
        await task.step("lag", pause, "lag")
        first = await task.wait_for_signal("paid")
        await task.step("failover", pause, "failover")
        return [first.payload, (await task.wait_for_signal("paid")).payload]

    async with ff, working(ff, lease_ttl_ms=3_600_000):
        run = await ff.submit(collect)
        for cents in (100, 250):
            await run.signal("paid", cents)
        await until(lambda: passed)
        state = store._shards.all[store.place_of(key_for(Execution, run.execution_id))].state
        with cluster.unreplicated(cluster.owner_of(state), f"{state}:filler"):
            opened["lag"].set()
            await until(lambda: "failover" in passed)
        opened["failover"].set()
        async with asyncio.timeout(60):
            assert await until_reachable(run.result) == [100, 250]
        assert passed == ["lag", "failover"] * 2
