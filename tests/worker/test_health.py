"""``/healthz`` fails only for what a restart mends, and ``/readyz`` whenever the worker cannot claim."""

import asyncio
import socket
import threading
import time

import pytest

from flowfabric import Depends, FlowFabric, SyncTask, errors
from flowfabric.contracts.leases import ClaimBatchArgs
from tests.support import postgres, valkey
from tests.support.polling import until
from tests.worker.probes import LEASE_S, probed
from tests.worker.silence import Gate, SilentStore
from tests.worker.stage import PATIENCE_S, in_started_thread

pytestmark = [pytest.mark.server, pytest.mark.realtime, pytest.mark.slow]


@pytest.mark.parametrize("store", ["sqlite", "postgres", "valkey"])
async def test_a_worker_on_each_store_is_ready_until_it_has_claimed_its_runs(store, tmp_path):
    urls = {
        "sqlite": lambda: f"sqlite:///{tmp_path}/work.db",
        "postgres": lambda: postgres.durable_server().url(schema=postgres.schema_of(tmp_path)),
        "valkey": lambda: valkey.server().url(prefix=valkey.prefix_of(tmp_path)),
    }
    ff, begun, release = FlowFabric(urls[store]()), [], asyncio.Event()

    @ff.handler
    async def work(number: int):
        begun.append(number)
        await release.wait()

    async with probed(ff, max_runs=3) as (probes, worker):
        await ff.submit_many(work, range(5))
        await until(lambda: worker.reached_limit)
        await probes.become(200, 503)
        release.set()
    assert len(begun) == 3


async def test_a_blocked_event_loop_is_unhealthy_after_a_lease():
    async with probed(FlowFabric(store=SilentStore())) as (probes, _):
        began = time.monotonic()
        while probes.statuses() != (503, 503):
            assert time.monotonic() - began < PATIENCE_S
            time.sleep(0.05)  # noqa: ASYNC251 - this is the fault
        assert time.monotonic() - began > LEASE_S / 4
        await probes.become(200, 200)


async def test_a_claim_that_hangs_while_the_store_answers_is_unhealthy():
    gate = Gate(ClaimBatchArgs)
    async with probed(FlowFabric("memory://", layers=[gate.layer])) as (probes, _):
        gate.close()
        await probes.become(503, 503)
        gate.open()
        await probes.become(200, 200)


@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("outage", ["silent", "refusing"])
async def test_an_outage_leaves_a_worker_healthy_but_not_ready(outage, is_full, monkeypatch):
    ff, begun, release = FlowFabric(store=(store := SilentStore())), asyncio.Event(), asyncio.Event()

    async def refuse():
        raise errors.StoreUnreachable

    @ff.handler
    async def work():
        begun.set()
        await release.wait()

    async with probed(ff, concurrency=1) as (probes, _):
        if is_full:
            await ff.submit(work)
            await begun.wait()
            await probes.become(200, 200)
        store.silence() if outage == "silent" else monkeypatch.setattr(store._gate, "pass_through", refuse)
        await probes.become(200, 503)
        assert await probes.stay_healthy() == (200, 503)
        store.answer()
        monkeypatch.undo()
        await probes.become(200, 200)
        release.set()


async def test_a_worker_whose_token_a_server_refuses_is_unhealthy_until_it_is_accepted(monkeypatch):
    async def refuse():
        raise errors.Unauthorized

    async with probed(FlowFabric(store=(store := SilentStore()))) as (probes, _):
        monkeypatch.setattr(store._gate, "pass_through", refuse)
        await probes.become(503, 503)
        monkeypatch.undo()
        await probes.become(200, 200)


async def test_a_draining_worker_is_healthy_but_not_ready_and_then_frees_its_port():
    ff, begun, release = FlowFabric("memory://"), asyncio.Event(), asyncio.Event()

    @ff.handler
    async def work():
        begun.set()
        await release.wait()

    async with probed(ff) as (probes, worker):
        await ff.submit(work)
        await begun.wait()
        worker.stop()
        assert probes.statuses()[1] == 503
        assert await probes.stay_healthy() == (200, 503)
        assert probes.client.get("/metrics").status_code == 404
        release.set()
    socket.create_server(("127.0.0.1", int(probes.address.split(":")[1]))).close()


async def test_an_address_that_is_taken_or_malformed_is_refused_before_the_block_starts():
    async with FlowFabric("memory://") as ff:
        with socket.create_server(("127.0.0.1", 0)) as taken:
            for address in (f"127.0.0.1:{taken.getsockname()[1]}", "8080", "127.0.0.1:99999"):
                with pytest.raises(errors.InvalidInput, match="health_listen"):
                    await ff.worker(health_listen=address).__aenter__()


@pytest.fixture
def hanging():
    """An app with a handler for each way to outlive a timeout, and the event that ends them."""
    ff, release = FlowFabric(store=SilentStore()), threading.Event()

    def hang():
        release.wait()

    def in_step(task: SyncTask):
        task.step("hang", hang)

    def in_branch(task: SyncTask):
        task.gather(hang)

    def with_provider(_=Depends(lambda: 1)):
        hang()

    async def in_to_thread():
        await in_started_thread(hang)

    async def in_cleanup():
        try:
            await asyncio.Event().wait()
        finally:
            await until(release.is_set)

    for function in (hang, in_step, in_branch, with_provider, in_to_thread, in_cleanup):
        ff.handler(timeout=1)(function)
    yield ff, release
    release.set()


async def test_a_worker_whose_slots_all_belong_to_stopped_runs_is_unhealthy_until_they_end(hanging, caplog):
    ff, release = hanging
    async with probed(ff, concurrency=len(ff.handlers)) as (probes, _):
        for kind in ff.handlers:
            await ff.submit(kind)
        try:
            await probes.become(503, 503)
            assert "stopped runs" in probes.client.get("/healthz").text
            await until(lambda: caplog.text.count("can start no run") == 1)
        finally:
            release.set()
        await probes.become(200, 200)


@pytest.mark.parametrize(("stopped", "live"), [(0, 2), (1, 1), (1, 0)])
async def test_a_worker_with_a_live_run_or_a_free_slot_is_healthy_and_ready(hanging, stopped, live, caplog):
    ff, release = hanging
    ff.handler(name="long")(ff.handlers["hang"].function)
    async with probed(ff, concurrency=2) as (probes, _):
        for kind in stopped * ["hang"] + live * ["long"]:
            await ff.submit(kind)
        await probes.stay_healthy()
        await probes.become(200, 200)
        release.set()
    assert "can start no run" not in caplog.text
