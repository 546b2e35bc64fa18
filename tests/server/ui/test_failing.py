"""Failing runs and "Run now", on the page and over HTTP."""

import html

import pytest

from flowfabric import FlowFabric
from flowfabric.server import Role, ServerOptions, entry_for
from tests.server.shop import MARKUP, address_of
from tests.server.ui.html_forms import open_form
from tests.server.ui.reading import link, read, text
from tests.support.outage import add_shop, failing_runs

pytestmark = pytest.mark.slow

REASON = {"reason": "it is back"}


@pytest.fixture
def ff():
    return FlowFabric("memory://", namespace="shop")


@pytest.fixture(autouse=True)
def provider(ff):
    return add_shop(ff)


@pytest.fixture
def engine(sim):
    return sim.engine


@pytest.fixture
def options():
    own = (entry_for(role, role, (Role(role),), None) for role in ("admin", "operator", "read"))
    return ServerOptions(tokens=(*own, entry_for("stranger", "sam", (Role.ADMIN,), "elsewhere")))


@pytest.fixture
async def client(client):
    client.headers["Sec-Fetch-Site"] = "same-origin"
    await client.post("/ui/sign-in", data={"token": "admin"})
    return client


async def test_the_overview_groups_failing_runs_and_a_form_that_is_sent_twice_acts_once(
    client, ff, sim, provider
):
    for kind, number in (("order", 1), ("order", 2), ("invoice", 3)):
        await ff.submit(kind, number)
    await sim.advance(1)
    overview = await read(client, "/ui/")
    assert "3 runs failing" in text(overview)
    assert "No failures" not in overview
    assert "0 retrying" not in text(overview)
    assert "refused order … order · step charge" in text(overview)
    form = await open_form(client, link(overview, "Run now"))
    await sim.advance(1)
    await ff.submit("order", 4)
    for _ in range(2):
        await sim.advance(1)
        assert (await form.send(client, REASON)).status_code == 303
    await sim.settle()
    assert sorted(provider.calls) == [1, 1, 2, 2, 3, 4]
    assert text(await read(client, "/ui/log")).count("Ended the delay of 2 runs") == 1
    provider.is_down = False
    await sim.advance(3_600)
    assert "No failures" in await read(client, "/ui/")
    assert "Nothing to run now" in await read(client, "/ui/run-now?failing=true")


async def test_an_error_stays_text(client, ff):
    [run] = await failing_runs(ff, MARKUP)
    for address in ("/ui/", "/ui/executions?failing=true", "/ui/run-now?failing=true", address_of(run)):
        page = await read(client, address)
        assert MARKUP not in page
        assert MARKUP in html.unescape(page)


async def test_the_list_leads_to_failing_runs_and_cancels_them(client, ff):
    runs = await failing_runs(ff, "down", "down")
    sleeper = await ff.submit("reminder")
    listed = await read(client, link(await read(client, "/ui/executions"), "2 failing"))
    assert "2 runs failing" in text(listed)
    assert "down step charge · next try in" in text(listed)
    await (await open_form(client, link(listed, "Cancel all"))).send(client, REASON)
    assert [await run.state() == "cancelled" for run in (*runs, sleeper)] == [True, True, False]
    assert "Cancellation of 2 runs" in await read(client, "/ui/")


async def test_a_sleep_ends_only_if_the_box_is_ticked(client, ff, sim):
    run = await ff.submit("reminder")
    await sim.advance(1)
    for fields, state in (({}, "delayed"), ({"skip_sleep": "yes"}, "completed")):
        form = await open_form(client, link(await read(client, address_of(run)), "Run now"))
        await form.send(client, REASON | fields)
        await sim.settle()
        assert await run.state() == state


async def test_only_an_operator_of_the_namespace_runs_a_run_now(client, ff):
    [run] = await failing_runs(ff, "down")
    client.headers["Authorization"] = "Bearer read"
    [listed] = (await client.get("/v1/runs?failing=true&reason=down")).json()["runs"]
    assert (listed["failing"]["step"], listed["failing"]["error"]) == ("charge", "down")
    assert (await client.get(f"/v1/runs/{run.execution_id}")).json()["failing"] == listed["failing"]
    answers = [
        await client.post(
            f"/v1/runs/{run.execution_id}/run-now", headers={"Authorization": f"Bearer {token}"}
        )
        for token in ("read", "stranger", "operator", "operator")
    ]
    assert [answer.status_code for answer in answers] == [403, 404, 200, 200]
    assert [answer.json()["changed"] for answer in answers[2:]] == [True, False]
