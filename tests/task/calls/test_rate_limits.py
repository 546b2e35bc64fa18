"""Budgets with ``per``: the limit holds in every window, calls wait in turn, and a hold stops them."""

import asyncio
import random
from contextlib import suppress
from datetime import timedelta

import pytest

from flowfabric import FlowFabric, RunFailed, SyncTask, Task, errors
from flowfabric.audit import audit
from flowfabric.client.budgets import budget_creation
from flowfabric.contracts.budgets import DeclareBudgetArgs
from flowfabric.contracts.events import FROM_START, Family, TailEventsArgs
from flowfabric.contracts.spending import ListBudgetsArgs
from flowfabric.engine.duties.table import DUTIES
from flowfabric.engine.notifications.notifier import NEAR_MS
from flowfabric.testing import simulate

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


def called():
    return [name for name, _, _ in calls]


def time_of(name):
    return next(at for called_name, at, _ in calls if called_name == name)


def most_in_a_window(amount_of):
    return max(sum(amount_of(one) for one in calls if at <= one[1] < at + 60) for _, at, _ in calls)


async def call(task, name, tokens=1, cost=None):
    async with task.reserve("model", requests=1, tokens=tokens) as spent:
        calls.append((name, clock[0](), tokens if cost is None else cost))
        spent.settle(tokens=calls[-1][2])


@ff.handler
async def ask(task: Task, name: str, tokens: int = 1, cost: int | None = None) -> None:
    starts.append(name)
    await task.step("call", call, task, name, tokens, cost)


async def submit_in_order(sim, *names, **options):
    for name in names:
        await ff.submit(ask.bind(name), **options)
        await sim.advance(0.01)


async def test_the_limit_holds_across_the_time_at_which_a_budget_would_be_reset(sim):
    await ff.create_budget("model", hard={"requests": 5}, per=60)
    await sim.advance(59)
    await ff.submit_many(ask, [ask.bind(str(number)) for number in range(12)])
    await sim.advance(125)
    assert [at for _, at, _ in calls] == [59] * 5 + [119] * 5 + [179] * 2


@pytest.mark.parametrize("seed", range(2))
async def test_no_window_exceeds_a_limit_whatever_the_calls(sim, seed):
    chance = random.Random(seed)
    await ff.create_budget("model", hard={"requests": 6, "tokens": 1_000}, per=60)
    for number in range(30):
        tokens = chance.choice((10, 100, 400, 1_000))
        bound = ask.bind(str(number), tokens, chance.randint(0, tokens))
        await ff.submit(bound, tenant=chance.choice(("a", "b", None)))
        await sim.advance(chance.choice((0, 1, 15)))
    await sim.advance(1_200)
    assert len(calls) == 30
    assert most_in_a_window(lambda one: 1) <= 6
    assert most_in_a_window(lambda one: one[2]) <= 1_000
    assert len(starts) <= 2 * len(calls)


@ff.handler
async def slow(task: Task, seconds: float) -> None:
    async with task.reserve("model", requests=1):
        await task.step("begin", lambda: None)
        await task.sleep(seconds)


async def test_an_amount_counts_until_a_window_after_it_is_settled(sim):
    await ff.create_budget("model", hard={"requests": 1}, per=60)
    await ff.submit(slow, 100)
    await sim.settle()
    await (await ff.submit(ask.bind("next"))).result()
    assert time_of("next") == 160


async def test_a_dead_workers_reservation_counts_for_a_window_and_then_ends(sim):
    budget = await ff.create_budget("model", hard={"requests": 1}, per=60)
    entered.clear()
    run = await ff.submit(hanging)
    while not entered:
        await asyncio.sleep(0)
    await sim.crash()
    await run.result()
    assert entered[1] - entered[0] >= 60
    await sim.advance(60)
    assert (await budget.status()).usage == {"requests": 0}


entered = []


@ff.handler
async def hanging(task: Task) -> None:
    async def hang():
        async with task.reserve("model", requests=1):
            entered.append(clock[0]())
            if len(entered) == 1:
                await asyncio.Event().wait()

    await task.step("hang", hang)


async def test_waiting_is_no_breach_and_closes_nothing(sim):
    budget = await ff.create_budget("model", hard={"requests": 1}, per=60)
    await submit_in_order(sim, "first", "second", budgets=["model"])
    assert await (await ff.submit(spends_nothing, budgets=["model"])).result() < 1
    status = await budget.status()
    assert (status.closed_at, status.breach_count, status.next_reset_at, status.per_ms) == (
        None,
        0,
        None,
        60_000,
    )
    tail = await ff.engine.execute(TailEventsArgs(after=FROM_START, families=frozenset({Family.BUDGET})))
    assert tail.events == ()


@ff.handler
async def spends_nothing() -> float:
    return clock[0]()


async def test_a_call_that_can_never_fit_fails_at_once(sim):
    await ff.create_budget("model", hard={"tokens": 100}, per=60)
    await submit_in_order(sim, "first")
    await ff.submit(ask.bind("waits", 100))
    await sim.settle()
    with pytest.raises(RunFailed, match="no room for 101 more tokens"):
        await (await ff.submit(ask.bind("huge", 101))).result()
    assert clock[0]() < 1


async def test_a_waiting_call_fails_when_the_declared_limit_drops_below_it(sim):
    await ff.create_budget("model", hard={"tokens": 100}, per=60)
    await submit_in_order(sim, "first")
    run = await ff.submit(ask.bind("waits", 100))
    await sim.settle()
    lower = budget_creation("model", ff.namespace, hard={"tokens": 50}, per_ms=60_000)
    await ff.engine.execute(DeclareBudgetArgs(budget=lower))
    with pytest.raises(RunFailed, match="no room for 100 more tokens"):
        await run.result()
    await (await ff.submit(ask.bind("small"))).result()
    assert clock[0]() < 1


async def test_with_deny_a_call_without_room_is_refused(sim):
    await ff.create_budget("model", hard={"requests": 1}, per=60, on_hard_limit="deny")
    await submit_in_order(sim, "first")
    with pytest.raises(RunFailed, match="no room for 1 more requests"):
        await (await ff.submit(ask.bind("second"))).result()
    await sim.advance(60)
    await (await ff.submit(ask.bind("third"))).result()


async def test_a_large_call_is_not_starved_by_small_ones(sim):
    await ff.create_budget("model", hard={"tokens": 100}, per=60)
    for number in range(20):
        await ff.submit(ask.bind(f"small {number}", 10))
        if number == 3:
            await sim.advance(1)
            await ff.submit(ask.bind("large", 95))
        await sim.advance(10)
    assert called()[4] == "large"
    assert time_of("large") == 90


@pytest.mark.parametrize(("per", "delay"), [(60, 10), (3_600, 120)])
async def test_a_cancelled_call_holds_nobody_back_for_long(sim, per, delay):
    await ff.create_budget("model", hard={"tokens": 100}, per=per)
    await submit_in_order(sim, "first")
    large = await ff.submit(ask.bind("large", 100))
    await sim.advance(30)
    small = await ff.submit(ask.bind("small"))
    await sim.settle()
    assert called() == ["first"]
    await large.cancel()
    await small.result()
    assert clock[0]() <= 31 + delay


async def test_a_call_in_another_dimension_passes_the_waiting_ones(sim):
    await ff.create_budget("model", hard={"images": 1, "requests": 5}, per=60)
    await ff.submit_many(draw, range(3))
    await sim.settle()
    await submit_in_order(sim, "text")
    assert called() == ["text"]


@ff.handler
async def draw(task: Task, number: int) -> None:
    async def paint():
        async with task.reserve("model", images=1):
            pass

    await task.step("paint", paint)


@ff.handler
async def two_calls(task: Task) -> None:
    async def both():
        await call(task, "one of two")
        await call(task, "two of two")

    await task.step("both", both)


@pytest.mark.slow
async def test_a_step_that_waits_on_its_worker_is_served_before_the_backlog(sim):
    await ff.create_budget("model", hard={"requests": 1}, per=60)
    run = await ff.submit(two_calls)
    await sim.settle()
    await submit_in_order(sim, *"abcde")
    await run.result()
    await sim.advance(120)
    assert called() == ["one of two", "two of two", "a", "b"]


@ff.handler
async def nested(task: Task) -> None:
    async with task.reserve("model", tokens=40):
        await task.step("begin", lambda: None)
        await task.sleep(10)
        await task.step("call", call, task, "inner", 40)


@pytest.mark.parametrize("used", [0, 50])
async def test_a_call_inside_a_block_does_not_wait_behind_one_that_waits_for_the_block(sim, used):
    await ff.create_budget("model", hard={"tokens": 100}, per=60)
    await (await ff.submit(ask.bind("first", used))).result()
    await ff.submit(nested)
    await sim.advance(1)
    large = await ff.submit(ask.bind("large", 100))
    await large.result()
    assert called() == ["first", "inner", "large"]


@ff.handler
async def fan_out(task: Task, count: int) -> None:
    await asyncio.gather(
        *(task.step("call", call, task, "branch", 1 + number % 3) for number in range(count))
    )


async def test_a_run_with_many_calls_takes_turns_with_another_tenant(sim):
    await ff.create_budget("model", hard={"requests": 4}, per=60)
    run = await ff.submit(fan_out, 20, tenant="large")
    await sim.advance(1)
    await submit_in_order(sim, "small", tenant="small")
    await run.result()
    assert time_of("small") == 60
    assert len(calls) == 21
    assert most_in_a_window(lambda one: 1) == 4
    assert clock[0]() <= 310


async def test_each_waiting_call_of_a_run_has_a_turn(sim):
    await ff.create_budget("model", hard={"requests": 6}, per=60)
    await ff.submit_many(ask, [ask.bind("large")] * 20, tenant="large")
    await sim.advance(1)
    await (await ff.submit(fan_out, 6, tenant="small")).result()
    assert [at for name, at, _ in calls if name == "branch"] == [60] * 3 + [120] * 3


@ff.handler(budgets=["model", "other"])
async def in_both(task: Task) -> None:
    async def paid():
        async with task.reserve(requests=1):
            calls.append(("both", clock[0](), 0))

    await task.step("paid", paid)


@ff.handler
async def in_other(task: Task, number: int) -> None:
    async def paid():
        async with task.reserve("other", requests=1):
            pass

    await task.step("paid", paid)


async def test_a_call_in_two_budgets_is_served_while_both_have_a_backlog(sim):
    await ff.create_budget("model", hard={"requests": 2}, per=60)
    await ff.create_budget("other", hard={"requests": 2}, per=60)
    await ff.submit_many(in_other, range(40), tenant="large")
    await sim.advance(25)
    await ff.submit_many(ask, [ask.bind(str(number)) for number in range(40)], tenant="large")
    await sim.advance(1)
    await (await ff.submit(in_both, tenant="small")).result()
    assert time_of("both") <= 300


@ff.handler
def ask_in_thread(task: SyncTask, name: str) -> None:
    def paid():
        with task.reserve("model", requests=1):
            calls.append((name, clock[0](), 0))

    task.step("paid", paid)


async def test_a_sync_handler_waits_for_room(sim):
    await ff.create_budget("model", hard={"requests": 2}, per=60)
    for run in await ff.submit_many(ask_in_thread, list("abcde")):
        await run.result()
    assert [at for _, at, _ in calls] == [0, 0, 60, 60, 120]


@ff.handler(budgets=["model"])
async def reporting(task: Task) -> float:
    await task.report_usage(tokens=150)
    return await task.step("after", clock[0])


async def test_a_report_beyond_the_limit_delays_the_next_step_until_it_expires(sim):
    await ff.create_budget("model", hard={"tokens": 100}, per=60)
    assert await (await ff.submit(reporting)).result() == 60


@ff.handler
async def raising(task: Task, settled: dict[str, int]) -> None:
    async def paid():
        async with task.reserve("model", requests=1, tokens=50) as spent:
            spent.settle(**settled)
            raise TimeoutError

    with suppress(TimeoutError):
        await task.step("paid", paid)


@pytest.mark.parametrize(
    ("settled", "usage"),
    [({}, {"requests": 1, "tokens": 0}), ({"requests": 0, "tokens": 7}, {"requests": 0, "tokens": 7})],
)
async def test_the_request_of_a_block_that_raises_counts_unless_it_is_settled(sim, settled, usage):
    budget = await ff.create_budget("model", hard={"requests": 5, "tokens": 100})
    await (await ff.submit(raising, settled)).result()
    assert (await budget.status()).usage == usage


@pytest.mark.parametrize("name", ["budget_reset", "unblock"])
def test_a_duty_sees_every_expiry_and_end_of_a_hold_before_it_is_due(name):
    assert next(duty for duty in DUTIES if duty.name == name).interval_ms <= NEAR_MS


# Holds


@pytest.mark.parametrize(("duration", "end"), [(20, 20), (timedelta(minutes=2), 120), (3_600, 300), (0, 0)])
async def test_a_hold_delays_every_call_for_at_most_five_minutes(sim, duration, end):
    budget = await ff.create_budget("model", hard={"requests": 5}, per=60)
    await budget.hold(duration)
    (listed,) = (await ff.engine.execute(ListBudgetsArgs())).budgets
    held_until = round(sim.now.timestamp() * 1_000) + end * 1_000 if end else None
    assert (await budget.status()).held_until == listed.held_until == held_until
    for run in await ff.submit_many(ask, [ask.bind(name) for name in "abc"]):
        await run.result()
    gap = 12.96 if end else 0
    assert [at for _, at, _ in calls] == pytest.approx([end, end + gap, end + 2 * gap])
    assert (await budget.status()).held_until is None


async def test_a_shorter_hold_does_not_end_a_longer_one(sim):
    budget = await ff.create_budget("model", hard={"requests": 1}, per=60)
    await submit_in_order(sim, "first", "second")
    await budget.hold(100)
    await budget.hold(5)
    await sim.advance(200)
    assert time_of("second") == pytest.approx(100.02)


async def test_a_hold_refuses_the_calls_of_a_budget_that_denies(sim):
    budget = await ff.create_budget("model", hard={"requests": 5}, per=60, on_hard_limit="deny")
    await budget.hold(20)
    with pytest.raises(RunFailed, match="it is on hold"):
        await (await ff.submit(ask.bind("first"))).result()


@pytest.mark.parametrize("duration", [-1, None, "20", float("nan"), float("inf"), True])
async def test_an_invalid_hold_is_refused_and_changes_nothing(sim, duration):
    budget = await ff.create_budget("model", hard={"requests": 5}, per=60)
    with pytest.raises(errors.InvalidInput, match="seconds or a timedelta"):
        await budget.hold(duration)
    assert (await budget.status()).held_until is None


async def test_only_a_budget_with_per_can_be_held(sim):
    budget = await ff.create_budget("model", hard={"requests": 5}, reset_every=60)
    with pytest.raises(errors.InvalidInput, match="a budget with per"):
        await budget.hold(20)
    with pytest.raises(errors.BudgetNotFound):
        await ff.budget("missing").hold(20)


# Settings


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"per": 0}, "above 0"),
        ({"per": -1}, "above 0"),
        ({"per": "60"}, "seconds or a timedelta"),
        ({"per": 0.5}, "at least one second"),
        ({"per": 60, "reset_every": 60}, "without reset_every"),
        ({"per": 60, "on_hard_limit": "cancel"}, "pause or deny"),
    ],
)
async def test_an_invalid_per_is_refused_and_nothing_is_stored(sim, options, message):
    with pytest.raises(errors.InvalidInput, match=message):
        await ff.create_budget("model", hard={"requests": 5}, **options)
    assert (await ff.engine.execute(ListBudgetsArgs())).budgets == ()


async def declare(**options):
    creation = budget_creation("model", ff.namespace, hard={"requests": 2}, on_hard_limit="pause", **options)
    await ff.engine.execute(DeclareBudgetArgs(budget=creation))


@pytest.mark.parametrize(
    ("before", "after", "third_at"),
    [
        ({"reset_interval_ms": 3_600_000}, {"per_ms": 60_000}, 70),
        ({"per_ms": 60_000}, {"reset_interval_ms": 100_000}, 100),
        ({"per_ms": 60_000}, {"per_ms": 30_000}, 30),
        ({"per_ms": 60_000}, {"per_ms": 120_000}, 120),
    ],
)
async def test_a_new_declaration_keeps_the_usage_and_the_waiting_runs(sim, before, after, third_at):
    await declare(**before)
    runs = await ff.submit_many(ask, [ask.bind(name) for name in "abc"], budgets=["model"])
    await sim.advance(10)
    await declare(**after)
    for run in runs:
        await run.result()
    assert [at for _, at, _ in calls] == [0, 0, third_at]


async def test_a_release_takes_nothing_back_and_a_reset_everything(sim):
    budget = await ff.create_budget("model", hard={"requests": 1}, per=60)
    first = await ff.submit(ask.bind("first"))
    await first.result()
    second = await ff.submit(ask.bind("second"))
    assert await budget.release(first.execution_id) == {}
    await sim.advance(10)
    await budget.reset()
    await second.result()
    await sim.advance(55)
    assert (time_of("second"), (await budget.status()).usage["requests"]) == (10, 1)
