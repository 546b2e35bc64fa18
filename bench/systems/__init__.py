"""The systems that ``bench.peers`` compares, a module each.

A module has a class ``System(url)`` whose docstring names its settings, with the coroutines ``prepare()``,
``submit(payloads)`` and ``work()``. One that can wait for signals has ``suspend()`` and ``signal(payload)``.
Nothing here imports FlowFabric but its own module: the peers live in an environment of their own.
"""

import os
import struct
import sys
import time
from functools import cache

HANDLERS = 16
RESULT = "r" * 200
SAMPLE = struct.Struct("dd")
"""When a payload was made, and when its handler began, by the machine's monotonic clock."""


def payload() -> str:
    """4 KiB that begin with the time."""
    return f"{time.monotonic():<32}{os.urandom(2_032).hex()}"


def handle(text: str) -> str:
    """What the handler of every system does."""
    os.write(_samples(), SAMPLE.pack(float(text[:32]), time.monotonic()))
    return RESULT


@cache
def _samples() -> int:
    return os.open(sys.argv[-1], os.O_WRONLY | os.O_APPEND)
