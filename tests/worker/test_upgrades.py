"""A process whose store a newer version has upgraded says so, and stops."""

import asyncio

import pytest

from flowfabric import FlowFabric, errors
from flowfabric.engine.notifications import watches
from flowfabric.stores.memory import MemoryStore
from tests.support.polling import until
from tests.worker.stage import PATIENCE_S


class Upgradable(MemoryStore):
    is_upgraded = False

    async def has_newer_format(self):
        return self.is_upgraded

    async def commit(self, commit):
        if self.is_upgraded:
            raise errors.StoreError("no such column")
        return await super().commit(commit)


@pytest.mark.parametrize("is_busy", [False, True])
async def test_a_worker_stops_with_the_reason_and_its_app_refuses_commands(monkeypatch, caplog, is_busy):
    monkeypatch.setattr(watches, "FORMAT_S", 0.01)
    ff, begun = FlowFabric(store=(store := Upgradable())), asyncio.Event()

    @ff.handler
    async def work():
        begun.set()
        await asyncio.Future()

    async with asyncio.timeout(PATIENCE_S), ff:
        running = asyncio.create_task((worker := ff.worker(concurrency=1, release="1")).run())
        await until(lambda: worker._claims.has_succeeded)
        if is_busy:
            await ff.submit(work)
            await begun.wait()
        store.is_upgraded = True
        with pytest.raises(errors.StoreReplaced, match="newer version"):
            await running
        with pytest.raises(errors.StoreReplaced, match="newer version"):
            await ff.submit(work)
    # The exception reports it. Only a run whose outcome is lost is logged with the reason.
    assert caplog.text.count("newer version") == is_busy
