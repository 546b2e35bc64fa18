"""``run.position()``: how many runs wait before one for a lane, a quota, a budget or a lock."""

import asyncio

import pytest

from flowfabric import Task, errors, sync
from flowfabric.contracts.blocking import PauseExecutionArgs
from flowfabric.contracts.lanes import SetLaneStateArgs
from flowfabric.contracts.states import LaneState
from flowfabric.engine.operations import positions
from tests.support.simulations import dealt, steady_dump

DAY = 86_400


@pytest.fixture(autouse=True)
def handlers(ff):
    @ff.handler(name="job")
    async def job(number: int) -> None: ...

    @ff.handler(name="nap")
    async def nap(task: Task) -> None:
        await task.sleep(DAY)

    @ff.handler(name="call")
    async def call(task: Task, is_listening: bool) -> None:
        async def pay() -> None:
            async with task.reserve("provider", tokens=60):
                pass

        waits = [task.wait_for_signal("stop")] if is_listening else []
        await asyncio.gather(task.step("pay", pay), *waits)


async def places(runs):
    found = [await run.position() for run in runs]
    assert [(await run.explain()).position for run in runs] == found
    return found


async def one_by_one(ff, sim, kind, value, tenants, **options):
    """Submit a run for each tenant, a second apart."""
    runs = []
    for tenant in tenants:
        runs.append(await ff.submit(kind, value, tenant=tenant, **options))
        await sim.advance(1)
    return runs


async def set_lane(ff, state):
    await ff.engine.execute(SetLaneStateArgs(namespace=ff.namespace, lane_id="default", state=state))


async def fill(ff, sim, line):
    """Close a line, and return the kind, the input and the options of a run that waits in it."""
    await ff.create_quota("q", max_requests=1, per=DAY)
    policy = {"per": DAY} if line == "per budget" else {"on_hard_limit": "pause"}
    await ff.create_budget("provider", hard={"tokens": 60 if line == "closed budget" else 100}, **policy)
    kind, value, options = {
        "lane": ("job", 1, {"lane": "unserved"}),
        "quota": ("job", 1, {"quota": "q"}),
        "keyed quota": ("job", 1, {"quota": "q", "quota_key": "ada"}),
        "budget": ("call", False, {"budgets": ["provider"]}),
        "suspended budget": ("call", True, {"budgets": ["provider"]}),
        "closed budget": ("call", False, {"budgets": ["provider"]}),
        "per budget": ("call", False, {"budgets": ["provider"]}),
        "lock": ("nap", None, {"lock": "ada"}),
    }[line]
    if line != "lane":
        first = await ff.submit(kind, value, **options)
        await sim.advance(1)
        assert await first.position() is None
    return kind, value, options


LINES = ["quota", "lane", "keyed quota", "budget", "suspended budget", "closed budget", "per budget", "lock"]


@dealt("line", LINES)
async def test_a_tenant_counts_its_own_runs_and_a_run_without_one_counts_all(ff, sim, line):
    kind, value, options = await fill(ff, sim, line)
    runs = await one_by_one(
        ff, sim, kind, value, [None, "big", "big", "small", "big", "small", None], **options
    )
    before = await steady_dump(sim.engine)
    assert await places(runs) == [0, 0, 1, 0, 2, 1, 6]
    assert await steady_dump(sim.engine) == before
    sentence = (await runs[5].explain()).sentence
    assert f"In the {line.split()[-1]}'s queue, it is behind 1 other run of its tenant." in sentence
    assert "7 runs" not in sentence
    await runs[1].cancel()
    await sim.settle()
    assert await places(runs) == [0, None, 0, 0, 1, 1, 5]


@pytest.mark.parametrize("tenant", [None, "acme"])
@pytest.mark.parametrize("line", ["quota", "keyed quota", "closed budget", "per budget"])
async def test_a_backlog_that_is_only_partly_blocked_is_one_queue(ff, sim, line, tenant):
    kind, value, options = await fill(ff, sim, line)
    runs = await one_by_one(ff, sim, kind, value, [tenant] * 3, **options)
    await set_lane(ff, LaneState.PAUSED)
    runs += await ff.submit_many(kind, [value] * 3, tenant=tenant, **options)
    assert await places(runs) == [0, 1, 2, 3, 4, 5]
    await set_lane(ff, LaneState.ACTIVE)
    await sim.settle()
    assert await places(runs) == [0, 1, 2, 3, 4, 5]


async def test_a_blocked_run_counts_the_claimable_runs_of_its_quota_and_no_others(ff, sim):
    kind, value, options = await fill(ff, sim, "keyed quota")
    [blocked] = await one_by_one(ff, sim, kind, value, [None], **options)
    await set_lane(ff, LaneState.PAUSED)
    await ff.submit(kind, value, priority=9)
    await ff.submit(kind, value, priority=9, quota="q", quota_key="other")
    assert await blocked.position() == 0
    await ff.submit(kind, value, priority=9, **options)
    assert await blocked.position() == 1


@pytest.mark.parametrize("tenant", [None, "acme"])
@pytest.mark.parametrize("line", LINES)
async def test_counting_stops_at_the_bound(ff, sim, monkeypatch, line, tenant):
    monkeypatch.setattr(positions, "POSITION_MAX", 2)
    kind, value, options = await fill(ff, sim, line)
    runs = await one_by_one(ff, sim, kind, value, [tenant] * 5, **options)
    assert await places(runs) == [0, 1, 2, 2, 2]
    assert "at least 2 other runs" in (await runs[-1].explain()).sentence


async def test_a_lock_queue_that_is_longer_than_one_load_is_followed(ff, sim, monkeypatch):
    monkeypatch.setattr(positions, "LOCK_WAITERS_MAX", 2)
    kind, value, options = await fill(ff, sim, "lock")
    runs = await one_by_one(ff, sim, kind, value, [None] * 5 + ["small"] * 2, **options)
    assert await places(runs) == [0, 1, 2, 3, 4, 0, 1]


async def test_a_budget_with_many_tenants_gives_a_lower_bound(ff, sim, monkeypatch):
    monkeypatch.setattr(positions, "TENANTS_MAX", 2)
    kind, value, options = await fill(ff, sim, "budget")
    *_, last = await one_by_one(ff, sim, kind, value, ["a", "b", "c", None], **options)
    assert await last.position() in (1, 2)
    assert "behind at least" in (await last.explain()).sentence


async def test_without_a_worker_all_kinds_of_the_lane_count_and_priority_goes_first(ff, sim):
    runs = []
    for kind, priority in [("mail", 0), ("fax", 0), ("mail", 5)]:
        runs.append(await ff.submit(kind, priority=priority))
        await sim.advance(1)
    assert await places(runs) == [1, 2, 0]


async def test_a_run_that_waits_in_no_queue_has_no_position(ff, sim):
    seen = []

    @ff.handler
    async def parent(task: Task) -> None:
        seen.append(await ff.run(task.execution_id).position())
        await task.map("nap", [None])

    finished, paused = await ff.submit("job", 1), await ff.submit("mail")
    await ff.engine.execute(PauseExecutionArgs(execution_id=paused.execution_id))
    delayed = [await ff.submit("job", 1, delay=DAY, lock=lock) for lock in (None, "ada")]
    runs = [finished, paused, *delayed, await ff.submit("nap"), await ff.submit(parent)]
    await sim.settle()
    assert await places(runs) + seen == [None] * 7
    await finished.delete()
    with pytest.raises(errors.ExecutionNotFound):
        await finished.position()


async def test_a_handler_sees_the_same_position_when_it_is_re_run(ff, sim):
    seen = []

    @ff.handler
    async def watch(task: Task) -> None:
        run = ff.run(idempotency_key="one")
        seen.append(await run.position())
        await run.cancel()
        await task.sleep(10)

    await ff.submit("mail", idempotency_key="one")
    await (await ff.submit(watch)).result()
    assert seen == [0, 0]


def test_the_blocking_twin_has_positions():
    with sync.FlowFabric("memory://") as app:
        assert [run.position() for run in app.submit_many("mail", [1, 2, 3])] == [0, 1, 2]


@pytest.mark.parametrize("tenant", [None, "ada"])
async def test_a_budgets_waiter_counts_the_woken_runs_that_wait_for_a_worker(ff, sim, tenant):
    busy, release = asyncio.Barrier(17), asyncio.Event()

    @ff.handler
    async def occupy(number: int) -> None:
        await busy.wait()
        await release.wait()

    kind, value, options = await fill(ff, sim, "per budget")
    runs = await one_by_one(ff, sim, kind, value, [tenant] * 3, **options)
    await ff.submit_many(occupy, range(16))
    await busy.wait()
    await ff.budget("provider").change_limits(hard={"tokens": 120})
    found = await places(runs)
    release.set()
    assert found == [0, 1, 2]
