"""A server that listens on a port of this host."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from flowfabric.engine.engine import Engine
from flowfabric.server.runner import Server, make_server
from flowfabric.server.settings import read_settings
from flowfabric.stores.memory import MemoryStore
from tests.support.ports import free_port


@asynccontextmanager
async def serving(**settings: str) -> AsyncIterator[tuple[Server, int]]:
    port = free_port()
    environment = {name: str(value) for name, value in settings.items()}
    async with Engine(MemoryStore()) as engine:
        server = make_server(engine, read_settings({"listen": f"127.0.0.1:{port}"}, environment, None))
        running = asyncio.create_task(server.serve())
        while not server.started:
            await asyncio.sleep(0.005)
        try:
            yield server, port
        finally:
            server.stop()
            await running
