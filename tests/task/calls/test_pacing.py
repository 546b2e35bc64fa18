"""After a hold, a budget with ``per`` spaces its calls evenly until it has been idle for a window."""

import asyncio
from collections import Counter
from datetime import timedelta
from itertools import pairwise

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.audit import audit
from flowfabric.testing import simulate

pytestmark = pytest.mark.slow

ff = FlowFabric("memory://")
calls = []
starts = []
clock = []


@pytest.fixture
async def sim(ff_store_url):
    calls.clear()
    starts.clear()
    async with simulate(ff, url=ff_store_url) as simulation:
        began = simulation.now
        clock[:] = [lambda: (simulation.now - began) / timedelta(seconds=1)]
        yield simulation
        await simulation.settle()
        assert (await audit(ff.engine)).violations == ()


async def call(task, tokens=1, cost=None):
    async with task.reserve(requests=1, tokens=tokens) as spent:
        calls.append((clock[0](), task.tenant))
        spent.settle(tokens=tokens if cost is None else cost)


@ff.handler(budgets=["model"])
async def ask(task: Task, tokens: int = 1, cost: int | None = None) -> None:
    starts.append(task.execution_id)
    await task.step("call", call, task, tokens, cost)


@ff.handler(budgets=["model"])
async def in_one_step(task: Task) -> None:
    async def all_calls():
        for _ in range(6):
            await call(task)

    await task.step("calls", all_calls)


@ff.handler(budgets=["model"])
async def side_by_side(task: Task) -> None:
    await asyncio.gather(*(task.step("call", call, task) for _ in range(6)))


@ff.handler(budgets=["model"])
async def one_after_another(task: Task) -> None:
    for _ in range(6):
        await task.step("call", call, task)


async def held_budget(name="model", per=60, **options):
    budget = await ff.create_budget(name, per=per, **({"hard": {"requests": 60}} | options))
    await budget.hold(1)
    return budget


def gaps():
    return [round(later - at, 3) for (at, _), (later, _) in pairwise(calls)]


async def test_a_backlog_is_spaced_evenly_and_each_run_is_woken_once(sim):
    await held_budget()
    await ff.submit_many(ask, [ask.bind()] * 5)
    await sim.advance(6)
    assert (calls[0][0], gaps(), len(starts)) == (1, [1.08] * 4, 10)


async def test_the_spacing_ends_when_the_budget_has_been_idle_for_a_window(sim):
    await held_budget()
    for pause, gap in [(59, 1), (59, 1), (61, 0), (1, 0)]:
        await sim.advance(pause)
        calls.clear()
        for run in await ff.submit_many(ask, [ask.bind()] * 2):
            await run.result()
        assert gaps() == [gap]


async def test_a_budget_is_not_idle_while_runs_wait_for_its_window(sim):
    budget = await held_budget(hard={"requests": 2})
    await sim.advance(30)
    await budget.report({"requests": 2})
    await ff.submit_many(ask, [ask.bind()] * 3)
    await sim.advance(130)
    assert [round(at) for at, _ in calls] == [90, 122, 155]


@pytest.mark.parametrize("handler", [in_one_step, side_by_side, one_after_another])
async def test_the_calls_of_one_run_are_spaced(sim, handler):
    await held_budget()
    await (await ff.submit(handler)).result()
    assert len(calls) == 6
    assert all(1 <= gap <= 1.1 for gap in gaps())


async def test_gaps_that_are_shorter_than_a_check_use_the_limit(sim):
    await held_budget(hard={"requests": 12_000})
    await ff.submit_many(ask, [ask.bind()] * 60)
    await sim.advance(1.25)
    assert 43 <= len(calls) <= 50


async def test_tokens_are_spaced_by_what_calls_really_spend(sim):
    await held_budget(hard={"tokens": 6_000})
    for run in await ff.submit_many(ask, [ask.bind(1_000, 100)] * 4):
        await run.result()
    assert gaps() == pytest.approx([10.8, 1.08, 1.08], abs=0.01)


async def test_tenants_take_turns(sim):
    await held_budget()
    await ff.submit_many(ask, [ask.bind()] * 8, tenant="large")
    await sim.advance(0.5)
    await ff.submit_many(ask, [ask.bind()] * 3, tenant="small")
    await sim.advance(6.5)
    assert Counter(tenant for _, tenant in calls) == {"large": 3, "small": 3}


@pytest.mark.parametrize(("per", "gap"), [(86_400, 0), (301, 0), (300, 1.08)])
async def test_a_window_above_five_minutes_is_not_paced(sim, per, gap):
    await held_budget(per=per, hard={"requests": 300})
    for run in await ff.submit_many(ask, [ask.bind()] * 3):
        await run.result()
    assert gaps() == [gap, gap]


@pytest.mark.parametrize("options", [{"on_hard_limit": "deny"}, {"enforcement_mode": "advisory"}])
async def test_a_budget_that_makes_no_call_wait_for_room_spaces_none(sim, options):
    await held_budget(**options)
    await sim.advance(1)
    for run in await ff.submit_many(ask, [ask.bind()] * 3):
        await run.result()
    assert gaps() == [0, 0]
