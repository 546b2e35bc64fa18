"""Locks: the rate of locked runs beside plain runs, and the cost of a late request to one key."""

from __future__ import annotations

import asyncio
import time
from statistics import median
from typing import Any

from bench.scene import CONCURRENCY, Figure
from flowfabric import FlowFabric, Handler, Task

KEYS = 1_000
RUNS_PER_KEY = 4
REQUESTS = 1_000
ROUNDS = 3
SAMPLE = 20


async def measure(url: str, *, keys: int = KEYS, requests: int = REQUESTS) -> list[Figure]:
    """Drain prefilled queues in turns, then send requests to an old and a new key in turns."""
    app, handled = FlowFabric(url), asyncio.Semaphore(0)

    @app.handler
    async def plain(key: int) -> int:
        handled.release()
        return key

    @app.handler(lock=lambda key: f"key/{key}")
    async def locked(key: int) -> int:
        handled.release()
        return key

    @app.handler(lock=lambda key: key)
    async def count(task: Task, key: str) -> int:
        await task.set_state(total := (await task.state(int) or 0) + 1)
        return total

    async with app:
        rates = [
            [await _drain(app, handler, keys, handled) for handler in (plain, locked)] for _ in range(ROUNDS)
        ]
        async with app.worker():
            for key, earlier in (("old", requests - SAMPLE // 2), ("new", 1)):
                for _ in range(earlier):
                    await _request(app, count, key)
            times = [[await _request(app, count, key) for key in ("new", "old")] for _ in range(SAMPLE)]
        assert await app.state("old") == requests + SAMPLE // 2
    plain_rate, locked_rate = map(median, zip(*rates, strict=True))
    early, late = map(median, zip(*times, strict=True))
    return [
        Figure(name=f"locked runs with {keys:,} keys", value=locked_rate, unit="1/s"),
        Figure(name="locked runs against plain runs", value=locked_rate / plain_rate, unit="x"),
        Figure(name=f"request {requests:,} to a key", value=late * 1_000, unit="ms"),
        Figure(name=f"request {requests:,} against request 10", value=late / early, unit="x", ceiling=1.2),
    ]


async def _drain(app: FlowFabric, handler: Handler[..., int], keys: int, handled: asyncio.Semaphore) -> float:
    runs = await app.submit_many(handler, list(range(keys)) * RUNS_PER_KEY)
    begun = time.perf_counter()
    async with app.worker(concurrency=CONCURRENCY):
        for _ in runs:
            await handled.acquire()
        seconds = time.perf_counter() - begun
    assert [await run.result() for run in runs[-keys:]] == list(range(keys))
    return len(runs) / seconds


async def _request(app: FlowFabric, handler: Handler[..., Any], key: str) -> float:
    begun = time.perf_counter()
    await (await app.submit(handler, key)).result()
    return time.perf_counter() - begun
