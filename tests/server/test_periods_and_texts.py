"""``until`` and ``contains`` in every command, route and page that takes a filter."""

import html
import logging
import re

import pytest
from pydantic import BaseModel, SecretStr

from flowfabric import FlowFabric, Task, errors
from flowfabric.contracts import BulkAct, ExecutionFilter
from flowfabric.engine.ids import new_uuid4
from flowfabric.engine.operations import lists
from flowfabric.server import ServerOptions
from flowfabric.server.routes.commands import operations
from tests.server.conftest import ID
from tests.server.roles import client_of, role
from tests.support.codecs import CLASSIFIED, EncryptClassified

LISTS = ("/v1/runs", "/v1/view/executions", "/v1/view/export", "/ui/executions", "/ui/export")
ACTIONS = ("/ui/replay", "/ui/cancel", "/ui/waive", "/ui/run-now", "/ui/delete")


class Login(BaseModel):
    user: str
    pin: SecretStr


@pytest.fixture
def ff():
    return FlowFabric("memory://", codec=EncryptClassified())


@pytest.fixture
async def api(sim):
    async with client_of(sim.engine) as client:
        await sign_in(client, "admin")
        yield client


async def sign_in(client, token):
    await client.post("/ui/sign-in", data={"token": token}, headers={"Origin": "http://server"})


@pytest.fixture
async def outages(ff, sim):
    """The UUIDs of two runs that were submitted together, and failed at 12:00 and at 13:00."""

    @ff.handler
    async def mail(task: Task, to: str):
        await task.report_usage(cents=2)
        raise OSError("down")

    runs = [await ff.submit(mail, "ada@example.org"), await ff.submit(mail, "bo@example.org", delay=3_600)]
    await runs[1].wait()
    return [run.execution_id[-36:] for run in runs]


def shown(response):
    return re.sub("</?time[^>]*>", "", response.text)


def links(page, pattern):
    return [html.unescape(one) for one in re.findall(r'href="([^"]*)"', page) if re.search(pattern, one)]


async def test_every_list_applies_both_conditions(api, outages):
    for path in LISTS:
        for query in ("until=30m", "contains=ADA@"):
            page = (await api.get(f"{path}?{query}")).text
            assert [run in page for run in outages] == [True, False], (path, query)


async def test_a_reader_cannot_confirm_a_guess_of_a_masked_secret(ff, api):
    @ff.handler
    async def login(task: Task, login: Login) -> str:
        return (await task.create_waitpoint("review")).token

    run = await ff.submit(login, {"user": "grace", "pin": "hunter2"})
    token = await run.result()
    for text, is_secret in (("grace", False), ("hunter", True), (token[-40:-20], True)):
        for name in ("read", "operator"):
            await sign_in(api, name)
            args, headers = {"filter": {"contains": text}, "masks_secrets": False}, role(name)
            answers = [await api.get(path, params={"contains": text}, headers=headers) for path in LISTS]
            answers.append(
                await api.post("/v1/commands/list_execution_summaries", json=args, headers=headers)
            )
            for answer in answers:
                is_found = run.execution_id[-36:] in answer.raise_for_status().text
                assert is_found == (name == "operator" or not is_secret), answer.url


async def test_every_other_command_and_page_refuses_contains(engine, client):
    values = {"act": BulkAct.CANCEL, "bulk_id": new_uuid4(), "namespace": "a", "by": "a", "execution_id": ID}
    kinds = {
        name: kind for name, kind in operations().items() if "ExecutionFilter" in str(kind.__annotations__)
    }
    del kinds["list_execution_summaries"], kinds["log_export"]
    assert len(kinds) >= 7
    for kind in kinds.values():
        fields = {name: value for name, value in values.items() if name in kind.__struct_fields__}
        with pytest.raises(errors.InvalidInput, match="Only lists and exports"):
            await engine.execute(kind(filter=ExecutionFilter(contains="a"), **fields))
    for path in (*ACTIONS, "/ui/costs", "/v1/view/counts"):
        assert "Only lists and exports" in (await client.get(f"{path}?contains=a")).text, path


async def test_only_the_statistics_take_since_without_until(client):
    lacking = set()
    for path, methods in (await client.get("/openapi.json")).json()["paths"].items():
        names = {one.get("name") for one in methods.get("get", {}).get("parameters", ())}
        if "since" in names and "until" not in names:
            lacking.add(path.rpartition("/")[2])
    assert lacking - {"journal"} == {"kinds", "tallies"}


async def test_counts_groups_costs_links_and_bulk_actions_keep_until(api, outages):
    assert (await api.get("/v1/view/counts?until=30m")).json()["states"]["failed"]["count"] == 1
    assert [group["count"] for group in (await api.get("/v1/view/reasons?until=30m")).json()] == [1]
    assert (await api.get("/v1/view/costs?by=a&until=30m")).json()["costs"] == {"": {"cents": 2}}
    page = (await api.get("/ui/search?state=failed&since=1d&until=30m", follow_redirects=True)).text
    assert links(page, "since=1d") == links(page, "until=30m")
    for act in ("Replay", "Delete"):
        [dialog] = links(page, f"^/ui/{act.lower()}")
        assert f"{act} 1 run?" in (await api.get(dialog)).text
    bulk = (await api.post("/v1/bulk", json={"act": "delete", "filter": {"until": "30m"}})).json()
    assert bulk["done"] == 1
    assert "2027-01-04 12:30" in (await api.get(f"/ui/bulk/{bulk['bulk_id']}")).text
    assert "until: 2027-01-04 12:30" in shown(await api.get("/ui/log"))


@pytest.mark.parametrize("path", ["/ui/?since=6h", "/ui/kinds", "/ui/kinds?kind=mail"])
async def test_a_bar_links_to_the_runs_that_ended_in_it(api, outages, path):
    bars = links((await api.get(path)).text, "until=")
    pages = [(await api.get(bar)).text for bar in bars]
    assert [[run in page for run in outages] for page in pages] == [[True, False], [False, True]]
    assert ("kind=mail" in bars[0]) == ("kind=mail" in path)


async def test_a_bar_of_failures_leads_to_its_expired_runs(ff, sim, api):
    await ff.submit("unserved", deadline=1)
    await sim.advance(30)
    [bar] = links((await api.get("/ui/")).text, "until=")
    assert "1 run expired</a>" in (await api.get(bar)).text


async def test_the_parents_of_a_period_are_replayed_although_they_ended_after_it(ff, sim, api):
    @ff.handler
    async def charge():
        raise OSError("down")

    @ff.handler
    async def order(task: Task):
        try:
            await task.call(charge)
        finally:
            await task.sleep(120)

    for delay in (0, 10, 3_600):
        await ff.submit(order, delay=delay)
    await sim.advance(4_000)
    dialog = await api.get("/ui/replay?state=failed&until=2027-01-04T12:01Z")
    [button] = links(dialog.text, "why=")
    assert "Replay 2 runs?" in (await api.get(button)).text


async def test_a_blank_text_field_selects_every_run(api, outages):
    page = await api.get("/ui/executions?contains=+")
    assert all(one in page.text for one in outages)


async def test_an_empty_period_says_that_ended_runs_are_deleted(ff, sim, api):
    assert "deleted after their retention period" in (await api.get("/ui/executions?since=2d&until=1d")).text


async def test_a_search_adds_up_what_it_has_examined_and_could_not_read(ff, sim, api, monkeypatch):
    for value in ("<b>ada", "bo", CLASSIFIED):
        run = await ff.submit("mail", value)
        await sim.advance(1)
    monkeypatch.setattr(lists, "EXAMINED_PER_CALL", 2)
    answer = (await api.get("/v1/runs?contains=ada", headers=role("read"))).json()
    assert (answer["runs"], answer["searched"], answer["unreadable"]) == ([], 2, [run.execution_id])
    first = await api.get("/ui/executions?contains=<b>ada+")
    assert "Examined 2 runs, back to 2027-01-04 12:00:01" in shown(first)
    page = (await api.get(*links(first.text, "cursor="))).text
    for text in ("1 run found", "Examined 3 runs.", "1 run could not be read"):
        assert text in page
    assert "<b>ada" not in page
    assert not links(page, "|".join(ACTIONS))


@pytest.mark.parametrize("options", [ServerOptions(access_log=True)])
async def test_the_text_is_in_no_log_and_no_error(client, caplog):
    caplog.set_level(logging.DEBUG, "flowfabric")
    for path in LISTS:
        await client.get(f"{path}?contains=grace")
        refusal = await client.get(f"{path}?contains=grace%00")
        assert (refusal.status_code, "grace" in refusal.text) == (400, False), path
    assert "GET /v1/runs 200" in caplog.text
    assert "grace" not in caplog.text
