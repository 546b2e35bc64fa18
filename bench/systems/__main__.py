"""``python -m bench.systems MODULE URL MARKS``: one process of a system, driven by its standard input.

Each line is an order, a JSON list of a name and arguments, and gets one line of JSON as its reply. The
process ends with its standard input, so it cannot outlive the benchmark.
"""

import asyncio
import json
import os
import random
import sys
import threading
import traceback
from importlib import import_module
from typing import Any

import uvloop

from bench.systems import payload

SUBMITTED_AT_ONCE = 250


async def main(module: str, url: str) -> None:
    replies = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # a peer's own output must not be taken for a reply
    orders: asyncio.Queue[str] = asyncio.Queue()
    threading.Thread(target=_read_orders, args=(asyncio.get_running_loop(), orders)).start()
    try:
        system = import_module(f"bench.systems.{module}").System(url)
        print(json.dumps(system.__doc__), file=replies)
        async with asyncio.TaskGroup() as background:
            while True:
                reply = await _carry_out(system, json.loads(await orders.get()), background)
                print(json.dumps(reply), file=replies)
    except Exception:  # noqa: BLE001 - it is printed
        traceback.print_exc()
        os._exit(1)


def _read_orders(loop: asyncio.AbstractEventLoop, orders: asyncio.Queue[str]) -> None:
    for line in sys.stdin:
        loop.call_soon_threadsafe(orders.put_nowait, line)
    os._exit(0)  # some peers have threads that never end


async def _carry_out(system: Any, order: list[Any], background: asyncio.TaskGroup) -> Any:
    match order:
        case ["background", name, *arguments]:
            background.create_task(getattr(system, name)(*arguments))
        case ["fill", count]:
            for left in range(count, 0, -SUBMITTED_AT_ONCE):
                await system.submit([payload() for _ in range(min(left, SUBMITTED_AT_ONCE))])
        case ["submit"]:
            await _let_workers_idle()
            await system.submit([payload()])
        case ["signal"]:
            await system.suspend()
            await _let_workers_idle()
            await system.signal(payload())
        case [name, *arguments]:
            return await getattr(system, name)(*arguments)
    return None


async def _let_workers_idle() -> None:
    await asyncio.sleep(random.uniform(0.02, 0.04))  # not in step with any system's polling


if __name__ == "__main__":
    uvloop.run(main(*sys.argv[1:3]))
