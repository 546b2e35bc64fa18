"""``python -m bench.systems NAME URL SAMPLES``: one process of a system, driven by its standard input."""

import asyncio
import os
import random
import sys
from importlib import import_module

import uvloop

from bench.systems import payload

SUBMITTED_AT_ONCE = 250


async def main(name: str, url: str) -> None:
    system = import_module(f"bench.systems.{name}").System(url)
    print(system.__doc__, flush=True)
    async with asyncio.TaskGroup() as group:
        while line := await asyncio.to_thread(sys.stdin.readline):
            match line.split():
                case ["prepare"]:
                    await system.prepare()
                case ["fill", count]:
                    for left in range(int(count), 0, -SUBMITTED_AT_ONCE):
                        await system.submit([payload() for _ in range(min(left, SUBMITTED_AT_ONCE))])
                case ["work"]:
                    group.create_task(system.work())
                case ["submit"]:
                    await _let_workers_idle()
                    await system.submit([payload()])
                case ["signal"]:
                    await system.suspend()
                    await _let_workers_idle()
                    await system.signal(payload())
            print("done", flush=True)
        os._exit(0)  # some peers have threads that never end


async def _let_workers_idle() -> None:
    await asyncio.sleep(random.uniform(0.02, 0.04))  # not in step with anybody's polling


if __name__ == "__main__":
    uvloop.run(main(*sys.argv[1:3]))
