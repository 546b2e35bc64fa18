"""Many workers on one store: of one app, routed by capabilities, and spread over several apps."""

import asyncio
import contextlib
import time

from bench.scene import PAYLOAD, Figure, make_app

ROUTED_WORKERS, ROUTED = 100, 1_000
APPS, JOBS = 5, 400


async def measure(url: str) -> list[Figure]:
    routed = Figure(
        name=f"{ROUTED_WORKERS} workers, routed", value=await _routed(url), unit="1/s", floor=1_500
    )
    few, many = await _drained(url, 20), await _drained(url, 200)
    note = f"{few:.2f} -> {many:.2f} s"
    return [
        routed,
        Figure(name=f"{JOBS} jobs, 200 workers against 20", value=many / few, unit="x", note=note),
    ]


async def _routed(url: str) -> float:
    app, _ = make_app(url)

    async def job(data: bytes) -> None:
        pass

    async def submit(names: list[str]) -> None:
        runs = [await app.submit(name, PAYLOAD) for name in names]
        await asyncio.gather(*(run.wait() for run in runs))

    names = [f"can-{number}" for number in range(ROUTED_WORKERS)]
    for name in names:
        app.handler(name=name, capabilities=[name])(job)
    async with app, contextlib.AsyncExitStack() as stack:
        for name in names:
            await stack.enter_async_context(app.worker(capabilities=[name]))
        await submit(names)
        begun = time.perf_counter()
        await asyncio.gather(*(submit(names[at:] + names[:at]) for at in range(0, len(names), 10)))
        return ROUTED / (time.perf_counter() - begun)


async def _drained(url: str, workers: int) -> float:
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(APPS):
            app = await stack.enter_async_context(make_app(url)[0])
            for _ in range(workers // APPS):
                await stack.enter_async_context(app.worker())
        await (await app.submit("echo", PAYLOAD)).wait()
        begun = time.perf_counter()
        for run in await app.submit_many("echo", [PAYLOAD] * JOBS):
            await run.wait()
        return time.perf_counter() - begun
