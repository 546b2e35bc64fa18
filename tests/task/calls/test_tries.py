"""How the tries of a step are counted, recorded and ended."""

import asyncio
from contextlib import suppress

import pytest

from flowfabric import Fatal, Retry, Task, errors
from flowfabric.codec import Undecodable, Unencodable
from tests.worker.reruns import entries_of


@pytest.fixture
def fail(did):
    async def fail(error=OSError):
        did.append("try")
        raise error

    return fail


@pytest.mark.central
@pytest.mark.parametrize(
    "error",
    [ExceptionGroup("", [OSError(), Fatal()]), errors.BudgetExceeded(), Undecodable("x"), Unencodable("x")],
)
async def test_a_final_error_is_not_retried_even_if_it_is_listed(ff, sim, did, fail, error):
    @ff.handler
    async def job(task: Task):
        await task.with_options(retry_on=[Exception], backoff=0).step("call", fail, error)

    await ff.submit(job)
    await sim.settle()
    assert did == ["try"]


async def test_with_a_deadline_the_journal_keeps_the_first_19_failed_tries_and_the_latest(ff, sim, did, fail):
    @ff.handler
    async def job(task: Task):
        await task.with_options(retries=21, backoff=0, deadline=3_600).step("call", fail)

    run = await ff.submit(job)
    await run.wait()
    tries = [entry.failed_try for entry in await entries_of(sim, run) if entry.failed_try]
    assert [one.number for one in tries] == [*range(1, 20), 22]
    assert (len(did), tries[-1].omitted) == (22, 2)


async def test_the_delay_that_the_last_try_requests_does_not_delay_the_next_attempt(ff, sim, did, fail):
    @ff.handler(retries=1, backoff=1)
    async def job(task: Task):
        try:
            await task.with_options(retries=1, backoff=600).step("call", fail, Retry(after=600))
        except Retry:
            raise OSError from None

    await ff.submit(job)
    await sim.advance(700)
    assert len(did) == 3


async def test_an_error_after_a_try_that_timed_out_does_not_count_as_a_timeout(ff, sim, did):
    @ff.handler
    async def job(task: Task):
        async def call():
            if (sim.now - began).total_seconds() < 90:
                await task.wait_for_signal("never")
            did.append("try")
            raise OSError

        await task.with_options(timeout=60, retry_on=["timeout"], backoff=60).step("call", call)

    began = sim.now
    await (await ff.submit(job)).wait()
    assert did == ["try"]


async def test_without_a_deadline_the_journal_keeps_every_failed_try(ff, sim, fail):
    @ff.handler
    async def job(task: Task):
        await task.with_options(retries=20, backoff=0).step("call", fail)

    run = await ff.submit(job)
    await run.wait()
    assert sum(bool(entry.failed_try) for entry in await entries_of(sim, run)) == 21


async def test_a_try_that_meets_the_deadline_is_the_last(ff, sim):
    @ff.handler
    async def job(task: Task):
        await task.with_options(retries=3, deadline=60).step("call", task.wait_for_signal, "never")

    run = await ff.submit(job)
    await run.wait()
    assert [entry.failed_try.is_last for entry in await entries_of(sim, run) if entry.failed_try] == [True]


@pytest.mark.central
@pytest.mark.parametrize("ending", ["result", "error"])
async def test_the_end_of_a_step_cancels_the_child_that_it_has_given_up(ff, sim, ending):
    @ff.handler
    async def child(task: Task):
        await task.wait_for_signal("never")

    @ff.handler
    async def job(task: Task):
        async def delegate():
            with suppress(TimeoutError if ending == "result" else ()):
                async with asyncio.timeout(60):
                    await task.call(child)

        with suppress(TimeoutError):
            await task.step("delegate", delegate)
        await task.wait_for_signal("go")

    await ff.submit(job)
    await sim.advance(120)
    assert await ff.runs(kind="child", state="cancelled").count() == 1


@pytest.mark.central
@pytest.mark.parametrize("options", [{"retries": 1, "backoff": 0}, {"timeout": 60}, {"deadline": 60}])
async def test_a_task_that_a_failed_try_has_left_behind_starts_no_step(ff, sim, did, options):
    @ff.handler
    async def job(task: Task):
        has_failed, left = asyncio.Event(), []

        async def late():
            with suppress(asyncio.CancelledError):
                await has_failed.wait()
            await task.step("late", did.append, "late")

        async def call():
            left.append(asyncio.create_task(late()))
            await asyncio.sleep(0)
            raise OSError

        with suppress(OSError):
            await task.with_options(**options).step("call", call)
        has_failed.set()
        await asyncio.wait(left)

    await (await ff.submit(job)).result()
    assert did == []
