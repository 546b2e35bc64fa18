"""The overview names every cause that keeps a lane's runs waiting."""

import asyncio
import re
import threading
from contextlib import asynccontextmanager

import httpx
import pytest

from flowfabric import Fatal, FlowFabric
from flowfabric.contracts.explaining import ExplainExecutionArgs, ExplainLanesArgs
from flowfabric.contracts.lanes import SetLaneStateArgs
from flowfabric.contracts.states import LaneState
from flowfabric.contracts.workers import ListWorkersArgs
from flowfabric.engine.operations import waiting_lanes
from flowfabric.server import ServerOptions, Service, make_app
from flowfabric.stores.memory import MemoryStore
from tests.kit.harness import Bed
from tests.server.ui.reading import link, read, text
from tests.support.outage import add_limited, add_shop, failing_runs, fill_lane
from tests.support.simulations import on

pytestmark = pytest.mark.slow

every_store = on("sqlite", "postgres", "valkey")


@pytest.fixture
def ff():
    app = FlowFabric("memory://", namespace="shop")
    add_shop(app)

    @app.handler
    async def refund():
        raise Fatal("no such order")

    return app


@pytest.fixture
def engine(sim):
    return sim.engine


@asynccontextmanager
async def browsing(engine):
    service = Service(engine, ServerOptions())
    transport = httpx.ASGITransport(make_app(service))
    async with httpx.AsyncClient(transport=transport, base_url="http://server") as client:
        yield client
    service.close()


async def causes(engine, lane):
    found = await engine.execute(ExplainLanesArgs())
    return [cause.example for one in found.lanes if one.lane_id == lane for cause in one.causes]


@every_store
async def test_a_pause_a_budget_and_a_quota_hide_neither_each_other_nor_the_missing_worker(client, ff):
    await fill_lane(ff, "mail")
    overview = await read(client, "/ui/")
    assert "4 waiting in lane mail and 5 rate limited" in text(overview)
    for cause in (
        "None is running for the lane",
        "Some runs are paused by an operator: wrong address.",
        "budget research: the hard limit of tokens is reached",
        "Waiting for a quota (quota policy smtp",
    ):
        assert text(overview).count(cause) == 1
        assert cause in text(await read(client, "/ui/lanes"))
    assert "flowfabric worker app:ff --lanes mail --namespace shop" in text(overview)
    assert "flowfabric budget reset research --namespace shop" in text(overview)
    assert "5 runs rate limited" in text(await read(client, link(overview, "5 rate limited")))


async def test_a_budget_is_named_although_its_waiters_are_outside_the_sample(ff, sim, monkeypatch):
    monkeypatch.setattr(waiting_lanes, "SAMPLED_MAX", 2)
    for budget in ("first", "middle", "first"):
        await add_limited(ff, "mail", budget=budget)
        await sim.advance(1)
    named = [cause.command for cause in await causes(sim.engine, "mail") if cause.code == "budget_exhausted"]
    assert sorted(command.split()[3] for command in named) == ["first", "middle"]


async def test_a_paused_lane_hides_no_other_cause(ff, engine):
    await fill_lane(ff, "mail")
    await engine.execute(SetLaneStateArgs(namespace="shop", lane_id="mail", state=LaneState.PAUSED))
    assert {cause.code for cause in await causes(engine, "mail")} == {
        "lane_not_open",
        "no_capable_worker",
        "paused_by_operator",
        "budget_exhausted",
        "quota_exhausted",
    }


async def test_sleeping_and_failing_runs_are_no_cause_but_count_among_the_open_runs(client, ff, sim):
    await failing_runs(ff, "down", "down")
    await ff.submit("reminder")
    await sim.advance(120)
    assert (await sim.engine.execute(ExplainLanesArgs())).lanes == ()
    await fill_lane(ff, "mail")
    line = re.search(r"Now (.*?) \d+ workers? \.", text(await read(client, "/ui/")))[1]
    assert sum(map(int, re.findall(r"\d+", line))) == await ff.runs(state="open").count()
    assert "3 delayed" in line


async def test_lanes_beyond_the_first_are_counted_and_named_with_their_namespace():
    async with Bed(MemoryStore()) as bed, bed.make_engine(None) as engine, browsing(engine) as client:
        for namespace, number in [*(("shop", number) for number in range(11)), ("office", 0)]:
            await engine.execute(bed.creation(namespace=namespace, lane_id=f"mail{number}"))
            await bed.advance(1)
        overview, lanes = text(await read(client, "/ui/")), text(await read(client, "/ui/lanes"))
    assert overview.count("None is running") == 8
    assert "1 waiting in lane mail0 · shop" in overview
    assert "And 4 more lanes in which runs are kept waiting: mail8 · shop" in overview
    assert "mail0 · office" in overview
    assert lanes.count("None is running") == 12


async def test_the_headline_has_a_space_between_failing_and_failed_runs(client, ff, sim):
    await failing_runs(ff, "down")
    await ff.submit("refund")
    await sim.settle()
    headline = re.search("<h1>(.*?)</h1>", await read(client, "/ui/"), re.DOTALL)[1]
    assert "1 run failing; 1 failed" in " ".join(re.sub("<[^>]*>", "", headline).split())


async def test_a_quota_shows_its_use_and_links_to_its_waiting_runs(client, ff):
    await add_limited(ff, "mail", quota="smtp", count=2)
    await add_limited(ff, "mail", quota="smtp", count=3, key="acme")
    page = await read(client, "/ui/budgets")
    assert "5 waiting . 1 running without a key." in text(page)
    assert "acme 1 3" in text(page)
    assert text(await read(client, link(page, "5 waiting"))).startswith("5 runs")


@every_store
async def test_threads_of_cancelled_runs_show_as_busy_slots_until_they_return(sim_url):
    ff, release, started = FlowFabric(sim_url), threading.Event(), threading.Semaphore(0)

    @ff.handler
    def export():
        started.release()
        release.wait(60)

    @ff.handler
    async def order():
        pass

    async def until_stuck(slots):
        async with asyncio.timeout(30):
            while [one.stuck_slots for one in (await ff.engine.execute(ListWorkersArgs())).workers] != [
                slots
            ]:
                await asyncio.sleep(0.02)

    async with ff, ff.worker(concurrency=2, lease_ttl_ms=3_000), browsing(ff.engine) as client:
        try:
            hung = [await ff.submit("export") for _ in range(2)]
            for _ in hung:
                assert await asyncio.to_thread(started.acquire, timeout=30)
            orders = [await ff.submit("order") for _ in range(6)]
            for run in hung:
                await run.cancel()
            await until_stuck({"export": 2})
            holders = "The 2 slots are held by 2 stopped runs of export whose code has not returned."
            overview = text(await read(client, "/ui/"))
            assert f"6 waiting in lane default , whose workers are full. {holders}" in overview
            lanes = text(await read(client, "/ui/lanes"))
            assert (
                "2 slots held by stopped runs of export whose code has not returned default 2 of 2" in lanes
            )
            why = await ff.engine.execute(ExplainExecutionArgs(execution_id=orders[0].execution_id))
            assert why.details["stuck_slots"] == 2
        finally:
            release.set()
        await until_stuck({})
        assert "stopped run" not in await read(client, "/ui/") + await read(client, "/ui/lanes")
