"""A worker that reaches ``max_runs`` or ``max_memory_bytes`` claims nothing more, drains and returns."""

import asyncio

import pytest

from flowfabric import Task, errors
from flowfabric.contracts.states import PublicState
from flowfabric.worker import limits
from tests.support.polling import until
from tests.worker.stage import PATIENCE_S


async def finish(worker):
    async with asyncio.timeout(PATIENCE_S):
        await worker.run()


@pytest.mark.parametrize(("max_runs", "concurrency"), [(1, 8), (5, 8), (11, 4), (3, 1)])
@pytest.mark.parametrize("arrival", ["before", "together", "one by one"])
async def test_a_worker_claims_exactly_its_runs(app, did, max_runs, concurrency, arrival):
    @app.handler
    async def work(number: int):
        did.append(number)

    numbers = list(range(16))
    runs = await app.submit_many(work, numbers) if arrival == "before" else []
    worker = app.worker(max_runs=max_runs, concurrency=concurrency, release="1")
    running = asyncio.create_task(finish(worker))
    await until(lambda: worker._claims.has_succeeded)
    if arrival == "together":
        runs = await app.submit_many(work, numbers)
    elif arrival == "one by one":  # An idle worker's claim joins the commit of each submission.
        runs = [await app.submit(work, number) for number in numbers]
    await running
    states = [await run.state() for run in runs]
    assert len(did) == states.count(PublicState.COMPLETED) == max_runs
    assert states.count(PublicState.WAITING) == len(numbers) - max_runs
    assert worker.reached_limit == f"it has claimed its limit of {max_runs} runs"


@pytest.mark.parametrize("resident_runs", [0, 10])
async def test_each_claim_of_a_run_that_waits_counts_and_the_next_worker_continues(app, did, resident_runs):
    @app.handler
    async def chat(task: Task):
        for turn in range(4):
            await task.step("turn", did.append, turn)
            await task.wait_for_signal("next")

    async def answer():
        for _ in range(4):
            await until(is_suspended)
            await run.signal("next")

    async def is_suspended():
        return await run.state() is PublicState.SUSPENDED

    run = await app.submit(chat)
    answering = asyncio.create_task(answer())
    options = {"resident_runs": resident_runs, "journal_cache_min_entries": 0, "release": "1"}
    await finish(app.worker(max_runs=3, **options))
    assert did == [0, 1, 2]
    await finish(app.worker(max_runs=2, **options))
    await answering
    assert (did, await run.state()) == ([0, 1, 2, 3], PublicState.COMPLETED)


async def test_a_worker_above_its_memory_finishes_its_run_and_claims_no_other(app, did, monkeypatch):
    monkeypatch.setattr(limits, "resident_bytes", lambda: len(did) << 20)

    @app.handler
    async def leak():
        did.append("leaked")

    runs = await app.submit_many(leak, [None] * 5)
    await finish(worker := app.worker(max_memory_bytes=2 << 20, concurrency=1, release="1"))
    assert [await run.state() for run in runs].count(PublicState.COMPLETED) == len(did) == 3
    assert worker.reached_limit == "its resident size of 3.0 MiB is above its limit of 2.0 MiB"


async def test_a_worker_that_is_stopped_first_has_reached_no_limit(app):
    async with app.worker(max_runs=1, max_memory_bytes=1 << 50, release="1") as worker:
        await until(lambda: worker._claims.has_succeeded)
    assert worker.reached_limit is None


@pytest.mark.slow
def test_the_resident_size_grows_with_the_memory_that_is_used():
    before = limits.resident_bytes()
    used = b"x" * (64 << 20)
    assert limits.resident_bytes() - before > len(used) / 2


@pytest.mark.parametrize("option", ["max_runs", "max_memory_bytes", "max_process_runs"])
@pytest.mark.parametrize("value", [0, "1GiB"])
async def test_a_limit_must_be_a_positive_number(app, option, value):
    with pytest.raises(errors.InvalidInput, match=option):
        app.worker(**{option: value})
