"""An interactive session is warned when an earlier app's worker may take a new worker's runs."""

import asyncio
import sys
from contextlib import AsyncExitStack

import pytest

from flowfabric import FlowFabric, sync
from flowfabric.stores.memory import MemoryStore
from flowfabric.testing import simulate
from tests.support.polling import block_until, until

URL = "sqlite:///work.db"


class Session(AsyncExitStack):
    async def start(self, url=URL, handlers=("job",), **options):
        """Start an app with a worker, and return both."""
        app = FlowFabric(url, **options)
        for name in handlers:
            app.handler(name=name)(lambda: 1)
        return await self.enter_async_context(app), await self.work(app)

    async def work(self, app):
        worker = await self.enter_async_context(app.worker())
        await asyncio.sleep(0)
        return worker


async def same_store(session):
    await session.start()
    await session.start()


async def same_file_by_another_url(session):
    await session.start()
    await session.start("sqlite:///./work.db?synchronous=NORMAL")


async def no_handlers_yet(session):
    await session.start()
    await session.start(handlers=())


async def same_handler_later(session):
    await session.start()
    app, worker = await session.start(handlers=("other",))
    app.handler(name="job")(lambda: 2)
    await app.submit("other")
    await until(lambda: "job" in worker._served)


async def two_workers_of_one_app(session):
    app, _ = await session.start()
    await session.work(app)


async def other_file(session):
    await session.start()
    await session.start("sqlite:///other.db")


async def other_namespace(session):
    await session.start()
    await session.start(namespace="other")


async def other_handlers(session):
    await session.start()
    await session.start(handlers=("other",))


async def stores_in_memory(session):
    await session.start("memory://")
    await session.start("memory://")


async def store_objects(session):
    await session.start(store=MemoryStore())
    await session.start(store=MemoryStore())


async def earlier_worker_has_ended(session):
    await session.start()
    await session.aclose()
    await session.start()


async def earlier_worker_is_stopping(session):
    _, worker = await session.start()
    app = await session.enter_async_context(FlowFabric(URL))
    running = asyncio.create_task((later := app.worker()).run())
    worker.stop()
    await asyncio.sleep(0)
    later.stop()
    await running


async def earlier_app_only_submits(session):
    await session.enter_async_context(FlowFabric(URL))
    await session.start()


async def simulation(session):
    await session.start()
    await session.enter_async_context(simulate(FlowFabric(URL)))


async def program(session):
    del sys.ps1
    try:
        await same_store(session)
    finally:
        sys.ps1 = ">>> "


WARNED = [same_store, same_file_by_another_url, no_handlers_yet, same_handler_later]
CORRECT = [
    two_workers_of_one_app, other_file, other_namespace, other_handlers, stores_in_memory, store_objects,
    earlier_worker_has_ended, earlier_worker_is_stopping, earlier_app_only_submits, simulation, program,
]  # fmt: skip


@pytest.fixture(autouse=True)
def prompt(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "ps1", ">>> ", raising=False)


@pytest.mark.parametrize("cells", WARNED + CORRECT)
async def test_only_a_worker_that_competes_with_an_earlier_apps_is_warned_of(cells, caplog):
    async with Session() as session:
        await cells(session)
    assert caplog.text.count("[earlier_worker_running]") == (cells in WARNED)


@pytest.mark.slow
def test_a_sync_app_is_warned_too(caplog):
    with sync.FlowFabric(URL) as old, old.worker(), sync.FlowFabric(URL) as new, new.worker():
        block_until(lambda: "[earlier_worker_running]" in caplog.text)
