"""Many workers on one store: of one app, routed by capabilities, and of as many apps as there are workers."""

import asyncio
import contextlib
import time

from bench.scene import PAYLOAD, Figure, make_app

ROUTED_WORKERS, ROUTED = 100, 1_000
JOBS = 400


async def measure(url: str) -> list[Figure]:
    routed = Figure(name=f"{ROUTED_WORKERS} workers, routed", value=await _routed(url), unit="1/s")
    figures = [routed]
    for name, is_apart in (("of one app", False), ("with an app each", True)):
        few, many = [await _drained(url, workers, is_apart=is_apart) for workers in (20, 200)]
        note = f"{JOBS} jobs, {few:.2f} -> {many:.2f} s"
        figures.append(Figure(name=f"200 workers against 20, {name}", value=many / few, unit="x", note=note))
        if not url.startswith("sqlite"):
            break  # a server has too few connections for so many apps
    return figures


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


async def _drained(url: str, workers: int, *, is_apart: bool) -> float:
    async with contextlib.AsyncExitStack() as stack:
        for _ in range(workers if is_apart else 1):
            app = await stack.enter_async_context(make_app(url)[0])
            for _ in range(1 if is_apart else workers):
                await stack.enter_async_context(app.worker())
        await (await app.submit("echo", PAYLOAD)).wait()
        begun = time.perf_counter()
        for run in await app.submit_many("echo", [PAYLOAD] * JOBS):
            await run.wait()
        return time.perf_counter() - begun
