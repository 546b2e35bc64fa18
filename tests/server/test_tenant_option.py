"""A run's tenant in the HTTP API and on the page."""

from urllib.parse import quote, urlencode

import pytest

from flowfabric import Task
from flowfabric.server.openapi import openapi_document
from tests.kit.dump import differences
from tests.server.roles import client_of
from tests.server.ui.html_forms import HtmlForm, open_form
from tests.server.ui.reading import link, read, text
from tests.support.simulations import steady_dump

ODD = '<b>a,x.y=1&"é'
FULL = {f"tag{number}": "x" for number in range(64)}


@pytest.fixture
def ff(ff):
    @ff.handler
    async def job(task: Task) -> None:
        pass

    return ff


@pytest.fixture
async def api(sim):
    async with client_of(sim.engine) as client:
        yield client


@pytest.fixture
async def browser(api):
    api.headers["Sec-Fetch-Site"] = "same-origin"
    await api.post("/ui/sign-in", data={"token": "admin"})
    return api


def requests_for(tenant, ended):
    run = {"kind": "job", "tenant": tenant}
    return [
        ("/v1/runs", run | {"tags": FULL}),
        ("/v1/runs/batch", {"runs": [run]}),
        ("/v1/graphs", {"kind": "pair", "tenant": "other", "members": {"a": run}}),
        ("/v1/graphs", {"kind": "pair", "tenant": tenant, "members": {"a": {"kind": "job"}}}),
        ("/v1/schedules", run | {"name": "often", "every_ms": 60_000}),
        (f"/v1/runs/{quote(ended.execution_id)}/replay", {"tenant": tenant}),
    ]


async def test_every_route_that_submits_takes_a_tenant_and_lists_filter_by_it(ff, sim, api):
    ended, other = await ff.submit("job"), await ff.submit("job")
    await sim.settle()
    requests = requests_for(ODD, ended)
    for path, body in requests:
        assert (response := await api.post(path, json=body)).is_success, response.text
    await sim.advance(61)
    runs = (await api.get("/v1/runs", params={"tenant": ODD})).json()["runs"]
    assert [run["tenant"] for run in runs] == [ODD] * len(requests)
    views = [(await api.get(f"/v1/runs/{quote(run.execution_id)}")).json() for run in (ended, other)]
    assert [view["tenant"] for view in views] == [ODD, None]
    exported = await api.get("/v1/view/export", params={"tenant": ODD})
    assert len(exported.text.splitlines()) == len(requests)


@pytest.mark.parametrize("bad", ["", "a\nb", "x" * 257, 7, ["acme"]], ids=lambda bad: ascii(bad)[:12])
async def test_a_bad_tenant_is_refused_and_nothing_is_stored(ff, sim, api, bad):
    ended = await ff.submit("job")
    await sim.settle()
    before = await steady_dump(sim.engine)
    responses = [await api.post(path, json=body) for path, body in requests_for(bad, ended)]
    if isinstance(bad, str):
        responses.append(await api.get("/v1/runs", params={"tenant": bad}))
    for response in responses:
        assert (response.status_code, "tenant" in response.text) == (400, True), response.text
    assert not differences(before, await steady_dump(sim.engine))


def test_the_openapi_document_has_the_tenant():
    document = openapi_document()
    for name in ("RunDocument", "ScheduleDocument", "MemberDocument", "GraphDocument", "RunAnswer"):
        assert "tenant" in document["components"]["schemas"][f"Plain{name}"]["properties"], name
    assert "tenant" in [one.get("name") for one in document["paths"]["/v1/runs"]["get"]["parameters"]]


@pytest.mark.slow
async def test_the_page_links_a_tenant_to_its_runs_and_acts_only_on_those(ff, sim, browser):
    run = await ff.submit("job", tenant=ODD, delay=60)
    other = await ff.submit("job", tenant="globex", delay=60)
    address = f"/ui/executions?{urlencode({'tenant': ODD})}"
    page, everyone = (
        await read(browser, f"/ui/executions/{quote(run.execution_id)}"),
        await read(browser, "/ui/executions"),
    )
    for shown in (page, everyone):
        assert "<b>a," not in shown
        assert ">flowfabric.tenant" not in shown
    assert f"Tenant {ODD}" in text(page)
    assert (
        link(page, "&lt;b&gt;a,") == link(everyone, '<span class="soft">tenant</span> &lt;b&gt;') == address
    )
    for listed in (await read(browser, address), await read(browser, f"/ui/search?{urlencode({'q': ODD})}")):
        assert f"tenant: {ODD}" in text(listed)
        assert "globex" not in listed
    form = await open_form(browser, link(await read(browser, f"{address}&open=true"), "Cancel all"))
    await form.send(browser, {"reason": "left"})
    await sim.advance(5)
    assert [(await one.view()).public_state for one in (run, other)] == ["cancelled", "delayed"]


@pytest.mark.slow
async def test_the_start_form_takes_a_tenant_and_explains_a_bad_one(ff, sim, browser):
    await sim.settle()
    handlers = await read(browser, link(await read(browser, "/ui/executions?tenant=acme"), "Start…"))
    form = await open_form(browser, link(handlers, "job"))
    refused = HtmlForm((await form.send(browser, {"tenant": "x" * 257})).text)
    assert "256 characters" in refused.errors["tenant"]
    await form.send(browser)
    assert [(await run.view()).tenant async for run in ff.runs()] == ["acme"]
