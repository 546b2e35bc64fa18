"""Searching, steps, logs, corrected inputs, kinds, costs, downloads and deletions, over HTTP."""

import asyncio
import csv
import html
import json
import logging
import re
from contextlib import suppress
from datetime import timedelta
from unittest.mock import AsyncMock

import msgspec
import pytest

from flowfabric import Debounce, Flow, FlowFabric, Task, errors
from flowfabric.codec import Encrypt
from flowfabric.contracts.events import Family, TailEventsArgs
from flowfabric.contracts.keyring import SeedWaitpointHmacSecretArgs
from flowfabric.contracts.reads import ListExecutionSummariesArgs
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.core.instants import shown_duration
from flowfabric.engine.engine import Engine
from flowfabric.engine.ids import new_uuid4
from flowfabric.errors import ExecutionNotEligible
from flowfabric.server import Role, ServerOptions, entry_for
from flowfabric.stores.urls import store_for
from tests.server.conftest import SECRET
from tests.server.shop import MARKUP, address_of
from tests.server.ui.html_forms import HtmlForm, open_form
from tests.support.held_back import held_runs
from tests.support.simulations import everywhere

log = logging.getLogger(__name__)
log.setLevel(logging.INFO)

REASON = {"reason": "on request"}


class Letter(msgspec.Struct):
    zip: str
    copies: int = 1
    is_urgent: bool = True


@pytest.fixture
def calls():
    return []


@pytest.fixture
def ff(calls):
    ff = FlowFabric("memory://", namespace="shop")

    @ff.handler
    async def send(task: Task, letter: Letter):
        calls.append(letter)
        if not letter.zip.isdigit():
            raise ValueError(f"status=503 for {letter.zip}")
        await task.report_usage(cents=7)

    @ff.handler
    async def send_all(task: Task, codes: list[str]):
        for code in codes:
            with suppress(errors.FlowFabricError):
                await task.call(send, Letter(code))

    @ff.handler
    async def wait(task: Task):
        await task.wait_for_signal("go")

    return ff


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
    await sign_in(client, "admin")
    return client


@pytest.fixture
def ran(ff, sim):
    async def ran(*args, **options):
        run = await ff.submit(*args, **options)
        await sim.settle()
        return run

    return ran


async def sign_in(client, token):
    await client.post("/ui/sign-in", data={"token": token})


async def read(client, address):
    response = await client.get(address, follow_redirects=True)
    assert response.status_code == 200, response.text
    return response.text


def text(page, element_id="main"):
    """The words of a page from an element on, up to the end of its section."""
    part = page.partition(f'id="{element_id}"')[2].partition(">")[2]
    part = part.partition("</main" if element_id == "main" else "</section")[0]
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", part)).split())


def link(page, label):
    found = re.search(rf'href="([^"]*)"[^>]*>{re.escape(label)}', page)
    return found and html.unescape(found[1])


async def stored(engine):
    return {row.execution_id for row in (await engine.execute(ListExecutionSummariesArgs())).executions}


# Searching


@everywhere
async def test_a_search_tries_the_id_the_key_a_tag_and_then_the_reason(client, ran):
    keyed = await ran("send", Letter("1"), idempotency_key="plan=gold")
    tagged = await ran("send", Letter("x"), tags={"plan": "gold", "customer": "a b=c"})
    await ran("send", Letter("2"), idempotency_key=tagged.execution_id)
    for term, address in {
        tagged.execution_id: address_of(tagged),
        " plan=gold ": address_of(keyed),
        "customer=a b=c": "/ui/executions?tag=customer%3Da+b%3Dc",
        "status=503": "/ui/executions?reason=status%3D503",
        "=": "/ui/executions?reason=%3D",
        "x" * 300: f"/ui/executions?reason={'x' * 300}",
    }.items():
        assert (await client.get("/ui/search", params={"q": term})).headers["location"] == address
    assert "Idempotency key plan=gold" in text(await read(client, address_of(keyed)))
    await sign_in(client, "stranger")
    assert "reason=" in (await client.get("/ui/search", params={"q": "plan=gold"})).headers["location"]


@pytest.mark.slow
async def test_a_search_for_a_tag_drops_an_earlier_term_only_if_it_found_nothing(client, ran):
    await ran("send", Letter("x"), tags={"customer": "acme"})
    await ran("send", Letter("1"), tags={"customer": "globex"})
    for tag, earlier, kept in [("acme", "4711", None), ("acme", "503", "503"), ("globex", "503", "503")]:
        query = {"q": f"customer={tag}", "reason": earlier, "kind": "send"}
        found = (await client.get("/ui/search", params=query, follow_redirects=True)).url.params
        assert (found["tag"], found["kind"], found.get("reason")) == (f"customer={tag}", "send", kept)


async def test_a_search_without_matches_explains_its_coverage(client, ran):
    await ran("send", Letter("x"))
    assert "search-help" not in await read(client, "/ui/search?q=503")
    page = await read(client, "/ui/search?q=4711")
    assert "does not look into inputs" in page


@pytest.mark.slow
async def test_only_a_failure_at_a_budget_links_to_the_budgets(client, ff, ran):
    await ff.create_budget("postage", hard={"cents": 1})
    over, other = await ran("send", Letter("1"), budgets=["postage"]), await ran("send", Letter("x"))
    [address] = re.findall(r'href="([^"]+)">Budgets and their limits<', await read(client, address_of(over)))
    assert "If a limit is reached, spending is refused." in await read(client, html.unescape(address))
    assert "Budgets and their limits" not in await read(client, address_of(other))


async def test_a_signal_to_an_ended_execution_is_refused_in_an_operators_words(client, sim, ran):
    run = await ran("wait")
    form = await open_form(client, f"{address_of(run)}/signal?name=go")
    await run.cancel()
    await sim.settle()
    response = await form.send(client)
    assert response.status_code == 409
    assert "The signal was not sent, because the run has ended." in response.text


async def test_a_view_names_the_query_parameter_that_is_missing(client):
    headers = {"Authorization": "Bearer read", "FlowFabric-Namespace": "shop"}
    response = await client.get("/v1/view/costs", headers=headers)
    assert (response.status_code, response.json()["details"]["field"]) == (400, "by")


async def test_a_key_of_several_executions_leads_to_their_list(client, ff, sim, ran):
    for _ in range(2):
        await ran("send", Letter("1"), idempotency_key="daily", key_window=60)
        await sim.advance(120)
    await ran("send", Letter("1"))
    page = text(await read(client, "/ui/search?q=daily&state=failed"))
    assert page.startswith("2 runs")
    assert "key: daily" in page


@pytest.mark.slow
async def test_every_page_has_one_search_box(client, ran):
    run = await ran("send", Letter("1"))
    for address in ("/ui/", "/ui/executions", "/ui/kinds", address_of(run)):
        assert (await read(client, address)).count('name="q"') == 1, address


# Steps, children and logs


@pytest.mark.slow
async def test_the_slowest_steps_come_first_and_tags_are_no_step(client, ff, sim, ran):
    @ff.handler
    async def crawl(task: Task):
        for name, length_s in (("first", 0), ("slow", 0.05), ("last", 0.01)):
            await task.step(name, asyncio.sleep, length_s)
        sim._clock.advance(300)
        await task.set_tags({"invoice": "17"})

    run = await ran(crawl)
    page = await read(client, address_of(run))
    assert "tags" not in text(page, "timeline")
    steps = await read(client, link(page, "Slowest steps"))
    slowest = [
        f"{one.number} {one.name} {shown_duration(one.duration_ms)}"
        for one in await run.steps(order="slowest")
    ]
    assert (text(steps, "steps"), len(slowest)) == (" ".join(slowest), 3)
    assert text(await read(client, link(steps, "Oldest first")), "steps").startswith("1 first")


@pytest.mark.slow
@everywhere
async def test_failed_children_are_listed_once(client, ran, monkeypatch):
    page = await read(client, address_of(await ran("send_all", ["1", "x", "3", "y"])))
    assert re.findall("failed|completed", text(page, "children")) == ["failed", "failed"]
    monkeypatch.setattr("flowfabric.server.ui.execution.FAILED_CHILDREN_SHOWN", 1)
    page = await read(client, address_of(await ran("send_all", ["x", "y"])))
    assert text(await read(client, link(page, "All failed children"))).startswith("2 runs failed")


@pytest.mark.slow
async def test_the_latest_logs_lead_to_all_of_them_and_can_be_filtered(client, ff, ran):
    @ff.handler
    async def chatty(task: Task):
        for number in range(1_003):
            log.info("line %d.", number)

        async def charge():
            try:
                int("no card")
            except ValueError:
                log.exception("declined")

        await task.step("charge", charge)

    page = await read(client, address_of(await ran(chatty)))
    shown = text(page, "logs")
    assert re.search(
        r"line 1002\. .* ERROR · \S+ · step charge · attempt 1 declined Traceback.*no card", shown
    )
    assert "line 900." not in shown
    assert "4 older records dropped" in shown
    assert "line" not in text(await read(client, link(page, "Errors")), "logs").partition("declined")[0]
    latest = await read(client, link(page, "The latest 30 · Show all"))
    pages = text(await read(client, link(latest, "Earlier records"))) + text(latest)
    assert re.findall(r"line (\d+)\.", pages) == [str(number) for number in range(4, 1_003)]


async def test_an_execution_without_logs_says_how_to_get_them(client, ran):
    assert "logging.getLogger" in text(await read(client, address_of(await ran("wait"))), "logs")


@pytest.mark.slow
async def test_a_wrong_parameter_gets_a_page_that_says_so(client, ran):
    run = address_of(await ran("wait"))
    for address in (
        *(f"{run}{query}=%00" for query in ("?level", "/logs?cursor", "/steps?order", "/steps?cursor")),
        *(f"/ui/{query}=x" for query in ("kinds?since", "executions?parent", "costs?by=a&cursor")),
        *(
            "/ui/costs?by=%00",
            "/ui/export?format=xml",
            f"{run}?level=loud",
            "/ui/executions?idempotency_key=%00",
        ),
    ):
        response = await client.get(address)
        assert (response.status_code, 'role="alert"' in response.text) == (400, True), address


# Corrected inputs


@everywhere
async def test_a_replay_with_a_corrected_input_acts_once_also_after_it_has_failed(client, sim, ran, calls):
    run = await ran("send", Letter("x", 2))
    form = await open_form(client, f"{address_of(run)}/replay")
    assert (form.values["input.zip"], form.values["input.copies"]) == ("x", "2")
    changes = REASON | {"input.zip": "y", "input.is_urgent": None}
    await asyncio.gather(form.send(client, changes), form.send(client, changes))
    await sim.settle()
    assert (await form.send(client, changes)).status_code == 303
    await sim.settle()
    assert calls == [Letter("x", 2), Letter("y", 2, is_urgent=False)]


async def test_an_unchanged_form_and_a_post_without_fields_send_no_input(client, sim, ran, calls):
    address = f"{address_of(await ran('send', Letter('x')))}/replay"
    operator_log = TailEventsArgs(families=frozenset({Family.OPERATOR}))
    before = await sim.engine.execute(operator_log)
    await (await open_form(client, address)).send(client, REASON)
    await sim.settle()
    await client.post(address, data=REASON)
    await sim.settle()
    logged = await sim.engine.execute(msgspec.structs.replace(operator_log, after=before.next_cursor))
    assert [event.data.get("replaces_input") for event in logged.events] == [None, None]
    assert calls == [Letter("x")] * 3


async def test_a_script_that_repeats_a_request_id_replays_once(client, sim, ran, calls):
    address = f"{address_of(await ran('send', Letter('x')))}/replay"
    data = REASON | {"request": new_uuid4(), "journal": "clear", "input.zip": "y", "input.is_urgent": "on"}
    for _ in range(2):
        assert (await client.post(address, data=data)).status_code == 303
        await sim.settle()
    assert calls == [Letter("x"), Letter("y")]


async def test_an_invalid_input_comes_back_with_its_error(client, ran):
    run = await ran("send", Letter("x"))
    form = await open_form(client, f"{address_of(run)}/replay")
    response = await form.send(client, REASON | {"input.zip": MARKUP, "input.copies": "many"})
    again = HtmlForm(response.text)
    assert (response.status_code, [*again.errors], again.values["input.zip"]) == (
        400,
        ["input.copies"],
        MARKUP,
    )
    assert (await run.view()).generation == 0


@pytest.mark.slow
async def test_a_held_back_execution_continues_once_with_a_corrected_input(client, ff, sim, calls):
    class Even(msgspec.Struct):
        number: int

        def __post_init__(self):
            if self.number % 2:
                raise ValueError("odd")

    @ff.handler
    async def halve(given: Even):
        calls.append(given.number)

    await sim.settle()
    await (await open_form(client, "/ui/start?kind=halve")).send(client, {"input.number": "3"})
    [run] = map(ff.run, await stored(sim.engine))
    await sim.settle()
    form = await open_form(client, link(await read(client, address_of(run)), "Correct the input…"))
    assert (await form.send(client, REASON)).status_code == 400
    for _ in range(2):
        assert (await form.send(client, REASON | {"input.number": "4"})).status_code == 303
        await sim.settle()
    assert (calls, await run.state()) == ([4], "completed")


@pytest.mark.slow
async def test_a_correction_is_told_to_name_its_lock_and_may_trust_the_journal(client, ff, sim, calls):
    @ff.handler
    async def book(task: Task, account: str, cents: int):
        await task.on_rollback("refund", int, cents)
        await task.sleep(60)
        calls.append((task.lock, cents))

    run = await ff.submit(book.bind("a", 1), lock=lambda account: account)
    await sim.settle()
    await run.cancel(rollback=False)
    form = await open_form(client, f"{address_of(run)}/replay")
    changes = REASON | {"input.account": "b", "input.cents": "2", "journal": "keep"}
    assert "Give the lock for the new input" in (await form.send(client, changes)).text
    assert (await form.send(client, changes | {"lock": "b"})).status_code == 303
    await sim.settle()
    form = await open_form(client, link(await read(client, address_of(run)), "Correct the input…"))
    dialog = text(await read(client, f"{address_of(run)}/replay"))
    assert "The remaining steps run with this input. Completed steps keep their results" in dialog
    assert "Trust the journal The same work runs" in dialog
    assert (await form.send(client, REASON | {"journal": "trust"})).status_code == 303
    await run.result()
    assert calls == [("b", 2)]


async def test_arguments_keep_their_encoding(client, ff, sim, ran, calls):
    @ff.handler
    async def mail(to: str, copies: int):
        calls.append((to, copies))

    run = await ran(mail.bind("ada", 1))
    await (await open_form(client, f"{address_of(run)}/replay")).send(client, REASON | {"input.copies": "2"})
    await sim.settle()
    view = await sim.engine.execute(ReadRunArgs(execution_id=run.execution_id, with_input=True))
    assert (calls, view.input_encoding) == ([("ada", 1), ("ada", 2)], "json+arguments")


class TestWithoutFields:
    @pytest.fixture
    async def engine(self, tmp_path):
        async with Engine(store_for(f"sqlite:///{tmp_path}/shop.db")) as engine:
            await engine.execute(SeedWaitpointHmacSecretArgs(kid="k1", secret_hex=SECRET))
            yield engine

    @pytest.mark.parametrize(
        ("value", "codec"), [(b'{"zip": "1"}', None), ({"zip": "1"}, Encrypt({"k": b"k" * 32}))]
    )
    async def test_bytes_and_coded_inputs_are_replayed_as_they_are(self, client, tmp_path, value, codec):
        async with FlowFabric(f"sqlite:///{tmp_path}/shop.db", codec=codec) as ff:
            run = await ff.submit("unknown", value)
            await run.cancel()
        form = await open_form(client, f"{address_of(run)}/replay")
        assert not [name for name in form.controls if name.startswith("input")]
        assert (await form.send(client, REASON | {"input": "1"})).status_code == 400
        assert (await form.send(client, REASON)).status_code == 303


# Kinds, costs and downloads


@pytest.mark.slow
async def test_the_kind_that_got_slower_is_named_and_comes_first(client, ff, sim, ran):
    @ff.handler
    async def render(length_ms: int):
        sim._clock.advance(length_ms)

    for length_ms, code in ((1_000, "1"), (5_000, "x")):
        await sim.advance(timedelta(hours=2))
        await ran(render, length_ms)
        for letter in ("1", code):
            await ran("send", Letter(letter))
    assert "got slower" not in text(await read(client, "/ui/kinds?since=24h"))
    page = await read(client, "/ui/kinds?since=1h")
    assert text(page).startswith("render got slower , send fails more often")
    assert re.findall('id="kind-(.*?)"', page) == ["render", "send"]
    assert "50 % was 0 %" in text(page, "kind-send")
    failed = html.unescape(re.search('href="([^"]*state=failed[^"]*)"', page)[1])
    assert text(await read(client, failed)).startswith("1 run failed")


@pytest.mark.slow
@everywhere
async def test_partial_costs_say_so_and_continue_to_the_exact_sums(client, ran, monkeypatch):
    monkeypatch.setattr("flowfabric.engine.operations.costs.RUNS_PER_CALL", 3)
    await ran("send_all", ["1", "2", "3"], tags={"customer": "acme"})
    for tags in ({"customer": "bolt"}, {"customer": "bolt"}, {}):
        await ran("send", Letter("1"), tags=tags)
    page = await read(client, link(await read(client, "/ui/executions?state=completed"), "Cost by tag"))
    page = await read(client, link(page, "customer"))
    for _ in range(2):
        assert "partial" in text(page)
        page = await read(client, link(page, "Continue adding"))
    assert "partial" not in text(page)
    assert text(page).endswith("acme 21 bolt 14 without this tag 7 Total 42")


async def test_sums_that_do_not_fit_into_a_link_point_to_the_command(client, ran, monkeypatch):
    monkeypatch.setattr("flowfabric.engine.operations.costs.RUNS_PER_CALL", 1)
    for _ in range(2):
        await ran("send", Letter("1"))
    onwards = link(await read(client, "/ui/costs?by=customer"), "Continue adding")
    assert (await client.get(onwards.replace("sums=", "sums=x"))).status_code == 400
    monkeypatch.setattr("flowfabric.server.ui.costs.CARRIED_CHARS_MAX", 8)
    assert "flowfabric cost --by customer" in text(await read(client, "/ui/costs?by=customer"))


@everywhere
async def test_a_download_has_the_listed_executions_of_the_readers_namespace(client, ran):
    await ran("send", Letter("1"))
    await ran("send", Letter("x"), idempotency_key="=1+1")
    await sign_in(client, "read")
    page = await read(client, "/ui/executions?state=failed")
    lines, table = [await client.get(link(page, f"Download {name}")) for name in ("JSONL", "CSV")]
    assert [json.loads(line)["input"]["zip"] for line in lines.text.splitlines()] == ["x"]
    assert [row["idempotency_key"] for row in csv.DictReader(table.text.splitlines())] == ["'=1+1"]
    assert all(one.headers["content-disposition"].startswith("attachment") for one in (lines, table))
    await sign_in(client, "stranger")
    assert await read(client, link(page, "Download JSONL")) == ""


# Deleting


@pytest.mark.slow
@everywhere
async def test_deleting_an_execution_counts_warns_and_leads_to_the_list(client, engine, ran):
    run, other = await ran("send_all", ["1", "2"]), await ran("send", Letter("1"))
    dialog = await read(client, link(await read(client, address_of(run)), "Delete…"))
    for words in ("Delete 3 runs", "cannot be undone", "backups stay"):
        assert words in text(dialog)
    assert (await HtmlForm(dialog).send(client)).status_code == 400
    assert len(await stored(engine)) == 4
    for _ in range(2):
        assert (await HtmlForm(dialog).send(client, REASON)).headers["location"] == "/ui/executions"
    assert await stored(engine) == {other.execution_id}
    for page in ("", "/steps", "/logs", "/replay", "/delete"):
        response = await client.get(address_of(run) + page)
        assert (response.status_code, "was deleted" in response.text) == (404, True), page


async def test_a_flow_that_can_only_go_in_part_is_still_offered(client, ff, sim, monkeypatch):
    refusal = ExecutionNotEligible(flow_id="other")
    monkeypatch.setattr(
        "flowfabric.engine.operations.deletions._kept_by_flow", AsyncMock(return_value=refusal)
    )
    flow = Flow("letters")
    flow.add("send", Letter("1"))
    flow_run = await ff.submit_flow(flow)
    await sim.settle()
    dialog = await read(client, f"/ui/flows/{flow_run.flow_id}/delete")
    assert "would be deleted, except" in text(dialog)
    await HtmlForm(dialog).send(client, REASON)
    assert not await stored(sim.engine)


async def test_deleting_a_merged_run_warns_of_the_other_submissions(client, ff, sim):
    [run, _] = [await ff.submit("send", Letter(to), lock="a", overlap=Debounce(1)) for to in "12"]
    await sim.advance(2)
    assert "other submitters" in text(await read(client, f"{address_of(run)}/delete"))


@pytest.mark.slow
async def test_a_refusal_links_to_the_open_execution_the_parent_or_the_flow(client, ff, sim, ran):
    parent = await ran("send_all", ["1"])
    [child] = await stored(sim.engine) - {parent.execution_id}
    waiting, flow = await ran("wait"), Flow("letters")
    member = flow.add("send", Letter("1"))
    flow_run = await ff.submit_flow(flow)
    await sim.settle()
    for address, obstacle in {
        address_of(waiting): address_of(waiting),
        f"/ui/executions/{child}": address_of(parent),
        address_of(flow_run.member(member)): f"/ui/flows/{flow_run.flow_id}",
    }.items():
        page = await read(client, f"{address}/delete")
        assert (f'href="{obstacle}"' in page, "<form" in page) == (True, False)
        assert (await client.post(f"{address}/delete", data=REASON)).status_code == 409
    assert len(await stored(sim.engine)) == 4

    page = await read(client, f"/ui/flows/{flow_run.flow_id}")
    form = await open_form(client, link(page, "Delete…"))
    assert (await form.send(client, REASON)).headers["location"] == "/ui/flows"
    assert len(await stored(sim.engine)) == 3


@pytest.mark.slow
@everywhere
async def test_deleting_by_filter_keeps_open_and_later_executions(client, sim, ran):
    acme = {"tags": {"customer": "acme"}}
    await ran("send_all", ["1"], **acme)
    waiting, other = await ran("wait", **acme), await ran("send", Letter("1"))
    dialog = await read(client, link(await read(client, "/ui/executions?tag=customer%3Dacme"), "Delete…"))
    assert re.search("Filter tag: customer=acme.*cannot be undone", text(dialog))
    await sim.advance(1)
    later = await ran("send", Letter("1"), **acme)
    await HtmlForm(dialog).send(client, REASON)
    assert await stored(sim.engine) == {run.execution_id for run in (waiting, other, later)}
    page = await read(client, "/ui/")
    assert "1 run deleted, 1 refused." in page
    progress = await read(client, link(page, "Deletion of 1 run"))
    assert f'href="{address_of(waiting)}"' in progress
    assert "Tags customer=acme" in text(progress)


async def test_a_bulk_deletion_can_be_stopped(client, sim, ran, monkeypatch):
    async def stand_still(*_):
        return False

    monkeypatch.setattr("flowfabric.engine.operations.bulk._do_round", stand_still)
    await ran("send", Letter("1"))
    await (await open_form(client, "/ui/delete?kind=send")).send(client, REASON)
    progress = link(await read(client, "/ui/"), "Deletion of 0 runs")
    await (await open_form(client, link(await read(client, progress), "Stop…"))).send(client, REASON)
    monkeypatch.undo()
    await sim.advance(60)
    assert text(await read(client, progress)).startswith("Deletion of 0 runs stopped")
    assert len(await stored(sim.engine)) == 1


async def test_an_empty_filter_deletes_nothing(client, engine, ran):
    await ran("send", Letter("1"))
    assert link(await read(client, "/ui/executions?ns=shop"), "Delete…") is None
    for query in ("", "?ns=shop", "?kind=&open=false", "?reason=+"):
        assert (await client.post(f"/ui/delete{query}", data=REASON)).status_code == 400
    assert len(await stored(engine)) == 1


@pytest.mark.slow
async def test_only_an_admin_of_the_namespace_may_delete(client, ff, sim, ran):
    run, flow = await ran("send", Letter("1")), Flow("letters")
    flow.add("send", Letter("1"))
    pages = address_of(run), f"/ui/flows/{(await ff.submit_flow(flow)).flow_id}", "/ui/executions?kind=send"
    await sim.settle()
    dialogs = [link(await read(client, page), "Delete…") for page in pages]
    await sign_in(client, "operator")
    for page, dialog in zip(pages, dialogs, strict=True):
        assert "Delete…" not in await read(client, page)
        assert (await client.get(dialog)).status_code == 403
        assert (await client.post(dialog, data=REASON)).status_code == 403
    await sign_in(client, "stranger")
    assert [(await client.post(dialog, data=REASON)).status_code for dialog in dialogs] == [404, 404, 303]
    await sign_in(client, "admin")
    client.headers["Sec-Fetch-Site"] = "cross-site"
    assert {(await client.post(dialog, data=REASON)).status_code for dialog in dialogs} == {403}
    assert len(await stored(sim.engine)) == 2


@pytest.mark.slow
async def test_the_page_of_a_held_back_run_shows_how_to_debug_it(client, ff):
    [run] = await held_runs(ff, "")
    assert f'flowfabric debug app:ff "{run.execution_id}"' in await read(client, address_of(run))
    assert "flowfabric debug" not in await read(client, address_of(await ff.submit("checkout")))


@pytest.mark.slow
async def test_a_waiver_shows_its_effect_as_text_and_may_be_sent_twice(client, ff):
    run, unfit = await held_runs(ff, MARKUP, "")
    assert link(await read(client, address_of(unfit)), "Waive") is None
    assert "cannot be waived" in await read(client, f"{address_of(unfit)}/waive")
    address = link(await read(client, address_of(run)), "Waive")
    for dialog in (await read(client, address), await read(client, "/ui/waive?held_back=true")):
        assert MARKUP not in dialog
        assert MARKUP in html.unescape(dialog)
    form = await open_form(client, address)
    assert [(await form.send(client, REASON)).status_code for _ in range(2)] == [303, 303]
    assert text(await read(client, "/ui/log")).count("Waived the run checkout") == 1
    assert "1 run held back" in await read(client, "/ui/")
    assert "Nothing to waive" in await read(client, "/ui/waive?held_back=true")
    assert "2 runs </h1>" in await read(client, "/ui/executions?held_back=false")


@pytest.mark.slow
async def test_only_an_operator_of_the_namespace_waives_over_http(client, ff):
    run, _ = await held_runs(ff, "'pay' runs", "")
    statuses = [
        (
            await client.post(
                f"/v1/runs/{run.execution_id}/waive", headers={"Authorization": f"Bearer {token}"}
            )
        ).status_code
        for token in ("read", "stranger", "operator", "operator")
    ]
    assert statuses == [403, 404, 200, 409]
    client.headers["Authorization"] = "Bearer read"
    assert (await client.get("/v1/view/counts")).json()["held_back"]["count"] == 1
    assert len((await client.get("/v1/runs?held_back=true")).json()["runs"]) == 1
