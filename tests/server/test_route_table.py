"""Walks every route of the API and of the page, so that one that is added later gets each check too."""

import asyncio
import itertools
import json
import re
from contextlib import asynccontextmanager

import httpx
import msgspec
import pytest

from flowfabric.contracts import SendSignalArgs
from flowfabric.contracts.keyring import SeedWaitpointHmacSecretArgs
from flowfabric.contracts.packed import JSON, pack
from flowfabric.contracts.replies import REQUEST_CATEGORY
from flowfabric.contracts.schema import Form
from flowfabric.engine.engine import Engine
from flowfabric.server import Role, ServerOptions, Service, auth, entry_for, make_app, routes
from flowfabric.server.permissions import roles_for
from flowfabric.server.routes.commands import operations
from flowfabric.server.routing import EventText, route_roles
from flowfabric.server.ui import routing as pages
from flowfabric.stores.memory import MemoryStore
from tests.contracts.samples import UUID, struct
from tests.server.conftest import SECRET
from tests.server.tenants import OTHERS, body_of, command_of, everything, path_of

pytestmark = [pytest.mark.exhaustive, pytest.mark.slow]

ROUTES = [*routes.ROUTES, *pages.ROUTES]
OWNER = entry_for("owner", "olga", [Role.ADMIN], "other")
STRANGER = entry_for("stranger", "sam", [Role.ADMIN], "demo")
HOUR_MS = 3_600_000


class Walk:
    """A server whose namespace ``other`` has one of everything, and the commits that requests cause."""

    def __init__(self, service, client):
        self.service, self.client, self.commits = service, client, []
        service.engine.commit_listeners.append(self.commits.append)

    async def sign_in(self, token):
        self.client.headers["Authorization"] = f"Bearer {token}"
        own_page = {"Origin": "http://localhost"}
        assert (await self.client.post("/ui/sign-in", data={"token": token}, headers=own_page)).is_redirect

    async def send(self, route, query="", body=None, headers=None):
        """Send a request that is valid as far as the table says, with these changes."""
        path = path_of(route).replace("{unknown:path}", "nothing").replace(UUID, OTHERS)
        if route.path_operations:
            path = route.path.replace("{operation}", "server_time")
        if body is None and route.method != "GET":
            body = "reason=why" if "reason" in route.fields else valid_body(route)
        kind = "application/x-www-form-urlencoded" if route.is_page else JSON
        headers = {"Content-Type": kind, "Origin": "http://localhost", **(headers or {})}
        sent = {name: value for name, value in headers.items() if value is not None}
        return await self.client.request(route.method, f"{path}?{query}", content=body, headers=sent)

    async def unrefused(self, among, status, words, **request):
        """The routes that do not refuse a request in these words. Nothing may change, either."""
        assert among
        async with asyncio.timeout(60):
            answers = [(route, await self.send(route, **request)) for route in among]
        assert self.commits == []
        return [
            name_of(route) for route, one in answers if one.status_code != status or words not in one.text
        ]


@asynccontextmanager
async def walking(*tokens):
    async with Engine(MemoryStore()) as engine:
        await engine.execute(SeedWaitpointHmacSecretArgs(kid="k1", secret_hex=SECRET))
        for command in everything():
            await engine.execute(command, namespace="other")
        service = Service(engine, ServerOptions(tokens=tokens))
        transport = httpx.ASGITransport(make_app(service))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
            try:
                yield Walk(service, client)
            finally:
                service.close()


@pytest.fixture
async def walk():
    async with walking() as opened:
        yield opened


def name_of(route):
    return f"{route.method} {route.path}"


def is_struct(kind):
    return isinstance(kind, type) and issubclass(kind, msgspec.Struct)


def valid_body(route):
    if route.path_operations:
        return "{}"
    if route.form is Form.PLAIN and is_struct(route.body):
        return json.dumps(least_document(route.body)).replace(UUID, OTHERS)
    return (body_of(route) or "").replace(UUID, OTHERS)


def least_document(kind):
    """The required members of a document. The samples of the contracts know no lists and no ``Any``."""
    if kind.__module__.startswith("flowfabric.contracts"):
        return json.loads(pack(struct(kind, full=False), JSON))
    info = msgspec.inspect
    least = {info.StrType: UUID, info.IntType: 1, info.BoolType: True, info.ListType: []}
    return {
        field.encode_name: min(field.type.cls)
        if isinstance(field.type, info.EnumType)
        else least.get(type(field.type), {})
        for field in info.type_info(kind).fields
        if field.required
    }


@pytest.mark.essential
def test_the_exceptions_are_few() -> None:
    assert {route.path for route in ROUTES if route.is_probe} == {"/healthz", "/readyz"}
    for route in ROUTES:
        if route.ignores_query:
            assert route.method == "GET"
            assert not route.roles or route.path == "/ui/{unknown:path}"
    assert {route.path for route in ROUTES if route.ignores_members} == {
        "/w/question",
        "/v1/approvals/{execution_id}/{name}",  # its other members are the answer
    }


@pytest.mark.essential
def test_a_route_has_the_roles_of_its_operation() -> None:
    named = [route for route in ROUTES if route.operation]
    assert {route.operation for route in named} <= operations().keys()
    for route in named:
        if route.body in operations().values():
            assert route.body is operations()[route.operation], name_of(route)
    assert {name_of(route): route.roles for route in named if route.roles != roles_for(route.operation)} == {
        "POST /v1/budgets": {Role.OPERATOR},
        "POST /v1/quotas": {Role.OPERATOR},
        "POST /v1/schedules": {Role.OPERATOR, Role.WORKER},
    }
    assert {name_of(route): route.roles for route in ROUTES if route.roles and not route.operation} == {
        "GET /v1/server": set(Role),
        "GET /v1/changes": set(Role),
        "POST /v1/commands": set(Role),
        "POST /v1/commands/{operation}": set(Role),
        "POST /v1/admin/audit": {Role.ADMIN},
    }


@pytest.mark.parametrize("roles", [[], [Role.READ], [Role.OPERATOR, Role.SIGNAL]])
def test_a_route_cannot_allow_more_than_its_operation(roles) -> None:
    with pytest.raises(ValueError, match="create_budget may only allow some of: operator, submit, worker"):
        route_roles("create_budget", roles)


def test_the_order_of_route_modules_decides_no_request() -> None:
    """A path that fits both ``by-key`` and an id goes to ``by-key``; see ``test_run_routes``."""
    for table in (routes.ROUTES, [route for route in pages.ROUTES if ":path}" not in route.path]):
        for first, second in itertools.combinations(table, 2):
            segments = itertools.zip_longest(first.path.split("/"), second.path.split("/"))
            overlap = all(a == b or (a and b and "{" in a + b) for a, b in segments)
            is_decided = ("/by-key/" in first.path) != ("/by-key/" in second.path)
            assert is_decided or not (overlap and first.method == second.method), (
                name_of(first),
                name_of(second),
            )


# Host and origin


async def test_without_tokens_no_route_answers_under_a_foreign_name(walk) -> None:
    rebound = {"Host": "other.test", "Origin": "http://other.test", "Sec-Fetch-Site": "same-origin"}
    found = await walk.unrefused(ROUTES, 403, "FF_ALLOWED_HOSTS", headers=rebound)
    assert found == ["GET /healthz", "GET /readyz"]
    for path in ("/", "/ui/static/page.js", "/nothing"):
        assert (await walk.client.get(path, headers=rebound)).status_code == 403


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "http://other.test"},
        {"Origin": "null"},
        {"Origin": "http://localhost:3000", "Sec-Fetch-Site": "same-site"},
        {"Origin": None, "Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "no-cors"},
    ],
)
async def test_without_tokens_no_route_answers_a_foreign_origin(walk, headers) -> None:
    found = await walk.unrefused(ROUTES, 403, "FF_CORS_ORIGINS", headers=headers)
    assert found == ["GET /healthz", "GET /readyz"]


async def test_a_session_sends_no_form_of_a_foreign_origin() -> None:
    forms = [route for route in pages.ROUTES if route.method != "GET"]
    async with walking(OWNER) as walk:
        await walk.sign_in("owner")
        assert (
            await walk.unrefused(forms, 403, "not sent from", headers={"Origin": "http://other.test"}) == []
        )


# Parameters


@pytest.mark.parametrize(("query", "words"), [("colour=red", "no parameter"), ("ns=%FF", "not UTF-8")])
async def test_no_route_ignores_a_parameter(walk, query, words) -> None:
    strict = [route for route in ROUTES if not route.ignores_query]
    assert await walk.unrefused(strict, 400, words, query=query) == []


async def test_no_route_takes_a_parameter_twice_or_an_empty_filter(walk) -> None:
    for route in ROUTES:
        for name in () if route.ignores_query else route.query:
            if not (route.is_page and name == "tag"):
                assert await walk.unrefused([route], 400, "at most once", query=f"{name}=1&{name}=2") == []
            if not route.is_page and name in ("kind", "tag", "of", "execution_id", "flow_id", "lane"):
                assert await walk.unrefused([route], 400, "is empty", query=f"{name}=") == []


async def test_no_route_takes_a_deciding_header_twice(walk) -> None:
    twice = {"FlowFabric-Namespace": "other", "flowfabric-namespace": "demo"}
    assert await walk.unrefused(ROUTES, 400, "at most once", headers=twice) == []


async def test_no_form_ignores_a_field_or_misreads_a_choice(walk) -> None:
    forms = [route for route in pages.ROUTES if route.method != "GET"]
    assert await walk.unrefused(forms, 400, "no parameter", body="reason=why&colour=red") == []
    assert await walk.unrefused(forms, 400, "at most once", body="reason=a&reason=b") == []
    for route in forms:
        for name in (name for name, choices in route.fields.items() if choices):
            assert await walk.unrefused([route], 400, "one of", body=f"reason=why&{name}=Keep") == []


async def test_no_route_takes_a_json_member_twice(walk) -> None:
    readers = [route for route in routes.ROUTES if route.body or route.path_operations]
    assert await walk.unrefused(readers, 400, "twice", body='{"a": {"b": 1, "b": 2}}') == []


async def test_no_plain_route_ignores_a_json_member(walk) -> None:
    for route in routes.ROUTES:
        if route.form is Form.PUBLIC or route.ignores_members:
            continue
        if is_struct(route.body):
            body = json.dumps({**json.loads(valid_body(route)), "colour": "red"})
            assert await walk.unrefused([route], 400, "colour", body=body) == []
        elif route.body is None and not route.path_operations:
            assert await walk.unrefused([route], 400, "takes no body", body='{"colour": "red"}') == []


async def test_no_operation_ignores_a_json_member_at_any_depth(walk) -> None:
    asked = [(name, {**least_document(kind), "colour": 1}) for name, kind in operations().items()]
    nested = json.loads(command_of("complete_execution", full=True))
    nested["fence"]["colour"] = 1
    for name, command in [*asked, ("complete_execution", nested)]:
        alone = await walk.client.post(f"/v1/commands/{name}", json=command)
        many = await walk.client.post(
            "/v1/commands", json={"commands": [{"operation": name, "command": command}]}
        )
        assert (alone.status_code, many.json()["answers"][0]["status"]) == (400, 400), name
        assert "colour" in alone.text, name
    assert walk.commits == []


async def test_a_wrong_method_is_no_fault_of_the_server(walk) -> None:
    for route in ROUTES:
        assert (await walk.send(msgspec.structs.replace(route, method="TRACE"))).status_code == 405, (
            route.path
        )


# Namespaces


@pytest.mark.essential
async def test_no_route_lets_a_token_name_another_namespace() -> None:
    async with walking(STRANGER) as walk:
        await walk.sign_in("stranger")
        api = [route for route in routes.ROUTES if route.roles]
        assert await walk.unrefused(api, 403, "only", headers={"FlowFabric-Namespace": "other"}) == []
        signed_in = [route for route in pages.ROUTES if route.roles]
        assert await walk.unrefused(signed_in, 403, "only", query="ns=other") == []


@pytest.mark.essential
async def test_an_admin_of_one_namespace_reads_and_changes_nothing_outside_it() -> None:
    async with walking(STRANGER) as walk:
        await walk.sign_in("stranger")
        walk.service.close()  # so that no answer goes on
        own = set()

        def judge(name, answer):
            assert not re.search(r"\bk1\b", answer.text), name
            while walk.commits:
                commit = walk.commits.pop(0)
                own.update(change.key for change in commit.changes if change.version == 0)
                assert {change.key for change in commit.changes} <= own, name
                assert {event.namespace for event in commit.events} <= {"demo"}, name

        for route in ROUTES:
            if route.roles:
                judge(name_of(route), await walk.send(route))
        for name in operations():
            least, full = (command_of(name, full=full).replace(UUID, OTHERS) for full in (False, True))
            judge(name, await walk.client.post(f"/v1/commands/{name}", json=json.loads(least)))
            many = {"commands": [{"operation": name, "command": json.loads(full)}]}
            judge(name, await walk.client.post("/v1/commands", json=many))


# The end of a token


def waits(route):
    return {"wait_ms", "block_ms"} & route.query.keys()


def streams(route):
    return EventText in route.statuses.values() or route.path.startswith("/ui/live/")


@pytest.mark.essential
@pytest.mark.parametrize("end", ["removed", "narrowed", "expired"])
async def test_no_stream_or_long_poll_outlives_its_token(end, monkeypatch) -> None:
    expiring = msgspec.structs.replace(OWNER, expires_at=auth.wall_clock_ms() + HOUR_MS)
    monkeypatch.setattr(auth, "RECHECK_MS", 100 if end == "expired" else HOUR_MS)
    async with walking(expiring, STRANGER) as walk, asyncio.timeout(20):
        await walk.sign_in("owner")
        asked = {"execution_id": f"{{fp:7}}:{OTHERS}", "signal_id": OTHERS, "signal_name": "open"}
        await walk.service.engine.execute(
            SendSignalArgs(**asked, signal_category=REQUEST_CATEGORY), namespace="other"
        )
        mark = (await walk.client.get("/v1/changes")).json()["mark"]
        lasting = [route for route in ROUTES if waits(route) or streams(route)]
        requests = {}
        for route in sorted(lasting, key=lambda route: route.method == "GET"):  # commits end some reads
            query = "&".join(f"{name}=30000" for name in waits(route))
            if route.path == "/v1/changes":
                mark = (await walk.client.get("/v1/changes")).json()["mark"]
                query += f"&after={mark}"
            if route.is_page:
                cursor = (await walk.client.get("/v1/view/events")).json()["next_cursor"]
                query = f"after={cursor}."
            request = requests[name_of(route)] = asyncio.create_task(walk.send(route, query))
            while walk.service.live + walk.service.waiting < len(requests):
                assert not request.done(), (name_of(route), request.result().text)
                await asyncio.sleep(0)

        if end == "expired":
            monkeypatch.setattr(auth, "wall_clock_ms", lambda: expiring.expires_at)
        else:
            narrowed = msgspec.structs.replace(expiring, roles=(Role.SIGNAL,))
            walk.service.tokens.replace([STRANGER, narrowed] if end == "narrowed" else [STRANGER])
        for name, request in requests.items():
            answer = await request
            if name == "POST /v1/runs":  # its caller has to learn that it was submitted
                assert answer.status_code == 201
            elif "/requests/" in name:  # likewise, that it was sent
                assert answer.status_code == 202
            else:
                assert "the token has expired" in answer.text, name
        assert (walk.service.live, walk.service.waiting) == (0, 0)
