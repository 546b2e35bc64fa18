"""A worker runs at most ``per_worker`` runs of a handler at once, and goes on claiming the others."""

import asyncio
import threading
from collections import Counter
from contextlib import contextmanager

import pytest

from flowfabric import FlowFabric, Task, errors, sync
from flowfabric.contracts.leases import ClaimBatchArgs
from flowfabric.worker.slots import Slots
from tests.support.polling import block_until, until
from tests.support.simulations import everywhere, exact_instants
from tests.worker import computing
from tests.worker.stage import PATIENCE_S, ended, working


@pytest.fixture(autouse=True)
def no_polls(monkeypatch):
    """Make a worker that misses a wake-up wait for ever."""
    monkeypatch.setattr("flowfabric.worker.worker.SAFETY_POLL_MS", 10**9)


class Gauge:
    """The number of handlers at work, by name, and its maximum."""

    def __init__(self):
        self.now, self.most, self._lock = Counter(), Counter(), threading.Lock()

    @contextmanager
    def at_work(self, name="export"):
        with self._lock:
            self.now[name] += 1
            self.most |= self.now
        try:
            yield
        finally:
            with self._lock:
                self.now[name] -= 1


@pytest.fixture
def gauge():
    return Gauge()


def held(ff, gauge, name="export", **options):
    """Register a handler, and return it with a semaphore whose every release ends one run."""
    may_end = asyncio.Semaphore(0)

    async def export() -> None:
        with gauge.at_work(name):
            await may_end.acquire()

    return ff.handler(name=name, **options)(export), may_end


async def ping() -> str:
    return "pong"


async def states(runs):
    return Counter([await run.state() for run in runs])


async def until_states(runs, **wanted):
    async def are_there():
        return await states(runs) == wanted

    await until(are_there)


async def is_limit_named(run):
    return "`per_worker` limits that handler to 2" in (await run.explain()).sentence


def claims_of(ff, monkeypatch):
    """Return a list that gets the number of runs of each claim."""
    counts, execute = [], ff.engine.execute

    async def counting(command, **options):
        result = await execute(command, **options)
        if isinstance(command, ClaimBatchArgs):
            counts.append(len(result.claims))
        return result

    monkeypatch.setattr(ff.engine, "execute", counting)
    return counts


@everywhere
async def test_further_runs_stay_queued_delay_no_others_and_start_at_once(ff, simulating, gauge):
    (export, may_end), order = held(ff, gauge, per_worker=2), ff.handler(ping)
    async with simulating(ff, concurrency=4):
        runs = await ff.submit_many(export, [None] * 5)
        await until_states(runs, active=2, waiting=3)
        waiting = [run for run in runs if await run.state() == "waiting"]
        await until(lambda: is_limit_named(waiting[0]))
        await until_states(await ff.submit_many(order, [None] * 6), completed=6)
        may_end.release()
        await until_states(runs, completed=1, active=2, waiting=2)
        for _ in range(4):
            may_end.release()
        await until_states(runs, completed=5)
    assert gauge.most["export"] == 2


@pytest.mark.parametrize("name", ["export", "long" * 30], ids=["short", "long"])
async def test_one_wake_up_fills_every_limit_and_the_other_slots(app, gauge, name):
    for kind, limit in ((name, 1), ("report", 3), ("mail", None)):
        await app.submit_many(held(app, gauge, kind, per_worker=limit)[0], [None] * 5)
    async with working(app, concurrency=8):
        await until(lambda: gauge.now.total() == 8)
    assert gauge.most == {name: 1, "report": 3, "mail": 4}


async def test_the_handlers_of_a_slot_group_share_one_limit(app, gauge):
    for kind, group in (("export", "reports"), ("report", "reports"), ("mail", "")):
        handler, _ = held(app, gauge, kind, per_worker=2)
        handler.slot_group = group
        await app.submit_many(handler, [None] * 3)
    async with working(app, concurrency=8):
        await until(lambda: gauge.now["mail"] == 2 and gauge.now.total() >= 4)
        assert await app.runs(state="active").count() == 4


async def test_a_limit_holds_for_claims_that_join_submissions_and_completions(app, gauge):
    @app.handler(per_worker=2)
    async def export() -> None:
        with gauge.at_work():
            for _ in range(20):
                await asyncio.sleep(0)

    async with working(app):
        await ended(await app.submit(export))
        runs = await asyncio.gather(*(app.submit(export) for _ in range(8)))
        await asyncio.gather(*map(ended, runs + await app.submit_many(export, [None] * 30)))
    assert gauge.most["export"] == 2


async def test_a_limit_does_not_shrink_the_claims_of_other_runs(app, gauge):
    held(app, gauge, per_worker=1)
    await app.submit_many(app.handler(ping), [None] * 8)
    assert len(await app.worker()._claim(8)) == 8


@pytest.mark.parametrize("has_others", [False, True])
async def test_a_worker_at_its_limit_stops_claiming(ff, gauge, monkeypatch, has_others):
    export, may_end = held(ff, gauge, per_worker=1)
    if has_others:
        ff.handler(ping)
    async with ff:
        await ff.submit_many(export, [None] * 3)
        claims = claims_of(ff, monkeypatch)
        async with working(ff):
            await until(lambda: gauge.now["export"])
            for _ in range(500):
                await asyncio.sleep(0)
            assert claims[0] == sum(claims) == 1
            assert len(claims) <= 1 + 2 * has_others
            may_end.release()
            await until(lambda: sum(claims) == 2)


async def test_each_worker_has_its_own_limit(app, gauge):
    runs = await app.submit_many(held(app, gauge, per_worker=2)[0], [None] * 5)
    async with working(app), working(app):
        await until_states(runs, active=4, waiting=1)


@pytest.mark.parametrize("resident", [True, False])
async def test_a_suspended_run_does_not_count_and_resumes_when_there_is_room(app, resident):
    may_end = asyncio.Event()

    @app.handler(per_worker=1, resident=resident)
    async def export(task: Task, waits: bool) -> None:
        await (task.wait_for_signal("go") if waits else task.step("work", may_end.wait))

    order = app.handler(ping)
    async with working(app, journal_cache_min_entries=0):
        first = await app.submit(export, True)
        await until_states([first], suspended=1)
        await until_states([await app.submit(export, False)], active=1)
        await first.signal("go")
        await ended(await app.submit(order))
        assert await first.state() == "waiting"
        may_end.set()
        await first.result(PATIENCE_S)


async def test_a_run_that_lends_its_slot_does_not_count_and_needs_one_to_go_on(app, gauge):
    @app.handler(per_worker=1)
    async def tree(depth: int) -> int:
        with gauge.at_work():
            runs = await app.submit_many(tree, [depth - 1] * 2) if depth else []
        sizes = await asyncio.gather(*(run.result() for run in runs))
        with gauge.at_work():
            for _ in range(20):
                await asyncio.sleep(0)
        return 1 + sum(sizes)

    async with working(app):
        assert await (await app.submit(tree, 2)).result(PATIENCE_S) == 7
    assert gauge.most["export"] == 1


async def test_a_run_that_waits_to_go_on_takes_no_slot_from_other_handlers_and_may_end():
    slots, own = Slots(2, lambda: None), Slots(1, lambda: None)
    parent = slots.take(own)
    parent.lend()
    second = slots.take(own)
    back = asyncio.create_task(parent.take_back())
    await asyncio.sleep(0)
    assert (back.done(), slots.free) == (False, 1)
    parent.leave()
    second.leave()
    await back
    assert (slots.free, slots.lent, own.free) == (2, 0, 1)


async def test_a_rollback_counts(ff, sim, gauge):
    async def undo() -> None:
        with gauge.at_work():
            for _ in range(50):
                await asyncio.sleep(0)

    @ff.handler(per_worker=1)
    async def export(task: Task) -> None:
        await task.on_rollback("undo", undo)
        await task.sleep(3_600)

    runs = await ff.submit_many(export, [None] * 3)
    await sim.settle()
    await asyncio.gather(*(run.cancel() for run in runs))
    await sim.settle()
    assert (await states(runs), gauge.most["export"]) == ({"cancelled": 3}, 1)


async def test_runs_of_all_versions_share_the_limit(ff, sim, gauge):
    async def export(task: Task) -> None:
        await task.wait_for_signal("go")
        with gauge.at_work():
            for _ in range(50):
                await asyncio.sleep(0)

    runs = [await ff.submit(ff.handler(export))]
    await sim.settle()
    newer = FlowFabric("memory://")
    newer.handler(version=2, per_worker=1)(export)
    await sim.deploy(newer)
    runs.append(await newer.submit("export"))
    await sim.settle()
    await asyncio.gather(*(run.signal("go") for run in runs))
    await sim.settle()
    assert (await states(runs), gauge.most["export"]) == ({"completed": 2}, 1)


@exact_instants
async def test_a_short_sleep_keeps_its_slot_only_while_the_handler_has_another(ff, sim):
    @ff.handler(per_worker=2, stay=1)
    async def poll(task: Task) -> None:
        await task.sleep(1)

    runs = [await ff.submit(poll)]
    await sim.settle()
    assert await states(runs) == {"active": 1}
    runs += await ff.submit_many(poll, [None] * 4)
    await sim.settle()
    assert (await states(runs))["delayed"] >= 4


async def test_the_thread_of_a_cancelled_run_counts_until_it_ends(app, gauge):
    may_end = threading.Event()

    @app.handler(per_worker=1)
    def export() -> None:
        with gauge.at_work():
            may_end.wait(PATIENCE_S)

    order = app.handler(ping)
    async with working(app, lease_ttl_ms=1_000) as worker:
        first = await app.submit(export)
        await until(lambda: gauge.now["export"])
        second = await app.submit(export)
        await first.cancel()
        await until(lambda: worker.lingering_threads)
        await ended(await app.submit(order))
        assert await second.state() == "waiting"
        may_end.set()
        await second.result(PATIENCE_S)
    assert gauge.most["export"] == 1


@pytest.mark.subprocess
@pytest.mark.parametrize(("per_worker", "processes"), [(1, 2), (2, 1)])
async def test_the_smaller_of_the_limit_and_the_pool_applies(ff, tmp_path, per_worker, processes):
    hang, order = ff.handler(process=True, per_worker=per_worker)(computing.hang), ff.handler(ping)
    async with ff:
        runs = await ff.submit_many(hang, [str(tmp_path / name) for name in "abc"])
        async with working(ff, processes=processes):
            await ended(await ff.submit(order))
            assert await states(runs) == {"active": 1, "waiting": 2}


async def test_a_handler_that_is_added_or_replaced_gets_its_limit(app, gauge, monkeypatch):
    monkeypatch.setattr("flowfabric.client.registry.is_interactive", lambda _: True)
    app.handler(ping)
    async with working(app):
        await ended(await app.submit("ping"))
        runs = []
        for limit, active in ((1, 1), (3, 3), (None, 6)):
            runs += await app.submit_many(held(app, gauge, per_worker=limit)[0], [None] * 2)
            await until(lambda: gauge.now["export"] == active)  # noqa: B023
        assert await states(runs) == {"active": 6}


def test_a_sync_app_has_the_option(gauge):
    ff, may_end = sync.FlowFabric("memory://"), threading.Event()

    @ff.handler(per_worker=2)
    def export() -> None:
        with gauge.at_work():
            may_end.wait(PATIENCE_S)

    order = ff.handler(name="order")(lambda: "done")
    with ff, ff.worker(release="1"):
        runs = ff.submit_many(export, [None] * 4)
        block_until(lambda: gauge.now["export"] == 2)
        assert ff.submit(order).result(PATIENCE_S) == "done"
        may_end.set()
        assert [run.result(PATIENCE_S) for run in runs] == [None] * 4
    assert gauge.most["export"] == 2


@pytest.mark.parametrize("value", [0, -1, 1.5, "2", True], ids=repr)
def test_an_invalid_limit_is_refused(ff, value):
    with pytest.raises(errors.InvalidInput, match=r"per_worker.*a whole number of at least 1"):
        ff.handler(per_worker=value)
    assert ff.handlers == {}
