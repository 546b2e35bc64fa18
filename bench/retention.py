"""Whether retention keeps up with the rate at which work ends, and how long it holds others up."""

import asyncio
import time

from bench import growth
from bench.scene import Figure
from flowfabric import FlowFabric
from flowfabric.engine.scanners.duties import retention_duties
from flowfabric.engine.scanners.loop import sweep

EXECUTIONS = 4_000


async def measure(url: str) -> list[Figure]:
    app = FlowFabric(url)
    await app.start(scanners=False)
    try:
        begun = time.perf_counter()
        for _ in range(EXECUTIONS // growth.BATCH):
            await growth.create(app)
            await growth.end(app, await growth.claim(app))
        ended = EXECUTIONS / (time.perf_counter() - begun)
        await asyncio.sleep(0.01)
        app.engine.cache.clear()

        begun, waits = time.perf_counter(), []
        trimming = asyncio.create_task(_trim(app.engine))
        while not trimming.done():
            asked = time.perf_counter() + 0.02
            await asyncio.sleep(0.02)
            await app.submit("echo")
            waits.append(time.perf_counter() - asked)
        removed = EXECUTIONS / (time.perf_counter() - begun)
        assert trimming.result()[0] == EXECUTIONS
    finally:
        await app.stop()
    return [
        Figure(name="executions removed, with their events", value=removed, unit="1/s", floor=ended),
        Figure(name="slowest submission meanwhile", value=max(waits) * 1_000, unit="ms", ceiling=50),
    ]


async def _trim(engine) -> list[int]:
    return [await sweep(engine, duty) for duty in retention_duties(1)]
