"""A worker claims a run of a handler with ``process=True`` only when it has a process for it."""

import asyncio
import os
import signal

import pytest

from flowfabric import Depends, FlowFabric, Task
from tests.support.polling import until
from tests.support.simulations import everywhere
from tests.worker import computing
from tests.worker.stage import PATIENCE_S, ended, working

pytestmark = pytest.mark.subprocess


async def ping() -> str:
    return "pong"


async def states(runs):
    return [await run.state() for run in runs]


@everywhere
@pytest.mark.parametrize("kind", ["hang", "long" * 30])
async def test_runs_without_a_process_stay_queued_and_delay_no_others(ff, simulating, tmp_path, kind):
    hang, plain = ff.handler(name=kind, process=True)(computing.hang), ff.handler(ping)
    async with simulating(ff, processes=2, concurrency=4):
        runs = await ff.submit_many(hang, [str(tmp_path / name) for name in "abcdef"])
        await until(lambda: len(list(tmp_path.glob("?"))) == 2)
        assert sorted(await states(runs)) == 2 * ["active"] + 4 * ["waiting"]
        assert (await ended(await ff.submit(plain))).public_state == "completed"
        os.kill(int(await until(next(tmp_path.glob("?")).read_text)), signal.SIGKILL)
        await until(lambda: len(list(tmp_path.glob("?"))) == 3)
        assert (await states(runs)).count("waiting") == 3


@pytest.mark.parametrize("holder", ["hang", "in_step"])
async def test_another_worker_gets_the_run_that_has_no_process(app, tmp_path, holder):
    app.handler(process=True)(computing.hang)
    app.handler(ping)

    @app.handler
    async def in_step(task: Task, path: str):
        await task.with_options(process=True).step("hang", computing.hang, path)

    async with working(app, processes=1):
        await app.submit(holder, str(tmp_path / "a"))
        await until((tmp_path / "a").exists)
        second = await app.submit("hang", str(tmp_path / "b"))
        await ended(await app.submit("ping"))
        assert await second.state() == "waiting"
        async with working(app, processes=1):
            await until((tmp_path / "b").exists)


async def test_a_small_pool_does_not_shrink_the_claims_of_other_runs(app):
    app.handler(process=True)(computing.hang)
    await app.submit_many(app.handler(ping), [None] * 8)
    assert len(await app.worker(processes=1)._claim(8)) == 8


async def test_steps_that_keep_the_pool_busy_do_not_starve_a_handler(app, tmp_path):
    note, is_busy = app.handler(process=True)(computing.note), asyncio.Event()

    @app.handler
    async def endless(task: Task):
        while True:
            await task.with_options(process=True).step("pid", os.getpid)
            is_busy.set()

    async with working(app, processes=1):
        await app.submit_many(endless, [None] * 8)
        await is_busy.wait()
        await (await app.submit(note, str(tmp_path / "a"))).result(PATIENCE_S)


async def test_lanes_share_a_pool_fairly(app, tmp_path):
    note, runs = app.handler(process=True)(computing.note), []
    app.handler(ping)
    for lane, priority in (("a", 9), ("b", 0)):
        runs += await app.submit_many(note, [str(tmp_path / lane)] * 12, lane=lane, priority=priority)
    async with working(app, processes=1, concurrency=4, lanes=["a", "b"]):
        await asyncio.gather(*map(ended, runs))
    order = (tmp_path / "notes").read_text()
    assert order[:8].count("b") >= 2


async def test_a_run_that_ends_before_its_call_frees_its_process(monkeypatch):
    monkeypatch.setattr("flowfabric.worker.worker.SAFETY_POLL_MS", 10**9)
    ff = FlowFabric("memory://", dependencies=[Depends(computing.refuse)])
    note = ff.handler(process=True)(computing.note)
    async with ff, working(ff, processes=1):
        assert [(await ended(run)).public_state for run in await ff.submit_many(note, ["a", "b"])] == 2 * [
            "failed"
        ]


async def test_a_provider_may_wait_for_a_run_that_needs_the_only_process(monkeypatch, tmp_path):
    monkeypatch.setattr("flowfabric.task.process_places.RESERVED_S", 0.01)

    async def prepare(task: Task):
        if task.kind == "outer":
            await (await ff.submit("note", str(tmp_path / "a"))).result()

    ff = FlowFabric("memory://", dependencies=[Depends(prepare)])
    for name in ("note", "outer"):
        ff.handler(name=name, process=True)(computing.note)
    async with ff, working(ff, processes=1):
        await (await ff.submit("outer", str(tmp_path / "b"))).result(PATIENCE_S)
    assert (tmp_path / "notes").read_text() == "ab"
