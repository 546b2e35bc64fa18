"""A Python handler that calls a JavaScript handler, whose worker connects over HTTP. Needs Node.js 26."""

import asyncio
import os
import secrets
import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from flowfabric import FlowFabric, RunFailed, Task

ff = FlowFabric()


@ff.handler
async def publish(task: Task, title: str) -> str:
    try:
        return f"Published at /{await task.call('slugify', title)}"
    except RunFailed:
        return f"JavaScript found no words in {title!r}"


@contextmanager
def running(*command, **variables):
    with subprocess.Popen(command, env=os.environ | variables) as process:
        try:
            yield
        finally:
            process.terminate()


async def main() -> None:
    async with ff, ff.worker():
        for title in ("Hello, Durable World!", "???"):
            run = await ff.submit(publish, title)
            print(await run.result(timeout=60))


if __name__ == "__main__":
    with socket.create_server(("127.0.0.1", 0)) as free:
        address, token = f"127.0.0.1:{free.getsockname()[1]}", secrets.token_hex()
    with (
        running(sys.executable, "-m", "flowfabric", "server", "--listen", address, FF_API_TOKEN=token),
        running("node", Path(__file__).with_name("worker.mjs"), FF_URL=f"http://{address}", FF_TOKEN=token),
    ):
        asyncio.run(main())
