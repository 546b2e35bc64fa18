"""A handler leaves its worker when all that is left is to wait, and no earlier."""

import asyncio
import contextlib

import pytest

from flowfabric import Task
from flowfabric.reruns import activity


async def test_a_step_is_at_work_in_every_turn_of_the_loop_while_it_settles_a_reservation(ff, sim):
    @ff.handler
    async def work(task: Task):
        async def pay():
            async with task.reserve(tokens=1):
                await asyncio.sleep(0)
            is_paid.set()

        is_paid, seen = asyncio.Event(), set()
        paying = asyncio.create_task(task.step("pay", pay))
        await asyncio.sleep(0)
        while not is_paid.is_set():
            seen.add(
                task._runtime.run.has_busy_steps()
            )  # otherwise the wait of another branch would abandon it
            await asyncio.sleep(0)
        await paying
        return list(seen)

    assert await (await ff.submit(work)).result() == [True]


async def test_a_handler_that_is_slow_to_leave_has_not_lost_its_lease(ff, sim, caplog):
    @ff.handler
    async def work(task: Task):
        try:
            await task.sleep(60)
        finally:
            if not task.resumed:
                await sim._do_chores()

    await (await ff.submit(work)).result()
    assert "is stopped" not in caplog.text


async def ticks():
    while True:
        await asyncio.gather(asyncio.sleep(0.001))


@pytest.mark.parametrize("has_failed", [False, True])
@pytest.mark.parametrize("background", [ticks, lambda: asyncio.Event().wait(), asyncio.Future])
async def test_a_task_that_a_step_leaves_behind_goes_on_and_keeps_no_handler(
    ff, sim, monkeypatch, background, has_failed
):
    monkeypatch.setattr(activity, "GRACE_S", 0.0)
    left = []

    async def serve():
        await background()

    async def connect():
        left.append(asyncio.create_task(serve()))
        if has_failed:
            raise ConnectionError

    @ff.handler
    async def work(task: Task):
        with contextlib.suppress(ConnectionError):
            await task.step("connect", connect)
        await task.gather(task.wait_for_signal("go"), task.sleep(60))

    run = await ff.submit(work)
    async with asyncio.timeout(20):
        assert await sim.waits(run) == ["go"]
    assert await run.state() != "active"
    await run.signal("go")
    await run.result()
    [task] = left
    assert task.cancel()


async def test_cancelling_a_run_spares_the_tasks_of_its_finished_steps(ff, sim):
    left, is_at_work = [], asyncio.Event()

    @ff.handler
    async def work(task: Task):
        await task.step("connect", lambda: left.append(asyncio.create_task(ticks())))
        is_at_work.set()
        await task.step("query", asyncio.Event().wait)

    run = await ff.submit(work)
    await is_at_work.wait()
    await run.cancel()
    await sim.settle()
    assert left[0].cancel()


@pytest.mark.slow
async def test_a_retry_does_not_overtake_the_tasks_of_a_failed_step(ff, sim):
    seen = []

    async def slow():
        await asyncio.sleep(0.02)
        seen.append("slow")

    async def fail():
        seen.append("fail")
        raise ConnectionError

    @ff.handler(retries=1)
    async def work(task: Task):
        await task.step("both", lambda: asyncio.gather(slow(), fail()))

    await (await ff.submit(work)).wait()
    assert seen == ["fail", "slow"] * 2
