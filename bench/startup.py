"""The processor time of short programs, from start to exit, against that of Python with asyncio.

They take turns, and the quickest run of each counts: noise only ever adds.
"""

import asyncio
import os
import sys

from bench.scene import Figure

RUNS = 9
SUBMIT = """
import asyncio
from flowfabric import FlowFabric

async def main():
    async with FlowFabric() as ff:
        await ff.submit("echo")

asyncio.run(main())
"""
PROGRAMS = {
    "import asyncio": ("-c", "import asyncio"),
    "import flowfabric": ("-c", "import flowfabric"),
    "flowfabric --help": ("-m", "flowfabric", "--help"),
    "from flowfabric import FlowFabric": ("-c", "from flowfabric import FlowFabric"),
    "a script that submits once": ("-c", SUBMIT),
    "flowfabric submit": ("-m", "flowfabric", "submit", "echo"),
}
"""Python's arguments for each program."""


async def measure(url: str) -> list[Figure]:
    """Run each program some times, with compiled modules as an installation has them."""
    environment = {**os.environ, "FF_URL": url, "PYTHONDONTWRITEBYTECODE": ""}
    times: dict[str, list[float]] = {name: [] for name in PROGRAMS}
    for _ in range(RUNS):
        for name, arguments in PROGRAMS.items():
            before = _children_ms()
            process = await asyncio.create_subprocess_exec(
                sys.executable, *arguments, env=environment, stdout=asyncio.subprocess.DEVNULL
            )
            assert await process.wait() == 0, name
            times[name].append(_children_ms() - before)
    best = {name: min(runs) for name, runs in times.items()}
    return [
        Figure(name=name, value=ms / best["import asyncio"], unit="x", note=f"{ms:.0f} ms")
        for name, ms in best.items()
    ]


def _children_ms() -> float:
    import resource

    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return (usage.ru_utime + usage.ru_stime) * 1_000
