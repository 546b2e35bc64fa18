"""The names, origins and path prefixes under which a server answers."""

import html
import re

import httpx
import pytest
from fastapi import FastAPI
from starlette.routing import WebSocketRoute

from flowfabric.errors import InvalidInput
from flowfabric.server import Role, ServerOptions, Service, entry_for, make_app
from flowfabric.server.routes import ROUTES
from flowfabric.server.settings import read_settings
from tests.server.conftest import CREATION

TOKENS = (entry_for("t", "ana", [Role.OPERATOR], None),)


def client_of(app, base_url="http://127.0.0.1"):
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url=base_url)


@pytest.mark.central
@pytest.mark.parametrize(
    ("environment", "own", "foreign"),
    [
        ({}, "localhost:1 LOCALHOST. a.localhost 10.1.2.3:80 [::1]:9090", "flows localhost.test a@localhost"),
        ({"FF_ALLOWED_HOSTS": "Flows.test:80, *.b.test"}, "flows.test:9090 a.b.test", "a.flows.test ab.test"),
        ({"FF_ALLOWED_HOSTS": "*"}, "other.test", ""),
        ({"FF_PUBLIC_URL": "https://flows.test"}, "localhost", "flows.test other.test"),
        ({"FF_PUBLIC_URL": "https://flows.test", "FF_INSECURE": "on"}, "flows.test", "other.test"),
        ({"FF_PUBLIC_URL": "http://10.1.2.3:9090"}, "127.0.0.1", "10.1.2.3:9090"),
        ({"FF_PUBLIC_URL": "http://127.0.0.1:9090"}, "127.0.0.1:9090", ""),
        ({"FF_PUBLIC_URL": "http://[::1]:9090"}, "[::1]:9090", ""),
        ({"FF_PUBLIC_URL": "http://flows.localhost"}, "flows.localhost", ""),
        ({"FF_LISTEN_ADDR": "me.test:1", "FF_INSECURE": "on"}, "me.test flowfabric:9090", "other.test"),
        ({"FF_API_TOKEN": "t"}, "other.test", ""),
    ],
)
async def test_a_server_knows_its_names(engine, environment, own, foreign) -> None:
    async with client_of(make_app(Service(engine, read_settings({}, environment, None).options))) as client:
        for host in (*own.split(), *foreign.split()):
            answer = await client.get("/v1/server", headers={"Host": host, "Authorization": "Bearer t"})
            assert answer.status_code == (200 if host in own.split() else 403), host


@pytest.mark.central
@pytest.mark.parametrize("headers", [{"Host": "Flows.Test.:443"}, {"X-Forwarded-For": "192.0.2.7"}])
@pytest.mark.parametrize("mount", ["", "/flows"])
async def test_a_visitor_reaches_only_answer_links_and_probes(engine, headers, mount) -> None:
    app = make_app(Service(engine, ServerOptions(public_url="https://flows.test", metrics=True)))
    app.add_route("/w/mine", lambda request: None)
    (parent := FastAPI(openapi_url=None)).mount(mount, app)
    others = [("GET", path) for path in ("/", "/ui/", "/ui/inbox", "/w/mine", "/w/%2e%2e/v1/server")]
    reached, last_event = set(), await engine.store.last_event()
    async with client_of(parent) as client:
        for method, path in (*((route.method, route.path) for route in ROUTES), *others):
            answer = await client.request(method, mount + re.sub(r"{\w+}", "x", path), headers=headers)
            if answer.status_code != 403 or "--insecure" not in answer.text:
                reached.add(path)
    links = {"/w/", "/w/answer.js", "/w/answer.css", "/w/question", "/w/answer"}
    assert reached == {"/healthz", "/readyz", *links}
    assert await engine.store.last_event() == last_event


@pytest.mark.parametrize(
    "name",
    [
        "Forwarded",
        "Via",
        "X-Forwarded-Proto",
        "X-Forwarded-Prefix",
        "X-Original-URI",
        "X-Real-IP",
        "CF-Connecting-IP",
    ],
)
async def test_a_forwarded_request_needs_a_token_or_insecure(engine, name) -> None:
    for environment, status in ({}, 403), ({"FF_INSECURE": "on"}, 200), ({"FF_API_TOKEN": "t"}, 200):
        service = Service(engine, read_settings({}, environment, None).options)
        async with client_of(make_app(service)) as client:
            answer = await client.get("/v1/server", headers={name: "x", "Authorization": "Bearer t"})
        assert answer.status_code == status


@pytest.mark.parametrize("name", ["https://flows.test", "flows.test/ui", "a*.test"])
def test_a_host_that_could_never_match_is_refused(name) -> None:
    with pytest.raises(InvalidInput, match="FF_ALLOWED_HOSTS"):
        read_settings({}, {"FF_ALLOWED_HOSTS": name}, None)


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "https://app.test", "Sec-Fetch-Site": "cross-site"},
        {"Origin": "http://flows.test"},  # a proxy has replaced Host
        {"Origin": "https://other.test", "Sec-Fetch-Site": "same-origin"},  # the same, over TLS
    ],
)
async def test_allowed_origins_and_the_public_one_are_answered(engine, headers) -> None:
    options = ServerOptions(cors_origins=("https://app.test",), public_url="http://flows.test:80/")
    async with client_of(make_app(Service(engine, options))) as client:
        assert (await client.post("/v1/executions", json=CREATION, headers=headers)).status_code == 201


async def test_a_link_in_a_mail_opens_its_page(client) -> None:
    followed = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"}
    for path in ("/w/?utm_source=mail", "/ui/inbox"):
        assert (await client.get(path, headers=followed)).status_code == 200


async def test_a_probe_needs_no_token_for_head(engine) -> None:
    async with client_of(make_app(Service(engine, ServerOptions(tokens=TOKENS)))) as client:
        assert (await client.head("/healthz")).status_code == 200


@pytest.mark.central
@pytest.mark.parametrize(
    ("tokens", "header", "first"),
    [
        (TOKENS, (b"authorization", b"Bearer t"), "websocket.accept"),
        (TOKENS, (b"authorization", b"Bearer x"), "websocket.close"),
        ((), (b"origin", b"http://other.test"), "websocket.close"),
    ],
)
async def test_an_added_websocket_route_is_guarded_like_any_other(engine, tokens, header, first) -> None:
    async def endpoint(socket):
        await socket.accept()

    async def receive():
        return {"type": "websocket.connect"}

    async def send(message):
        sent.append(message["type"])

    app, sent = make_app(Service(engine, ServerOptions(tokens=tokens))), []
    app.routes.append(WebSocketRoute("/mine", endpoint))
    await app({"type": "websocket", "path": "/mine", "headers": [header]}, receive, send)
    assert sent == [first]


def below(prefix, how, engine):
    """The server as a browser reaches it under a prefix, and under nothing else."""
    public_url = f"http://127.0.0.1{prefix}" if how in ("removed", "passed on") else None
    app = make_app(Service(engine, ServerOptions(tokens=TOKENS, public_url=public_url)))
    if how == "mounted":
        outer = FastAPI()
        outer.mount(prefix, app)
        return outer

    async def proxy(scope, receive, send):
        assert scope["path"].startswith(f"{prefix}/")
        if how != "passed on":
            scope["path"] = scope["path"].removeprefix(prefix)
        if how == "header":
            scope["headers"].append((b"x-forwarded-prefix", prefix.encode()))
        await app(scope, receive, send)

    return proxy


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prefix", "how"),
    [("/a/ff", "mounted"), ("/a/ff", "removed"), ("/ui", "removed"), ("/ff", "passed on"), ("/ff", "header")],
)
async def test_the_page_works_under_a_prefix(engine, prefix, how) -> None:
    async with client_of(below(prefix, how, engine)) as client:
        client.follow_redirects, client.headers["Origin"] = True, "http://127.0.0.1"
        await client.post(f"{prefix}/v1/executions", json=CREATION, headers={"Authorization": "Bearer t"})

        def addresses(answer, attribute):
            assert answer.status_code == 200, answer.url
            found = [html.unescape(one) for one in re.findall(rf'(?:{attribute})="([^"#]+)', answer.text)]
            assert all(one.startswith(f"{prefix}/ui/") for one in found), found
            return found

        [sign_in] = addresses(await client.get(f"{prefix}/"), "action")
        assert (await client.post(sign_in, data={"token": "t"})).url.path == f"{prefix}/ui/"
        listed = await client.get(f"{prefix}/ui/executions?state=waiting")
        sign_out, _search = addresses(listed, "action")
        assert addresses(listed, "data-live")
        for address in set(addresses(listed, "href|src")):
            addresses(await client.get(address), "href|src|action|data-live")

        [dialog] = addresses(listed, "data-dialog href")
        [target] = addresses(await client.get(dialog), "action")[-1:]
        done = await client.post(target, data={"reason": "enough"})
        assert (done.url, "1 run cancelled" in done.text) == (listed.url, True)
        await client.post(sign_out)
        assert "API token" in (await client.get(listed.url)).text


@pytest.mark.parametrize("prefix", ["//other.test", "https://other.test", "/../v1", "/\\other.test", "/a;b"])
async def test_a_forwarded_prefix_leads_nowhere_else(engine, prefix) -> None:
    async with client_of(make_app(Service(engine, ServerOptions(tokens=TOKENS)))) as client:
        assert (await client.get("/", headers={"X-Forwarded-Prefix": prefix})).headers["location"] == "/ui/"
