"""A step's timeout keeps running while its function waits."""

import asyncio
import time
from datetime import timedelta

import pytest

from flowfabric import RunFailed, SyncTask, Task

HOUR = timedelta(hours=1)


async def poll(task):
    for _ in range(10):
        await task.sleep(HOUR / 4)


WAITS = {
    "signal": lambda task: task.wait_for_signal("paid"),
    "sleep": lambda task: task.sleep(2 * HOUR),
    "child": lambda task: task.call("slow"),
    "member": lambda task: task.gather(task.wait_for_signal("paid"), task.sleep(2 * HOUR)),
    "inner step": lambda task: task.step("inner", poll, task),
    "several waits": poll,
}


@pytest.mark.parametrize("retries", [0, 1])
@pytest.mark.parametrize("wait", WAITS)
async def test_each_try_of_a_waiting_step_times_out(ff, sim, wait, retries):
    @ff.handler
    async def slow(task: Task):
        await task.wait_for_signal("never")

    @ff.handler
    async def order(task: Task):
        async def work():
            await WAITS[wait](task)
            await task.wait_for_signal("never")

        with pytest.raises(TimeoutError, match="its timeout of 3600 s"):
            await task.with_options(timeout=HOUR, retries=retries, backoff=0).step("work", work)
        await task.step("after", int)

    began, run = sim.now, await ff.submit(order)
    await run.result()
    assert abs(sim.now - began - (1 + retries) * HOUR) < HOUR / 10
    assert not await ff.runs(kind="slow", state="suspended").count()


async def test_a_sync_step_times_out_too(ff, sim):
    @ff.handler
    def order(task: SyncTask):
        with pytest.raises(TimeoutError, match="its timeout"):
            task.with_options(timeout=HOUR).step("work", lambda: task.wait_for_signal("paid"))

    await (await ff.submit(order)).result()


@pytest.mark.slow
async def test_a_simulation_waits_for_the_code_after_a_timed_out_wait(ff, sim):
    @ff.handler
    def order(task: SyncTask):
        with pytest.raises(TimeoutError, match="its timeout"):
            task.with_options(timeout=HOUR).step("work", lambda: task.wait_for_signal("paid"))
        time.sleep(0.2)

    await (await ff.submit(order)).result()


async def test_a_wait_that_ended_in_time_counts_although_the_worker_is_late(ff, sim):
    @ff.handler
    async def order(task: Task):
        async def work():
            await task.sleep(HOUR / 2)
            return "done"

        return await task.with_options(timeout=HOUR).step("work", work)

    run = await ff.submit(order)
    await sim.settle()
    await sim.outage(2 * HOUR)
    assert await run.result() == "done"


async def test_a_lambda_that_needs_the_event_loop_is_told_why_it_has_none(ff, sim):
    @ff.handler
    async def order(task: Task):
        await task.with_options(timeout=HOUR).step("work", lambda: asyncio.get_running_loop().time())

    with pytest.raises(RunFailed, match="async def"):
        await (await ff.submit(order)).result()


@pytest.mark.parametrize("is_busy", [False, True])
async def test_the_cleanup_of_a_try_that_has_timed_out_may_wait(ff, sim, did, is_busy):
    @ff.handler
    async def release(task: Task):
        await task.step("release", did.append, "released")

    @ff.handler(version=1)
    async def order(task: Task):
        async def work():
            try:
                await (asyncio.sleep(60) if is_busy else task.wait_for_signal("paid"))
            finally:
                await task.call(release)

        with pytest.raises(TimeoutError):
            await task.with_options(timeout=0.05 if is_busy else HOUR).step("work", work)

    await (await ff.submit(order)).result(timeout=10)
    assert did == ["released"]


async def test_a_signal_that_came_in_time_counts_although_the_worker_is_late(ff, sim):
    @ff.handler
    async def order(task: Task):
        async def work():
            await task.sleep(HOUR / 2)
            return (await task.wait_for_signal("paid")).payload

        return await task.with_options(timeout=HOUR).step("work", work)

    run = await ff.submit(order)
    await sim.settle()
    await run.signal("paid", 7)
    await sim.outage(2 * HOUR)
    assert await run.result() == 7
