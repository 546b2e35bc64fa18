"""Handlers that wait on their worker, because one of their branches is at a queue, an event or a future."""

import asyncio
import concurrent.futures
from contextlib import suppress
from datetime import timedelta
from functools import partial

import anyio
import pytest

from flowfabric import SignalTimeout, Task
from flowfabric.testing import Stuck
from flowfabric.testing.simulation import stalls
from tests.support.polling import until
from tests.support.simulations import START, on_each_store

pytestmark = pytest.mark.slow


def seconds_of(sim):
    return round((sim.now - START).total_seconds())


async def timeout_around_a_wait(task):
    with suppress(TimeoutError):
        async with asyncio.timeout(3_600):
            await task.wait_for_signal("bid")


async def wait_for_around_a_sleep(task):
    with suppress(TimeoutError):
        await asyncio.wait_for(task.sleep(10_000), 3_600)


async def timeout_of_a_signal(task):
    with suppress(SignalTimeout):
        await task.wait_for_signal("bid", timeout=3_600)


async def timeout_of_an_approval(task):
    with suppress(SignalTimeout):
        await task.wait_for_approval("ship", timeout=3_600)


async def sleep(task):
    await task.sleep(3_600)


async def timeout_inside_a_step(task):
    await task.step("collect", timeout_around_a_wait, task)


@pytest.mark.parametrize(
    "wait",
    [
        timeout_around_a_wait,
        wait_for_around_a_sleep,
        timeout_of_a_signal,
        timeout_of_an_approval,
        sleep,
        timeout_inside_a_step,
    ],
)
async def test_the_clock_jumps_to_the_end_of_a_wait_beside_an_event(ff, sim, wait):
    @ff.handler
    async def both(task: Task):
        over = asyncio.Event()

        async def first():
            await wait(task)
            over.set()

        await asyncio.gather(first(), over.wait())

    await (await ff.submit(both)).result(20)
    assert seconds_of(sim) == 3_600


@on_each_store
@pytest.mark.parametrize("is_in_body", [False, True])
async def test_a_timeout_at_a_queue_fires_each_time_that_it_is_due(ff, sim, is_in_body):
    fired = []

    @ff.handler
    async def batch(task: Task):
        queue = asyncio.Queue()

        async def produce():
            await task.sleep(2_700)
            queue.put_nowait(None)

        async def consume():
            while True:
                try:
                    return await asyncio.wait_for(queue.get(), 600)
                except TimeoutError:
                    await asyncio.sleep(0.005)
                    fired.append(seconds_of(sim))

        producing = asyncio.create_task(produce())
        await (consume() if is_in_body else asyncio.gather(consume(), producing))

    run = await ff.submit(batch)
    await sim.advance(1_000)
    assert fired == [600]
    await run.result(20)
    assert (fired, seconds_of(sim)) == ([600, 1_200, 1_800, 2_400], 2_700)


async def test_a_timeout_counts_the_time_before_its_deadline_is_recorded(ff, sim):
    @ff.handler
    async def patient(task: Task):
        over = asyncio.Event()

        async def watch():
            with suppress(TimeoutError):
                async with asyncio.timeout(1_000):
                    await over.wait()
                    await task.wait_for_signal("never")

        async def release():
            await task.sleep(400)
            over.set()

        await asyncio.gather(watch(), release())

    await (await ff.submit(patient)).result(20)
    assert seconds_of(sim) == 1_000


@pytest.mark.parametrize("crashes", [False, True])
async def test_a_step_that_joins_a_queue_ends_although_its_workers_sleep(ff, sim, crashes):
    @ff.handler
    async def pool(task: Task):
        queue, done = asyncio.Queue(1), []

        async def work():
            while True:
                item = await queue.get()
                await task.sleep(3_600)
                done.append(await task.step("work", int, item))
                queue.task_done()

        async def block():
            async with asyncio.TaskGroup() as group:
                workers = [group.create_task(work()) for _ in range(2)]
                for item in range(3):
                    await queue.put(item)
                await queue.join()
                for worker in workers:
                    worker.cancel()
            return sorted(done)

        return await task.step("block", block)

    run = await ff.submit(pool)
    if crashes:
        await sim.advance(5_000)
        await sim.crash()
    assert await run.result(20) == [0, 1, 2]
    assert seconds_of(sim) == 7_200


async def test_the_clock_jumps_beside_a_branch_at_an_anyio_stream(ff, sim):
    @ff.handler
    async def relay(task: Task):
        send, receive = anyio.create_memory_object_stream(0)

        async def produce():
            with send:
                for item in range(2):
                    await task.sleep(3_600)
                    await send.send(item)

        with receive:
            async with anyio.create_task_group() as group:
                group.start_soon(produce)
                return [item async for item in receive]

    assert await (await ff.submit(relay)).result(20) == [0, 1]
    assert seconds_of(sim) == 7_200


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(stalls, "STALL_S", 0.05)


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("timeout", [None, 7_200])
async def test_a_bare_future_beside_a_sleep_is_named(ff, sim, timeout):
    @ff.handler
    async def both(task: Task):
        ready = asyncio.get_running_loop().create_future()

        async def resolve():
            await task.sleep(timedelta(hours=1))
            ready.set_result(None)

        async def use():
            await asyncio.wait_for(ready, timeout)

        await asyncio.gather(resolve(), use())

    run = await ff.submit(both)
    for wait in (sim.settle, run.result):
        with pytest.raises(Stuck, match=r"both .* awaits a future at .*test_staying\.py:\d+"):
            await wait()


@pytest.mark.usefixtures("impatient")
async def test_other_slow_work_beside_a_sleep_is_waited_for_and_logged(ff, sim, caplog):
    reader = asyncio.StreamReader()

    @ff.handler
    async def both(task: Task):
        async def read():
            return await reader.read()

        return (await asyncio.gather(task.sleep(60), task.step("read", read)))[1]

    result = asyncio.create_task((await ff.submit(both)).result())
    await until(lambda: "test_staying.py" in caplog.text)
    reader.feed_data(b"late")
    reader.feed_eof()
    assert await result == b"late"


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("wrap", [asyncio.gather, partial(asyncio.wait_for, timeout=7_200)])
async def test_a_future_that_a_pool_resolves_is_waited_for(ff, sim, caplog, wrap):
    computing = concurrent.futures.Future()

    @ff.handler
    async def both(task: Task):
        async def use():
            await wrap(asyncio.wrap_future(computing))

        await asyncio.gather(task.sleep(60), use())

    ended = asyncio.create_task((await ff.submit(both)).result())
    await until(lambda: "test_staying.py" in caplog.text)
    computing.set_result(None)
    await ended
    assert seconds_of(sim) == 60


@pytest.mark.usefixtures("impatient")
async def test_a_future_that_a_task_outside_the_handler_resolves_is_waited_for(ff, sim, caplog):
    answer = asyncio.get_running_loop().create_future()

    async def serve():
        await until(lambda: "test_staying.py" in caplog.text)
        answer.set_result("late")

    @ff.handler
    async def both(task: Task):
        async def ask():
            return await answer

        return (await asyncio.gather(task.sleep(60), ask()))[1]

    serving = asyncio.create_task(serve())
    assert await (await ff.submit(both)).result() == "late"
    await serving
