"""Large values: the memory that a worker needs to pass one through ``Offload``."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor

from bench.scene import Figure
from flowfabric import FlowFabric, Task
from flowfabric.codec import Offload

MIB = 1024 * 1024
SIZE = 100 * MIB


def _app(url: str, folder: str) -> FlowFabric:
    app = FlowFabric(url, codec=Offload(folder))

    @app.handler
    async def draw(task: Task, size: int) -> bytes:
        return await task.step("draw", os.urandom, size)

    @app.handler
    async def echo(data: bytes) -> bytes:
        return data

    return app


def _work(url: str, folder: str, execution_id: str) -> int:
    """Run a worker until the execution has ended, and return the peak memory of this process in bytes."""

    async def work() -> None:
        async with _app(url, folder) as app, app.worker():
            while await app.run(execution_id).state() not in ("completed", "failed"):
                await asyncio.sleep(0.05)

    asyncio.run(work())
    if sys.platform != "linux":
        import resource

        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    # On Linux, `ru_maxrss` includes the peak of the parent process.
    with open("/proc/self/status") as status:  # noqa: PTH123
        return next(int(line.split()[1]) * 1_024 for line in status if line.startswith("VmHWM"))


async def measure(url: str, *, size: int = SIZE) -> list[Figure]:
    """Pass a value from a step to the result, and from the input to the result, each in a new worker."""
    figures = []
    with tempfile.TemporaryDirectory() as folder:
        async with _app(url, folder) as app:
            for name, kind, value in (("a step's result", "draw", size), ("an input", "echo", bytes(size))):
                begun, run = time.perf_counter(), await app.submit(kind, value)
                with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
                    peak = await asyncio.wrap_future(pool.submit(_work, url, folder, run.execution_id))
                assert len(await run.result()) == size
                figures += [
                    Figure(
                        name=f"worker peak for {name} of {size // MIB} MiB",
                        value=peak / size,
                        unit="x",
                        ceiling=4,
                    ),
                    Figure(
                        name=f"from submission to result, for {name}",
                        value=time.perf_counter() - begun,
                        unit="s",
                    ),
                ]
    return figures
