"""MCP tools in a strict app, with a server in the same process."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from mcp import Client, RequestTimeoutError
from mcp.server import Server
from mcp.types import ListToolsResult, Tool

from flowfabric import Fatal, FlowFabric, SyncTask, Task, sync
from flowfabric.errors import InvalidInput
from flowfabric.integrations.mcp import MCPTools
from flowfabric.testing import simulate
from tests.integrations.mcp_tools.shop import make_server, noted
from tests.support.clocks import LIMIT_S, skip_time
from tests.support.polling import until

pytestmark = pytest.mark.library


class Sessions:
    def __init__(self, folder):
        self.server, self.options, self.events = make_server(folder), {}, []
        self.may_open = asyncio.Event()
        self.may_open.set()

    @asynccontextmanager
    async def connect(self):
        self.events.append("open")
        try:
            await self.may_open.wait()
            async with Client(self.server, **self.options) as client:
                yield client
        finally:
            self.events.append("close")


@pytest.fixture
def ff():
    return FlowFabric("memory://", strict=True)


@pytest.fixture
def sessions(tmp_path):
    return Sessions(tmp_path)


@pytest.fixture
def shop(ff, sessions):
    return MCPTools(ff, "shop", sessions.connect)


@pytest.fixture
def refund(ff, shop):
    @ff.handler
    async def refund(task: Task, order: int) -> bool:
        return not (await shop.call_tool(task.with_options(retries=2), "refund", {"order": order})).is_error

    return refund


async def test_a_rerun_gets_the_packages_values_without_a_session(ff, shop, sessions):
    seen = []

    @ff.handler
    async def look(task: Task) -> None:
        seen.append((await shop.list_tools(task), await shop.call_tool(task, "photo")))
        await task.wait_for_approval("go", question="Go?")

    async with simulate(ff, strict=True) as sim:
        run = await ff.submit(look)
        await sim.settle()
        await sim.crash()
        await run.approve("go", by="ada")
        await run.result()
        assert not sim.warnings
    async with Client(sessions.server) as client:
        direct = (await client.list_tools()).tools, await client.call_tool("photo")
    assert len(seen) > 1
    assert all(one == direct for one in seen)
    assert sessions.events.count("open") == 1


def test_a_sync_app_calls_without_await(sessions, tmp_path):
    ff = sync.FlowFabric("memory://", strict=True)
    shop = MCPTools(ff, "shop", sessions.connect)

    @ff.handler(resident=False)
    def refund(task: SyncTask) -> list[int]:
        name, retrying = shop.list_tools(task)[0].name, task.with_options(retries=1, timeout=30)
        results = task.map(
            lambda order: shop.call_tool(retrying, name, {"order": order}).structured_content, [1, 2]
        )
        task.sleep(3_600)
        return [result["result"] for result in results]

    with simulate(ff, strict=True):
        assert ff.submit(refund).result() == [1, 2]
    assert sorted(noted(tmp_path, "refunds")) == [1, 2]
    assert sessions.events == ["open", "close"]


async def test_an_error_result_is_not_retried(ff, refund, tmp_path):
    async with simulate(ff, strict=True):
        assert await (await ff.submit(refund, -1)).result() is False
    assert noted(tmp_path, "refunds") == [-1]


@pytest.mark.realtime
async def test_first_calls_share_an_opening_that_outlives_a_cancelled_run(ff, shop, sessions, tmp_path):
    calling = set()

    @ff.handler
    async def refund(task: Task, order: int) -> None:
        calling.add(order)
        try:
            await shop.call_tool(task, "refund", {"order": order})
        finally:
            calling.remove(order)

    sessions.may_open.clear()
    async with ff, ff.worker(concurrency=5, lease_ttl_ms=3_000):
        first = await ff.submit(refund, 0)
        await until(lambda: sessions.events)
        others = [await ff.submit(refund, order) for order in (1, 2, 3)]
        await first.cancel()
        await until(lambda: calling == {1, 2, 3})
        sessions.may_open.set()
        await asyncio.gather(*(run.result() for run in others))
    assert sorted(noted(tmp_path, "refunds")) == [1, 2, 3]
    assert sessions.events == ["open", "close"]


@pytest.mark.realtime
async def test_a_stopping_worker_ends_an_opening(ff, refund, sessions):
    sessions.may_open.clear()
    async with ff, ff.worker(lease_ttl_ms=3_000):
        run = await ff.submit(refund, 1)
        await until(lambda: sessions.events)
        await run.cancel()
    assert sessions.events == ["open", "close"]


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("step_s", "read_s", "error"), [(LIMIT_S, 600, TimeoutError), (600, LIMIT_S, RequestTimeoutError)]
)
async def test_a_timeout_keeps_the_session(ff, shop, sessions, tmp_path, *, step_s, read_s, error):
    sessions.options = {"read_timeout_seconds": read_s}

    @ff.handler
    async def refund(task: Task) -> bool:
        with pytest.raises(error):
            await shop.call_tool(task.with_options(timeout=step_s), "refund", {"order": 99})
        return (await shop.call_tool(task, "refund", {"order": 1})).is_error

    async with simulate(ff, strict=True):
        run = await ff.submit(refund)
        await until(lambda: noted(tmp_path, "refunds"))
        skip_time()
        assert await run.result() is False
        assert sessions.events == ["open"]


@pytest.mark.parametrize(("pages", "expected"), [(3, "t1 t2 t3"), (4, "more than 3 pages")])
async def test_all_pages_are_listed_up_to_a_bound(ff, shop, sessions, monkeypatch, *, pages, expected):
    async def page(_context, params):
        number = int(params.cursor or 1)
        tools = [Tool(name=f"t{number}", input_schema={"type": "object"})]
        return ListToolsResult(tools=tools, next_cursor=str(number + 1) if number < pages else None)

    monkeypatch.setattr("flowfabric.integrations.mcp.PAGES_MAX", 3)
    ff.dependency_overrides[sessions.connect] = lambda: Client(Server("paged", on_list_tools=page))

    @ff.handler
    async def names(task: Task) -> str:
        try:
            return " ".join(tool.name for tool in await shop.list_tools(task))
        except Fatal as error:
            return str(error)

    async with simulate(ff):
        assert expected in await (await ff.submit(names)).result()


async def test_a_compensation_calls_a_tool(ff, shop, tmp_path):
    @ff.handler
    async def order(task: Task) -> None:
        await task.on_rollback("refund", shop.call_tool, task, "refund", {"order": 1})
        await task.wait_for_approval("go", question="Go?")
        raise Fatal("sold out")

    async with simulate(ff) as sim:
        run = await ff.submit(order)
        await sim.settle()
        await run.approve("go", by="ada")
        await sim.settle()
    assert noted(tmp_path, "refunds") == [1]


async def test_json_text_is_refused_as_arguments(ff, shop):
    @ff.handler(retries=0)
    async def order(task: Task):
        with pytest.raises(TypeError) as refused:
            await shop.call_tool(task, "refund", '{"order": 1}')
        return str(refused.value)

    async with simulate(ff):
        assert "json.loads" in await (await ff.submit(order)).result()


def test_wrong_arguments_say_what_to_pass(ff, shop, sessions):
    with pytest.raises(TypeError, match="Pass lambda: Client"):
        MCPTools(ff, "shop", Client(sessions.server))
    with pytest.raises(InvalidInput, match="name"):
        MCPTools(ff, "", sessions.connect)
    with pytest.raises(TypeError, match="task first"):
        shop.call_tool("refund", {"order": 1})
