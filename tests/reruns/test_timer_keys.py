"""A timeout's recorded deadline belongs to its own block."""

import asyncio
import math
import sys

import pytest

from flowfabric import Task


@pytest.mark.parametrize("seconds", [math.inf, sys.maxsize])
async def test_an_endless_timeout_around_a_wait_does_not_fire(ff, sim, seconds):
    @ff.handler
    async def order(task: Task):
        async with asyncio.timeout(seconds):
            await task.sleep(86_400)
        return "slept"

    assert await (await ff.submit(order)).result() == "slept"
