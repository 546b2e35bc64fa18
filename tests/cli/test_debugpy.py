"""A worker that is launched through debugpy's adapter, as by VS Code, stops at a breakpoint."""

import asyncio
import itertools
import json
import sys
from subprocess import PIPE

import pytest

from flowfabric import FlowFabric

pytestmark = [pytest.mark.subprocess, pytest.mark.server, pytest.mark.realtime, pytest.mark.slow]

APP = """from flowfabric import FlowFabric
ff = FlowFabric()
@ff.handler
async def greet(name: str) -> str:
    return "Hello, " + name
"""


async def test_a_launched_worker_stops_in_its_handler_and_continues(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    app, url, numbers = tmp_path / "app.py", f"sqlite:///{tmp_path}/work.db", itertools.count(1)
    app.write_text(APP)
    adapter = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "debugpy.adapter", stdin=PIPE, stdout=PIPE
    )

    def send(command, **arguments):
        body = json.dumps(
            {"seq": next(numbers), "type": "request", "command": command, "arguments": arguments}
        )
        adapter.stdin.write(f"Content-Length: {len(body)}\r\n\r\n{body}".encode())

    async def receive(name):
        while True:
            header = await adapter.stdout.readuntil(b"\r\n\r\n")
            message = json.loads(await adapter.stdout.readexactly(int(header.split()[1])))
            assert message.get("event") != "terminated"
            if name in (message.get("event"), message.get("command")):
                return message.get("body")

    try:
        async with asyncio.timeout(50), FlowFabric(url) as ff:
            run = await ff.submit("greet", "Ada")
            send("initialize", adapterID="debugpy", clientID="vscode", pathFormat="path")
            await receive("initialize")
            send("launch", module="flowfabric", args=["worker", "app:ff", "--url", url], cwd=str(tmp_path))
            await receive("initialized")
            send("setBreakpoints", source={"path": str(app)}, breakpoints=[{"line": 5}])
            send("configurationDone")
            thread = (await receive("stopped"))["threadId"]
            send("stackTrace", threadId=thread)
            assert (await receive("stackTrace"))["stackFrames"][0]["name"] == "greet"
            send("continue", threadId=thread)
            assert await run.result() == "Hello, Ada"
    finally:
        send("disconnect", terminateDebuggee=True)
        adapter.stdin.close()
        await asyncio.wait_for(adapter.communicate(), 20)
