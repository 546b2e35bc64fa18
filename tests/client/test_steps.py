"""``run.steps`` and ``RunView.running_steps``."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from flowfabric import FlowFabric, Task, errors, sync
from flowfabric.contracts import ExplainExecutionArgs, ReadStepsArgs
from flowfabric.engine.operations import steps
from tests.support.polling import until
from tests.support.simulations import on, on_each_store, store_url


@on_each_store
async def test_steps_are_listed_in_their_order_without_other_entries(ff, sim):
    ff.handler(name="other")(lambda: None)

    @ff.handler
    async def order(task: Task) -> None:
        await task.note(phase="one")
        await task.set_tags({"a": "b"})
        for name in ("zebra", "apple", "zebra"):
            await task.step(name, dict, name=name)
        await task.sleep(60)
        await ff.submit("other")
        await task.call("other")
        await (await task.submit("other", delay=60)).cancel()
        await task.report_usage(cents=1)
        await asyncio.gather(task.step("raw", bytes, 2), task.sleep(1))

    run = await ff.submit(order)
    await run.result()
    listed = await run.steps()
    assert [(step.number, step.name, step.result) for step in listed] == [
        (1, "zebra", {"name": "zebra"}),
        (2, "apple", {"name": "apple"}),
        (3, "zebra", {"name": "zebra"}),
        (4, "raw", b"\0\0"),
    ]
    assert all(step.started_at > 0 and step.duration_ms >= 0 for step in listed)
    assert await run.steps("latest", limit=2) == listed[:1:-1]


async def test_pages_of_steps_follow_each_other_when_results_are_large(ff, sim, monkeypatch):
    monkeypatch.setattr(steps, "PAGE_BYTES", 100)
    monkeypatch.setattr(steps, "PAGE_ENTRIES", 2)

    @ff.handler
    async def order(task: Task) -> None:
        for number in range(12):
            await task.step("text", str.center, str(number), 30)
            if number % 5 == 4:
                await task.sleep(1)

    run = await ff.submit(order)
    await run.result()
    assert len((await ff.engine.execute(ReadStepsArgs(execution_id=run.execution_id))).steps) == 2
    assert [int(step.result) for step in await run.steps()] == list(range(12))
    assert [int(step.result) for step in await run.steps(limit=3)] == [0, 1, 2]
    with pytest.raises(errors.InvalidInput):
        await run.steps("fastest")


@pytest.mark.realtime
@pytest.mark.slow
@on("memory", "sqlite", "postgres", "valkey", "cluster")
async def test_a_step_is_visible_from_a_renewal_until_it_ends_and_is_then_the_slowest(sim_backend, tmp_path):
    ff = FlowFabric(store_url(sim_backend, lambda: tmp_path))
    release, after_step, finish = asyncio.Event(), asyncio.Event(), asyncio.Event()

    @ff.handler
    async def order(task: Task) -> None:
        await task.step("quick", int)
        await task.step("charge", release.wait)
        after_step.set()
        await finish.wait()
        await task.step("last", int)

    async def running():
        return (await run.view()).running_steps

    async with ff, ff.worker(lease_ttl_ms=1_000):
        run = await ff.submit(order)
        [step] = await until(running)
        explanation = await ff.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))
        await asyncio.sleep(0.35)  # the renewal may come at any time after the step's start
        release.set()
        await after_step.wait()
        assert await running() == ()
        finish.set()
        await run.result()
        [slowest] = await run.steps(order="slowest", limit=1)
    assert (step.name, explanation.details["running_step"]) == ("charge", "charge")
    assert "in the step 'charge' for" in explanation.sentence
    assert (slowest.number, slowest.name, slowest.result) == (2, "charge", True)
    assert slowest.duration_ms >= 300


@pytest.mark.realtime
@pytest.mark.slow
async def test_the_eight_oldest_steps_are_reported_and_a_failed_one_disappears():
    ff, release, finish = FlowFabric("memory://"), asyncio.Event(), asyncio.Event()

    async def fail():
        await release.wait()
        raise ValueError

    @ff.handler
    async def order(task: Task) -> None:
        await asyncio.gather(*(task.step(f"s{number}", fail) for number in range(10)), return_exceptions=True)
        await finish.wait()

    async def names():
        return [step.name for step in (await run.view()).running_steps]

    async def has_none():
        return not await names()

    async with ff, ff.worker(lease_ttl_ms=1_000):
        run = await ff.submit(order)
        assert await until(names) == [f"s{number}" for number in range(8)]
        release.set()
        await until(has_none)
        finish.set()
        await run.result()


@pytest.mark.realtime
@pytest.mark.slow
async def test_a_step_that_blocks_the_event_loop_is_reported_by_the_watchdog(tmp_path):
    url = store_url("sqlite", lambda: tmp_path)
    ff, seen = FlowFabric(url), []

    def watch(key):
        with sync.FlowFabric(url) as other:
            [run], deadline = other.runs(idempotency_key=key), time.monotonic() + 60
            while not seen and time.monotonic() < deadline:
                seen.extend(run.view().running_steps)
                time.sleep(0.02)

    async def block():
        with ThreadPoolExecutor() as pool:
            pool.submit(watch, "key").result()

    @ff.handler
    async def order(task: Task) -> None:
        await task.step("block", block)

    async with ff, ff.worker(lease_ttl_ms=1_000):
        await (await ff.submit(order, idempotency_key="key")).result()
    assert [step.name for step in seen] == ["block"]
