"""``run_now`` ends the delay before a run's start or its next try, and bypasses nothing else."""

import asyncio
import uuid

import pytest

from flowfabric import Debounce, FlowFabric, RunFailed, Task, errors
from flowfabric.contracts import BulkAct, DescribeBulkArgs, ExecutionFilter, ListBulksArgs, StartBulkArgs
from flowfabric.contracts.blocking import PauseExecutionArgs, UnpauseExecutionArgs
from flowfabric.engine.operations import bulk
from tests.support.outage import HOUR_S, PATIENT, add_shop
from tests.support.simulations import everywhere, on

DAY_S = 24 * HOUR_S


@pytest.fixture
def ff():
    return FlowFabric("memory://")


@pytest.fixture(autouse=True)
def provider(ff):
    return add_shop(ff)


def charging(task, provider, order=0):
    return task.with_options(**PATIENT).step("charge", provider.charge, order)


async def is_ended_now(sim, run, **options):
    """Run it now after some time has passed, and return whether it then ends without more time."""
    await sim.advance(1)
    assert await run.run_now(**options) is True
    await sim.settle()
    return await run.state() == "completed"


@on("memory", "http")
@pytest.mark.parametrize("kind", ["order", "invoice"])
async def test_the_next_try_starts_at_once(ff, sim, provider, kind):
    run = await ff.submit(kind, 7)
    await sim.advance(1)
    provider.is_down = False
    assert await is_ended_now(sim, run)
    assert provider.calls == [7, 7]
    assert await run.run_now() is False


@pytest.mark.parametrize("kind", ["order", "invoice"])
async def test_no_try_is_added(ff, sim, provider, kind):
    run = await ff.submit(kind)
    await sim.settle()
    while await run.run_now():
        await sim.settle()
    assert len(provider.calls) == PATIENT["retries"] + 1
    with pytest.raises(RunFailed):
        await run.result()


async def test_a_delayed_start_ends(ff, sim, provider):
    provider.is_down = False
    assert await is_ended_now(sim, await ff.submit("order", delay=DAY_S))


async def test_a_sleep_ends_only_with_skip_sleep_and_later_sleeps_stay(ff, sim):
    @ff.handler
    async def program(task: Task):
        await task.sleep(DAY_S)
        await task.sleep(DAY_S)

    run = await ff.submit(program)
    await sim.advance(1)
    assert await run.run_now() is False
    assert not await is_ended_now(sim, run, skip_sleep=True)
    assert await is_ended_now(sim, run, skip_sleep=True)


@pytest.mark.parametrize("cache", [{}, {"journal_cache_mb": 8, "journal_cache_min_entries": 1}])
@pytest.mark.parametrize("resident", [False, True])
async def test_a_rerun_does_not_wait_again(ff, simulating, provider, cache, resident):
    @ff.handler(resident=resident)
    async def program(task: Task):
        async def other():
            for _ in range(3):
                await task.sleep(10)
                await task.step("other", lambda: None)

        await asyncio.gather(charging(task, provider), other())
        await task.sleep(DAY_S)
        await task.wait_for_signal("go")

    async with simulating(ff, **cache) as sim:
        run = await ff.submit(program)
        await sim.advance(60)
        provider.is_down = False
        assert not await is_ended_now(sim, run)
        assert len(provider.calls) == 2
        assert not await is_ended_now(sim, run, skip_sleep=True)
        await run.signal("go")
        await sim.settle()
        assert await run.state() == "completed"


@pytest.mark.parametrize("sibling", ["signal", "child", "sleep", "timeout"])
async def test_a_try_starts_beside_another_wait_which_goes_on(ff, sim, provider, sibling):
    async def wait(task):
        if sibling == "timeout":
            async with asyncio.timeout(600):
                await task.wait_for_signal("go")
        waits = {"signal": task.wait_for_signal, "child": task.call}
        await (task.sleep(600) if sibling == "sleep" else waits[sibling]("reminder"))

    @ff.handler
    async def program(task: Task):
        await asyncio.gather(charging(task, provider), wait(task))

    run = await ff.submit(program)
    await sim.advance(1)
    provider.is_down, before = False, await run.state()
    assert not await is_ended_now(sim, run)
    assert (len(provider.calls), await run.state(), await run.run_now()) == (2, before, False)


@everywhere
async def test_all_tries_of_a_map_start(ff, sim, provider):
    @ff.handler
    async def program(task: Task):
        return await task.with_options(retries=1, backoff=HOUR_S).map(provider.charge, range(40))

    run = await ff.submit(program)
    await sim.advance(1)
    provider.is_down = False
    assert await is_ended_now(sim, run)


async def test_skip_sleep_ends_a_sleep_in_a_race_but_no_timeout(ff, sim):
    @ff.handler
    async def program(task: Task, limit: str):
        if limit == "sleep":
            await task.race(task.wait_for_signal("go"), task.sleep(DAY_S))
        else:
            async with asyncio.timeout(DAY_S if limit == "asyncio" else None):
                await task.wait_for_signal("go", timeout=2 * DAY_S)

    racing, *others = [await ff.submit(program, limit) for limit in ("sleep", "asyncio", "signal")]
    assert await is_ended_now(sim, racing, skip_sleep=True)
    assert [await run.run_now(skip_sleep=True) for run in others] == [False, False]


async def test_skipped_sleeps_end_in_their_order(ff, sim):
    ended = []

    @ff.handler
    async def program(task: Task):
        async def after(days):
            await task.sleep(days * DAY_S)
            await task.step("note", ended.append, days)

        await asyncio.gather(after(2), after(3), after(1))

    assert await is_ended_now(sim, await ff.submit(program), skip_sleep=True)
    assert ended == [1, 2, 3]


async def test_the_delays_of_cancelled_calls_are_not_current(ff, sim, provider):
    @ff.handler
    async def program(task: Task):
        await task.race(charging(task, provider), task.sleep(DAY_S), task.sleep(1))
        await task.wait_for_signal("go", timeout=60)

    @ff.handler
    async def sleeping(task: Task):
        await task.race(charging(task, provider), task.sleep(1))
        await task.sleep(60)

    waiting, sleeper = await ff.submit(program), await ff.submit(sleeping)
    await sim.advance(2)
    assert (await waiting.run_now(skip_sleep=True), await sleeper.run_now()) == (False, False)


async def test_a_new_attempt_does_not_wait_for_a_try_of_the_last(ff, sim, provider):
    @ff.handler(**PATIENT)
    async def program(task: Task):
        async def other():
            await task.sleep(1)
            await task.step("other", provider.charge)

        async with asyncio.TaskGroup() as group:
            group.create_task(charging(task, provider))
            group.create_task(other())

    run = await ff.submit(program)
    await sim.advance(2)
    provider.is_down = False
    assert await is_ended_now(sim, run)


async def test_a_compensation_is_tried_at_once_and_the_handler_stays_stopped(ff, sim, provider):
    @ff.handler
    async def program(task: Task):
        await task.with_options(**PATIENT).on_rollback("refund", provider.charge, -1)
        await charging(task, provider, 1)

    run = await ff.submit(program)
    await sim.advance(1)
    await run.cancel()
    await sim.advance(1)
    provider.is_down = False
    await is_ended_now(sim, run)
    assert (await run.state(), provider.calls) == ("cancelled", [1, -1, -1])


async def test_a_pause_stays(ff, sim, provider):
    run = await ff.submit("order")
    await sim.settle()
    await ff.engine.execute(PauseExecutionArgs(execution_id=run.execution_id))
    provider.is_down = False
    assert not await is_ended_now(sim, run)
    await ff.engine.execute(UnpauseExecutionArgs(execution_id=run.execution_id))
    await sim.settle()
    assert await run.state() == "completed"


async def test_a_lock_stays(ff, sim, provider):
    provider.is_down = False
    holder = await ff.submit("reminder", lock="account")
    run = await ff.submit("order", lock="account", delay=DAY_S)
    assert not await is_ended_now(sim, run)
    await holder.cancel()
    await sim.settle()
    assert await run.state() == "completed"


async def test_a_run_stays_behind_the_debounced_run_with_the_older_input(ff, sim):
    seen = []

    @ff.handler(lock="index")
    async def index(revision: int):
        seen.append(revision)

    older = await ff.submit(index, 1, overlap=Debounce(HOUR_S))
    newer = await ff.submit(index, 2)
    assert await newer.run_now() is False
    assert await is_ended_now(sim, older)
    assert await is_ended_now(sim, newer)
    assert seen == [1, 2]


async def test_a_child_is_left_alone(ff, sim, provider):
    @ff.handler
    async def parent(task: Task):
        await task.call("order")

    run = await ff.submit(parent)
    await sim.advance(1)
    assert await run.run_now(skip_sleep=True) is False
    assert len(provider.calls) == 1


async def test_a_handler_runs_another_run_now_only_once(ff, sim, provider):
    @ff.handler
    async def hurry(task: Task, run_id: str):
        answers = await ff.run(run_id).run_now(), await ff.runs(kind="invoice").run_now()
        await task.sleep(60)
        return answers

    order, _ = await ff.submit("order", 1), await ff.submit("invoice", 2)
    await sim.advance(1)
    assert list(await (await ff.submit(hurry, order.execution_id)).result()) == [True, 1]
    assert sorted(provider.calls) == [1, 1, 2, 2]


@on("memory", "http")
@pytest.mark.parametrize("conditions", [{"failing": True}, {"state": "delayed"}, {"kind": "order"}])
async def test_a_filter_visits_each_run_once_although_it_fails_again(
    ff, sim, provider, conditions, monkeypatch
):
    monkeypatch.setattr("flowfabric.engine.operations.bulk.ROUND", 2)
    for number in range(7):
        await ff.submit("order", number)
    sleeper = await ff.submit("reminder")
    await sim.advance(1)
    assert await ff.runs(**conditions).run_now() == 7
    await sim.settle()
    assert sorted(provider.calls) == sorted([*range(7)] * 2)
    assert await sleeper.state() == "delayed"


@pytest.mark.central
@pytest.mark.parametrize("sorted_max", [100, 2], ids=["few", "many"])
@pytest.mark.parametrize(
    "conditions",
    [{"kind": "set_price"}, {"state": "delayed"}, {"tags": {"shop.id": "7"}}, {"lane": "default"}],
)
async def test_runs_that_share_a_lock_start_in_the_order_of_their_submission(
    ff, sim, conditions, sorted_max, monkeypatch
):
    monkeypatch.setattr("flowfabric.engine.operations.search.SORTED_MAX", sorted_max)
    monkeypatch.setattr(bulk, "ROUND", 3)
    prices, act = [], bulk._act

    async def act_slowly(engine, request, batch, envelope):
        results = []
        for one in batch.items():
            sim._clock.advance(1)
            results += await act(engine, request, dict([one]), envelope)
        return results

    @ff.handler(lock="price")
    async def set_price(price: int):
        prices.append(price)

    for price in range(7):
        await ff.submit(set_price, price, delay=HOUR_S - price, tags={"shop.id": "7"})
        await sim.advance(0.01)
    monkeypatch.setattr(bulk, "_act", act_slowly)
    assert await ff.runs(**conditions).run_now() == 7
    await sim.advance(1)
    assert prices == [*range(7)]


@pytest.mark.central
@pytest.mark.parametrize("act", [BulkAct.RUN_NOW, BulkAct.CANCEL])
async def test_a_worker_finishes_an_action_on_failing_runs_whose_caller_has_died(
    ff, sim, provider, act, monkeypatch
):
    monkeypatch.setattr("flowfabric.engine.operations.bulk.ROUND", 2)
    for number in range(7):
        await ff.submit("order", number)
    await sim.advance(1)
    request = StartBulkArgs(
        bulk_id=str(uuid.uuid4()), namespace=ff.namespace, act=act, filter=ExecutionFilter(failing=True)
    )
    assert (await ff.engine.execute(request)).state == "running"
    await sim.advance(30)
    finished = await ff.engine.execute(DescribeBulkArgs(bulk_id=request.bulk_id))
    assert (finished.state, finished.done) == ("done", 7)
    assert sorted(provider.calls) == sorted([*range(7)] * (2 if act is BulkAct.RUN_NOW else 1))


async def test_a_batch_that_is_repeated_after_a_crash_uses_no_further_try(ff, sim, provider, monkeypatch):
    await ff.submit("order", 1)
    await sim.advance(1)

    async def act_and_die(*arguments, act=bulk._act):
        await act(*arguments)
        monkeypatch.undo()
        raise errors.StoreUnreachable

    monkeypatch.setattr(bulk, "_act", act_and_die)
    with pytest.raises(errors.StoreUnreachable):
        await ff.runs(failing=True).run_now()
    await sim.advance(30)
    [finished] = (await ff.engine.execute(ListBulksArgs())).bulks
    assert (finished.state, finished.done, provider.calls) == ("done", 1, [1, 1])


async def test_skip_sleep_with_a_filter_needs_a_handler(ff, sim):
    run = await ff.submit("reminder")
    await sim.advance(1)
    with pytest.raises(errors.InvalidInput, match="must name a handler"):
        await ff.runs(state="delayed").run_now(skip_sleep=True)
    assert await run.state() == "delayed"
    assert await ff.runs(kind="reminder").run_now(skip_sleep=True) == 1
    await sim.settle()
    assert await run.state() == "completed"
