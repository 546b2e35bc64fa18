"""The function calls that a worker makes for a plain job and for a step.

The count hardly depends on the machine or its load, so it shows the price of a change that timings hide. It
is no substitute for them: moving work into one long function lowers the count and gains nothing. Each count
is made in a new process on SQLite and asyncio's own loop, so earlier benchmarks and options do not change it.
"""

import asyncio
import cProfile
import json
import pstats
import sys
from pathlib import Path

from bench.scene import CONCURRENCY, Figure, fresh_sqlite
from flowfabric import FlowFabric, Task

JOBS, STEPS = 2_000, 10
CEILINGS = {"plain job": 520, "step": 400}


async def measure(url: str, *, jobs: int = JOBS) -> list[Figure]:
    """Count the calls in a new process."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "bench.calls",
        str(jobs),
        cwd=Path(__file__).parents[1],
        stdout=asyncio.subprocess.PIPE,
    )
    counts = json.loads((await process.communicate())[0])
    return [
        Figure(
            name=f"function calls for a {name}",
            value=count,
            unit="",
            ceiling=ceiling,
        )
        for (name, ceiling), count in zip(CEILINGS.items(), counts, strict=True)
    ]


async def _echo(number: int) -> int:
    return number


async def _calls_per_run(runs: int, steps: int) -> float:
    """Drain a queue that was filled before, and return the calls from the worker's start to its last run."""
    has_ended, left = asyncio.Event(), runs
    with fresh_sqlite() as url:
        app = FlowFabric(url)

        @app.handler
        async def job(task: Task, text: str) -> str:
            nonlocal left
            for number in range(steps):
                await task.step("echo", _echo, number)
            left -= 1
            if not left:
                has_ended.set()
            return "r" * 200

        async with app:
            await app.submit_many(job, ["x" * 4_000] * runs)
            worker = app.worker(concurrency=CONCURRENCY)
            with cProfile.Profile() as profile:
                working = asyncio.create_task(worker.run())
                await has_ended.wait()
            worker.stop()
            await working
    return pstats.Stats(profile).total_calls / runs


if __name__ == "__main__":
    count = int(sys.argv[1])
    per_job = asyncio.run(_calls_per_run(count, 0))
    per_step = (asyncio.run(_calls_per_run(count // STEPS, STEPS)) - per_job) / STEPS
    print(json.dumps([per_job, per_step]))
