"""A worker claims short runs ahead of its processes, and they lose nothing by it."""

import asyncio
import logging
import math
from contextlib import asynccontextmanager
from contextvars import ContextVar

import pytest

from flowfabric import Depends, FlowFabric
from flowfabric.contracts import ListAttemptsArgs
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.contracts.states import PublicState
from flowfabric.worker import prefetch
from tests.support.polling import until
from tests.worker import computing
from tests.worker.stage import ended, until_state, working

pytestmark = pytest.mark.subprocess


@pytest.fixture(autouse=True)
def _no_time_passes(monkeypatch):
    for name in ("RECENT_S", "SHORT_S", "GIVE_BACK_S", "PAUSE_S"):
        monkeypatch.setattr(prefetch, name, 10**6)


async def ping() -> str:
    return "pong"


async def attempts_of(app, run):
    return len((await app.engine.execute(ListAttemptsArgs(execution_id=run.execution_id))).attempts)


class Scene:
    def __init__(self, app, folder, **options):
        self.app, self.folder = app, folder
        self.job = app.handler(process=True, **options)(computing.note_and_wait)
        app.handler(ping)

    async def submit(self, *names, **options):
        return await self.app.submit_many(self.job, [str(self.folder / name) for name in names], **options)

    @asynccontextmanager
    async def with_blocked_process(self, **options):
        """Let three runs end, so that three may be prefetched, and then block the only process."""
        async with working(self.app, processes=1, concurrency=2, **options) as worker:
            await asyncio.gather(*map(ended, await self.submit("0", "0", "0")))
            await self.submit("?")
            await until(lambda: "?" in self.started())
            yield worker

    async def states_once_claimed(self, runs):
        await ended(await self.app.submit("ping"))  # It is behind them in the queue.
        return [await run.state() for run in runs]

    async def unblock(self, runs):
        (self.folder / "go").touch()
        return await asyncio.gather(*map(ended, runs))

    def started(self):
        return (self.folder / "notes").read_text().lstrip("0")


async def test_prefetched_runs_take_no_slot_and_start_in_their_order(app, tmp_path):
    scene = Scene(app, tmp_path)
    async with scene.with_blocked_process():
        runs = [run for name in "abcde" for run in await scene.submit(name)]
        states = await scene.states_once_claimed(runs)
        assert states[:2] + states[3:] == ["active", "active", "waiting", "waiting"]
        await scene.unblock(runs)
    assert scene.started() == "?abcde"


async def test_a_run_without_a_process_is_given_back_quietly_and_keeps_its_place(
    app, tmp_path, monkeypatch, caplog
):
    scene = Scene(app, tmp_path)
    async with scene.with_blocked_process() as worker:
        [first] = await scene.submit("a")
        await until_state(first, PublicState.ACTIVE)
        monkeypatch.setattr(prefetch, "RECENT_S", 0)
        [second] = await scene.submit("b")
        monkeypatch.setattr(prefetch, "GIVE_BACK_S", 0)
        worker._prefetch_of[scene.job.kind]._give_back_overdue()
        await until(lambda: len(worker.leases) == 1)
        await scene.unblock([first, second])
    assert (scene.started(), await attempts_of(app, first)) == ("?ab", 1)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.realtime
async def test_the_wait_has_a_limit(app, tmp_path, monkeypatch):
    scene = Scene(app, tmp_path)
    monkeypatch.setattr(prefetch, "GIVE_BACK_S", 0.05)
    async with scene.with_blocked_process():
        [run] = await scene.submit("a")
        await ended(await app.submit("ping"))
        monkeypatch.setattr(prefetch, "RECENT_S", 0)
        async with working(app, processes=1):
            await ended(run)


async def test_a_draining_worker_gives_them_back_at_once(app, tmp_path):
    scene = Scene(app, tmp_path)
    async with scene.with_blocked_process(drain_timeout_s=600) as worker:
        [run] = await scene.submit("a")
        await until_state(run, PublicState.ACTIVE)
        worker.stop()
        await until(lambda: len(worker.leases) == 1)
        await scene.unblock([])
    assert (scene.started(), await run.state()) == ("?", "waiting")


async def test_a_run_that_is_cancelled_while_it_waits_does_not_start(app, tmp_path, monkeypatch):
    monkeypatch.setattr(prefetch, "FRESH_S", 0)
    scene = Scene(app, tmp_path)
    async with scene.with_blocked_process():
        [cancelled] = await scene.submit("a")
        await until_state(cancelled, PublicState.ACTIVE)
        await cancelled.cancel()
        await scene.unblock(await scene.submit("b"))
    assert scene.started() == "?b"


@pytest.mark.parametrize(
    ("of_handler", "of_worker"),
    [
        ({"timeout": 600}, {}),
        ({"quota": "some"}, {}),
        ({"budgets": ["some"]}, {}),
        ({"per_worker": 5}, {}),
        ({}, {"max_runs": 100}),
    ],
)
async def test_nothing_is_prefetched_if_a_claim_counts(app, tmp_path, of_handler, of_worker):
    await app.create_quota("some", max_concurrent=100)
    await app.create_budget("some", hard={"tokens": 100})
    scene = Scene(app, tmp_path, **of_handler)
    async with scene.with_blocked_process(**of_worker):
        [run] = await scene.submit("a")
        assert await scene.states_once_claimed([run]) == ["waiting"]
        assert await attempts_of(app, run) == 0


async def test_a_run_with_such_an_option_of_its_own_is_given_back_once(app, tmp_path):
    scene = Scene(app, tmp_path)
    async with scene.with_blocked_process() as worker:
        [run] = await scene.submit("a", policy=ExecutionPolicy(max_reclaim_count=0))
        await ended(await app.submit("ping"))
        await until(lambda: len(worker.leases) == 1)
        claimed = worker._claims.claimed
        assert await scene.states_once_claimed([run]) == ["waiting"]
        assert worker._claims.claimed == claimed + 1
        await scene.unblock([run])


async def test_long_runs_cause_no_prefetching(app, tmp_path, monkeypatch):
    monkeypatch.setattr(prefetch, "SHORT_S", -math.inf)
    scene = Scene(app, tmp_path)
    async with scene.with_blocked_process():
        assert await scene.states_once_claimed(await scene.submit("a")) == ["waiting"]


async def test_a_prefetched_run_inherits_nothing_from_the_run_before_it(tmp_path):
    customer, seen = ContextVar("customer", default=None), []

    async def note_customer():
        seen.append(customer.get())
        customer.set("earlier")

    async with FlowFabric("memory://", dependencies=[Depends(note_customer)]) as ff:
        scene = Scene(ff, tmp_path)
        async with scene.with_blocked_process():
            runs = await scene.submit("a", "b")
            await until_state(runs[0], PublicState.ACTIVE)
            await scene.unblock(runs)
    assert seen == [None] * 6


async def test_short_runs_share_commits(tmp_path, monkeypatch):
    async with FlowFabric(f"sqlite:///{tmp_path}/runs.db") as ff:
        scene, store, commits = Scene(ff, tmp_path), ff.engine.store, []
        commit = store.commit
        monkeypatch.setattr("flowfabric.worker.held_results.HOLD_S", 1)
        runs = await scene.submit(*"a" * 200)
        monkeypatch.setattr(store, "commit", lambda change: commits.append(1) or commit(change))
        async with working(ff, processes=4):
            await asyncio.gather(*map(ended, runs))
    assert len(commits) < 100
