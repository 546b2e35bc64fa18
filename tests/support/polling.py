"""Waiting in real time for a condition that another task, thread or process brings about."""

import asyncio
import inspect
import time

PATIENCE_S = 60


async def until(condition, *, timeout_s=PATIENCE_S):
    """Return the first true value of a plain or async function, or raise ``TimeoutError``."""
    pauses = _pauses()
    async with asyncio.timeout(timeout_s):
        while True:
            value = condition()
            if inspect.iscoroutine(value):
                value = await value
            if value:
                return value
            await asyncio.sleep(next(pauses))


def block_until(condition, otherwise="the condition did not hold in time", *, timeout_s=PATIENCE_S):
    """Return the first true value of a function, or fail an assertion with the text ``otherwise``."""
    pauses, deadline = _pauses(), time.monotonic() + timeout_s
    while not (value := condition()):
        assert time.monotonic() < deadline, otherwise
        time.sleep(next(pauses))
    return value


def _pauses():
    pause_s = 0.002
    while True:
        yield pause_s
        pause_s = min(1.2 * pause_s, 0.02)
