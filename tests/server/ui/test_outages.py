"""An operator's way through an outage, on each store: what the page shows is what its actions touch."""

import html
import re

import httpx
import pytest

from flowfabric import Task
from tests.server.ui.html_forms import open_form
from tests.server.ui.reading import link, read, text
from tests.support.outage import add_shop, start_next
from tests.support.simulations import on

pytestmark = [pytest.mark.slow, on("memory", "sqlite", "postgres", "valkey")]

REASON = {"reason": "on call"}


@pytest.fixture
def provider(ff):
    return add_shop(ff)


@pytest.fixture
def calls(ff, provider):
    calls = []

    @ff.handler
    async def pay(payment: tuple[int, int]):
        order, status = payment
        calls.append(status)
        request = httpx.Request("POST", f"https://pay.example/orders/{order}")
        httpx.Response(status, request=request).raise_for_status()

    @ff.handler
    async def spend(task: Task, cents: int = 1):
        async with task.reserve(cents=cents, calls=1):
            await task.step("call", int)

    @ff.handler(lane="late")
    async def poll(task: Task):
        await task.set_tags({"stage": "charging"})
        while True:
            await task.sleep(60)

    return calls


@pytest.fixture
def engine(calls, sim):
    return sim.engine


@pytest.fixture
def client(client):
    client.headers["Sec-Fetch-Site"] = "same-origin"
    client.base_url = "http://localhost"
    return client


async def test_a_replay_of_one_status_repeats_no_other(client, ff, sim, calls):
    for order, status in enumerate([503, 402, 402, *[503] * 4]):
        await ff.submit("pay", [order, status])
    await sim.advance(1)
    overview = await read(client, "/ui/")
    assert (
        "5 httpx.HTTPStatusError: Server error '503 Service Unavailable' for url 'https://pay.example…'"
        in text(overview)
    )
    assert "2 httpx.HTTPStatusError: Client error '402 Payment Required'" in text(overview)
    calls.clear()
    await (await open_form(client, link(overview, "Replay"))).send(client, REASON | {"at_once": "all"})
    await sim.advance(1)
    assert calls == [503] * 5


async def test_a_search_finds_failing_runs_by_their_error_and_their_label(client, ff, sim):
    for kind, number in (("order", 1), ("order", 2), ("invoice", 3), ("reminder", None)):
        await ff.submit(kind, number)
    await sim.advance(1)
    for term in ("pay.example", "ConnectionError: pay.example refused order …"):
        assert text(await read(client, httpx.URL("/ui/search", params={"q": term}))).startswith("3 runs")
    assert await ff.runs(reason="pay.example").count() == 3

    group = await read(client, link(await read(client, "/ui/"), "ConnectionError"))
    assert text(group).startswith("2 runs failing")
    [without] = re.findall(r'href="([^"]*)"><span class="unseen">Remove the filter </span>\s*failing', group)
    assert text(await read(client, html.unescape(without))).startswith("4 runs")


async def test_a_budgets_waiters_lead_to_exactly_those_runs(client, ff, sim):
    for name in ("ads", "mail"):
        await ff.create_budget(name, hard={"cents": 5, "calls": 1}, on_hard_limit="pause", reset_every=86_400)
    quota = await ff.create_quota("slow", max_requests=1, per=86_400)
    runs = {}
    for name, options in {
        "ads": [{"budgets": ["ads"]}] * 4,
        "mail": [{"budgets": ["mail"]}] * 2,
        "slow": [{"quota": "slow", "quota_key": key} for key in ("a", "a", "a", "b", "b", None, None)],
    }.items():
        runs[name] = [await ff.submit("spend", **one) for one in options]
        await sim.advance(1)
    waiting = await read(client, link(await read(client, "/ui/budgets"), "3 waiting"))
    assert text(waiting).startswith("3 runs")
    assert text(await read(client, f"/ui/executions?quota={quota.quota_policy_id}")).startswith("4 runs")
    await (await open_form(client, link(waiting, "Cancel all"))).send(client, REASON)
    await sim.advance(1)
    cancelled = {name: [await run.state() for run in own].count("cancelled") for name, own in runs.items()}
    assert cancelled == {"ads": 3, "mail": 0, "slow": 0}


async def test_a_statistic_says_why_its_list_is_shorter(client, ff, sim):
    for order in range(3):
        run = await ff.submit("pay", [order, 503])
    await sim.advance(30)
    address = link(await read(client, "/ui/kinds"), "3<")
    assert "replayed or deleted" not in text(await read(client, address))
    await run.delete()
    page = text(await read(client, address))
    assert "3 runs failed in this period, but 1 of them has been replayed or deleted since." in page


async def test_a_dialog_for_hung_runs_cancels_none_that_took_their_places(client, ff, sim):
    runs = [await ff.submit("checkout", lane="outage") for _ in range(5)]
    hung = await start_next(ff, 2)
    await sim.advance(1)
    form = await open_form(client, "/ui/cancel?state=active")
    await sim.advance(1)
    for claim in hung:
        await ff.run(claim.execution_id).cancel()
    await start_next(ff, 2)
    await form.send(client, REASON)
    assert "0 runs cancelled. Left out: 2 runs that began to match" in await read(client, "/ui/")
    assert sorted([await run.state() for run in runs]) == [*["active"] * 2, *["cancelled"] * 2, "waiting"]


@pytest.mark.parametrize("query", ["state=delayed", "tag=stage=charging"])
async def test_a_dialog_takes_the_loops_that_it_has_counted_and_no_others(client, ff, sim, query):
    await ff.pause_lane("late")
    early, late = await ff.submit("poll", lane="default"), await ff.submit("poll")
    await sim.advance(1)
    form = await open_form(client, f"/ui/cancel?{query}")
    await ff.resume_lane("late")
    await sim.advance(3 * 60)
    await form.send(client, REASON)
    await sim.settle()
    assert (await early.state(), await late.state()) == ("cancelled", "delayed")
