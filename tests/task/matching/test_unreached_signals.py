"""A restart is held back while the journal has a received signal that the code has not reached."""

import asyncio
from contextlib import suppress

import pytest

from flowfabric import FlowFabric, SyncTask, Task, errors
from flowfabric.codec import Encrypt
from tests.support.dry_runs import dry_run
from tests.task.matching.drifting import fail, use, why


def till(sales, codec=None, **options):
    ff = FlowFabric("memory://", codec=codec)

    @ff.handler(**options)
    def job(task: SyncTask, total: int = 0) -> int:
        return total or task.restart(sum(sale(task).payload for _ in range(sales)))

    return ff


def sale(task):
    return task.wait_for_signal("sale")


def restarting(body, **options):
    ff = FlowFabric("memory://")

    @ff.handler(retries=1, backoff=1, **options)
    async def job(task: Task, rounds: int = 1) -> None:
        if rounds:
            await body(task)
            await task.sleep(20)
            return await task.restart(0)
        return None

    return ff


async def with_sales(sim, ff):
    run = await ff.submit("job")
    for _ in range(3):
        await sim.advance(1)
        await run.signal("sale", 1)
    return run


@pytest.mark.parametrize("case", ["ordinary", "strict", "version", "codec", "format 5", "restored"])
async def test_a_shorter_round_is_held_back_until_it_is_waived_or_restored(simulating, monkeypatch, case):
    if case == "format 5":
        monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", 5)
    values = {"strict": True, "version": 1, "codec": Encrypt({"k": bytes(range(32))})}
    options = {case: values[case]} if case in values else {}
    async with simulating(ff := till(4, **options)) as sim:
        run = await with_sales(sim, ff)
        await sim.deploy(new := till(2, **options))
        assert (await dry_run(new.engine, new.handlers, "default", run.execution_id)).held_back
        await run.signal("sale", 1)
        await sim.settle()
        assert "2 received signals" in await why(sim, run)
        await (sim.deploy(till(4)) if case == "restored" else run.waive())
        assert await run.result() == (4 if case == "restored" else 2)


async def listen(task):
    while True:
        await sale(task)


async def listener(task):
    task.listener = asyncio.create_task(listen(task))


@pytest.mark.slow
@pytest.mark.parametrize("body", [listener, lambda task: task.step("open", listen, task)])
async def test_the_signals_of_a_removed_task_or_unfinished_step_count(simulating, body):
    async with simulating(ff := restarting(body)) as sim:
        run = await with_sales(sim, ff)
        await sim.deploy(restarting(lambda _: asyncio.sleep(0)))
        await run.signal("sale", 1)
        await sim.advance(21)
        assert "received signals that the code has not reached" in await why(sim, run)


async def failing(task):
    await sale(task)
    fail()


async def failed_step(task):
    with suppress(ValueError):
        await task.step("read", failing, task)


async def cancelled_step(task):
    with suppress(TimeoutError):
        await asyncio.wait_for(task.step("read", listen, task), 5)


async def failed_group(task):
    with suppress(ValueError):
        await task.gather(failing(task), listen(task))


async def leftover(task):
    try:
        await task.step("flaky", lambda: use() if task.attempt else fail())
    except ValueError:
        await sale(task)
        raise


async def first_attempt(task):
    if not task.attempt:
        await failing(task)


async def first_pass(task):
    if not task.resumed:
        await sale(task)


async def refused_restart(task):
    with suppress(errors.FlowFabricError):
        child = asyncio.create_task(task.call("unserved"))
        await task.sleep(1)
        await task.restart(0)
    await sale(task)
    child.cancel()


CORRECT = {
    "a step": lambda task: task.step("read", lambda: sale(task)),
    "a map": lambda task: task.map(lambda _: sale(task), [1, 2]),
    "a lost branch": lambda task: task.race(listen(task), task.sleep(5)),
    **{one.__name__: one for one in (listener, failed_step, cancelled_step, failed_group, leftover)},
    **{one.__name__: one for one in (first_attempt, first_pass, refused_restart)},
}


@pytest.mark.slow
@pytest.mark.parametrize("program", CORRECT)
async def test_unchanged_code_restarts(simulating, program):
    async with simulating(ff := restarting(CORRECT[program])) as sim:
        run = await with_sales(sim, ff)
        await sim.advance(30)
        assert await run.state() == "completed", await why(sim, run)


@pytest.mark.slow
async def test_the_signals_of_a_retry_that_reads_its_number_count(simulating):
    def release(sales):
        async def body(task):
            await task.step("flaky", use if task.attempt else fail)
            for _ in range(sales):
                await sale(task)

        return restarting(body)

    async with simulating(ff := release(3), journal_cache_mb=1, journal_cache_min_entries=0) as sim:
        run = await with_sales(sim, ff)
        await sim.deploy(release(2))
        await sim.advance(21)
        assert "would discard a received signal" in await why(sim, run)
