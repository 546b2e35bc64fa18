"""A shutdown ends by its deadline, whatever it waits for."""

import asyncio

import httpx
import pytest

from flowfabric import Depends, FlowFabric, errors
from flowfabric.contracts.leases import ClaimBatchArgs
from flowfabric.contracts.reads import ServerTimeArgs
from flowfabric.contracts.states import PublicState
from flowfabric.remote import HttpEngine
from tests.support.polling import until
from tests.worker.silence import Gate, SilentStore
from tests.worker.stage import PATIENCE_S


@pytest.fixture
def short(monkeypatch):
    for name in ("worker.deadline.GRACE_S", "worker.deadline.CLAIM_S", "engine.event_loop.STOP_S"):
        monkeypatch.setattr(f"flowfabric.{name}", 0.02)


@pytest.mark.central
@pytest.mark.parametrize("is_busy", [False, True])
async def test_a_worker_and_its_app_stop_although_the_store_is_silent(short, is_busy):
    ff, begun = FlowFabric(store=(store := SilentStore())), asyncio.Event()

    @ff.handler
    async def work():
        begun.set()
        await asyncio.Future()

    async with asyncio.timeout(PATIENCE_S / 6), ff, ff.worker(drain_timeout_s=0, release="1"):
        if is_busy:
            await ff.submit(work)
            await begun.wait()
        store.silence()
        submitting = [asyncio.create_task(ff.submit(work))]
        await until(lambda: store.waiting)
        submitting.append(asyncio.create_task(ff.submit(work)))
    for error in await asyncio.gather(*submitting, return_exceptions=True):
        assert isinstance(error, errors.Unavailable)
    store.answer()


async def test_dependencies_that_do_not_close_share_the_deadline(short, caplog):
    ff, release = FlowFabric("memory://"), asyncio.Event()

    async def pool():
        yield
        await release.wait()

    @ff.handler
    async def work(_=Depends(pool, scope="worker")):
        pass

    async with asyncio.timeout(PATIENCE_S / 6), ff, ff.worker(drain_timeout_s=0, release="1"):
        await (await ff.submit(work)).result()
    assert "has passed its deadline" in caplog.text
    release.set()


async def test_a_claim_that_is_answered_during_the_drain_is_returned_to_the_queue():
    gate = Gate(ClaimBatchArgs)
    ff = FlowFabric("memory://", layers=[gate.layer])

    @ff.handler
    async def work():
        raise AssertionError

    async with ff:
        run = await ff.submit(work)
        gate.close()
        async with ff.worker(release="1") as worker:
            await until(lambda: gate.waiting)
            worker.stop()
            await asyncio.sleep(0)
            gate.open()
        assert await run.state() is PublicState.WAITING


async def test_a_client_stops_although_its_server_is_silent(short):
    is_asked = asyncio.Event()

    async def serve(request):
        if request.url.path == "/v1/server":
            return httpx.Response(200, json={"durability": "D0", "store": "memory", "store_format": 7})
        if request.url.path == "/v1/commands":
            is_asked.set()
        return await asyncio.Future()

    engine = HttpEngine("http://127.0.0.1", transport=httpx.MockTransport(serve))
    async with asyncio.timeout(PATIENCE_S / 6), engine:
        asking = asyncio.create_task(engine.execute(ServerTimeArgs()))
        await is_asked.wait()
    with pytest.raises(errors.Unavailable, match="not known whether"):
        await asking
