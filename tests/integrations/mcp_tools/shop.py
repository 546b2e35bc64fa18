"""An MCP server that logs its starts and calls. Its arguments are a folder and, for HTTP, a port."""

import asyncio
import os
import sys
from pathlib import Path

from mcp.server.mcpserver import Image, MCPServer


def note(folder, name, value):
    with (folder / name).open("a") as file:
        print(value, file=file)


def noted(folder, name):
    return list(map(int, (folder / name).read_text().split())) if (folder / name).exists() else []


def make_server(folder):
    server = MCPServer("shop", log_level="CRITICAL")

    @server.tool()
    async def refund(order: int) -> int:
        note(folder, "refunds", order)
        if order < 0:
            raise ValueError("no such order")
        if order == 99 and noted(folder, "refunds").count(99) == 1:  # its first call hangs
            await asyncio.Event().wait()
        return order

    @server.tool()
    async def photo() -> Image:
        return Image(data=b"\xff\x00", format="png")

    return server


if __name__ == "__main__":
    note(Path(sys.argv[1]), "starts", os.getpid())
    http = (
        {"transport": "streamable-http", "host": "127.0.0.1", "port": int(sys.argv[2])}
        if sys.argv[2:]
        else {}
    )
    make_server(Path(sys.argv[1])).run(**http)
