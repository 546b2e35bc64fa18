"""The usage that budgets count, compared with a ledger of the real payments."""

import asyncio
import threading
from contextlib import suppress
from datetime import timedelta

import pytest

from flowfabric import Fatal, FlowFabric, Retry, SyncTask, Task, errors
from flowfabric.audit import audit
from flowfabric.contracts.spending import ReadCostArgs
from flowfabric.testing import crash_at_each_step
from tests.support.simulations import everywhere

HOUR, DAY = timedelta(hours=1), timedelta(days=1)


class Ledger(list):
    """What a provider has billed."""

    def __init__(self):
        self.seen = set()

    def pay(self, tokens: int) -> int:
        self.append(tokens)
        return tokens

    def is_first(self, event="it"):
        return event not in self.seen and not self.seen.add(event)

    def fail_once(self):
        if self.is_first():
            raise ConnectionError


@pytest.fixture
async def paid(sim):
    yield Ledger()
    await sim.settle()
    assert (await audit(sim.engine)).violations == ()


async def team(ff, tokens=100, **options):
    return await ff.create_budget("team", hard={"tokens": tokens}, **options)


async def counted(budget):
    status = await budget.status()
    return status.usage.get("tokens", 0), status.reserved.get("tokens", 0)


async def start(ff, body, *arguments, budgets=("team",), limits=None, **options):
    @ff.handler(**{"retries": 3, **options})
    async def agent(task: Task):
        return await body(task, *arguments)

    return await ff.submit(agent, budgets=budgets, limits=limits)


# Blocks around steps. Each reserves 100, so a second reservation never fits beside the first.


async def one_step(task, paid, sim):
    async with task.reserve(tokens=100) as spent:
        spent.settle(tokens=await task.step("ask", paid.pay, 60))


async def waits_inside(task, paid, sim):
    async with task.reserve(tokens=100) as spent:
        await task.sleep(HOUR)
        first = await task.step("ask", paid.pay, 20)
        await task.sleep(DAY)
        spent.settle(tokens=first + await task.step("ask", paid.pay, 40))


async def dies_between_steps(task, paid, sim):
    async with task.reserve(tokens=100) as spent:
        first = await task.step("ask", paid.pay, 20)
        if paid.is_first():
            await sim.crash()
        spent.settle(tokens=first + await task.step("ask", paid.pay, 40))


async def retried_between_payments(task, paid, sim):
    async with task.reserve(tokens=100) as spent:
        spent.settle(tokens=(first := await task.step("ask", paid.pay, 20)))
        await task.step("save", paid.fail_once)
        spent.settle(tokens=first + await task.step("ask", paid.pay, 40))


async def retried_before_settling(task, paid, sim):
    async with task.reserve(tokens=100) as spent:
        tokens = await task.step("ask", paid.pay, 60)
        paid.fail_once()
        spent.settle(tokens=tokens)


async def retried_afterwards(task, paid, sim):
    await one_step(task, paid, sim)
    await task.step("save", paid.fail_once)


async def step_is_retried(task, paid, sim):
    async with task.reserve(tokens=100) as spent:
        ask = task.with_options(retries=1, backoff=HOUR).step
        spent.settle(tokens=await ask("ask", lambda: paid.fail_once() or paid.pay(60)))


async def branches_inside(task, paid, sim):
    async def later():
        await task.sleep(HOUR)
        return await task.step("ask", paid.pay, 30)

    async with task.reserve(tokens=100) as spent:
        some, other = await asyncio.gather(task.map(paid.pay, [10, 20]), later())
        spent.settle(tokens=sum(some) + other)


async def in_branches(task, paid, sim):
    async def branch(hours):
        async with task.reserve(tokens=50) as spent:
            await task.sleep(hours * HOUR)
            spent.settle(tokens=await task.step("ask", paid.pay, 30))

    await task.gather(branch(2), branch(1))


async def pays_and_waits(task, paid):
    async with task.reserve(tokens=100) as spent:
        spent.settle(tokens=await task.step("ask", paid.pay, 60))
        await task.wait_for_signal("never")


async def loses_a_race(task, paid, sim):
    await task.race(pays_and_waits(task, paid), task.sleep(HOUR))


async def times_out(task, paid, sim):
    with suppress(TimeoutError):
        async with asyncio.timeout(3_600):
            await pays_and_waits(task, paid)


async def child_inside(task, paid, sim):
    async with task.reserve(tokens=100) as spent:
        spent.settle(tokens=await task.call("child", 60))


async def in_a_retried_step(task, paid, sim):
    async def outer():
        await one_step(task, paid, sim)
        paid.fail_once()

    await task.with_options(retries=1).step("outer", outer)


@pytest.mark.exhaustive
@pytest.mark.parametrize("account", ["deny", "pause", "cancel", "limits"])
@pytest.mark.parametrize(
    "body",
    [
        one_step,
        waits_inside,
        dies_between_steps,
        retried_between_payments,
        retried_before_settling,
        retried_afterwards,
        step_is_retried,
        branches_inside,
        in_branches,
        loses_a_race,
        times_out,
        child_inside,
        in_a_retried_step,
    ],
)
async def test_a_block_around_steps_counts_once_and_stops_no_later_run(ff, sim, paid, body, account):
    @ff.handler
    async def child(task: Task, tokens: int) -> int:
        return await task.step("ask", paid.pay, tokens)

    async def then_waits(task):
        await body(task, paid, sim)
        await task.sleep(60)

    if account == "limits":
        budget, run = await team(ff, None), await start(ff, then_waits, limits={"tokens": 100})
    else:
        budget, run = await team(ff, on_hard_limit=account), await start(ff, then_waits)
    await run.result()
    cost = await ff.engine.execute(ReadCostArgs(execution_id=run.execution_id))
    assert (sum(paid), await counted(budget), cost.tree) == (60, (60, 0), {"tokens": 60})


@pytest.mark.slow
@pytest.mark.parametrize("is_in_step", [False, True])
@pytest.mark.parametrize("action", ["deny", "pause", "cancel"])
async def test_a_spent_budget_stops_steps_and_no_notification(ff, sim, paid, action, is_in_step):
    async def ask(task):
        options = {"remind_every": 2 * DAY, "escalate_after": DAY, "escalate_to": ["boss"]}
        await task.wait_for_approval(of=["ada"], notify=lambda one: mails.append(one.person), **options)

    async def later(task):
        await task.sleep(HOUR)
        await task.step("ask", paid.pay, 1)

    async def body(task):
        await task.report_usage(tokens=100)
        await task.gather(task.step("approve", ask, task) if is_in_step else ask(task), later(task))

    mails, budget = [], await team(ff, on_hard_limit=action)
    run = await start(ff, body)
    await sim.advance(2 * DAY + HOUR)
    assert (mails, paid) == (["ada", "boss", "ada", "boss"], [])
    await budget.reset()
    await sim.settle()
    assert paid == [1]
    await run.approve(by="boss")
    await run.result()


@pytest.mark.parametrize(("step", "more"), [("draft", 60), ("review", 40), ("save", 0), ("send", 0)])
async def test_a_fork_counts_only_its_own_payments(ff, sim, paid, step, more):
    async def body(task):
        async with task.reserve(tokens=100) as spent:
            spent.settle(tokens=(first := await task.step("draft", paid.pay, 20)))
            spent.settle(tokens=first + await task.step("review", paid.pay, 40))
            await task.step("save", int)
        await task.step("send", int)

    budget, run = await team(ff, 1_000), await start(ff, body)
    await run.result()
    await (await run.fork(step)).result()
    assert (sum(paid), await counted(budget)) == (60 + more, (60 + more, 0))


@pytest.mark.slow
@everywhere
async def test_a_reservation_is_held_while_its_block_waits(ff, sim, paid):
    budget, run = await team(ff), await start(ff, waits_inside, paid, sim)
    await sim.advance(2 * HOUR)
    assert await counted(budget) == (100, 100)
    await run.result()
    assert await counted(budget) == (60, 0)


@pytest.mark.slow
async def test_a_plain_handler_counts_a_named_budget_once(ff, sim, paid):
    @ff.handler
    def agent(task: SyncTask) -> None:
        for _ in range(2):
            with task.reserve("team", tokens=60) as spent:
                tokens = task.step("ask", paid.pay, 40)
                task.sleep(60)
                spent.settle(tokens=tokens)

    budget = await team(ff)
    await (await ff.submit(agent)).result()
    assert (paid, await counted(budget)) == ([40, 40], (80, 0))


@pytest.mark.slow
async def test_many_blocks_may_wait_at_once(ff, sim, paid):
    async def branch(task, hours):
        async with task.reserve(tokens=10) as spent:
            await task.sleep(hours * HOUR)
            spent.settle(tokens=await task.step("ask", paid.pay, 1))

    async def body(task):
        async def late():
            await task.sleep(60)
            await branch(task, 1)

        await task.gather(late(), *(branch(task, 2) for _ in range(40)))

    budget = await team(ff, 1_000)
    await (await start(ff, body)).result()
    assert await counted(budget) == (41, 0)


@pytest.mark.exhaustive
async def test_wherever_the_worker_dies_no_payment_is_missed_and_at_most_one_reservation_is_lost():
    ff, paid, seen = FlowFabric(), Ledger(), {}

    @ff.on_start
    async def declare():
        await team(ff, 1_000)

    @ff.handler(budgets=["team"])
    async def agent(task: Task):
        await waits_inside(task, paid, None)
        await task.sleep(60)
        return await task.step("count", counted, ff.budget("team"))

    async for crash in crash_at_each_step(ff, agent):
        seen[crash.place] = sum(paid), *crash.result
        paid.clear()
    assert seen["behind the record of 'usage (reservation)'"] == seen["undisturbed"] == (60, 60, 0)
    assert seen["in 'ask', before its record"] == (80, 160, 0)
    assert set(seen.values()) == {(60, 60, 0), (60, 160, 0), (80, 160, 0), (100, 160, 0)}


async def test_a_step_that_a_stopping_worker_cuts_off_counts_as_reserved(ff, sim, paid):
    async def ask():
        paid.pay(60)
        if paid.is_first():
            began.set()
            await asyncio.Event().wait()
        return 60

    async def body(task):
        async with task.reserve(tokens=100) as spent:
            spent.settle(tokens=await task.step("ask", ask))

    began, budget, run = asyncio.Event(), await team(ff, 1_000), await start(ff, body)
    await began.wait()
    await sim._stop_worker()
    await sim._start_worker()
    await run.result()
    assert (paid, await counted(budget)) == ([60, 60], (160, 0))


async def test_a_block_that_a_deployment_puts_around_a_recorded_step_counts_nothing(ff, sim, paid):
    async def before(task):
        await task.step("ask", paid.pay, 60)
        await task.sleep(HOUR)

    budget, run, newer = await team(ff), await start(ff, before, version=1), FlowFabric()

    @newer.handler(version=2)
    async def agent(task: Task):
        await one_step(task, paid, sim)
        await task.sleep(HOUR)

    await sim.deploy(newer)
    await run.result()
    assert (paid, await counted(budget)) == ([60], (0, 0))


async def test_a_refusal_that_was_caught_is_repeated(ff, sim, paid):
    async def body(task):
        with suppress(errors.BudgetExceeded):
            await one_step(task, paid, sim)
        await task.sleep(2 * DAY)

    await (await team(ff, reset_every=DAY)).report({"tokens": 50})
    await (await start(ff, body)).result()
    assert paid == []


async def test_a_rollback_passes_over_blocks(ff, sim, paid):
    async def body(task):
        await one_step(task, paid, sim)
        await task.on_rollback("undo", undone.append, "undone")
        raise Fatal("no")

    undone, budget = [], await team(ff)
    view = await (await start(ff, body)).wait()
    assert (view.failure_category, undone, await counted(budget)) == ("fatal", ["undone"], (60, 0))


@pytest.mark.slow
async def test_a_run_that_is_cancelled_while_its_block_waits_counts_all_that_was_reserved(ff, sim, paid):
    budget, run = await team(ff), await start(ff, waits_inside, paid, sim)
    await sim.advance(2 * HOUR)
    await run.cancel()
    await sim.advance(4 * HOUR)
    assert await counted(budget) == (100, 0)
    await run.replay(keep_journal=True)
    await run.result()
    assert (sum(paid), await counted(budget)) == (60, (60, 0))


# Paid calls outside steps


async def pay(task, paid, tokens, reserved=None):
    async with task.reserve(tokens=reserved or tokens) as spent:
        await asyncio.sleep(0)
        spent.settle(tokens=paid.pay(tokens))


@pytest.mark.slow
async def test_a_block_without_steps_counts_in_each_run_and_only_a_new_attempt_is_refused(ff, sim, paid):
    async def body(task):
        await pay(task, paid, 60)
        await task.sleep(60)
        raise Retry("again")

    budget = await team(ff, None)
    view = await (await start(ff, body, limits={"tokens": 100})).wait()
    assert (view.failure_category, paid, await counted(budget)) == ("budget_exceeded", [60, 60], (120, 0))


# Budgets that stop work


async def report(task, paid, *budgets):
    await task.report_usage(*budgets, tokens=paid.pay(60))


async def wrapped(task, paid, *budgets):
    try:
        await report(task, paid, *budgets)
    except errors.BudgetExceeded as error:
        raise RuntimeError("the model is unavailable") from error


@pytest.mark.exhaustive
@pytest.mark.parametrize("ask", [report, wrapped])
@pytest.mark.parametrize("where", ["handler", "child"])
@pytest.mark.parametrize("account", ["attached", "deny", "pause", "cancel"])
async def test_no_retry_pays_for_the_step_that_has_passed_a_budget(ff, sim, paid, *, account, where, ask):
    async def body(task):
        for _ in range(3):
            await task.with_options(retries=2).step("ask", ask, task, paid, "team")

    @ff.handler(retries=2)
    async def child(task: Task):
        await body(task)

    is_attached = account == "attached"
    await team(ff, on_hard_limit="deny" if is_attached else account, reset_every=DAY)
    asking = body if where == "handler" else lambda task: task.call(child)
    run = await start(ff, asking, budgets=["team"] if is_attached else [])
    await sim.advance(3 * DAY)
    assert (paid, await run.state()) == ([60, 60], "failed")


@pytest.mark.slow
async def test_a_report_that_has_raised_is_not_counted_again_a_week_later(ff, sim, paid):
    async def body(task):
        await task.report_usage(tokens=await task.step("ask", paid.pay, 150))

    budget, run = await team(ff, reset_every=7 * DAY), await start(ff, body)
    await run.result()
    assert (paid, await counted(budget)) == ([150], (0, 0))


async def two_reservations(task, paid):
    await pay(task, paid, 60)
    await pay(task, paid, 60)


async def two_at_once(task, paid):
    await asyncio.gather(pay(task, paid, 60), pay(task, paid, 60))


async def then_an_inner_step(task, paid):
    await pay(task, paid, 60)
    await task.step("inner", pay, task, paid, 60)


async def three_reports(task, paid):
    for _ in range(3):
        await report(task, paid)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("calls", "count"), [(two_reservations, 2), (two_at_once, 2), (then_an_inner_step, 2), (three_reports, 3)]
)
async def test_a_pause_repeats_no_call_of_the_step_that_it_interrupts(ff, sim, paid, calls, count):
    await team(ff, on_hard_limit="pause", reset_every=DAY)
    run = await start(ff, lambda task: task.step("write", calls, task, paid))
    await sim.advance(HOUR)
    assert await run.state() != "completed"
    await run.result()
    assert len(paid) == count


@pytest.mark.central
@pytest.mark.slow
async def test_a_pause_repeats_no_call_outside_steps(ff, sim, paid):
    await team(ff, on_hard_limit="pause", reset_every=DAY)
    await (await start(ff, two_reservations, paid)).result()
    assert paid == [60, 60]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("action", "reserved", "cost", "ends"),
    [
        ("cancel", 60, 10, ["completed"] * 4),
        ("cancel", 60, 60, ["cancelled"] * 3),
        ("cancel", 60, 100, ["cancelled"] * 3),
        ("deny", 60, 10, ["failed"] * 3),
    ],
)
async def test_a_budget_cancels_only_for_spent_amounts_and_not_for_reserved_ones(
    ff, sim, paid, *, action, reserved, cost, ends
):
    @ff.handler(budgets=["team"])
    async def agent(task: Task):
        async with task.reserve(tokens=reserved) as spent:
            await task.sleep(HOUR)
            spent.settle(tokens=await task.step("ask", paid.pay, cost))

    budget = await team(ff, on_hard_limit=action)
    runs = await ff.submit_many(agent, [None] * 4)
    await sim.advance(6 * HOUR)
    assert [await run.state() for run in runs].count(ends[0]) >= len(ends)
    assert (len(paid), await counted(budget)) == (ends.count("completed") or 1, (sum(paid), 0))


async def test_a_block_does_not_wait_for_the_block_around_it(ff, sim, paid):
    async def body(task):
        async with task.reserve(tokens=60):
            await task.step("ask", pay, task, paid, 60)

    await team(ff, on_hard_limit="cancel")
    assert ((await (await start(ff, body)).wait()).public_state, paid) == ("cancelled", [])


async def test_the_step_that_pauses_a_run_does_not_keep_its_question_from_being_asked(ff, sim, paid):
    async def body(task):
        await task.step("ask", report, task, paid)
        await task.wait_for_approval(of=["ada"], notify=mails.append)
        await task.step("ask", report, task, paid)

    mails, _ = [], await team(ff, 50, on_hard_limit="pause")
    run = await start(ff, body)
    await sim.settle()
    await run.approve(by="ada")
    await sim.settle()
    assert (len(mails), paid, await run.state()) == (1, [60], "rate_limited")


@pytest.mark.slow
async def test_a_timed_out_thread_counts_its_usage_while_the_run_is_suspended(tmp_path):
    ff, answered, reported = FlowFabric(f"sqlite:///{tmp_path}/runs.db"), threading.Event(), threading.Event()

    def ask(task):
        answered.wait(30)
        try:
            task.report_usage(tokens=7)
        finally:
            reported.set()

    @ff.handler
    def chat(task: SyncTask):
        with suppress(TimeoutError):
            task.with_options(timeout=0.05).step("ask", ask, task)
        task.wait_for_signal("go")

    async with ff, ff.worker():
        run = await ff.submit(chat, tags={"team": "a"})
        while await run.state() != "suspended":
            await asyncio.sleep(0.02)
        answered.set()
        await asyncio.to_thread(reported.wait, 30)
        assert await ff.runs().cost(by="team") == {"a": {"tokens": 7}}
