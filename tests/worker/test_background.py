"""A worker that runs for the length of an ``async with`` block."""

import asyncio
from contextlib import suppress

import pytest

from flowfabric import FlowFabric


def app_that_takes(seconds):
    ff, started = FlowFabric("memory://"), asyncio.Event()

    @ff.handler
    async def work():
        started.set()
        await asyncio.sleep(seconds)

    return ff, started


@pytest.mark.slow
async def test_the_end_of_the_block_lets_running_handlers_finish():
    ff, started = app_that_takes(0.02)
    async with ff:
        async with ff.worker():
            run = await ff.submit("work")
            await started.wait()
        assert await run.state() == "completed"


async def test_an_exception_in_the_block_gives_running_work_back_at_once():
    ff, started = app_that_takes(10)
    async with ff:
        with suppress(LookupError):
            async with ff.worker():
                run = await ff.submit("work")
                await started.wait()
                raise LookupError
        assert await run.state() == "waiting"
