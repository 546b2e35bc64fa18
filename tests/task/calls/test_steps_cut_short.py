"""A step is not recorded if its inner calls were refused, after a sibling's failure or in a hand-over."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import anyio
import pytest

from flowfabric import SyncTask, Task
from tests.support.polling import until
from tests.support.simulations import also_served
from tests.task.matching.failing_steps import failing


async def in_task_group(work):
    async with asyncio.TaskGroup() as group:
        for number in range(2):
            group.create_task(work(number))


async def in_anyio_group(work):
    async with anyio.create_task_group() as group:
        for number in range(2):
            group.start_soon(work, number)


async def in_gather(work):
    await asyncio.gather(work(0), work(1), return_exceptions=True)


def order_with(ff, did, run_all, summarise):
    """Declare a handler whose step imports two items, while a sibling step fails once."""
    charge, first_tries = failing(1), iter([True])

    @ff.handler(retries=1)
    async def order(task: Task):
        has_begun, has_failed = asyncio.Event(), asyncio.Event()

        async def fetch():
            has_begun.set()
            await has_failed.wait()
            await asyncio.sleep(0.02)  # The group notices the failure.

        async def fail():
            if next(first_tries, False):
                await has_begun.wait()
            has_failed.set()
            charge()

        async def import_all():
            stored = []

            async def one(number):
                await task.step(f"fetch {number}", fetch)
                await task.step(f"store {number}", did.append, number)
                stored.append(number)

            await run_all(one)
            return summarise(stored)

        return (await task.gather(task.step("import", import_all), task.step("charge", fail)))[0]

    return order


@pytest.mark.parametrize("run_all", [in_task_group, in_anyio_group, in_gather])
@pytest.mark.parametrize(("summarise", "result"), [(sorted, [0, 1]), (max, 1)], ids=["returns", "raises"])
async def test_the_retry_finishes_a_step_whose_tasks_were_stopped(
    ff, sim, did, *, run_all, summarise, result
):
    assert await (await ff.submit(order_with(ff, did, run_all, summarise))).result() == result
    assert sorted(did) == [0, 1]


@also_served
async def test_no_store_keeps_the_partial_result(ff, sim, did):
    assert await (await ff.submit(order_with(ff, did, in_task_group, sorted))).result() == [0, 1]


async def test_a_step_whose_own_race_has_a_loser_is_recorded(ff, sim, did):
    @ff.handler
    async def order(task: Task):
        async def loser():
            while True:
                await task.step("poll", asyncio.sleep, 0.005)

        async def quote():
            did.append("quote")
            return await task.race(task.step("ask", asyncio.sleep, 0.02, "won"), loser())

        result = await task.step("quote", quote)
        await task.sleep(60)
        return result

    assert (await (await ff.submit(order)).result(), did) == ("won", ["quote"])


@pytest.mark.slow
async def test_a_step_that_cancels_an_inner_step_itself_is_recorded(ff, sim, did):
    reserve, has_begun = failing(1), asyncio.Event()

    async def fail():
        await has_begun.wait()
        reserve()

    async def look_up():
        has_begun.set()
        await asyncio.sleep(5)

    @ff.handler(retries=1)
    async def order(task: Task):
        async def charge():
            with suppress(TimeoutError):
                async with asyncio.timeout(0.1):
                    await task.step("look up", look_up)
            did.append("charge")

        await task.gather(task.step("charge", charge), task.step("reserve", fail))

    await (await ff.submit(order)).result()
    assert did == ["charge"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["in_pool", "in_task"])
async def test_the_next_worker_finishes_a_step_that_a_hand_over_has_cut_short(ff, did, kind, monkeypatch):
    monkeypatch.setattr("flowfabric.worker.worker.HAND_OVER_S", 60)
    begun, may_end = [], threading.Event()

    def fetch():
        begun.append(1)
        may_end.wait(60)

    @ff.handler(name="in_pool")
    def in_pool(task: SyncTask):
        def one(number):
            task.step(f"fetch {number}", fetch)
            task.step(f"store {number}", did.append, number)
            return number

        def import_all():
            with ThreadPoolExecutor(2) as pool:
                futures = [pool.submit(one, number) for number in range(2)]
            return [future.result() for future in futures if future.exception() is None]

        return task.step("import", import_all)

    @ff.handler(name="in_task")
    async def in_task(task: Task):
        async def one(number):
            await task.step(f"fetch {number}", asyncio.to_thread, fetch)
            await task.step(f"store {number}", did.append, number)
            return number

        async def import_all():
            outcomes = await asyncio.gather(one(0), one(1), return_exceptions=True)
            return [outcome for outcome in outcomes if isinstance(outcome, int)]

        importing = asyncio.create_task(task.step("import", import_all))
        try:
            await task.step("other", asyncio.to_thread, may_end.wait, 60)
        finally:
            numbers = await importing
        return numbers

    async with ff:
        worker = ff.worker(drain_timeout_s=0.05)
        running, run = asyncio.create_task(worker.run()), await ff.submit(kind)
        await until(lambda: len(begun) == 2)
        worker.stop()
        await until(lambda: worker.deadline.is_handing_over)
        await asyncio.sleep(0.15)  # The threads outlast the handler's cancellation.
        may_end.set()
        await running
        async with ff.worker():
            assert await run.result() == [0, 1]
    assert sorted(did) == [0, 1]
