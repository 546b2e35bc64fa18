"""The systems that the benchmarks drive in other processes, a module each.

The modules of this folder run plain jobs, and those of ``workflows`` run durable workflows. A module has a
class ``System(url)`` whose docstring names its settings. For plain jobs it has the coroutines ``prepare()``,
``submit(payloads)`` and ``work()``, and ``suspend()`` and ``signal(payload)`` if it can wait for signals.
Only FlowFabric's own modules import FlowFabric: the peers live in an environment of their own.
"""

import os
import time

from bench.systems.marks import mark

HANDLERS = 20
"""The number of jobs that each worker of every system may have in flight."""
RESULT = "r" * 200


def payload() -> str:
    """Return 4 KiB that begin with the time."""
    return f"{time.monotonic():<32}{os.urandom(2_032).hex()}"


def handle(text: str) -> str:
    """Run a plain job: mark it with the time at which its payload was made."""
    mark("job", float(text[:32]))
    return RESULT
