"""A retry never takes a failed attempt's cleanup record for another call, and is not held back by it."""

import asyncio
import itertools
from contextlib import asynccontextmanager, contextmanager

import pytest

from flowfabric import SyncTask, Task

SIGN_OUT = {
    "step": lambda ff, task, did, service: task.step("sign out", did.append, service),
    "lambda": lambda ff, task, did, service: task.step("sign out", lambda: did.append(service)),
    "step in a task": lambda ff, task, did, service: asyncio.shield(
        task.step("sign out", did.append, service)
    ),
    "child": lambda ff, task, did, service: task.call("sign_out", service),
    "submission": lambda ff, task, did, service: ff.submit("sign_out", service),
}


def failing(times):
    outages = itertools.repeat(True, times)

    def balance():
        if next(outages, False):
            raise ConnectionError

    return balance


@pytest.mark.parametrize("version", [None, 1])
@pytest.mark.parametrize("raiser", ["step", "handler"])
@pytest.mark.parametrize("how", SIGN_OUT)
async def test_a_retry_closes_each_session_once(ff, sim, did, *, how, raiser, version):
    balance, book = failing(2), failing(1)

    @ff.handler
    async def sign_out(service: str):
        did.append(service)

    @ff.handler(retries=3, version=version)
    async def reconcile(task: Task):
        @asynccontextmanager
        async def session(service):
            try:
                yield
            finally:
                await SIGN_OUT[how](ff, task, did, service)

        async with session("bank"):
            await task.step("balance", balance) if raiser == "step" else balance()
            async with session("shop"):
                await task.step("book", book)
        await task.sleep(60)

    await (await ff.submit(reconcile)).result()
    await sim.settle()
    assert did == ["bank", "shop"]


async def test_a_sync_handler_closes_each_session_once(ff, sim, did):
    balance = failing(1)

    @ff.handler(retries=1)
    def reconcile(task: SyncTask):
        @contextmanager
        def session(service):
            try:
                yield
            finally:
                task.step("sign out", did.append, service)

        with session("bank"):
            task.step("balance", balance)
            with session("shop"):
                pass
        task.sleep(60)

    await (await ff.submit(reconcile)).result()
    assert did == ["bank", "shop"]


async def test_the_next_try_of_a_step_closes_each_session_once(ff, sim, did):
    balance = failing(1)

    @ff.handler
    async def reconcile(task: Task):
        async def work():
            try:
                await task.step("balance", balance)
                await task.step("sign out", did.append, "shop")
            finally:
                await task.step("sign out", did.append, "bank")

        await task.with_options(retries=1).step("work", work)

    await (await ff.submit(reconcile)).result()
    assert did == ["bank", "shop"]


async def test_equal_cleanups_in_a_loop_keep_their_results(ff, sim):
    numbers, last = itertools.count(), failing(1)

    @ff.handler(retries=1)
    async def batch(task: Task):
        released = []
        for work in (int, int, last, int):
            try:
                await task.step("work", work)
            finally:
                released.append(await task.step("release", next, numbers))
        await task.sleep(60)
        return released

    assert await (await ff.submit(batch)).result() == [0, 1, 2, 3]


async def test_a_fallback_after_a_handled_failure_keeps_its_record(ff, sim, did):
    later = failing(1)

    @ff.handler(retries=1)
    async def order(task: Task):
        try:
            await task.step("card", failing(1))
        except ConnectionError:
            await task.step("invoice", did.append, task.attempt)
        await task.step("ship", later)

    await (await ff.submit(order)).result()
    assert len(did) == 1


async def test_a_rollback_gets_past_a_cleanup_whose_arguments_change(ff, sim, did):
    times = itertools.count()

    @ff.handler
    async def order(task: Task):
        try:
            await task.step("ship", failing(1))
        finally:
            await task.step("hold", int, next(times))
            await task.on_rollback("release", did.append, "released")

    await ff.submit(order)
    await sim.advance(60)
    assert did == ["released"]
