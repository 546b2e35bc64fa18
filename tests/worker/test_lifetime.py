"""A worker with ``max_idle_s`` works off what is due and returns, and one with ``max_time_s`` drains."""

import asyncio
import math
import time
from functools import partialmethod

import httpx
import pytest

from flowfabric import Every, FlowFabric, Task, errors, sync
from flowfabric.contracts.demand import ReadDemandArgs, ReadPendingWorkArgs
from flowfabric.contracts.leases import ClaimBatchArgs, IssueClaimGrantArgs
from flowfabric.contracts.workers import RegisterWorkerArgs
from flowfabric.remote import HttpEngine
from flowfabric.server import Role, ServerOptions, Service, entry_for, make_app
from flowfabric.stores.memory import MemoryStore
from flowfabric.testing import ManualClock, simulate
from flowfabric.worker import lifetime
from tests.support.backends import backend_params
from tests.support.clocks import LIMIT_S, skip_time
from tests.support.polling import until
from tests.worker.stage import PATIENCE_S

HOUR_MS = 3_600_000


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch):
    monkeypatch.setattr(lifetime, "POLL_S", 0.002)
    monkeypatch.setattr(lifetime, "POLL_S_MAX", 0.02)


@pytest.fixture
def clock():
    """The store's clock. Moving it wakes no duty, as when no process was running meanwhile."""
    return ManualClock()


@pytest.fixture
async def direct(clock):
    clock.attach(store := MemoryStore())
    async with FlowFabric(store=store) as app:
        yield app


@pytest.fixture
async def remote(direct, monkeypatch):
    """An app behind a server, with a token that may only work and submit."""
    entry = entry_for("token", "worker", (Role.WORKER, Role.SUBMIT), direct.namespace)
    service = Service(direct.engine, ServerOptions(tokens=(entry,)))
    transport = httpx.ASGITransport(make_app(service))
    monkeypatch.setattr(HttpEngine, "__init__", partialmethod(HttpEngine.__init__, transport=transport))
    async with FlowFabric("http://server", token="token") as app:
        yield app
    service.close()


@pytest.fixture(params=backend_params(["memory", "http"]))
def app(request):
    return request.getfixturevalue("direct" if request.param == "memory" else "remote")


async def work_off(app, **options):
    worker = app.worker(**{"max_idle_s": 0, "release": "1", **options})
    async with asyncio.timeout(PATIENCE_S):
        await worker.run()
    assert worker.reached_limit is None


async def demand(app):
    return (await app.engine.execute(ReadDemandArgs(lane="default"))).demand


def intercept(app, monkeypatch, kind, replacement):
    """Pass the commands of one kind to ``replacement``, with a function that executes them."""
    execute = app.engine.execute

    async def intercepted(command, **options):
        if isinstance(command, kind):
            return await replacement(lambda: execute(command, **options))
        return await execute(command, **options)

    monkeypatch.setattr(app.engine, "execute", intercepted)


@pytest.mark.parametrize("resident_runs", [0, 10])
async def test_each_worker_runs_what_is_due_and_leaves_what_sleeps(app, clock, did, resident_runs):
    @app.handler
    async def remind(task: Task):
        await task.step("before", did.append, "before")
        await task.sleep(3_600)
        await task.step("after", did.append, "after")

    options = {"resident_runs": resident_runs, "journal_cache_min_entries": 0}
    run = await app.submit(remind)
    await work_off(app, **options)
    assert (did, await demand(app)) == (["before"], 0)
    clock.advance(HOUR_MS)
    await work_off(app, **options)
    assert (did, await run.state()) == (["before", "after"], "completed")


async def test_a_backlog_with_children_and_a_lock_is_worked_off_through_one_slot(app):
    @app.handler(lock="one")
    async def double(number: int) -> int:
        return 2 * number

    @app.handler
    async def parent(task: Task) -> int:
        return sum(await task.map(double, [1, 2, 3]))

    runs = await app.submit_many(parent, [None] * 2)
    await work_off(app, concurrency=1)
    assert [await run.state() for run in runs] == ["completed"] * 2


async def test_a_retry_is_left_to_the_worker_that_finds_it_due(app, clock, did):
    @app.handler(retries=1)
    async def flaky():
        did.append("try")
        assert len(did) == 2

    run = await app.submit(flaky)
    await work_off(app)
    assert did == ["try"]
    clock.advance(HOUR_MS)
    await work_off(app)
    assert await run.state() == "completed"


@pytest.mark.parametrize(("catch_up", "runs"), [("all", 3), ("latest", 1), ("none", 0)])
async def test_a_schedule_outlives_its_worker_and_the_next_one_catches_up(app, clock, did, catch_up, runs):
    @app.handler(schedule=Every(3_600, catch_up=catch_up))
    async def report():
        did.append("report")

    await work_off(app)
    clock.advance(3 * HOUR_MS)
    await work_off(app)
    assert len(did) == runs


async def test_a_dead_workers_run_is_taken_over_only_once_its_lease_has_lapsed(app, clock):
    @app.handler
    async def job(): ...

    run = await app.submit(job)
    await app.engine.execute(
        ClaimBatchArgs(lanes=("default",), worker_id="w", worker_instance_id="dead", lease_ttl_ms=30_000)
    )
    await work_off(app)
    assert (await run.state(), await demand(app)) == ("active", 1)
    clock.advance(30_000)
    await work_off(app)
    assert await run.state() == "completed"


async def test_runs_that_are_not_for_this_worker_do_not_keep_it(app, direct, caplog):
    @app.handler(lane="paused")
    async def job(): ...

    await direct.pause_lane("paused")
    await app.submit(job)
    await app.submit(job, lane="elsewhere")
    await app.submit("unknown")
    await work_off(app, lanes=("default", "paused"))
    assert "no longer waits" not in caplog.text


async def test_a_claim_that_is_answered_late_is_not_handed_back(direct, monkeypatch):
    @direct.handler
    async def job(): ...

    async def claim(execute):
        result = await execute()
        if result.claims:
            seen = len(answers)
            await until(lambda: len(answers) > seen + 2 or running.done())
        return result

    async def ask(execute):
        if not runs:
            runs.append(await direct.submit(job))
        answers.append(await execute())
        return answers[-1]

    runs, answers = [], []
    intercept(direct, monkeypatch, ClaimBatchArgs, claim)
    intercept(direct, monkeypatch, ReadPendingWorkArgs, ask)
    await (running := asyncio.create_task(work_off(direct)))
    assert await runs[0].state() == "completed"


async def test_a_worker_is_not_idle_before_it_has_registered(direct, monkeypatch):
    """Its registration unblocks the runs that wait for a capable worker."""

    async def register(execute):
        await asyncio.wait([running], timeout=0.03)
        registered.append(not running.done())
        return await execute()

    registered = []
    intercept(direct, monkeypatch, RegisterWorkerArgs, register)
    await (running := asyncio.create_task(work_off(direct)))
    assert registered[:1] == [True]


async def test_the_worker_of_a_simulation_stays():
    app = FlowFabric()

    @app.handler
    async def remind(task: Task) -> str:
        await task.sleep(3_600)
        return "done"

    async with simulate(app, max_idle_s=0, max_time_s=1e-9):
        assert await (await app.submit(remind)).result() == "done"


async def test_a_worker_is_not_idle_while_its_store_does_not_answer(direct, monkeypatch, caplog):
    async def ask(execute):
        if failures:
            raise failures.pop()
        return await execute()

    failures = [errors.StoreUnreachable(), errors.InvalidInput("a proxy refuses the request")]
    intercept(direct, monkeypatch, ReadPendingWorkArgs, ask)
    await work_off(direct)
    assert not failures
    assert "cannot tell whether the worker is idle" in caplog.text


async def test_timers_that_keep_coming_due_in_another_lane_do_not_keep_a_worker(direct, clock, monkeypatch):
    async def ask(execute):
        await direct.submit("other", lane="busy", delay=3_600)
        clock.advance(HOUR_MS)
        return await execute()

    intercept(direct, monkeypatch, ReadPendingWorkArgs, ask)
    await work_off(direct)


async def test_a_worker_gives_up_on_work_that_does_not_move_and_says_so(clock, monkeypatch, caplog):
    monkeypatch.setattr(lifetime, "PATIENCE_S", 0.02)
    clock.attach(store := MemoryStore())
    app = FlowFabric(store=store)

    @app.handler
    async def job(): ...

    await app.start(scanners=False)
    runs = [await app.submit(job), await app.submit(job, delay=1)]
    clock.advance(1_000)
    grant = {"lane_id": "default", "worker_id": "other", "worker_instance_id": "o", "grant_ttl_ms": 5_000}
    await app.engine.execute(IssueClaimGrantArgs(execution_id=runs[0].execution_id, **grant))
    await work_off(app)
    assert [await run.state() for run in runs] == ["waiting", "delayed"]
    await app.stop()
    assert "timers or schedules have been due" in caplog.text
    assert "waiting runs could not be claimed" in caplog.text


@pytest.mark.realtime
async def test_the_idle_time_counts_from_the_end_of_the_last_run(direct, did):
    @direct.handler
    async def job():
        await asyncio.sleep(0.15)
        did.append(time.monotonic())

    await direct.submit(job)
    await work_off(direct, max_idle_s=0.1)
    assert time.monotonic() - did[0] >= 0.1


@pytest.mark.realtime
@pytest.mark.parametrize(("drain_timeout_s", "state"), [(PATIENCE_S, "completed"), (0, "waiting")])
async def test_at_its_time_a_busy_worker_drains_and_claims_no_more(app, drain_timeout_s, state):
    @app.handler
    async def job():
        skip_time()
        await until(lambda: worker.deadline.drained_at < math.inf)
        await asyncio.sleep(0.05 if drain_timeout_s else 3_600)

    runs = [await app.submit(job) for _ in range(2)]
    worker = app.worker(max_time_s=LIMIT_S, concurrency=1, drain_timeout_s=drain_timeout_s, release="1")
    await asyncio.wait_for(worker.run(), PATIENCE_S)
    assert worker.reached_limit is None
    assert [await run.state() for run in runs] == [state, "waiting"]


@pytest.mark.realtime
@pytest.mark.parametrize("option", [{"max_idle_s": 0}, {"max_time_s": LIMIT_S}])
def test_a_sync_worker_returns_too(did, option):
    app = sync.FlowFabric("memory://")

    @app.handler
    def job():
        did.append("job")
        skip_time(option.get("max_time_s", 0))

    with app:
        app.submit(job)
        app.run_worker(release="1", **option)
    assert did == ["job"]


@pytest.mark.parametrize(
    ("option", "value"),
    [("max_idle_s", -1), ("max_idle_s", "10s"), ("max_idle_s", float("nan")), ("max_time_s", 0)],
)
async def test_a_time_that_makes_no_sense_is_refused(direct, option, value):
    with pytest.raises(errors.InvalidInput, match=option):
        direct.worker(**{option: value})
