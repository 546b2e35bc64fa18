"""A call that waits for a simulation's blocked event loop gets a warning, and other calls get none."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from flowfabric import FlowFabric, sync
from flowfabric.engine import event_loop
from flowfabric.errors import Unavailable
from flowfabric.integrations.fastapi import lifespan
from flowfabric.testing import simulate

pytestmark = [pytest.mark.library, pytest.mark.realtime]

WARNED_S, SLOW_S = 1.0, 1.2

ff, blocking = FlowFabric("memory://"), sync.FlowFabric("memory://")
app = FastAPI(lifespan=lifespan(ff))


@blocking.handler
@ff.handler
async def nap(seconds: float) -> None:
    await asyncio.sleep(seconds)


@app.post("/async")
async def async_route(seconds: float = 0) -> None:
    await (await ff.submit(nap, seconds)).result()


@app.post("/sync")
def sync_route() -> None:
    blocking.submit("nap", 0).result()


@app.post("/plain")
def plain_route() -> None:
    time.sleep(SLOW_S)


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(event_loop, "POLL_S", 0.01)
    monkeypatch.setattr(event_loop, "SIMULATION_BLOCKED_S", WARNED_S)


def in_own_loop(seconds=0):
    return asyncio.run(async_route(seconds))


def in_joined_thread():
    with ThreadPoolExecutor(1) as threads:
        threads.submit(in_own_loop).result()


@pytest.mark.parametrize("call", [lambda: TestClient(app).post("/async"), in_joined_thread])
async def test_a_blocked_call_is_warned_of_before_it_fails(call, monkeypatch):
    monkeypatch.setattr(event_loop, "BLOCKED_S", SLOW_S)
    async with simulate(ff) as sim:
        with pytest.raises(Unavailable, match="is blocked, so nothing was done"):
            call()
        assert [run async for run in ff.runs()] == []
    [warning] = sim.warnings
    assert warning.code == "simulation_blocked"
    assert all(name in warning.message for name in ("TestClient", "ASGITransport"))


async def test_a_blocked_loop_outside_a_simulation_gets_only_the_error(monkeypatch, caplog):
    monkeypatch.setattr(event_loop, "BLOCKED_S", SLOW_S)
    async with ff:
        with pytest.raises(Unavailable, match="is blocked"):
            in_joined_thread()
    assert "simulation_blocked" not in caplog.text


async def async_client():
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test") as client:
        await client.post("/async")


async def only_the_lifespan():
    with TestClient(app):
        pass


async def route_without_the_app():
    TestClient(app).post("/plain")


async def sync_simulation():
    with simulate(blocking):
        TestClient(app).post("/sync")


CORRECT = {
    "async client": async_client,
    "awaited call": async_route,
    "client in a thread": lambda: asyncio.to_thread(TestClient(app).post, "/async"),
    "slow route in a thread": lambda: asyncio.to_thread(TestClient(app).post, f"/async?seconds={SLOW_S}"),
    "loop in a thread": lambda: asyncio.to_thread(in_own_loop),
    "slow call in a thread": lambda: asyncio.to_thread(in_own_loop, SLOW_S),
    "only the lifespan": only_the_lifespan,
    "route without the app": route_without_the_app,
    "sync simulation": sync_simulation,
}


@pytest.mark.parametrize("program", CORRECT)
async def test_a_call_that_the_loop_can_begin_gets_no_warning(program, caplog):
    async with simulate(ff):
        await CORRECT[program]()
    assert "simulation_blocked" not in caplog.text


async def test_a_waiter_in_a_slow_thread_is_not_stuck_while_its_wake_up_is_on_the_way():
    async def wait_in_slow_loop():
        run = await ff.submit(nap, 0.1)
        asyncio.get_running_loop().call_later(0.05, time.sleep, 0.5)
        await run.result()
        return await run.state()

    async with simulate(ff):
        assert await asyncio.to_thread(asyncio.run, wait_in_slow_loop()) == "completed"
