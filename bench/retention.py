"""Whether retention keeps up with the rate at which work ends, and how long it holds others up."""

import asyncio
import time

from bench import growth
from bench.scene import Figure
from flowfabric import FlowFabric
from flowfabric.engine.duties.loop import sweep
from flowfabric.engine.duties.table import retention_duties

EXECUTIONS = 4_000


async def measure(url: str) -> list[Figure]:
    """Submit, claim and complete without handlers, which no worker can outrun; then remove it all."""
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

        figures, duties, seconds = [], retention_duties(1), 0.0
        for name, duty in (("executions", duties[0]), ("the log", duties[-1])):
            begun = time.perf_counter()
            trimming = asyncio.create_task(sweep(app.engine, duty))
            slowest = await _slowest_submission_ms(app, trimming)
            took = time.perf_counter() - begun
            seconds += took
            label, note = f"slowest submission, trimming {name}", f"{trimming.result() / took:,.0f} removed/s"
            figures.append(Figure(name=label, value=slowest, unit="ms", note=note))
        slowest = await _slowest_submission_ms(app, asyncio.create_task(asyncio.sleep(seconds)))
        figures.append(Figure(name="slowest submission, trimming nothing", value=slowest, unit="ms"))
        assert await app.runs(state="completed").count() == 0
    finally:
        await app.stop()
    label, note = "executions removed, with their events", f"{ended:,.0f} ended/s"
    return [Figure(name=label, value=EXECUTIONS / seconds, unit="1/s", note=note), *figures]


async def _slowest_submission_ms(app: FlowFabric, meanwhile: asyncio.Task) -> float:
    waits = []
    while not meanwhile.done():
        asked = time.perf_counter() + 0.02
        await asyncio.sleep(0.02)
        await app.submit("echo")
        waits.append(time.perf_counter() - asked)
    return max(waits) * 1_000
