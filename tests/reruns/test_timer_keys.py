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


@pytest.mark.slow
async def test_a_timeout_after_one_around_a_finished_run_fires_in_time(ff, sim):
    @ff.handler
    async def job(task: Task, seconds: int):
        await task.sleep(seconds)

    @ff.handler
    async def collect(task: Task):
        runs, outcomes = [await ff.submit(job, 1), await ff.submit(job, 1_000)], []
        await task.sleep(60)
        for run in runs:
            try:
                async with asyncio.timeout(600):
                    await run.result()
                outcomes.append("result")
            except TimeoutError:
                outcomes.append("timeout")
        return outcomes

    assert await (await ff.submit(collect)).result() == ["result", "timeout"]


@pytest.mark.slow
async def test_a_timeout_does_not_take_the_deadline_of_a_later_one(ff, sim):
    @ff.handler
    async def job():
        return 1

    @ff.handler
    async def collect(task: Task):
        run = await ff.submit(job)
        await task.sleep(60)
        async with asyncio.timeout(86_400):
            await run.result()
            await asyncio.sleep(0.01)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(600):
                await task.wait_for_signal("paid", timeout=3_600)
        return await task.now()

    began = sim.now.timestamp() * 1_000
    assert await (await ff.submit(collect)).result() - began < 700_000
