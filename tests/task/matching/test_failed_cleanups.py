"""A retry never takes a failed attempt's cleanup record for another call, and is not held back by it."""

import asyncio
import itertools
from contextlib import asynccontextmanager, contextmanager

import pytest

from flowfabric import SyncTask, Task
from flowfabric.task.base import runtime_of
from flowfabric.task.leases.lease import Stop

pytestmark = pytest.mark.usefixtures("is_format_4")


async def close(task, did, service):
    await task.step("sign out", did.append, service)


SIGN_OUT = {
    "branch": lambda ff, task, did, service: asyncio.shield(close(task, did, service)),
    "member": lambda ff, task, did, service: task.gather(close(task, did, service)),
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


@pytest.mark.exhaustive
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


@pytest.mark.central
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


async def test_each_branch_closes_its_own_session_although_their_arguments_are_equal(ff, sim, did):
    balance = failing(1)

    @ff.handler(retries=1)
    async def reconcile(task: Task):
        async def first():
            await task.sleep(60)
            await asyncio.shield(sign_out("first"))

        async def sign_out(service):
            await task.step("sign out", lambda _: did.append(service), "now")

        async def work(is_first):
            if is_first:
                return await first()
            try:
                return await task.step("balance", balance)
            finally:
                await asyncio.shield(sign_out("second"))

        await asyncio.gather(work(is_first=True), work(is_first=False))

    await (await ff.submit(reconcile)).result()
    assert did == ["second", "first"]


@pytest.mark.slow
@pytest.mark.parametrize("how", SIGN_OUT)
async def test_a_cleanup_after_the_same_failure_runs_once_although_its_arguments_change(ff, sim, did, how):
    numbers = itertools.count()

    def ship():
        raise ConnectionError(f"request {next(numbers)}")

    @ff.handler
    async def sign_out(service: str):
        did.append(service)

    @ff.handler(retries=2)
    async def order(task: Task):
        await task.step("charge", int)
        try:
            await task.step("ship", ship)
        except ConnectionError as error:
            await SIGN_OUT[how](ff, task, did, str(error))
            await task.sleep(60)
            raise

    await (await ff.submit(order)).wait()
    await sim.settle()
    assert did == ["request 0"]


async def test_the_same_failure_after_more_progress_undoes_that_progress_too(ff, sim, did):
    @ff.handler(retries=1)
    async def trip(task: Task):
        booked = []
        try:
            for part in ("flight", "hotel") if did else ("flight",):
                await task.step(part, int)
                booked.append(part)
            await task.step("pay", failing(1))
        finally:
            for part in reversed(booked):
                await task.step("release", did.append, part)

    await (await ff.submit(trip)).wait()
    assert did == ["flight", "hotel"]


async def test_a_retry_after_the_attempts_timeout_closes_each_session_once(ff, sim, did):
    @ff.handler(retries=1)
    async def reconcile(task: Task):
        async def balance():
            if not did:
                runtime_of(task).leased.lease.stop(Stop.ATTEMPT_TIMEOUT)
                await asyncio.Future()

        try:
            await task.step("balance", balance)
            await close(task, did, "shop")
        finally:
            await close(task, did, "bank")

    run = await ff.submit(reconcile)
    await sim.advance(600)
    assert (did, await run.state()) == (["bank", "shop"], "completed")
