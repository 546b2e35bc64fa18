"""Sign-in through a proxy: who a request is made by, on every way into the server."""

import asyncio
import html
import logging
import re
from contextlib import asynccontextmanager

import httpx
import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from flowfabric import FlowFabric, Task
from flowfabric.cli import main, session
from flowfabric.contracts.events import ReadOperatorLogArgs
from flowfabric.remote import HttpEngine
from flowfabric.server import (
    GroupEntry,
    Role,
    ServerOptions,
    Service,
    SignInProxy,
    UserEntry,
    entry_for,
    make_app,
    routes,
)
from flowfabric.server.ui import routing as pages
from flowfabric.testing import simulate
from tests.server.links import held
from tests.server.live import Follower
from tests.server.tenants import path_of

SECRET = "proxy-" + "7f" * 16
PROOF, USER, GROUPS = "X-FlowFabric-Proxy-Secret", "X-Forwarded-Email", "X-Forwarded-Groups"
PROXY = SignInProxy(user_header=USER, secret=SECRET, groups_header=GROUPS)
TOKEN = entry_for("token-of-ci", "ci", [Role.READ], "builds")
USERS = (
    GroupEntry("finance", (Role.READ, Role.SIGNAL), "default"),
    GroupEntry("on call", (Role.OPERATOR,)),
    GroupEntry("büro", (Role.SIGNAL,)),
    UserEntry("ada", (Role.ADMIN,)),
    UserEntry("bob"),
)
PAUSE = "/v1/commands/set_lane_state", {"namespace": "default", "lane_id": "mail", "state": "paused"}
ELSEWHERE = [
    {"Origin": "https://other.test"},
    {"Origin": "null"},
    {"Origin": "http://server:3000", "Sec-Fetch-Site": "same-site"},
    {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "no-cors"},
]


def signed_in(name, groups=None):
    return {PROOF: SECRET, USER: name.encode(), **({} if groups is None else {GROUPS: groups.encode()})}


@asynccontextmanager
async def client_for(engine, **options):
    service = Service(engine, ServerOptions(**{"users": USERS, "proxy": PROXY, **options}))
    async with httpx.AsyncClient(
        transport=httpx.ASGITransport(make_app(service)), base_url="http://server"
    ) as client:
        yield client
    service.close()


@pytest.fixture
def options():
    return ServerOptions(tokens=(TOKEN,), users=USERS, proxy=PROXY)


async def caller(client, headers):
    """The name, roles and namespace that a request gets, or the status of its refusal."""
    response = await client.get("/v1/server", headers=headers)
    if response.is_error:
        return response.status_code
    return tuple(response.json()[member] for member in ("name", "roles", "namespace"))


async def actions(engine):
    page = await engine.execute(ReadOperatorLogArgs())
    return [(one.event.name, one.event.data["actor"]) for one in page.actions if one.event.data["actor"]]


@pytest.mark.central
@pytest.mark.parametrize(
    ("name", "groups", "rights"),
    [
        ("ada", None, (["admin"], None)),
        ("bob", "on call,finance", (["read"], None)),
        ("eve", "on call,finance", (["read", "signal"], "default")),
        ("eve", "staff , on call,,", (["operator"], None)),
        ("eve", "büro", (["signal"], None)),
    ],
)
async def test_a_users_own_entry_wins_or_else_the_files_first_group(client, name, groups, rights):
    assert await caller(client, signed_in(name, groups)) == (name, *rights)


@pytest.mark.central
@pytest.mark.parametrize(
    ("name", "groups"),
    [("eve", None), ("Ada", ""), ("finance", "ada"), ("ci", "Finance,finance2,on"), ("eve,ada", None)],
)
async def test_a_user_without_an_exact_entry_gets_403(client, name, groups):
    assert await caller(client, signed_in(name, groups)) == 403


@pytest.mark.central
@pytest.mark.parametrize(("entry", "name"), [("bob", "Bob"), ("Bob", "bob"), ("zoë", "ZOË")])
async def test_a_name_that_differs_from_an_entry_in_case_gets_no_groups_rights(engine, entry, name):
    async with client_for(engine, users=(GroupEntry("staff", (Role.ADMIN,)), UserEntry(entry))) as client:
        response = await client.post(PAUSE[0], json=PAUSE[1], headers=signed_in(name, "staff"))
        page = await client.get("/ui/", headers=signed_in(name, "staff"))
    for answer in (response, page):
        assert answer.status_code == 403
        assert f"differs only in case from the [[user]] entry '{entry}'" in html.unescape(answer.text)
        assert "The proxy sent these groups: 'staff'." in html.unescape(answer.text)
    assert await actions(engine) == []


async def test_entries_that_differ_in_case_each_apply_to_their_own_name(engine):
    async with client_for(engine, users=(UserEntry("Bob", (Role.ADMIN,)), UserEntry("bob"))) as client:
        assert await caller(client, signed_in("bob")) == ("bob", ["read"], None)
        assert await caller(client, signed_in("Bob")) == ("Bob", ["admin"], None)


@pytest.mark.parametrize(
    ("groups", "words"),
    [
        (b"", "The proxy sent no groups."),
        (b"staff, Finance,,", "these groups: 'Finance', 'staff'."),
        (b"finance|staff", "these groups: 'finance|staff'."),
        (b"b\xfcro", r"these groups: 'b\udcfcro'."),
        (b",".join(b"%03d" % number for number in range(130)), "'099' and 30 more."),
    ],
)
async def test_a_refused_user_is_shown_the_groups_that_arrived(client, groups, words):
    response = await client.get("/v1/server", headers={**signed_in("eve"), GROUPS: groups})
    assert words in response.json()["message"]


async def test_groups_count_only_if_their_header_is_named(engine):
    async with client_for(engine, proxy=SignInProxy(user_header=USER, secret=SECRET)) as client:
        response = await client.get("/v1/server", headers=signed_in("eve", "finance"))
    assert (response.status_code, "FF_GROUPS_HEADER is not set" in response.text) == (403, True)


@pytest.mark.central
@pytest.mark.parametrize(
    "headers",
    [
        {USER: "ada"},
        {USER: "ada", PROOF: ""},
        {USER: "ada", PROOF: SECRET[:-1]},
        {USER: "ada", PROOF: SECRET + "0"},
        {USER: "ada", PROOF: SECRET.upper()},
        {USER: "ada", PROOF: b"\xff" * 38},
        {USER: "ada", "Authorization": f"Bearer {SECRET}"},
        {"X_Forwarded_Email": "ada", PROOF: SECRET},
        {PROOF: SECRET, GROUPS: "on call"},
        {USER: "", PROOF: SECRET, GROUPS: "on call"},
        {USER: " \t", PROOF: SECRET, GROUPS: "on call"},
    ],
)
async def test_without_the_secret_and_a_name_there_is_no_user(engine, headers):
    async with client_for(engine) as client:  # It has no token, and still is not open.
        assert (await client.post(PAUSE[0], json=PAUSE[1], headers=headers)).status_code == 401
        assert (await client.get("/ui/", headers=headers)).headers["location"].startswith("/ui/sign-in")
        assert (await client.get("/healthz", headers=headers)).status_code == 200
    assert await actions(engine) == []


async def test_a_server_without_a_proxy_ignores_the_headers(engine):
    async with client_for(engine, tokens=(TOKEN,), proxy=None) as client:
        assert await caller(client, signed_in("ada")) == 401


@pytest.mark.central
@pytest.mark.parametrize(
    "extra", [(USER, "ada"), (USER.lower(), "bob"), (USER, ""), (GROUPS, "on call"), (PROOF, SECRET)]
)
async def test_a_repeated_header_is_refused(client, extra):
    headers = [*signed_in("bob", "staff").items()]
    for sent in ([extra, *headers], [*headers, extra]):
        response = await client.get("/v1/server", headers=sent)
        assert (response.status_code, "at most once" in response.text) == (400, True)


@pytest.mark.central
@pytest.mark.parametrize(
    "name", [b"zo\xeb", b"a\x1b[2Jb", "ada\u202e".encode(), "ada\xa0".encode(), b"a" * 257]
)
async def test_a_name_that_cannot_be_recorded_is_refused(client, name):
    assert await caller(client, {PROOF: SECRET, USER: name, GROUPS: "on call"}) == 400


@pytest.mark.slow
@pytest.mark.parametrize(
    ("headers", "status", "words"),
    [
        (signed_in("eve"), 403, "has no access"),
        ([*signed_in("ada").items(), (USER, "ada")], 400, "at most once"),
        *(({**signed_in("ada"), **origin}, 403, "another origin") for origin in ELSEWHERE),
    ],
)
async def test_no_protected_route_answers_a_refused_user_even_if_cors_allows_all(
    engine, headers, status, words
):
    commits = []
    engine.commit_listeners.append(commits.append)
    async with client_for(engine, cors_origins=("*",)) as client:
        for route in [*(route for route in routes.ROUTES if route.roles), *pages.ROUTES]:
            response = await client.request(route.method, path_of(route), headers=headers)
            assert (response.status_code, words in response.text) == (status, True), route.path
    assert commits == []


@pytest.mark.central
@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Origin": "https://other.test"}, 403),
        ({"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}, 403),
        ({}, 200),
        ({"Origin": "http://server"}, 200),
        ({"Origin": "https://flows.example"}, 200),
        ({"Origin": "https://outside.example", "Sec-Fetch-Site": "same-origin"}, 200),
        ({"Origin": "https://app.example", "Sec-Fetch-Site": "cross-site"}, 200),
    ],
)
async def test_a_user_acts_only_from_the_own_origin_a_named_one_or_a_program(engine, headers, status):
    origins = ("*", "https://app.example")
    async with client_for(engine, cors_origins=origins, public_url="https://flows.example") as client:
        response = await client.post(PAUSE[0], json=PAUSE[1], headers=signed_in("ada") | headers)
    assert response.status_code == status
    assert await actions(engine) == [("lane_state_set", "ada")] * (status == 200)


@pytest.mark.slow
async def test_a_user_may_follow_a_link_from_another_site_and_skips_the_form(client):
    headers = signed_in("ada") | {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}
    response = await client.get("/ui/sign-in", headers=headers, follow_redirects=True)
    assert (response.url.path, response.status_code) == ("/ui/", 200)
    assert ("Signed in as ada" in response.text, "Sign out" in response.text) == (True, False)


@pytest.mark.central
@pytest.mark.parametrize(
    "headers",
    [
        signed_in("ada").items(),
        signed_in("eve").items(),
        [*signed_in("ada").items(), (USER, "bob")],
        (signed_in("ada") | ELSEWHERE[0]).items(),
    ],
)
async def test_a_valid_token_decides_alone(client, headers):
    headers = [*headers, ("Authorization", "Bearer token-of-ci")]
    assert await caller(client, headers) == ("ci", ["read"], "builds")
    assert (await client.get("/ui/", headers=headers)).headers["location"].startswith("/ui/sign-in")


@pytest.mark.central
@pytest.mark.parametrize("authorization", ["Bearer eyJhbGciOi.e30.c2ln", "Basic YWRhOg==", "Bearer expired"])
async def test_any_other_authorization_yields_to_the_user(engine, authorization):
    async with client_for(engine, tokens=(entry_for("expired", "old", [Role.ADMIN], None, 1),)) as client:
        headers = signed_in("bob") | {"Authorization": authorization}
        assert await caller(client, headers) == ("bob", ["read"], None)


@pytest.mark.slow
async def test_a_session_yields_to_the_user_and_works_without_one(client):
    await client.post("/ui/sign-in", data={"token": "token-of-ci"}, headers={"Origin": "http://server"})
    assert "Sign out ci" in (await client.get("/ui/", headers={USER: "ada"})).text
    assert "Signed in as bob" in (await client.get("/ui/", headers=signed_in("bob"))).text
    assert (await client.get("/ui/", headers=signed_in("eve"))).status_code == 403
    assert (await client.post("/ui/sign-out")).status_code == 403


async def test_a_user_is_held_to_the_entrys_roles_and_namespace(client, engine):
    response = await client.post(PAUSE[0], json=PAUSE[1], headers=signed_in("bob"))
    assert (response.status_code, "a user with the role operator" in response.text) == (403, True)
    assert await caller(client, signed_in("eve", "finance") | {"FlowFabric-Namespace": "builds"}) == 403
    assert (await client.get("/ui/?ns=builds", headers=signed_in("eve", "finance"))).status_code == 403
    assert await actions(engine) == []


async def test_a_mounted_app_signs_users_in(service):
    transport = httpx.ASGITransport(Starlette(routes=[Mount("/flows", make_app(service))]))
    async with httpx.AsyncClient(transport=transport, base_url="http://server/flows") as client:
        assert await caller(client, signed_in("ada")) == ("ada", ["admin"], None)
        assert await caller(client, {USER: "ada"}) == 401


@pytest.mark.parametrize(("headers", "seen"), [({}, ["ada"]), (ELSEWHERE[0], [])])
async def test_a_websocket_that_is_added_to_the_app_gets_the_check_of_its_origin(service, headers, seen):
    app, names = make_app(service), []

    async def socket(websocket):
        names.append(websocket.scope["principal"].name)

    app.router.add_websocket_route("/own", socket)
    scope = Follower(service, "/own", {PROOF: SECRET, USER: "ada", **headers}).scope | {"type": "websocket"}
    del scope["method"]
    await app(scope, None, asyncio.Queue().put)
    assert names == seen


@pytest.mark.slow
class TestApprovals:
    ZOE = "Zoë 李 <b>&\"'"

    @pytest.fixture
    async def asked(self):
        ff = FlowFabric()

        @ff.handler
        async def refund(task: Task, people: list[str]):
            decision = await task.wait_for_approval(question="Refund?", of=people, quorum=len(people))
            return [answer.by for answer in decision.answers]

        async with simulate(ff) as sim, client_for(sim.engine) as client:
            run = await ff.submit(refund, [self.ZOE, "eve"])
            await sim.settle()
            yield sim, client, run

    async def test_an_approval_and_the_log_have_the_users_name_as_text(self, asked):
        sim, client, run = asked
        zoe, eve = signed_in(self.ZOE, "finance"), signed_in("eve", "finance")
        inbox = (await client.get("/ui/inbox", headers=zoe)).text
        assert "Your name" not in inbox
        form = html.unescape(re.search(r'action="(/ui/inbox/[^"]+)"', inbox)[1])
        forged = await client.post(form, data={"pressed": "Approve", "by": "eve"}, headers=zoe)
        assert (forged.status_code, "may act only as" in forged.text) == (403, True)
        assert (await client.post(form, data={"pressed": "Approve"}, headers=zoe)).status_code == 303
        await client.post(f"/v1/approvals/{run.execution_id}/approval", json={"approved": True}, headers=eve)
        assert await run.result() == [self.ZOE, "eve"]
        assert await actions(sim.engine) == [("answered", "eve"), ("answered", self.ZOE)]
        log = (await client.get("/ui/log", headers=zoe)).text
        for text in (inbox, forged.text, log):
            assert ("Zoë 李 &lt;b&gt;" in text, "李 <b>" in text) == (True, False)

    async def test_the_command_line_answers_as_the_user_not_as_its_login(self, asked, monkeypatch):
        sim, client, run = asked
        loop = asyncio.get_running_loop()

        async def forward(request):
            headers = {**request.headers, **signed_in("eve", "on call")}
            sending = client.request(request.method, request.url, headers=headers, content=request.content)
            return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(sending, loop))

        engine = HttpEngine("http://server", transport=httpx.MockTransport(forward))
        monkeypatch.setattr(session, "server_engine", lambda *_, **__: engine)
        assert await asyncio.to_thread(main, ["approve", run.execution_id, "--url", "http://server"]) == 0
        assert await actions(sim.engine) == [("answered", "eve")]

    async def test_an_answer_link_needs_no_entry(self, asked):
        _, client, run = asked
        link = await run.waitpoint_link("approval", public_url="http://server", person="eve")
        for headers in ({}, signed_in("nobody's friend")):
            response = await client.post("/w/question", json=held(link), headers=headers)
            assert response.json()["question"] == "Refund?"


class TestReloads:
    EVE = {PROOF: SECRET, USER: "eve", GROUPS: "staff,on call"}  # noqa: RUF012 - never changed

    @pytest.mark.central
    @pytest.mark.parametrize("path", ["/v1/live/events", "/ui/live/log", "/v1/changes"])
    @pytest.mark.parametrize(
        "users",
        [
            (),
            (GroupEntry("on call"),),
            (GroupEntry("on call", (Role.OPERATOR,), "default"),),
            (GroupEntry("staff"), *USERS),
            (*USERS, UserEntry("eve")),
        ],
        ids=["removed", "narrowed", "bound", "earlier-group", "own-entry"],
    )
    async def test_streams_and_long_polls_end_when_the_users_rights_change(
        self, service, client, path, users
    ):
        query = {}
        if path == "/v1/changes":
            query = {"after": (await client.get(path, headers=self.EVE)).json()["mark"], "wait_ms": 30_000}
        async with asyncio.timeout(20):
            request = asyncio.create_task(client.get(path, params=query, headers=self.EVE))
            while not service.live + service.waiting:
                assert not request.done(), request.result().text
                await asyncio.sleep(0)
            service.tokens.replace([TOKEN], users)
            assert "rights were removed or changed" in (await request).text

    async def test_a_stream_outlasts_a_change_of_other_entries(self, service, client):
        async with Follower(service, "/v1/live/events?families=operator", self.EVE) as stream:
            while not service.live:
                await asyncio.sleep(0)
            assert service.tokens.replace([], [GroupEntry("staff", (Role.OPERATOR,))])
            await client.post(PAUSE[0], json=PAUSE[1], headers=self.EVE)
            while not (told := await stream.next()).name:
                pass
            assert "lane_state_set" in str(told)


@pytest.mark.slow
async def test_the_secret_is_in_no_response_and_no_log(engine, caplog):
    caplog.set_level(logging.DEBUG)
    async with client_for(engine, access_log=True) as client:
        responses = [
            await client.get(path, headers=headers)
            for path in ("/v1/server", "/ui/", "/nothing", "/openapi.json/x")
            for headers in (
                signed_in("ada"),
                signed_in("eve"),
                signed_in("ada") | ELSEWHERE[0],
                {USER: "ada", PROOF: SECRET + "x"},
                [*signed_in("ada").items(), (PROOF, SECRET)],
            )
        ]
    assert "ms ada" in caplog.text
    assert SECRET not in caplog.text + "".join(f"{one.headers.raw}{one.text}" for one in responses)


@pytest.mark.parametrize(("destination", "status"), [("iframe", 403), ("object", 403), ("document", 200)])
async def test_another_site_can_link_to_an_export_but_not_embed_it(client, destination, status):
    fetch = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate", "Sec-Fetch-Dest": destination}
    assert (await client.get("/v1/view/export", headers=signed_in("ada") | fetch)).status_code == status


async def test_a_forged_prefix_leads_nowhere_from_the_route_for_answer_links(client):
    token = {"Authorization": "Bearer token-of-ci"}
    for prefix, is_served in (("/w/x", False), ("/flows", True)):
        response = await client.get(f"{prefix}/v1/server", headers=token | {"X-Forwarded-Prefix": prefix})
        assert response.is_success == is_served
