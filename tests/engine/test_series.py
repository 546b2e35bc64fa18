"""Time series: the ends of each kind's runs and the spending of budgets, by hour and by day."""

import pytest

from flowfabric import Task, errors
from flowfabric.contracts.ids import budget_id_of
from flowfabric.contracts.limits import DAY_MS, LEDGERS_JOINED_EVERY_MS, TALLY_RETENTION_MS
from flowfabric.contracts.tallies import ReadBudgetHistoryArgs, ReadKindHistoryArgs
from flowfabric.core.commands import AddBudgetTallyArgs
from flowfabric.core.records import FORGOTTEN, BudgetLedger, ledger_identity
from flowfabric.engine.operations.lists import load_one
from flowfabric.engine.tallies import HOUR_MS
from tests.support.simulations import everywhere

BUDGET_ID = budget_id_of("default", "llm")


@pytest.fixture
def ff(ff):
    @ff.handler
    async def ask(task: Task, tokens: int):
        await task.report_usage("llm", tokens=tokens)

    @ff.handler
    async def divide(by: int):
        return 1 / by

    return ff


async def spent(engine, since="24h", **options):
    """Return the amounts of the last three intervals, by dimension."""
    history = await engine.execute(ReadBudgetHistoryArgs(budget_ids=(BUDGET_ID,), since=since), **options)
    return {name: series[-3:] for name, series in history.spent.get(BUDGET_ID, {}).items()}


@everywhere
async def test_spending_is_counted_in_its_hour_across_resets_whether_it_is_saved_or_not(ff, sim):
    budget = await ff.create_budget("llm", hard={"tokens": 10_000})
    await ff.submit_many("ask", [100, 20])
    await sim.settle()
    await sim.engine.tallies.save()
    await budget.reset()
    await sim.advance(2 * 3_600)
    await ff.submit("ask", 7)
    await sim.settle()
    for _ in range(2):
        assert await spent(ff.engine) == {"tokens": (120, 0, 7)}
        assert await spent(ff.engine, "7d") == {"tokens": (0, 0, 127)}
        assert await spent(sim.engine, namespace="other") == {}
        await sim.engine.tallies.save()


async def test_a_reservation_counts_once_it_is_settled_and_with_its_real_amount(ff, sim):
    @ff.handler
    async def estimate(task: Task):
        async def call():
            async with task.reserve("llm", tokens=900) as reservation:
                reservation.settle(tokens=40, cents=3)
                return await spent(sim.engine)

        return await task.step("call", call)

    await ff.create_budget("llm", hard={"tokens": 10_000})
    assert await (await ff.submit(estimate)).result() == {}
    assert await spent(ff.engine) == {"tokens": (0, 0, 40), "cents": (0, 0, 3)}


async def test_merging_the_ledger_of_a_deleted_run_adds_nothing(ff, sim):
    await ff.create_budget("llm", hard={"tokens": 100})
    await ff.submit("ask", 60)
    await sim.settle()
    await ff.runs(kind="ask").delete("tidying up")
    await sim.advance(LEDGERS_JOINED_EVERY_MS / 1_000 + 60)
    assert await load_one(sim.engine.store, BudgetLedger, ledger_identity(BUDGET_ID, 0, FORGOTTEN))
    assert sum((await spent(ff.engine, "7d"))["tokens"]) == 60


@pytest.mark.central
@pytest.mark.parametrize("is_applied", [False, True])
async def test_many_reports_are_one_write_which_counts_once_if_it_is_repeated(
    ff, sim, monkeypatch, is_applied
):
    tallies, sent = sim.engine.tallies.budgets, []
    submit = tallies._submit

    async def fail(command):
        sent.append(command)
        if is_applied:
            await submit(command)
        return errors.Unavailable("no reply")

    await ff.create_budget("llm", hard={"tokens": 10_000})
    with monkeypatch.context() as patch:
        patch.setattr(tallies, "_submit", fail)
        await ff.submit_many("ask", [1] * 5)
        await sim.settle()
        assert isinstance(await tallies.save(), errors.Unavailable)
    assert [type(command) for command in sent] == [AddBudgetTallyArgs]
    await ff.submit("ask", 10)
    await sim.settle()
    assert await spent(ff.engine) == {"tokens": (0, 0, 15)}
    await tallies.save()
    assert (await spent(ff.engine), tallies.unsaved()) == ({"tokens": (0, 0, 15)}, [])


@everywhere
async def test_each_kinds_ends_are_counted_by_hour_and_by_day_whether_saved_or_not(ff, sim):
    await ff.submit_many("divide", [1, 1, 0])
    await sim.settle()
    await sim.engine.tallies.save()
    await sim.advance(3_600)
    await ff.submit("divide", 0)
    await sim.settle()
    for _ in range(2):
        hours = await ff.engine.execute(ReadKindHistoryArgs(since="1h", timed_kind="divide"))
        [days] = (await ff.engine.execute(ReadKindHistoryArgs(since="7d"))).kinds
        assert (hours.kinds[0].completed[-2:], hours.kinds[0].failed[-2:]) == ((2, 0), (1, 1))
        assert [one is None for one in hours.running_p95_ms[-3:]] == [True, False, False]
        assert (days.completed[-2:], days.failed[-2:]) == ((0, 2), (0, 2))
        assert (await sim.engine.execute(ReadKindHistoryArgs(), namespace="other")).kinds == ()
        await sim.engine.tallies.save()


@pytest.mark.parametrize(
    ("since", "interval_ms", "count"),
    [
        ("1m", HOUR_MS, 24),
        ("2999-01-01", HOUR_MS, 24),
        ("3d", HOUR_MS, 73),
        ("1w", DAY_MS, 8),
        (0, DAY_MS, 31),
    ],
)
async def test_a_chart_has_at_least_a_day_and_no_interval_that_has_expired(sim, since, interval_ms, count):
    intervals = (await sim.engine.execute(ReadKindHistoryArgs(since=since))).intervals
    assert (intervals.interval_ms, intervals.count) == (interval_ms, count)
    assert intervals.since + TALLY_RETENTION_MS > await sim.engine.store.now()
