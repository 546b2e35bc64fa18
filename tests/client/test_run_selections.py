"""Selecting runs with ``ff.runs(...)``, and acting on the selection."""

from datetime import datetime, timedelta

import pytest

from flowfabric import Every, Flow, Task, errors
from flowfabric.client import bulk
from tests.support.simulations import START


@pytest.fixture
def payments():
    return []


@pytest.fixture
def ff(ff, payments):
    @ff.handler
    async def report() -> None:
        pass

    @ff.handler(version=2, lane="shop", retries=0)
    async def order(task: Task) -> None:
        await task.step("pay", lambda: payments.append("paid"))
        raise ValueError("Out of stock")

    return ff


async def ids(runs):
    return [run.execution_id async for run in runs]


async def test_a_count_adds_up_all_its_pages(ff, sim, monkeypatch):
    monkeypatch.setattr("flowfabric.engine.operations.counts.COUNT_MAX", 2)
    await ff.submit_many("report", [None] * 5, delay=60)
    assert await ff.runs(kind="report").count() == 5


async def test_every_filter_narrows_the_selection(ff, sim):
    await ff.submit("report", tags={"customer": "bob"}, idempotency_key="report-1")
    await sim.advance(120)
    order = await ff.submit("order", tags={"customer": "ada"}, idempotency_key="order-1")
    await sim.advance(30)

    assert await ff.runs().count() == 2
    for condition in (
        {"kind": "order"},
        {"state": "failed"},
        {"reason": "out of STOCK"},
        {"tags": {"customer": "ada"}},
        {"since": 60},
        {"since": timedelta(minutes=1)},
        {"since": START + timedelta(minutes=1)},
        {"version": 2},
        {"lane": "shop"},
        {"idempotency_key": "order-1"},
    ):
        selection = ff.runs(**condition)
        assert (await ids(selection), await selection.count()) == ([order.execution_id], 1), condition
    for condition in ({"held_back": True}, {"since": 0}, {"kind": "report", "state": "failed"}):
        assert await ids(ff.runs(**condition)) == [], condition


async def test_a_schedule_selects_only_the_runs_that_it_submitted(ff, sim):
    manual = await ff.submit("report")
    await ff.create_schedule("often", Every(60), "report")
    await sim.advance(90)
    [scheduled] = await ids(ff.runs(schedule="often"))
    assert scheduled != manual.execution_id


def test_an_invalid_filter_is_refused_at_once(ff):
    for condition in (
        {"state": "broken"},
        {"since": datetime.fromisoformat("2027-01-04")},
        {"version": "two"},
    ):
        with pytest.raises(errors.InvalidInput):
            ff.runs(**condition)


async def test_a_slow_iteration_yields_all_pages_of_its_time_span_newest_first(ff, sim, monkeypatch):
    monkeypatch.setattr(bulk, "PAGE_ROWS_MAX", 1)
    submitted, seen = [], []
    for _ in range(3):
        submitted.append((await ff.submit("report")).execution_id)
        await sim.advance(1)
    async for run in ff.runs(since=10):
        seen.append(run.execution_id)
        await sim.advance(20)
    assert seen == submitted[::-1]


async def test_a_replay_repeats_the_steps_only_if_it_discards_the_journals(ff, sim, payments):
    await ff.submit("order")
    await sim.settle()
    for options, paid in (({}, 1), ({"keep_journal": True}, 1), ({"keep_journal": False}, 2)):
        assert await ff.runs(kind="order").replay(**options) == 1
        await sim.settle()
        assert len(payments) == paid


async def test_a_cancellation_gives_its_reason_to_the_selected_runs_only(ff, sim):
    order, report = [await ff.submit(kind, delay=60) for kind in ("order", "report")]
    assert await ff.runs(kind="order").cancel("shop closed") == 1
    assert await ids(ff.runs(state="cancelled", reason="shop closed")) == [order.execution_id]
    assert await ids(ff.runs(state="open")) == [report.execution_id]


async def test_a_replay_warns_of_a_refused_run_and_counts_the_others(ff, sim, caplog):
    flow = Flow("daily")
    flow.add("order")
    await (await ff.submit_flow(flow)).cancel()
    await ff.submit("order")
    await sim.settle()
    assert await ff.runs(kind="order").replay() == 1
    assert "could not replay 1 " in caplog.text
