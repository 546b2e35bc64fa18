"""MCP tools with real servers over stdio and HTTP, and with killed servers and workers."""

import asyncio
import os
import signal
import socket
import subprocess
import sys

import httpx2
import pytest
from mcp import Client, ConnectionClosedError, StdioServerParameters

from flowfabric import FlowFabric, Task
from flowfabric.integrations.mcp import MCPTools
from flowfabric.testing import simulate
from tests.integrations.mcp_tools import shop as program
from tests.integrations.mcp_tools.shop import noted
from tests.support.polling import until
from tests.support.ports import free_port

pytestmark = [pytest.mark.library, pytest.mark.subprocess, pytest.mark.server]

APP = """
from pathlib import Path
from mcp import Client, StdioServerParameters
from flowfabric import FlowFabric, Task
from flowfabric.integrations.mcp import MCPTools

def connect():
    with Path("sessions").open("a") as file:
        print(1, file=file)
    return Client({target!r})

ff = FlowFabric({url!r}, strict=True)
shop = MCPTools(ff, "shop", connect)

@ff.handler
async def refund(task: Task, order: int) -> None:
    await shop.list_tools(task)
    await shop.call_tool(task, "refund", dict(order=order))
    await task.wait_for_approval("more", question="More?")
    await shop.call_tool(task, "refund", dict(order=order + 1))
"""


@pytest.fixture
def python(tmp_path):
    started = []

    def start(*arguments):
        started.append(subprocess.Popen([sys.executable, *arguments], cwd=tmp_path))
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.wait()


class Shop:
    def __init__(self, transport, folder, python):
        self.folder, self.python, self.arguments = folder, python, [program.__file__, str(folder)]
        self.port = free_port() if transport == "http" else None
        command = StdioServerParameters(command=sys.executable, args=self.arguments)
        self.target = f"http://127.0.0.1:{self.port}/mcp" if self.port else command

    def is_listening(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    async def start(self):
        if self.port:
            await until(lambda: not self.is_listening())
            self.python(*self.arguments, str(self.port))
            await until(self.is_listening)

    def kill(self):
        os.kill(noted(self.folder, "starts")[-1], signal.SIGKILL)


@pytest.mark.parametrize(
    ("transport", "mode", "order"),
    [("stdio", "auto", 99), ("http", "auto", 99), ("stdio", "legacy", 1), ("http", "legacy", 1)],
    ids=["stdio-busy", "http-busy", "stdio-idle", "http-idle"],
)
async def test_a_killed_server_fails_only_a_running_call(transport, mode, order, *, tmp_path, python):
    ff, server = FlowFabric(strict=True), Shop(transport, tmp_path, python)
    shop = MCPTools(ff, "shop", lambda: Client(server.target, mode=mode))

    @ff.handler
    async def refund(task: Task, order: int) -> bool:
        try:
            return not (await shop.call_tool(task, "refund", {"order": order})).is_error
        except ConnectionClosedError:
            return False

    await server.start()
    async with simulate(ff, strict=True):
        run = await ff.submit(refund, order)
        await (until(lambda: noted(tmp_path, "refunds")) if order == 99 else run.result())
        server.kill()
        await server.start()
        assert await run.result() is (order != 99)
        later = [await ff.submit(refund, 3) for _ in range(3)]
        assert [await one.result() for one in later] == [True] * 3
    assert noted(tmp_path, "refunds") == [order, 3, 3, 3]
    _, second = noted(tmp_path, "starts")
    if transport == "stdio":
        with pytest.raises(ProcessLookupError):
            os.kill(second, 0)


async def test_a_failed_opening_is_retried_by_its_own_error(tmp_path):
    ff = FlowFabric()
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        targets = [f"http://127.0.0.1:{refusing.getsockname()[1]}/mcp", program.make_server(tmp_path)]
        shop = MCPTools(ff, "shop", lambda: Client(targets.pop(0)))

        @ff.handler
        async def count(task: Task) -> int:
            return len(await shop.list_tools(task.with_options(retries=1, retry_on=[httpx2.ConnectError])))

        async with simulate(ff):
            assert await (await ff.submit(count)).result() == 2


@pytest.mark.parametrize("transport", ["stdio", "http"])
async def test_a_killed_worker_repeats_no_call_and_check_opens_no_session(transport, tmp_path, python, capfd):
    server, url = Shop(transport, tmp_path, python), f"sqlite:///{tmp_path}/store.db"
    (tmp_path / "refunding.py").write_text(APP.format(target=server.target, url=url))
    command = ("-m", "flowfabric", "worker", "refunding:ff", "--concurrency", "1")
    await server.start()
    async with FlowFabric(url) as ff:
        runs = [await ff.submit("refund", order) for order in (10, 20)]
        worker = python(*command)

        async def both_wait():  # with one slot, so the first has freed it
            return [await run.state() for run in runs] == ["suspended"] * 2

        await until(both_wait)
        worker.kill()
        for run in runs:
            await run.approve("more", by="ada")
        capfd.readouterr()
        assert await asyncio.to_thread(python("-m", "flowfabric", "check", "refunding:ff").wait) == 0
        assert "2 " in "".join(capfd.readouterr())
        assert len(noted(tmp_path, "sessions")) == 1

        python(*command)
        await asyncio.gather(*(run.result() for run in runs))
    assert sorted(noted(tmp_path, "refunds")) == [10, 11, 20, 21]
    assert len(noted(tmp_path, "sessions")) == 2
