"""Fixtures for tests of logins and connections on every kind of server."""

import asyncio
import threading
from contextlib import ExitStack

import pytest

from tests.system.hosted.deployments import Postgres, Valkey


@pytest.fixture(scope="module", params=["postgres", "valkey", "cluster", "sentinel"])
def started(request):
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    with ExitStack() as stack:
        made = Postgres(stack, loop) if request.param == "postgres" else Valkey(stack, loop, request.param)
        yield made
        for relay in made.relays:
            relay.close()
    asyncio.run_coroutine_threadsafe(other_tasks(), loop).result()
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


async def other_tasks():
    await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)


@pytest.fixture
def servers(started):
    started.set_password("old")
    return started
