"""A follower is woken by each update of a worker on the same server, without polling."""

import asyncio

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.server import Role, entry_for
from flowfabric.server.settings import read_settings
from tests.engine.fleet import Fleet
from tests.support.polling import PATIENCE_S, until

pytestmark = [pytest.mark.server, pytest.mark.realtime, pytest.mark.slow]

TOKEN = "t" * 40


@pytest.mark.parametrize("namespace", ["default", None])
async def test_each_kind_of_update_wakes_the_follower(namespace, tmp_path, monkeypatch):
    token = entry_for(TOKEN, "app", (Role.ADMIN,), namespace)
    monkeypatch.setattr("flowfabric.server.settings.read_tokens_and_users", lambda _: ((token,), ()))
    monkeypatch.setattr(
        "tests.engine.fleet.read_settings",
        lambda flags, *rest: read_settings({**flags, "tokens": str(tmp_path / "tokens.toml")}, *rest),
    )
    (tmp_path / "tokens.toml").touch()
    turns = asyncio.Semaphore(0)
    async with Fleet("sqlite", tmp_path, monkeypatch) as fleet, asyncio.timeout(PATIENCE_S):
        url = await fleet.serve(await fleet.app())
        worker, follower = [await fleet.enter_async_context(FlowFabric(url, token=TOKEN)) for _ in range(2)]

        @worker.handler
        async def talk(task: Task):
            for report in (lambda: task.progress(1), lambda: task.note(page=1), lambda: task.emit("word")):
                await turns.acquire()
                await report()
            await turns.acquire()

        run = await follower.submit("talk")
        await fleet.enter_async_context(worker.worker(lease_ttl_ms=600_000))
        updates = run.follow()
        while (await anext(updates)).content["state"] != "active":
            pass
        for name in ("progress", "note", "frame", "state"):
            update = asyncio.ensure_future(anext(updates))
            await until(lambda: fleet.is_parked(run.execution_id))
            turns.release()
            assert (await update).name == name
        assert [update.name async for update in updates] == ["ended"]
