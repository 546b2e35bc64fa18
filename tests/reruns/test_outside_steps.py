"""Caches, limiters, shared semaphores and background tasks outside steps do not disturb a re-run."""

import asyncio
import inspect
import threading
import time

import anyio
import pytest

from flowfabric import SyncTask, Task
from flowfabric.reruns.calls import REPEATS_MAX
from flowfabric.reruns.ordering.permits import advance_permit
from tests.worker.reruns import HOUR, app_of, begin
from tests.worker.stage import working

SOON = 20
"""Seconds. It is less than a re-run waits for a missing call."""


async def tick():
    while True:
        await asyncio.sleep(5)


async def test_a_task_that_only_a_cache_miss_starts_renames_no_branch(ff, sim, did):
    cache = {}

    async def _load():
        return 1

    async def _ship(task, item):
        await task.step("ship", did.append, item)

    @ff.handler
    async def order(task: Task):
        if not cache:
            cache["rates"] = await asyncio.create_task(_load())
        await asyncio.gather(_ship(task, "lamp"), _ship(task, "desk"))
        await task.sleep(HOUR)

    await (await ff.submit(order)).result(timeout=SOON)
    assert did == ["lamp", "desk"]


class Limiter:
    """Lets one task pass in each period, by the clock, as the rate limiters of libraries do."""

    def __init__(self, period_s):
        self.waiting, self.next_at, self.period_s = [], 0.0, period_s

    async def acquire(self):
        self.waiting.append(future := asyncio.get_running_loop().create_future())
        if len(self.waiting) == 1:
            self.wake()
        await future

    def wake(self):
        if time.monotonic() >= self.next_at:
            self.next_at = time.monotonic() + self.period_s
            self.waiting.pop(0).set_result(None)
        if self.waiting:
            asyncio.get_running_loop().call_later(self.next_at - time.monotonic(), self.wake)

    wake.__module__ = "limiters"


@pytest.mark.slow
@pytest.mark.parametrize("later_period_s", [0.01, 0.003, 0.04])
async def test_the_timers_of_a_rate_limiter_may_differ(ff, sim, did, later_period_s):
    @ff.handler
    async def crawl(task: Task):
        async def fetch(page):
            await limiter.acquire()
            await task.step("fetch", did.append, page)

        limiter = Limiter(later_period_s if did else 0.01)
        await asyncio.gather(*map(fetch, range(5)))
        await task.sleep(HOUR)

    await (await ff.submit(crawl)).result(timeout=SOON)
    assert did == list(range(5))


@pytest.mark.parametrize("kind", [asyncio.Semaphore, asyncio.BoundedSemaphore])
async def test_a_re_run_repeats_its_order_with_fewer_permits_than_it_had(ff, sim, kind):
    shared, orders = kind(3), []

    @ff.handler
    async def report(task: Task):
        async def part(number):
            async with shared:
                await task.step("call", asyncio.sleep, (2 - number) * 0.02)
            orders[-1].append(number)

        orders.append([])
        await asyncio.gather(*map(part, range(3)))
        await task.wait_for_signal("go")

    run = await ff.submit(report)
    await sim.settle()
    async with shared, shared:
        await run.signal("go")
        await run.result(timeout=SOON)
    assert orders[0] == orders[-1]
    assert (len(orders), shared._value, list(shared._waiters)) == (2, 3, [])


async def test_the_next_release_repays_an_advanced_permit():
    semaphore = asyncio.Semaphore(0)
    other, own = (asyncio.create_task(semaphore.acquire()) for _ in range(2))
    await asyncio.sleep(0)
    assert advance_permit(own)
    await own
    semaphore.release()
    await asyncio.sleep(0)
    assert not other.done()
    semaphore.release()
    await other
    assert semaphore.locked()


async def test_a_report_that_a_re_run_leaves_out_is_not_waited_for(ff, sim, did):
    @ff.handler
    async def convert(task: Task):
        ticker = asyncio.create_task(tick())
        try:
            for page in range(3):
                if page not in did:
                    await task.progress(page)
                await task.step("page", did.append, page)
        finally:
            ticker.cancel()
        await task.sleep(HOUR)

    await (await ff.submit(convert)).result(timeout=SOON)
    assert did == [0, 1, 2]


async def test_a_step_that_a_deployment_has_removed_is_not_waited_for(sim, did):
    def order_with(*names):
        async def order(task: Task):
            ticker = asyncio.create_task(tick())
            try:
                for name in names:
                    await task.step(name, did.append, name)
            finally:
                ticker.cancel()
            await task.sleep(HOUR)

        return app_of(order, strict=False)

    run = await begin(sim, order_with("one", "two", "three"))
    await sim.deploy(order_with("one", "three"))
    await run.result(timeout=SOON)
    assert did == ["one", "two", "three"]


async def test_a_generator_that_is_closed_beside_the_next_step(ff, sim, did):
    @ff.handler(version=1)
    async def search(task: Task):
        async def pages():
            try:
                while True:
                    yield await task.step("page", int)
            finally:
                await task.step("close", did.append, "close")

        async for _ in pages():
            break
        await task.step("use", asyncio.sleep, 0.02)
        await task.sleep(HOUR)

    await (await ff.submit(search)).result(timeout=SOON)
    assert did == ["close"]


@pytest.mark.slow
async def test_the_clock_reads_the_same_after_many_frames(ff, sim, did):
    @ff.handler
    async def export(task: Task):
        for _ in range(REPEATS_MAX):
            await task.emit("row", "")
        did.append(await task.now())
        await task.sleep(HOUR)

    await (await ff.submit(export)).result()
    assert did == [did[0]] * 2


async def test_a_task_that_outlives_its_run_can_submit_and_wait(ff, sim, did):
    outbox, senders = asyncio.Queue(), []

    @ff.handler
    async def mail(to: str) -> str:
        return to

    async def send_all():
        while to := await outbox.get():
            did.append(await (await ff.submit(mail, to)).result())

    @ff.handler
    async def signup(task: Task):
        senders.append(asyncio.create_task(send_all()))
        await task.wait_for_signal("never")

    await ff.submit(signup)
    await sim.settle()
    for to in ("ada", "bob", ""):
        outbox.put_nowait(to)
    await senders[0]
    assert did == ["ada", "bob"]


async def test_such_a_task_and_its_successor_in_the_retry_submit_once(ff, sim, did):
    may_submit, submitting = asyncio.Event(), []

    @ff.handler
    async def mail():
        did.append("mail")

    async def submit():
        await may_submit.wait()
        await ff.submit(mail)

    @ff.handler(retries=1)
    async def signup(task: Task):
        submitting.append(asyncio.create_task(submit()))
        if len(submitting) == 1:
            raise ConnectionError
        may_submit.set()
        await submitting[1]

    await (await ff.submit(signup)).result()
    await submitting[0]
    await sim.settle()
    assert did == ["mail"]


async def at_a_stream(ff, task):
    async def produce():
        async with send:
            for number in range(3):
                await send.send(await task.call("child", number))

    send, receive = anyio.create_memory_object_stream()
    async with receive, anyio.create_task_group() as group:
        group.start_soon(produce)
        return [number async for number in receive]


async def at_a_semaphore_in_a_step(ff, task):
    async def one(limit, number):
        async with limit:
            return await (await ff.submit("child", number)).result()

    async def fan_out():
        limit = asyncio.Semaphore(1)
        return await asyncio.gather(*(one(limit, number) for number in range(3)))

    return await task.step("fan out", fan_out)


@pytest.mark.parametrize("body", [at_a_stream, at_a_semaphore_in_a_step, threading.Lock, threading.Semaphore])
async def test_a_parent_that_only_waits_lends_its_slot_to_its_children(app, body):
    @app.handler
    async def child(number: int) -> int:
        return number

    async def parent(task: Task):
        return await body(app, task)

    def plain_parent(task: SyncTask):
        def one(number):
            with limit:
                return task.call(child, number)

        limit = body()
        return task.gather(*(lambda number=number: one(number) for number in range(3)))

    handler = app.handler(parent if inspect.iscoroutinefunction(body) else plain_parent)
    async with working(app, concurrency=1):
        assert await (await app.submit(handler)).result(timeout=SOON) == [0, 1, 2]
