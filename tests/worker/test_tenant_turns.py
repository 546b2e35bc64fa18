"""A small tenant does not wait for another's backlog, whatever its runs and its workers are like."""

import asyncio
from datetime import UTC, datetime

import pytest

from flowfabric import FlowFabric, Retry, Task
from flowfabric.testing import simulate
from tests.engine.fleet import STORES, Fleet
from tests.support.polling import until
from tests.worker import computing
from tests.worker.stage import ended, working

BACKLOG = 60


def app_with(started, **options):
    """Return an app, and a handler that notes its start."""
    ff = FlowFabric()

    @ff.handler(name="job", **options)
    async def job(name: str) -> None:
        started.append(name)

    return ff, job


@pytest.mark.parametrize("backlog", [BACKLOG, 300])
async def test_idle_workers_give_turns_among_the_runs_that_arrive(backlog):
    ff, job = app_with(started := [])
    async with simulate(ff, concurrency=1) as sim:
        await sim.settle()
        await ff.submit_many(job, ["large"] * backlog, tenant="large")
        before = len(started)
        await ff.submit_many(job, ["small"] * 3, tenant="small")
        await sim.settle()
    assert started[before : before + 16].count("small") == 3
    assert len(started) == backlog + 3


async def test_a_simulation_gives_the_turns_in_the_same_order_every_time():
    async def order():
        ff, job = app_with(started := [])
        async with simulate(ff, concurrency=1, now=datetime(2030, 1, 1, tzinfo=UTC)) as sim:
            await ff.submit_many(job, ["plain"] * 20, delay=1, priority=1)
            for name in "abcdefgh":
                await ff.submit(job, name, tenant=name, delay=1)
            await sim.advance(1)
        return [name for name in started if name != "plain"]

    assert await order() == await order() == await order()


@pytest.mark.parametrize("wait", ["delay", "retry", "sleep", "signal"])
async def test_a_run_that_joins_the_queue_after_a_wait_has_its_tenants_turn(wait):
    ff, job = app_with(started := [])
    failures = [Retry("busy", after=10)]

    @ff.handler(retries=1)
    async def small(task: Task) -> None:
        if wait == "retry" and failures:
            raise failures.pop()
        if wait == "sleep":
            await task.sleep(10)
        if wait == "signal":
            await task.wait_for_signal("go")
        started.append("small")

    async with simulate(ff, concurrency=1) as sim:
        run = await ff.submit(small, tenant="small", delay=10 if wait == "delay" else None)
        await ff.submit_many(job, ["large"] * BACKLOG, tenant="large", priority=9_000, delay=10)
        await sim.settle()
        if wait == "signal":
            await ff.submit_many(job, ["large"] * BACKLOG, tenant="large", priority=9_000)
            await run.signal("go")
        await sim.advance(10)
    assert started.index("small") < BACKLOG / 3


async def test_a_paused_lane_gives_no_turns_until_it_is_resumed():
    ff, job = app_with(started := [])
    async with simulate(ff, concurrency=1) as sim:
        await ff.pause_lane("default")
        await ff.submit_many(job, ["large"] * BACKLOG, tenant="large")
        await ff.submit(job, "small", tenant="small")
        await sim.advance(60)
        assert not started
        await ff.resume_lane("default")
        await sim.settle()
    assert started.index("small") <= 3


async def test_a_rate_limit_gives_turns_in_each_window_and_stays_a_total():
    ff, job = app_with(started := [], quota="provider")
    async with simulate(ff) as sim:
        await ff.create_quota("provider", max_requests=8, per=60)
        await ff.submit_many(job, ["large"] * BACKLOG, tenant="large")
        await sim.advance(30)
        await ff.submit_many(job, ["small"] * 2, tenant="small")
        await sim.advance(60)
    assert started[8:].count("small") == 2
    assert len(started) == 16


async def test_runs_that_resume_under_a_quota_take_turns():
    ff, resumed = FlowFabric(), []

    @ff.handler(quota="provider")
    async def job(task: Task, name: str) -> None:
        await task.sleep(10)
        await task.step("note", resumed.append, name)

    async with simulate(ff) as sim:
        await ff.create_quota("provider", max_concurrent=1)
        await ff.submit_many(job, ["large"] * 20, tenant="large", priority=9)
        await ff.submit(job, "small", tenant="small")
        await sim.advance(10)
    assert resumed.index("small") <= 6


@pytest.mark.parametrize("large", ["large", None])
@pytest.mark.parametrize("is_remote", [False, pytest.param(True, marks=pytest.mark.server)])
@pytest.mark.parametrize("kind", STORES)
@pytest.mark.realtime
async def test_a_tenant_that_arrives_late_from_another_process_has_a_turn(
    kind, is_remote, large, tmp_path, monkeypatch
):
    started = []
    async with Fleet(kind, tmp_path, monkeypatch) as fleet:
        submitter, ff = await fleet.app(), await fleet.app()
        if is_remote:
            ff = await fleet.app(await fleet.serve(ff))

        @ff.handler(name="job")
        async def job(name: str) -> None:
            started.append(name)
            await asyncio.sleep(0.02)

        await submitter.submit_many("job", ["large"] * 600, tenant=large)
        async with working(ff, concurrency=4):
            await until(lambda: len(started) >= 20)
            await submitter.submit("job", "small", tenant="small")
            before = len(started)
            await until(lambda: "small" in started)
    assert started.index("small") - before < 150


@pytest.mark.subprocess
async def test_tenants_take_turns_at_a_process_pool_although_there_are_slots_for_all(app, tmp_path):
    note = app.handler(process=True)(computing.note)
    large = await app.submit_many(note, [str(tmp_path / "l")] * 8, tenant="large", priority=1)
    await app.submit_many(note, [str(tmp_path / "s")] * 2, tenant="small")
    async with working(app, processes=1, concurrency=16):
        for run in large:
            await ended(run)
    assert (tmp_path / "notes").read_text() == "lsls" + "l" * 6
