"""The web page over HTTP: sessions, roles, actions and streams. Browser tests are in tests/system/browser."""

import asyncio
import html
import re
from contextlib import suppress
from html.parser import HTMLParser

import httpx
import pytest

from flowfabric import FlowFabric
from flowfabric.contracts.events import Family, TailEventsArgs
from flowfabric.contracts.journal import ChangedCall, RecordStepArgs
from flowfabric.contracts.leases import ClaimBatchArgs
from flowfabric.engine.engine import Engine
from flowfabric.engine.ids import new_uuid4
from flowfabric.errors import ExecutionNotEligible
from flowfabric.server import ServerOptions, Service, make_app
from flowfabric.server.auth import Role, entry_for
from flowfabric.server.ui.assets import asset_path
from flowfabric.server.ui.routing import ROUTES
from flowfabric.stores.urls import store_for
from tests.server.live import Follower
from tests.server.shop import LISTS, Shop, address_of, reach

pytestmark = pytest.mark.slow

TOKENS = (
    entry_for("operator", "ana", [Role.OPERATOR], None),
    entry_for("read", "rita", [Role.READ], "shop"),
    entry_for("signal", "ben", [Role.SIGNAL], "shop"),
    entry_for("stranger", "sam", [Role.OPERATOR], "elsewhere"),
)
LABELS = ("alt", "aria-label", "data-label", "placeholder", "title")
OLD_WORD = re.compile(
    r"(?<!--)(?<!durable )"
    r"\b(executions?|(?<![.(])kinds?|active|succeeded|eligible|runnable|terminal|queued)\b",
    re.IGNORECASE,
)
"""A word by itself: not in a flag, in code such as ``execution_id``, or in "durable execution"."""


@pytest.fixture
def options():
    return ServerOptions(tokens=TOKENS, heartbeat_ms=50)


@pytest.fixture
async def shop(tmp_path):
    shop = Shop(FlowFabric(f"sqlite:///{tmp_path}/shop.db", namespace="shop"))
    async with shop.ff, shop.ff.worker(drain_timeout_s=0.01):
        yield shop


@pytest.fixture
async def engine(shop):
    async with Engine(store_for(shop.ff.url)) as started:
        yield started


@pytest.fixture
async def client(client):
    client.headers["Sec-Fetch-Site"] = "same-origin"
    await sign_in(client, "operator")
    return client


async def sign_in(client, token, **options):
    return await client.post("/ui/sign-in", data={"token": token}, **options)


async def read(client, address):
    answer = await client.get(address, follow_redirects=True)
    assert answer.status_code == 200, address
    return answer.text


def addresses(page, attribute):
    return [html.unescape(found) for found in re.findall(rf'{attribute}="(/ui/[^"#]*)', page)]


async def dialog(client, address):
    """Where the form of a dialog is sent, and its fields as they are filled at first."""
    page = await read(client, address)
    fields = re.findall(r'name="(request|limit\.\w+)" value="([^"]*)"', page)
    return addresses(page, "action")[0], {**dict(fields), "reason": f"because {new_uuid4()}"}


def concrete(route):
    return re.sub(r"\{.*?\}", new_uuid4(), route.path.replace("{execution_id}", f"1:{new_uuid4()}"))


# Sessions


async def test_without_a_session_every_route_leads_to_signing_in(client):
    client.cookies.clear()
    for route in ROUTES:
        if route.path not in ("/ui/sign-in", "/ui/sign-out"):
            answer = await client.request(route.method, concrete(route))
            assert answer.headers["location"].startswith("/ui/sign-in?back="), route.path


async def test_a_wrong_token_opens_no_session(client):
    answer = await sign_in(client, "operato")
    assert (answer.status_code, answer.headers.get("set-cookie")) == (403, None)


async def test_a_form_of_another_site_changes_nothing(client, shop):
    run = await shop.question()
    del client.headers["Sec-Fetch-Site"]
    for headers in ({}, {"Sec-Fetch-Site": "same-site"}, {"Origin": "null"}, {"Origin": "http://server:81"}):
        answer = await client.post(f"{address_of(run)}/cancel", data={"reason": "x"}, headers=headers)
        assert answer.status_code == 403
    assert await run.state() == "suspended"


async def test_the_cookie_is_guarded_and_opens_nothing_of_the_api(client):
    cookie, *flags = (
        (await sign_in(client, "operator", headers={"Origin": "https://server"}))
        .headers["set-cookie"]
        .split("; ")
    )
    assert set(flags) == {"HttpOnly", "Max-Age=43200", "Path=/ui", "SameSite=strict", "Secure"}
    assert "operator" not in cookie
    assert (await client.get("/v1/view/lanes", headers={"Cookie": cookie})).status_code == 401


@pytest.mark.central
async def test_a_session_ends_and_cannot_be_prolonged(client, monkeypatch):
    monkeypatch.setattr("flowfabric.server.ui.sessions.SESSION_S", -1)
    session = (await sign_in(client, "operator")).cookies["flowfabric_session"]
    for cookie in (session, f"9{session}"):
        assert (
            await client.get("/ui/", headers={"Cookie": f"flowfabric_session={cookie}"})
        ).status_code == 303


@pytest.mark.parametrize(("tokens", "status"), [(TOKENS, 200), (TOKENS[1:], 303)])
async def test_a_session_holds_on_every_server_that_still_has_its_token(client, engine, tokens, status):
    transport = httpx.ASGITransport(make_app(Service(engine, ServerOptions(tokens=tokens))))
    async with httpx.AsyncClient(transport=transport, cookies=client.cookies) as other:
        assert (await other.get("http://server/ui/")).status_code == status


async def test_signing_in_leads_only_to_our_own_pages(client):
    for back in ("//other.example/", "https://other.example/ui/", "/ui/../v1/audit", "/ui/\r\nx: y"):
        assert (await sign_in(client, "read", params={"back": back})).headers["location"] == "/ui/"


# Roles and namespaces


@pytest.mark.exhaustive
async def test_a_reader_sees_every_page_and_no_button_and_may_post_nothing(client, shop):
    await sign_in(client, "read")
    for address in (await shop.everything()).values():
        assert not re.search('data-dialog|name="pressed"', await read(client, address)), address
    for route in ROUTES:
        if route.method == "POST" and route.roles:
            assert (await client.post(concrete(route), data={"reason": "x"})).status_code == 403


async def test_a_reader_sees_no_waitpoint_token(client, shop):
    link = await (await shop.question("choose_carrier")).waitpoint_link("carrier", public_url="http://server")
    run = await shop.ff.submit("mail_link", link)
    secret = link.partition("#")[2]
    assert secret in await read(client, address_of(run))
    await sign_in(client, "read")
    assert secret not in await read(client, address_of(run))


async def test_another_namespace_sees_nothing(client, shop):
    pages = await shop.everything()
    await sign_in(client, "stranger")
    for address in {*pages.values(), *LISTS.values()}:
        answer = await client.get(address)
        assert not re.search(
            "shop|send_invoice|catalogue|Refund|support", answer.text.replace("ns=shop", "")
        ), address
        assert answer.status_code in (
            (200,)
            if address.partition("?")[0] in (*LISTS.values(), "/ui/costs") and "top=" not in address
            else (403, 404)
        ), address


async def test_the_signal_role_answers_only_in_its_own_name(client, shop):
    await shop.question("refund")
    await sign_in(client, "signal")
    address = addresses(await read(client, "/"), "action")[-1]
    assert (await client.post(address, data={"pressed": "Approve", "by": "cleo"})).status_code == 403
    await client.post(address, data={"pressed": "Approve"})
    assert [answer.by async for asked in shop.ff.approvals() for answer in asked.answers] == ["ben"]


# Pages


@pytest.mark.exhaustive
async def test_every_link_leads_to_a_page_that_keeps_the_namespace(client, shop):
    links = set()
    for address in (await shop.everything()).values():
        page = await read(client, httpx.URL(address).copy_set_param("ns", "shop"))
        links.update(addresses(page.partition("<main")[2], "href"))
    assert all("ns=shop" in link for link in links)
    for link in {re.sub(r"\d+:[-\w]+|&back=[^&]*", "", link): link for link in sorted(links)}.values():
        await read(client, link)


@pytest.mark.exhaustive
async def test_pages_outlive_the_executions_that_they_link_to(client, shop):
    pages = await shop.everything()
    await (await (await shop.schedule()).trigger()).wait()
    for state in ("completed", "failed", "cancelled"):
        with suppress(ExecutionNotEligible):  # the members of the open flow stay
            await shop.ff.runs(state=state).delete("tidying up")
    assert (await client.get(pages["execution-tree"])).status_code == 404
    for name in (*LISTS, "schedule", "bulk", "flow", "costs"):
        await read(client, pages[name])


async def test_an_empty_list_page_shows_a_hint(client):
    for address in LISTS.values():
        assert '<div class="empty">' in await read(client, address)


async def test_markup_is_escaped(client, shop):
    for address in await shop.everything_with_markup():
        page = await read(client, address)
        assert ("&lt;img" in page, "<img" in page) == (True, False), address


async def test_a_wrong_address_gets_a_page_that_says_so(client, shop):
    execution = address_of(await shop.question())
    for address in (
        *("/ui/nothing", "/ui/?since=soon", "/ui/executions/7", f"/ui/flows/{new_uuid4()}", "/ui/schedule"),
        *(f"/ui/executions?{name}=x" for name in ("state", "version", "flow", "cursor")),
        *(f"{execution}?{name}=x" for name in ("attempt", "frame", "events", "row", "open", "closed")),
        "/ui/live/inbox?after=%0A",
    ):
        answer = await client.get(address)
        assert answer.status_code in (400, 404), address
        assert 'role="alert"' in answer.text
        assert answer.headers["content-security-policy"].startswith("default-src 'none'")
        assert answer.headers["cache-control"] == "no-store"


async def test_a_first_visit_takes_less_than_30_kb(client, shop):
    await shop.invoices(*range(1, 8))
    page = await client.get("/ui/executions")
    files = [
        await client.get(address) for address in addresses(page.text, "(?:src|href)") if "static" in address
    ]
    assert len(files) == 5
    assert all("immutable" in file.headers["cache-control"] for file in files)
    assert sum(int(answer.headers["content-length"]) for answer in (page, *files)) < 30_000


async def test_searching_for_an_id_opens_the_execution(client, shop):
    run = await shop.question()
    assert (await client.get("/ui/search", params={"q": run.execution_id})).headers["location"] == address_of(
        run
    )


async def run_alone(shop, function, **options):
    handler = shop.ff.handler(lane="alone", **options)(function)
    async with shop.ff.worker(lanes=("alone",)):
        run = await shop.ff.submit(handler, b"\xff")
        await run.wait()
    return address_of(run)


async def test_long_outputs_come_in_pages(client, shop, monkeypatch):
    monkeypatch.setattr("flowfabric.server.ui.execution.OUTPUT_READS_MAX", 1)

    async def long(task, data: bytes):
        for number in range(101):
            await task.emit("line", number)

    page = await read(client, await run_alone(shop, long))
    [later] = (link for link in addresses(page, "href") if "?frame=" in link)
    assert "line: 99\n</pre>" in page
    assert ">line: 100\n</pre>" in await read(client, later)


# Wording


class VisibleText(HTMLParser):
    """The texts that a page shows or a screen reader speaks, without the tracebacks that handlers log."""

    def __init__(self, page):
        super().__init__()
        self.texts = []
        self.feed(page)

    def handle_starttag(self, tag, attrs):
        self.texts += [value for name, value in attrs if name in LABELS and value]

    def handle_data(self, data):
        if not data.strip().startswith("Traceback (most recent call last):"):
            self.texts.append(data.strip())


async def test_no_page_or_dialog_uses_a_name_from_the_code(client, shop):
    found, seen = set(), set()

    async def visit(address):
        answer = await client.get(address, follow_redirects=True)
        assert answer.headers["content-type"].startswith("text/html"), address
        found.update(text for text in VisibleText(answer.text).texts if OLD_WORD.search(text))
        if answer.status_code == 200:
            seen.add(address.partition("?")[0])
        return answer.text

    for address in (*LISTS.values(), "/ui/costs", "/ui/start", "/ui/nowhere", "/ui/sign-in"):
        await visit(address)
    pages = await shop.everything()
    dialogs = {"/ui/start", "/ui/start?kind=send_invoice", "/ui/delete?state=failed"}
    for address in pages.values():
        dialogs.update(addresses(await visit(address), "data-dialog href"))
    for address in (*dialogs, f"{pages['execution-failed']}/delete", f"{pages['execution-running']}/delete"):
        await visit(address)
    link = await (await shop.question("choose_carrier")).waitpoint_link("carrier", public_url="http://server")
    await visit(link)
    assert found == set()

    for path in (route.path.replace("/live/", "/") for route in ROUTES if "/live/" in route.path):
        assert any(re.fullmatch(re.sub(r"\{.*?\}", "[^/]+", path), address) for address in seen), path


async def test_the_events_of_an_expired_run_do_not_say_execution(client, shop):
    await shop.budget()
    run = await reach(await shop.ff.submit("write_reply", {"ticket": 881}, deadline=2), "expired")
    texts = VisibleText(await read(client, address_of(run))).texts
    assert any("expired:deadline" in text for text in texts)
    assert not [text for text in texts if OLD_WORD.search(text)]


@pytest.mark.parametrize(("is_reused", "words"), [(False, "ran again"), (True, "was not repeated")])
async def test_a_changed_call_is_described_without_a_secret_in_its_name(client, shop, is_reused, words):
    run = await shop.ff.submit("manual", lane="manual")
    claiming = ClaimBatchArgs(lanes=("manual",), worker_id="w", worker_instance_id="w1", lease_ttl_ms=60_000)
    [claim] = (await shop.ff.engine.execute(claiming, namespace="shop")).claims
    fenced = {"execution_id": run.execution_id, "fence": claim.fence, "attempt_index": 0}
    call = ChangedCall(name="GET https://ana:s3cr3tw0rd@example.org/", ordinal=0, is_reused=is_reused)
    await shop.ff.engine.execute(RecordStepArgs(**fenced, name="a", ordinal=0, value=b"1", changed_call=call))
    await sign_in(client, "read")
    page = await read(client, address_of(run))
    assert f"***@example.org/ {words}" in page
    assert "s3cr3tw0rd" not in page


async def test_the_navigation_and_the_namespace_menu_lead_to_the_list_of_runs(client, shop):
    await shop.invoices(1)
    page = await read(client, "/ui/executions")
    assert '<a href="/ui/executions" aria-current="page">Runs</a>' in page
    assert '<a href="/ui/executions?ns=shop">shop</a>' in page


# Actions


@pytest.mark.exhaustive
async def test_every_button_needs_a_reason_and_logs_it_with_the_name(client, shop, engine):
    pages = await shop.everything()
    pages["waiting"] = "/ui/executions?state=waiting&lane=audio"
    for name in (
        "execution-failed",
        "execution-suspended",
        "overview",
        "waiting",
        "flow",
        "schedule",
        "schedule",
        "budgets",
        "lanes",
    ):
        buttons = addresses(await read(client, pages[name]), "data-dialog href")[:2]
        assert buttons, name
        for address in buttons:
            target, fields = await dialog(client, address)
            fields |= {key: "987654" for key in fields if key.startswith("limit.")}
            log = await engine.execute(TailEventsArgs(families=frozenset({Family.OPERATOR})))
            assert (await client.post(target, data={**fields, "reason": " "})).status_code == 400
            assert (await client.post(target, data=fields)).status_code == 303, address
            log = await engine.execute(
                TailEventsArgs(families=frozenset({Family.OPERATOR}), after=log.next_cursor)
            )
            assert ("ana", fields["reason"]) in [
                (event.data.get("actor"), event.data.get("reason")) for event in log.events
            ], address


async def test_overrides_are_shown_and_removed(client, shop):
    await shop.overrides()
    quota = shop.ff.quota("mail")
    target, fields = await dialog(client, f"/ui/quotas/{quota.quota_policy_id}/limits")
    limits = {"max_concurrent": "1", "max_requests_per_window": "100", "window_seconds": "30"}
    assert (await client.post(target, data={**fields, **limits, "max_concurrent": "x"})).status_code == 400
    assert (await client.post(target, data=fields | limits)).status_code == 303
    for address, count in (("/ui/budgets", 3), ("/ui/schedule?ns=shop&name=close+books", 1)):
        buttons = [one for one in addresses(await read(client, address), "href") if "remove-overrides" in one]
        assert len(buttons) == count
        for button in buttons:
            target, fields = await dialog(client, button)
            assert (await client.post(target, data=fields)).status_code == 303
        assert "Override" not in await read(client, address)
    assert (await quota.limits()).max_concurrent == 4


async def test_a_form_that_is_sent_twice_acts_once(client, shop):
    [run] = await shop.invoices(1)
    target, fields = await dialog(client, f"{address_of(run)}/replay")
    for _ in range(2):
        await client.post(target, data=fields | {"journal": "clear"})
        await reach(run, "failed")
    assert shop.rendered == 2


async def test_a_bulk_action_leaves_out_executions_that_came_after_its_dialog(client, shop):
    [seen] = await shop.invoices(1)
    target, fields = await dialog(client, "/ui/replay?state=failed")
    [later] = await shop.invoices(3)
    await client.post(target, data=fields)
    assert [(await run.view()).generation for run in (seen, later)] == [1, 0]


async def test_a_bulk_replay_can_be_stopped(client, shop):
    await shop.invoices(1, 3, 5)
    await shop.ff.pause_lane("mail")
    target, fields = await dialog(client, "/ui/replay?state=failed")
    page = (await client.post(target, data={**fields, "at_once": "1"}, follow_redirects=True)).text
    [stop] = addresses(await read(client, addresses(page, "href")[-1]), "data-dialog href")
    page = (await client.post(stop, data={"reason": "enough"}, follow_redirects=True)).text
    assert re.search("Replay of 1 run .*stopped", page)


async def test_a_bulk_action_asks_for_the_namespace_where_there_are_several(client, shop):
    [run] = await shop.invoices(1)
    async with FlowFabric(shop.ff.url, namespace="elsewhere") as other:
        await other.submit("anything")
    assert "Choose a namespace" in await read(client, "/ui/replay?state=failed")
    assert (await client.post("/ui/replay?state=failed", data={"reason": "x"})).status_code == 400
    assert (await run.view()).generation == 0


async def test_a_wrong_answer_and_a_late_one_say_why_they_do_not_count(client, shop):
    run = await shop.question("refund")
    address = addresses(await read(client, "/ui/inbox"), "action")[-1]
    assert "a whole" in (await client.post(address, data={"pressed": "Refuse", "answer.cents": "many"})).text
    assert await run.state() == "suspended"
    await run.cancel("withdrawn")
    assert "is closed" in (await client.post(address, data={"pressed": "Approve"})).text


async def test_signals_that_were_never_read_are_named(client, shop):
    run = await shop.ff.submit("anything")
    await run.signal("paid")
    await run.cancel()
    assert "accepted but never read:</b> paid" in await read(client, f"/ui/executions/{run.execution_id}")


# Streams


def follow(service, client, page):
    [stream] = addresses(page, "data-live")
    cookie = f"flowfabric_session={client.cookies['flowfabric_session']}"
    return Follower(service, stream, {"Cookie": cookie, "Accept-Encoding": "gzip"})


@pytest.mark.parametrize(
    "act",
    [lambda task: task.step("next", str), lambda task: task.note(page=2), lambda task: task.progress(5)],
    ids=["step", "note", "progress"],
)
async def test_the_stream_of_an_execution_reports_changes_that_have_no_event(client, shop, service, act):
    go_on, done = asyncio.Event(), asyncio.Event()

    @shop.ff.handler(lane="slow")
    async def slow(task):
        await go_on.wait()
        await act(task)
        done.set()
        await asyncio.Event().wait()

    async with shop.ff.worker(lanes=("slow",), drain_timeout_s=0.01):
        page = await read(client, address_of(await reach(await shop.ff.submit(slow), "active")))
        go_on.set()
        await done.wait()
        async with follow(service, client, page) as reader:
            assert "changed" in [(await reader.next()).name for _ in range(2)]


@pytest.mark.parametrize(("token", "messages"), [("read", ["changed"]), ("stranger", [])])
async def test_a_stream_tells_of_changes_since_the_page_in_its_namespace_only(
    client, shop, service, token, messages
):
    await sign_in(client, token)
    page = await read(client, "/ui/executions")
    await shop.ff.submit("anything")
    async with follow(service, client, page) as reader:
        first = [await reader.next() for _ in range(2)]
    assert [told.name for told in first if told.name] == messages


@pytest.mark.parametrize(
    ("address", "caching"),
    [("/ui/", "no-store"), (f"/ui/{asset_path('page.js')}", "max-age=31536000, immutable")],
)
@pytest.mark.parametrize("accepted", ["gzip", "identity"])
async def test_pages_and_assets_are_compressed_on_request(client, address, caching, accepted):
    response = await client.get(address, headers={"Accept-Encoding": accepted})
    assert response.headers.get("content-encoding", "identity") == accepted
    assert (response.headers["vary"], response.headers["cache-control"]) == ("Accept-Encoding", caching)
    assert int(response.headers["content-length"]) == response.num_bytes_downloaded


async def test_an_export_is_not_compressed(client):
    response = await client.get("/ui/export?format=csv", headers={"Accept-Encoding": "gzip"})
    assert (response.status_code, "content-encoding" in response.headers) == (200, False)
