"""Reserving before a paid call, and the limits of a tree of executions."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

from flowfabric import FlowFabric, RunFailed, SyncTask, Task, errors
from flowfabric.audit import audit
from flowfabric.client.budgets import budget_creation
from flowfabric.contracts.budgets import DeclareBudgetArgs
from flowfabric.contracts.events import FROM_START, Family, TailEventsArgs
from flowfabric.contracts.executions import CancelExecutionArgs
from flowfabric.contracts.explaining import ExplainExecutionArgs
from flowfabric.contracts.ids import OPERATOR_OVERRIDE
from flowfabric.contracts.spending import ListBudgetsArgs, ListTopSpendersArgs, ReadCostArgs
from flowfabric.testing import simulate

DAY = timedelta(days=1)
ff = FlowFabric("memory://")
billed = []
bodies = []


@pytest.fixture
async def sim(ff_store_url):
    billed.clear()
    async with simulate(ff, url=ff_store_url) as simulation:
        yield simulation
        await simulation.settle()
        assert (await audit(ff.engine)).violations == ()


async def pay(task, reserved, cost=None, meanwhile=None):
    async with task.reserve(tokens=reserved) as spent:
        cost = reserved if cost is None else cost
        billed.append(cost)
        if meanwhile is not None:
            await meanwhile()
        spent.settle(tokens=cost)


@ff.handler
async def ask(task: Task, tokens: int) -> None:
    await task.step("ask", pay, task, tokens)


@ff.handler
async def agent(task: Task, body: int):
    return await bodies[body](task)


async def start(body, budgets=("team",), **options):
    bodies.append(body)
    return await ff.submit(agent, len(bodies) - 1, budgets=budgets, **options)


async def team(tokens=100, **options):
    return await ff.create_budget("team", hard={"tokens": tokens}, **options)


async def counted(budget):
    """The usage, and the part of it that is reserved."""
    status = await budget.status()
    return status.usage.get("tokens", 0), status.reserved.get("tokens", 0)


async def cost_of(run):
    return await ff.engine.execute(ReadCostArgs(execution_id=run.execution_id))


async def test_a_reservation_counts_until_it_is_settled(sim):
    budget, seen = await team(), []

    async def look():
        seen.append(await counted(budget))

    await (await start(lambda task: pay(task, 100, 30, look))).result()
    assert [*seen, await counted(budget)] == [(100, 100), (30, 0)]
    assert (await budget.status()).closed_at is None


@pytest.mark.parametrize(
    ("settled", "raises", "counts"), [(None, False, 50), (None, True, 0), (20, True, 20)]
)
async def test_leaving_the_block_counts_the_settled_amount_or_the_reserved_one_unless_it_raises(
    sim, settled, raises, counts
):
    async def body(task):
        with suppress(ConnectionError):
            async with task.reserve(tokens=50) as spent:
                if settled:
                    spent.settle(tokens=settled)
                if raises:
                    raise ConnectionError

    budget = await team()
    await (await start(body)).result()
    assert await counted(budget) == (counts, 0)


async def test_an_overrun_counts_in_full_and_the_next_call_is_refused(sim):
    async def body(task):
        await pay(task, 10, 150)
        await pay(task, 1)

    budget = await team()
    with pytest.raises(RunFailed, match="150 of 100 tokens"):
        await (await start(body)).result()
    assert (billed, await counted(budget)) == ([150], (150, 0))


@pytest.mark.exhaustive
@pytest.mark.parametrize("bound", ["budget", "limits"])
async def test_a_hundred_spenders_whose_workers_die_never_pass_the_limit(sim, bound):
    async def die_sometimes():
        await (sim.crash() if len(billed) in (5, 25) else asyncio.sleep(0))

    async def root(task):
        await task.map(agent, [spender] * 100, return_exceptions=True)

    spender = len(bodies)
    bodies.append(lambda task: task.step("ask", pay, task, 100, 70, die_sometimes))
    budget = await team(6_005 if bound == "budget" else None)
    run = await start(root, limits={"tokens": 6_005} if bound == "limits" else None)
    await run.result()
    await sim.advance(600)
    used, reserved = await counted(budget)
    assert (
        25 * 70 < sum(billed) < (used if bound == "budget" else (await cost_of(run)).tree["tokens"]) <= 6_005
    )
    assert reserved == 0


async def test_a_dead_workers_reservation_becomes_spent_without_another_run(sim):
    budget = await team()
    await start(lambda task: pay(task, 100, 1, sim.crash))
    await sim.advance(120)
    assert (billed, await counted(budget)) == ([1], (100, 0))


async def test_a_call_that_is_cut_off_by_a_cancellation_counts_in_full(sim):
    async def body(task):
        async with task.reserve(tokens=40):
            await ff.run(task.execution_id).cancel()
            await task.progress(1)

    budget = await team()
    await start(body)
    await sim.settle()
    assert await counted(budget) == (40, 0)


async def test_a_refusal_frees_the_amounts_that_other_accounts_had_granted(sim):
    budget = await team()
    await (await start(lambda task: pay(task, 50), limits={"tokens": 0})).wait()
    assert (billed, await counted(budget)) == ([], (0, 0))


async def test_without_a_name_each_budget_counts_the_dimensions_that_it_has(sim):
    async def body(task):
        await task.report_usage(tokens=1, seconds=5)
        await task.sleep(DAY)
        async with task.reserve(tokens=10) as spent:
            spent.settle(cents=2)

    budgets = [await team(), await ff.create_budget("money", soft={"cents": 9})]
    run = await start(body, budgets=["team", "money"])
    await run.result()
    assert [(await budget.status()).usage for budget in budgets] == [{"tokens": 11}, {"cents": 2}]
    assert (await cost_of(run)).own == {"tokens": 11, "cents": 2, "seconds": 5}


@pytest.mark.parametrize("relief", ["raised", "period", "released"])
async def test_a_pause_holds_one_execution_until_its_amount_fits(sim, relief):
    budget = await team(on_hard_limit="pause", reset_every=DAY if relief == "period" else None)
    first = await ff.submit(ask, 60, budgets=["team"])
    await first.result()
    large = await ff.submit(ask, 50, budgets=["team"])
    await sim.settle()
    await (await ff.submit(ask, 10, budgets=["team"])).result()
    explanation = await ff.engine.execute(ExplainExecutionArgs(execution_id=large.execution_id))
    assert "no room for 50 more tokens" in explanation.sentence
    assert (await ff.engine.execute(ListBudgetsArgs())).budgets[0].waiting == 1
    if relief == "raised":
        await budget.change_limits(hard={"tokens": 120})
    if relief == "released":
        await budget.release(first.execution_id)
    await large.result()
    assert billed == [60, 10, 50]


async def test_an_amount_that_a_settlement_frees_resumes_paused_work(sim):
    async def until_another_waits():
        runs.append(await ff.submit(ask, 60, budgets=["team"]))
        while await runs[0].state() != "rate_limited":
            await asyncio.sleep(0)

    runs = []
    await team(on_hard_limit="pause")
    await (await start(lambda task: pay(task, 60, 5, until_another_waits))).result()
    await runs[0].result()
    assert billed == [5, 60]


async def test_a_paused_branch_does_not_keep_the_time_from_another(sim):
    await (await team(on_hard_limit="pause")).report({"tokens": 60})
    await (await start(lambda task: task.race(pay(task, 50), task.sleep(DAY)))).result()
    assert billed == []


@pytest.mark.parametrize(
    ("action", "tokens", "end"),
    [
        ("deny", 50, "failed"),
        ("cancel", 50, "cancelled"),
        ("cancel", 101, "failed"),
        ("pause", 101, "failed"),
    ],
)
async def test_a_refusal_follows_the_budget_unless_the_amount_can_never_fit(sim, action, tokens, end):
    await (await team(on_hard_limit=action)).report({"tokens": 60})
    view = await (await ff.submit(ask, tokens, budgets=["team"])).wait()
    assert (view.public_state, billed) == (end, [])


async def test_a_reservation_counts_in_the_period_in_which_it_was_made(sim):
    budget = await team()
    await (await start(lambda task: pay(task, 50, 20, budget.reset))).result()
    assert await counted(budget) == (0, 0)


async def test_a_replay_with_higher_limits_pays_for_nothing_twice(sim):
    async def body(task):
        await task.step("plan", pay, task, 30)
        await task.submit(ask, 500, detach=True)
        await task.map(ask, [40, 50], concurrency=1)

    run = await start(body, budgets=(), limits={"tokens": 100})
    with pytest.raises(RunFailed, match="70 of 100 tokens"):
        await run.result()
    await run.replay(keep_journal=True, limits={"tokens": 120})
    await run.result()
    cost = await cost_of(run)
    assert sorted(billed) == [30, 40, 50, 500]
    assert (cost.tree, cost.steps) == ({"tokens": 120}, {"plan[0]": {"tokens": 30}})


@pytest.mark.slow
async def test_limits_outlast_the_retention_while_a_child_is_open(sim):
    async def body(task):
        await task.submit(ask, 50, delay=4 * DAY)

    run = await start(body, budgets=(), limits={"tokens": 10})
    for _ in range(7):
        await sim.advance(DAY)
    assert billed == []
    assert await ff.runs(kind="ask", state="failed").count() == 1
    await sim.advance(30 * DAY)
    with pytest.raises(errors.ExecutionNotFound):
        await run.view()


@ff.handler(limits={"tokens": 10}, retries=2)
def plainly(task: SyncTask) -> None:
    with task.reserve(tokens=10) as spent:
        spent.settle(tokens=4)
    task.report_usage(tokens=7)


async def test_a_report_counts_past_the_limits_of_a_plain_handler_and_ends_it(sim):
    run = await ff.submit(plainly)
    view = await run.wait()
    assert (view.failure_category, view.total_attempt_count) == ("budget_exceeded", 1)
    assert (await cost_of(run)).own == {"tokens": 11}


@pytest.mark.parametrize("tokens", [-1, 1.5])
async def test_an_amount_that_is_no_count_is_refused(sim, tokens):
    budget = await team()
    with pytest.raises(RunFailed, match="InvalidInput"):
        await (await start(lambda task: pay(task, tokens))).result()
    assert (billed, await counted(budget)) == ([], (0, 0))


async def test_spenders_are_ranked_by_the_scarcest_dimension_and_separately_in_each_period(sim):
    budget = await ff.create_budget("team", hard={"tokens": 1_000, "cents": 10})
    await start(lambda task: task.report_usage(tokens=90, cents=1))
    dear = await start(lambda task: task.report_usage(tokens=10, cents=5))
    await sim.settle()
    top = await ff.engine.execute(ListTopSpendersArgs(budget_id=budget.budget_id))
    assert (top.dimension, top.spenders[0].spender) == ("cents", dear.execution_id)
    await budget.reset()
    top = await ff.engine.execute(ListTopSpendersArgs(budget_id=budget.budget_id, dimension="cents"))
    assert top.spenders == ()


async def test_pages_have_each_budget_once_also_if_periods_begin_between_them(sim):
    budgets = [await ff.create_budget(name, hard={"tokens": 1}) for name in "abc"]
    first = await ff.engine.execute(ListBudgetsArgs(limit=2))
    await sim.advance(1)
    for budget in budgets:
        await budget.reset()
    rest = await ff.engine.execute(ListBudgetsArgs(after=first.next_after))
    assert sorted(one.name for one in first.budgets + rest.budgets) == ["a", "b", "c"]


@pytest.mark.parametrize("in_step", [True, False])
async def test_a_report_counts_although_the_run_was_cancelled_during_the_call(sim, in_step):
    async def call(task):
        await task.report_usage(tokens=3)
        await ff.engine.execute(
            CancelExecutionArgs(execution_id=task.execution_id, reason="", source=OPERATOR_OVERRIDE)
        )
        await task.report_usage(tokens=50)
        billed.append("went on")

    budget = await team()
    run = await start(lambda task: task.step("call", call, task) if in_step else call(task))
    await sim.settle()
    assert (await run.state(), billed) == ("cancelled", ["went on"])
    assert (await counted(budget), (await cost_of(run)).own) == ((53, 0), {"tokens": 53})


async def test_each_try_of_a_step_that_times_out_counts_its_report(sim):
    async def call(task):
        try:
            await asyncio.Event().wait()
        finally:
            await task.report_usage(tokens=10)

    budget = await team()
    run = await start(
        lambda task: task.with_options(timeout=0.01, retries=1, backoff=0).step("call", call, task)
    )
    with pytest.raises(RunFailed):
        await run.result()
    assert await counted(budget) == (20, 0)


async def test_a_report_in_a_finally_block_counts_once_across_a_wait(sim):
    async def body(task):
        try:
            await task.sleep(3 * DAY)
        finally:
            await task.report_usage(tokens=10)

    budget = await team()
    await (await start(body)).result()
    assert await counted(budget) == (10, 0)


@pytest.mark.slow
@pytest.mark.parametrize("key", [None, "acme"])
async def test_waiters_whose_budget_is_spent_leave_a_quotas_slot_to_the_next(sim, key):
    budget = await team()
    await ff.create_quota("mail", max_requests=1, per=60)
    await (await ff.submit(ask, 1, quota="mail", quota_key=key)).result()
    for _ in range(15):
        await ff.submit(ask, 1, quota="mail", quota_key=key, budgets=["team"])
    last = await ff.submit(ask, 2, quota="mail", quota_key=key)
    await sim.settle()
    await budget.report({"tokens": 100})
    await sim.advance(61)
    assert (await last.state(), billed) == ("completed", [1, 2])


@ff.handler(limits={"tokens": 10, "cents": 10})
async def thrifty(task: Task) -> None:
    await task.report_usage(tokens=15, cents=50)


async def test_a_replay_before_the_first_claim_keeps_the_handlers_other_limits(sim):
    await ff.pause_lane("default")
    run = await ff.submit(thrifty)
    await run.cancel()
    await run.replay(limits={"tokens": 20})
    await ff.resume_lane("default")
    with pytest.raises(RunFailed, match="50 of 10 cents"):
        await run.result()
    assert (await cost_of(run)).limits == {"tokens": 20, "cents": 10}


async def test_nested_blocks_that_can_never_fit_together_are_refused(sim):
    async def body(task):
        async with task.reserve(tokens=70):
            await task.step("inner", pay, task, 40)

    await team(on_hard_limit="pause")
    run = await start(body)
    await sim.settle()
    assert (await run.state(), billed) == ("failed", [])


@pytest.mark.parametrize(("tokens", "action"), [(50, "pause"), (50, "cancel"), (100, "deny")])
async def test_a_waiting_reservation_is_refused_once_new_settings_would_refuse_it(sim, tokens, action):
    budget = await team(on_hard_limit="pause")
    await budget.report({"tokens": 40})
    run = await ff.submit(ask, 80, budgets=["team"])
    await sim.settle()
    assert await run.state() == "rate_limited"
    changed = budget_creation("team", ff.namespace, hard={"tokens": tokens}, on_hard_limit=action)
    await ff.engine.execute(DeclareBudgetArgs(budget=changed))
    await sim.advance(1)
    assert (await run.state(), billed) == ("failed", [])


@pytest.mark.central
@pytest.mark.parametrize("crossing", ["report", "lapse"])
async def test_a_soft_limit_publishes_one_event_however_it_is_crossed(sim, crossing):
    async def body(task):
        async with task.reserve(tokens=60) as spent:
            await task.step("first", asyncio.sleep, 0)
            await task.wait_for_signal("go")
            spent.settle(tokens=1)

    budget = await team(500, soft={"tokens": 50})
    run = await start(body)
    await sim.settle()
    if crossing == "report":
        await budget.report({"tokens": 55})
        await run.signal("go")
    else:
        await run.cancel()
    await sim.advance(600)
    await budget.report({"tokens": 100})
    tail = await ff.engine.execute(TailEventsArgs(families=frozenset({Family.BUDGET}), after=FROM_START))
    assert [event.name for event in tail.events] == ["soft_breach"]


@pytest.mark.slow
async def test_many_blocks_inside_steps_are_settled_after_their_waits(sim):
    async def item(task, number):
        async with task.reserve(tokens=10) as spent:
            await task.step("plan", int)
            await task.sleep(100 + number // 40 * 100)
            spent.settle(tokens=3)
        await pay(task, 1)

    budget = await team(10_000)
    run = await start(lambda task: task.gather(*(task.step(f"item {n}", item, task, n) for n in range(80))))
    await run.result()
    assert (await counted(budget), (await cost_of(run)).own) == ((320, 0), {"tokens": 320})
