"""Every budget wakes its runs only as they fit, tenants in turn, and otherwise in order."""

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.audit import audit
from flowfabric.contracts.blocking import PauseExecutionArgs
from flowfabric.contracts.lanes import LaneState
from flowfabric.testing import simulate
from tests.kit.conformance.lanes import set_state

ff = FlowFabric("memory://")
calls = []
starts = []

PERIODS = pytest.mark.parametrize("period", [{"per": 60}, {"reset_every": 60}], ids=["per", "reset"])
# A budget that is spent exactly closes, so later runs wait at their claim instead of in their handler.
LIMITS = pytest.mark.parametrize("tokens", [200, 250], ids=["spent exactly", "not spent"])


@pytest.fixture
async def sim(ff_store_url):
    calls.clear()
    starts.clear()
    async with simulate(ff, url=ff_store_url) as simulation:
        yield simulation
        await simulation.settle()
        assert (await audit(ff.engine)).violations == ()


async def call(task, name, tokens):
    async with task.reserve(tokens=tokens):
        calls.append(name)


@ff.handler(budgets=["model"])
async def ask(task: Task, name: str, tokens: int = 100, pause: float = 0) -> None:
    starts.append(name)
    if pause:
        await task.sleep(pause)
    await task.step("call", call, task, name, tokens)


@ff.handler(budgets=["model"])
async def spends_nothing(name: str) -> None:
    starts.append(name)


async def submit_in_order(sim, names, tokens=100, **options):
    for name in names:
        await ff.submit(ask.bind(name, tokens), **options)
        await sim.advance(0.01)


async def minutes(sim, count):
    """Return the calls of each of the next minutes."""
    served = []
    for _ in range(count):
        calls.clear()
        await sim.advance(60)
        served.append("".join(sorted(calls)))
    return served


@PERIODS
@LIMITS
async def test_runs_are_woken_in_order_and_only_as_they_fit(sim, period, tokens):
    await ff.create_budget("model", hard={"tokens": tokens}, on_hard_limit="pause", **period)
    await submit_in_order(sim, "abcdefghij")
    starts.clear()
    assert await minutes(sim, 4) == ["cd", "ef", "gh", "ij"]
    assert sorted(starts) == list("cdefghij")


@PERIODS
@LIMITS
async def test_tenants_take_turns(sim, period, tokens):
    await ff.create_budget("model", hard={"tokens": tokens}, on_hard_limit="pause", **period)
    await submit_in_order(sim, "abcdefgh", tenant="large")
    await submit_in_order(sim, "xy", tenant="small")
    assert await minutes(sim, 4) == ["cx", "dy", "ef", "gh"]


@PERIODS
async def test_runs_without_a_tenant_have_a_turn_too(sim, period):
    await ff.create_budget("model", hard={"tokens": 250}, on_hard_limit="pause", **period)
    await submit_in_order(sim, "abcdef", tenant="large")
    await submit_in_order(sim, "xy")
    assert await minutes(sim, 3) == ["cx", "dy", "ef"]


@PERIODS
async def test_the_start_of_the_wait_decides_and_not_the_age_of_the_run(sim, period):
    await ff.create_budget("model", hard={"tokens": 150}, on_hard_limit="pause", **period)
    await ff.submit(ask.bind("z", pause=10))
    await submit_in_order(sim, "abc")
    await sim.advance(20)
    assert await minutes(sim, 3) == ["b", "c", "z"]


@pytest.mark.parametrize(
    ("period", "served"), [({"per": 60}, ["b", "c", "d"]), ({"reset_every": 60}, ["bd", "c", ""])]
)
async def test_a_run_that_does_not_fit_is_passed_over_only_without_per(sim, period, served):
    await ff.create_budget("model", hard={"tokens": 100}, on_hard_limit="pause", **period)
    for name, tokens in zip("abcd", (90, 60, 90, 30), strict=True):
        await submit_in_order(sim, name, tokens)
    assert await minutes(sim, 3) == served


async def test_a_small_run_is_found_behind_more_than_a_page_of_large_ones(sim):
    await ff.create_budget("model", hard={"tokens": 100}, on_hard_limit="pause", reset_every=60)
    await ff.submit_many(ask, [ask.bind("L", 80)] * 110)
    await sim.advance(1)
    await submit_in_order(sim, "s", 20 + 1)
    await ff.budget("model").change_limits(hard={"tokens": 102})
    await sim.settle()
    assert calls == ["L", "s"]


@PERIODS
async def test_a_woken_run_that_no_worker_takes_delays_the_others_only_briefly(sim, period):
    await ff.create_budget("model", hard={"tokens": 150}, on_hard_limit="pause", **period)
    await submit_in_order(sim, "a")
    first = await ff.submit(ask.bind("b"))
    await sim.advance(1)
    await submit_in_order(sim, "c")
    await ff.engine.execute(PauseExecutionArgs(execution_id=first.execution_id))
    await sim.advance(65)
    assert calls == ["a", "c"]


async def test_runs_that_spend_nothing_all_continue_soon_after_a_reset(sim):
    await ff.create_budget("model", hard={"tokens": 100}, on_hard_limit="pause", reset_every=60)
    await submit_in_order(sim, "a")
    starts.clear()
    await ff.submit_many(spends_nothing, list("uvwxyz"))
    await sim.advance(65)
    assert len(starts) == 6


@PERIODS
@pytest.mark.slow
async def test_a_higher_limit_wakes_a_long_backlog_at_once(sim, period):
    budget = await ff.create_budget("model", hard={"tokens": 150}, on_hard_limit="pause", **period)
    await ff.submit_many(ask, [ask.bind("a")] * 450)
    await sim.advance(1)
    await budget.change_limits(hard={"tokens": 40_000})
    await sim.advance(1)
    assert (len(calls), len(starts)) == (400, 450 + 399)


@PERIODS
@LIMITS
async def test_an_urgent_run_goes_first(sim, period, tokens):
    await ff.create_budget("model", hard={"tokens": tokens}, on_hard_limit="pause", **period)
    await submit_in_order(sim, "abcdef")
    await submit_in_order(sim, "u", priority=100)
    assert await minutes(sim, 2) == ["cu", "de"]


@ff.handler(budgets=["model"])
async def ask_twice(task: Task, name: str) -> None:
    for _ in range(2):
        await task.step("call", call, task, name, 100)


@PERIODS
async def test_a_runs_later_calls_keep_the_place_of_its_first_wait(sim, period):
    await ff.create_budget("model", hard={"tokens": 150}, on_hard_limit="pause", **period)
    await submit_in_order(sim, "a")
    await ff.submit(ask_twice, "t")
    await sim.advance(1)
    await submit_in_order(sim, "bcd")
    # With `per`, the room after the first call is already kept for the next run.
    assert await minutes(sim, 4) == (["t", "b", "t", "c"] if "per" in period else ["t", "t", "b", "c"])


async def test_runs_that_are_woken_together_start_in_the_order_of_their_waits(sim):
    budget = await ff.create_budget("model", hard={"tokens": 600}, on_hard_limit="pause", reset_every=60)
    await budget.report({"tokens": 600})
    for name in "abcdef":
        await ff.submit(ask_twice, name, lock=name)
        await sim.advance(0.01)
    await sim.advance(60)
    assert calls == list("abcdef")


@PERIODS
@pytest.mark.parametrize("cause", ["paused lane", "closed budget", "paused runs"])
async def test_runs_that_cannot_start_keep_no_room_from_others(sim, period, cause):
    await ff.create_budget("model", hard={"tokens": 150}, on_hard_limit="pause", **period)
    own = await ff.create_budget("own", hard={"cents": 1})
    await submit_in_order(sim, "a")
    parked = await ff.submit_many(ask, [ask.bind("p")] * 20, budgets=["model", "own"])
    await sim.advance(1)
    await ff.submit(ask_elsewhere)
    await sim.settle()
    if cause == "paused lane":
        await ff.engine.execute(set_state(LaneState.PAUSED, namespace=ff.namespace, lane_id="default"))
    elif cause == "closed budget":
        await own.report({"cents": 1})
    else:
        await ff.engine.execute_many([PauseExecutionArgs(execution_id=run.execution_id) for run in parked])
    assert await minutes(sim, 1) == ["e"]


@ff.handler(budgets=["model"], lane="other")
async def ask_elsewhere(task: Task) -> None:
    await task.step("call", call, task, "e", 100)


@ff.handler(budgets=["model"])
async def in_a_block(task: Task) -> None:
    async with task.reserve(tokens=100):
        await task.step("begin", lambda: None)
        await task.sleep(30)
        await task.step("call", call, task, "n", 100)


async def test_a_call_inside_a_block_goes_before_earlier_waiters(sim):
    await ff.create_budget("model", hard={"tokens": 300}, per=60)
    await ff.submit(in_a_block)
    await submit_in_order(sim, "a", 200)
    await submit_in_order(sim, "bcd")
    assert await minutes(sim, 1) == ["bn"]


@PERIODS
async def test_runs_whose_worker_has_gone_keep_no_room_from_others(sim, period):
    await ff.create_budget("model", hard={"tokens": 150}, on_hard_limit="pause", **period)
    await ff.submit_many(ask, [ask.bind("p")] * 20)
    await sim.advance(1)
    await ff.submit(ask_elsewhere)
    await sim.settle()
    without_ask = FlowFabric("memory://")
    without_ask.handler(budgets=["model"], lane="other")(ask_elsewhere.function)
    await sim.deploy(without_ask)
    assert await minutes(sim, 1) == ["e"]


# Overrides


@PERIODS
@pytest.mark.parametrize("declared", [{"tokens": 150}, {"cents": 100}], ids=["lowered", "added"])
async def test_runs_wait_while_an_override_is_below_their_call(sim, period, declared):
    budget = await ff.create_budget("model", hard=declared, on_hard_limit="pause", **period)
    await budget.change_limits(hard={"tokens": 120})
    await submit_in_order(sim, "ab")
    await budget.change_limits(hard={"tokens": 50})
    late = await ff.submit(ask.bind("c"))
    await sim.advance(1)
    await submit_in_order(sim, "st", 30)
    assert await minutes(sim, 3) == ["s", "t", ""]
    assert len(starts) <= 10
    explanation = await late.explain()
    assert "override has lowered its limit to 50 tokens, and the run needs 100" in str(explanation)
    await budget.remove_overrides()
    await sim.advance(60)
    assert await ff.runs(state="completed").count() == 5


@PERIODS
async def test_a_call_above_the_declared_limit_fails_under_an_override_too(sim, period):
    budget = await ff.create_budget("model", hard={"tokens": 150}, on_hard_limit="pause", **period)
    await budget.change_limits(hard={"tokens": 50})
    assert (await (await ff.submit(ask.bind("a", 151))).wait()).failure_category == "budget_exceeded"


@PERIODS
async def test_a_call_inside_a_block_waits_while_an_override_leaves_no_room_for_both(sim, period):
    budget = await ff.create_budget("model", hard={"tokens": 300}, on_hard_limit="pause", **period)
    run = await ff.submit(in_a_block)
    await sim.advance(1)
    await budget.change_limits(hard={"tokens": 150})
    await sim.advance(40)
    assert "the run needs 200" in str(await run.explain())
    await budget.remove_overrides()
    await run.result()
