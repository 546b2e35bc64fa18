"""The check of a session before each request, with a server on loopback that misbehaves on demand."""

import asyncio
import json
import sys
from collections import Counter
from contextlib import asynccontextmanager, nullcontext
from types import SimpleNamespace

import httpx2
import pytest
import uvicorn
from mcp import Client, MCPError, StdioServerParameters
from mcp.client.streamable_http import streamable_http_client
from mcp.server import Server
from mcp.types import CallToolResult, ListToolsResult, Tool
from starlette.responses import JSONResponse, Response

from flowfabric import FlowFabric, RunFailed, Task
from flowfabric.integrations.mcp import MCPTools
from flowfabric.testing import simulate
from tests.integrations.mcp_tools import shop as program
from tests.support.clocks import LIMIT_S, skip_time
from tests.support.polling import until
from tests.support.ports import free_port

pytestmark = [pytest.mark.library, pytest.mark.server]


class Shop:
    """A server with one tool on the second page of a cacheable list, behind a gateway."""

    def __init__(self):
        self.port, self.token, self.result = free_port(), "first", {"cents": 5}
        self.url = f"http://127.0.0.1:{self.port}/mcp"
        self.refunds, self.events, self.requests = [], [], Counter()
        self.may_answer, self.has_cancelled = asyncio.Event(), asyncio.Event()
        self.on_silence = lambda: None
        self.options, self.refusals = {}, {}
        """The gateway's responses, by a session's number or a method. None is no answer."""
        self.server = Server("shop", on_list_tools=self.list_tools, on_call_tool=self.call_tool)
        self.app = self.server.streamable_http_app(json_response=True)

    async def list_tools(self, _context, params):
        schema = {"type": "object", "required": list(self.result)}
        tool = Tool(name="refund", input_schema={"type": "object"}, output_schema=schema)
        if params is None or params.cursor is None:
            return ListToolsResult(tools=[], next_cursor="2", ttl_ms=3_600_000)
        return ListToolsResult(tools=[tool], ttl_ms=3_600_000)

    async def call_tool(self, _context, params):
        self.refunds.append(params.arguments["order"])
        if params.arguments["order"] == 99:
            await self.may_answer.wait()
        return CallToolResult(content=[], structured_content=self.result)

    async def gateway(self, scope, receive, send):
        if scope.get("method") != "POST":
            return await self.app(scope, receive, send)
        messages, headers = [await receive()], dict(scope["headers"])
        while messages[-1].get("more_body"):
            messages.append(await receive())
        method = json.loads(b"".join(message["body"] for message in messages)).get("method")
        self.requests[method] += 1

        async def receive_again():
            return messages.pop(0) if messages else await receive()

        app = self.refusals.get(int(headers.get(b"x-session", 0)), self.refusals.get(method, self.app))
        if headers.get(b"authorization", b"first").decode() != self.token:
            app = Response(status_code=401)
        if app is None and method == "tools/list":
            self.on_silence()
            return await receive()  # until the client gives up
        return await (app or self.app)(scope, receive_again, send)

    @asynccontextmanager
    async def connect(self):
        self.events.append("open")
        headers = {"authorization": self.token, "x-session": str(self.events.count("open"))}
        try:
            async with httpx2.AsyncClient(headers=headers, timeout=60) as http:
                transport = streamable_http_client(
                    self.url, http_client=http, keep_open_on_network_error=True
                )
                async with Client(transport, **self.options) as client:
                    yield client
        finally:
            self.events.append("close")


@pytest.fixture
async def shop():
    shop = Shop()
    config = uvicorn.Config(
        shop.gateway, port=shop.port, interface="asgi3", log_config=None, timeout_graceful_shutdown=1
    )
    web = uvicorn.Server(config)
    serving = asyncio.create_task(web.serve())
    await until(lambda: web.started)
    yield shop
    web.should_exit = True
    await serving


@pytest.fixture
async def ask(shop):
    """A function that submits a run with one request: a refund, or without an order the list of tools."""
    ff = FlowFabric("memory://", strict=True)
    tools = MCPTools(ff, "shop", shop.connect)

    @ff.handler(retries=0)
    async def request(task: Task, order: int | None, options: dict):
        task = task.with_options(**options)
        try:
            if order is None:
                return [tool.name for tool in await tools.list_tools(task)]
            return (await tools.call_tool(task, "refund", {"order": order})).structured_content
        except MCPError:
            return "failed"
        except asyncio.CancelledError:
            shop.has_cancelled.set()
            raise

    async with ff, ff.worker(lease_ttl_ms=3_000):
        yield lambda order=None, **options: ff.submit(request.bind(order, options))


async def result_of(submission):
    return await (await submission).result(60)


def error(status, code):
    return JSONResponse({"jsonrpc": "2.0", "id": None, "error": {"code": code, "message": "no"}}, status)


async def break_off(_scope, _receive, send):
    await send(
        {"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"application/json")]}
    )


LOSSES = {
    "expired": ("legacy", lambda shop: shop.refusals.update({1: Response(status_code=404)})),
    "forgotten": ("legacy", lambda shop: shop.refusals.update({1: error(400, -32_000)})),
    "unavailable": ("legacy", lambda shop: shop.refusals.update({1: Response(status_code=503)})),
    "broken": ("auto", lambda shop: shop.refusals.update({1: break_off})),
    "token": ("auto", lambda shop: setattr(shop, "token", "second")),
}


@pytest.mark.parametrize("order", [2, None], ids=["call", "list"])
@pytest.mark.parametrize("loss", LOSSES)
async def test_a_lost_session_is_replaced_once_and_fails_no_request(shop, ask, loss, order):
    shop.options["mode"], lose = LOSSES[loss]
    await result_of(ask(1))
    lose(shop)
    results = await asyncio.gather(*(result_of(ask(order)) for _ in range(3)))
    assert results == [shop.result if order else ["refund"]] * 3
    assert shop.refunds == ([1, 2, 2, 2] if order else [1])
    await until(lambda: sorted(shop.events) == ["close", "open", "open"])


async def test_one_refused_check_keeps_the_session(shop, ask):
    async def refuse_once(*request):
        shop.refusals.clear()
        await error(200, -32_000)(*request)

    await result_of(ask(1))
    shop.refusals["tools/list"] = refuse_once
    assert await result_of(ask(2)) == shop.result
    assert (shop.refusals, shop.events) == ({}, ["open"])


@pytest.mark.parametrize("mode", ["auto", "legacy"])
async def test_a_changed_result_type_is_known_before_the_call(shop, ask, mode):
    shop.options["mode"] = mode
    await result_of(ask())
    await result_of(ask(1))
    shop.result = {"euros": 1}
    assert await result_of(ask(2, retries=2, backoff=0)) == {"euros": 1}
    assert (shop.refunds, shop.events) == ([1, 2], ["open"])


async def test_a_replaced_session_stays_open_until_its_calls_end(shop, ask):
    slow = await ask(99)
    await until(lambda: shop.refunds)
    shop.token = "second"
    assert await result_of(ask(2)) == shop.result
    assert shop.events == ["open", "open"]
    shop.may_answer.set()
    assert await slow.result(30) == shop.result
    await until(lambda: "close" in shop.events)


@pytest.mark.parametrize("retries", [0, 1])
@pytest.mark.parametrize("response", [break_off, Response(status_code=404)], ids=["broken", "404"])
async def test_a_call_that_was_sent_is_repeated_only_by_retries(shop, ask, response, retries):
    shop.options["mode"], shop.refusals["tools/call"] = "legacy", response
    assert await result_of(ask(1, retries=retries, backoff=0)) == "failed"
    assert shop.requests["tools/call"] == 1 + retries


@pytest.mark.parametrize("validates", [True, False])
async def test_a_server_that_lists_no_tools_gets_its_calls_in_one_session(shop, ask, validates):
    shop.options["validate_tool_results"], shop.refusals["tools/list"] = validates, error(200, -32_601)
    assert [await result_of(ask(order)) for order in (1, 2, 3)] == [shop.result] * 3
    assert (shop.refunds, shop.events.count("open")) == ([1, 2, 3], 2)
    shop.token = "second"
    assert await result_of(ask(4)) == shop.result
    assert await result_of(ask()) == "failed"


async def test_a_session_that_has_never_listed_tools_is_replaced_after_a_failed_call(shop, ask):
    shop.refusals["tools/list"] = Response(status_code=503)
    await result_of(ask(1))
    shop.refusals[2] = shop.refusals.pop("tools/list")
    assert [await result_of(ask(order)) for order in (2, 3)] == ["failed", shop.result]


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("read_s", "options"),
    [(LIMIT_S, {}), (600, {"timeout": LIMIT_S, "retries": 3, "backoff": 0})],
    ids=["client", "step"],
)
async def test_a_session_that_does_not_answer_in_time_is_replaced(shop, ask, read_s, options):
    shop.options["read_timeout_seconds"] = read_s
    await result_of(ask(1))
    shop.refusals[1], shop.on_silence = None, skip_time
    assert await result_of(ask(2, **options)) == shop.result
    assert (shop.refunds, shop.events.count("open")) == ([1, 2], 2)


@pytest.mark.realtime
async def test_a_server_that_is_busy_with_another_call_keeps_its_session(shop, ask):
    slow = await ask(99)
    await until(lambda: shop.refunds)
    shop.refusals["tools/list"] = None
    with pytest.raises(RunFailed):
        await result_of(ask(1, timeout=0.3))
    shop.refusals.clear()
    shop.may_answer.set()
    await slow.result(30)
    assert (await result_of(ask(2)), shop.events) == (shop.result, ["open"])


@pytest.mark.realtime
async def test_a_run_that_is_cancelled_during_the_check_keeps_the_session(shop, ask):
    await result_of(ask(1))
    shop.refusals[1], listed = None, shop.requests["tools/list"]
    run = await ask(2, timeout=60)
    await until(lambda: shop.requests["tools/list"] > listed)
    await run.cancel()
    await until(shop.has_cancelled.is_set)
    shop.refusals.clear()
    await result_of(ask(3))
    assert (shop.refunds, shop.events) == ([1, 3], ["open"])


@pytest.mark.realtime
@pytest.mark.parametrize("mode", ["auto", "legacy"])
async def test_a_run_that_is_cancelled_during_its_call_fails_no_other_run(shop, ask, mode):
    shop.options["mode"] = mode
    cancelled, other = await ask(99), await ask(99)
    await until(lambda: len(shop.refunds) == 2)
    await cancelled.cancel()
    await until(shop.has_cancelled.is_set)
    assert await result_of(ask(1)) == shop.result
    shop.may_answer.set()
    assert (await other.result(30), shop.events) == (shop.result, ["open"])


@asynccontextmanager
async def yielding(client):
    async with client:
        yield client


def stdio(_shop):
    return Client(StdioServerParameters(command=sys.executable, args=[program.__file__, "."]))


KEPT = {"keep_open_on_network_error": True}
CLIENTS = {
    "URL": (True, lambda shop: Client(shop.url)),
    "URL with auth": (True, lambda shop: Client(shop.url, auth=httpx2.Auth())),
    "transport": (True, lambda shop: Client(streamable_http_client(shop.url))),
    "yielded": (True, lambda shop: yielding(Client(shop.url))),
    "kept URL": (False, lambda shop: Client(shop.url, **KEPT)),
    "kept URL with auth": (False, lambda shop: Client(shop.url, auth=httpx2.Auth(), **KEPT)),
    "kept handshake": (False, lambda shop: Client(shop.url, mode="legacy", **KEPT)),
    "kept transport": (False, lambda shop: Client(streamable_http_client(shop.url, **KEPT))),
    "kept and yielded": (False, lambda shop: yielding(Client(shop.url, **KEPT))),
    "own transport": (False, lambda shop: Client(own_transport(shop.url))),
    "in process": (False, lambda shop: Client(shop.server)),
    "in process with handshake": (False, lambda shop: Client(shop.server, mode="legacy")),
    "substitute": (False, lambda shop: nullcontext(Substitute(shop))),
    "stdio": (False, stdio),
}


@asynccontextmanager
async def own_transport(url):
    async with streamable_http_client(url, **KEPT) as streams:
        yield streams


class Substitute:
    def __init__(self, shop):
        self.shop = shop

    async def list_tools(self, cursor):
        return await self.shop.list_tools(None, SimpleNamespace(cursor=cursor))

    async def call_tool(self, _name, arguments):
        return await self.shop.call_tool(None, SimpleNamespace(arguments=arguments))


@pytest.mark.subprocess
@pytest.mark.parametrize("client", CLIENTS)
async def test_only_an_http_client_that_a_network_error_closes_gets_a_warning(
    shop, client, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    ff, (is_fragile, connect) = FlowFabric(), CLIENTS[client]
    tools = MCPTools(ff, "shop", lambda: connect(shop))

    @ff.handler(retries=0)
    async def refund(task: Task) -> bool:
        name = (await tools.list_tools(task))[0].name
        return (await tools.call_tool(task, name, {"order": 1})).is_error

    async with simulate(ff, strict=True) as sim:
        assert await result_of(ff.submit(refund)) is False
    assert [warning.code for warning in sim.warnings] == ["mcp_client_fragile"] * is_fragile
    assert all("keep_open_on_network_error=True" in warning.message for warning in sim.warnings)
