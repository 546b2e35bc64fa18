"""Tenants: the wait of one tenant's run that is submitted just after another tenant's burst."""

from __future__ import annotations

import asyncio
import time

from bench.scene import Figure
from flowfabric import FlowFabric

BURSTS = (10_000, 100_000)
RUNS_PER_CALL = 1_000
SLOTS = 8
SHARE = 2
WORK_S = 0.05


async def measure(url: str, *, bursts: tuple[int, ...] = BURSTS) -> list[Figure]:
    """Measure each size of burst in a namespace of its own."""
    return [
        Figure(
            name=f"a small tenant's wait after {burst:,} runs",
            value=await _wait_s(url, burst),
            unit="s",
            ceiling=1,
        )
        for burst in bursts
    ]


async def _wait_s(url: str, burst: int) -> float:
    """Return the longer of two waits: for a worker that starts after the burst, and while it is running."""
    app = FlowFabric(url, namespace=f"burst-{burst}")
    started: dict[str, float] = {}

    @app.handler(quota="tenants", quota_key=lambda tenant: tenant)
    async def render(tenant: str) -> None:
        started[tenant] = time.perf_counter()
        await asyncio.sleep(WORK_S)

    async with app:
        await app.create_quota("tenants", max_concurrent=SHARE)
        for done in range(0, burst, RUNS_PER_CALL):
            await app.submit_many(render, ["large"] * min(RUNS_PER_CALL, burst - done))
        submitted = {"first": time.perf_counter()}
        first = await app.submit(render, "first")
        async with app.worker(concurrency=SLOTS):
            await first.result()
            submitted["second"] = time.perf_counter()
            await (await app.submit(render, "second")).result()
    assert "large" in started
    return max(started[tenant] - at for tenant, at in submitted.items())
