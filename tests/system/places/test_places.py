"""Worker processes fill a lock's places exactly, while workers are killed and runs are cancelled."""

import asyncio
import os
from contextlib import AsyncExitStack, suppress

import pytest

from flowfabric import FlowFabric, errors
from flowfabric.audit import audit
from flowfabric.contracts.declarations import ListDeclarationsArgs
from flowfabric.contracts.locks import ListLocksArgs
from flowfabric.core.rules.locks import CHECK_MS
from flowfabric.engine.operations.wait_repairs import REPAIRED
from tests.campaigns.soak import ledger
from tests.campaigns.soak.deployment import Process, poll_for
from tests.campaigns.soak.tries import peak_of
from tests.support import postgres, valkey
from tests.support.polling import until
from tests.system.places.exports import PLACES, register, release_file

pytestmark = [pytest.mark.subprocess, pytest.mark.realtime]

WORKERS, RUNS, ROUNDS = 8, 40, 4
SLEEPERS = {"busy": (), "sleeping": range(RUNS), "mixed": range(0, RUNS, 3)}
"""For each customer, the numbers of the exports that sleep."""
PATIENCE_S = CHECK_MS / 2_000
"""Too short for a lock's periodic check to hide a forgotten place."""
URLS = {
    "sqlite": lambda folder: f"sqlite:///{folder}/work.db?synchronous=NORMAL",
    "postgres": lambda folder: postgres.server().url(schema=postgres.schema_of(folder), durability="D1"),
    "valkey cluster": lambda folder: valkey.cluster().url(prefix=valkey.prefix_of(folder)),
}


class Site:
    """The workers, a client with the handler, a client without it, and the handlers' entries."""

    def __init__(self, url):
        self.app, self.stranger = FlowFabric(url), FlowFabric(url)
        self.handler = register(self.app)
        command = ["flowfabric", "worker", "tests.system.places.exports:ff"]
        command += ["--lease-ttl", "4s", "--concurrency", "2"]
        environment = os.environ | {"FF_URL": url}
        self.workers = [Process(f"worker-{number}", command, environment) for number in range(WORKERS)]
        self._reader, self._entries = ledger.Reader(ledger.run_folder()), ledger.Entries()

    async def is_ready(self):
        assert all(worker.runs for worker in self.workers), f"see the logs in {ledger.run_folder()}"
        page = await self.app.engine.execute(ListDeclarationsArgs(namespace=self.app.namespace))
        return page.declarations and len(await self.app.engine.store.list_keys("worker/")) == WORKERS

    async def submit(self, customer, number):
        arguments = {"customer": customer, "number": number, "sleeps": number in SLEEPERS[customer]}
        if number % 2:
            return await self.stranger.submit("export", arguments)
        return await self.app.submit(self.handler.bind(**arguments))

    def entries(self, customer, **fields):
        self._entries += self._reader.read_new()
        return self._entries.where("inside", customer=customer, **fields)

    def replace_worker(self, entry):
        """Kill the process that wrote an entry, and start another."""
        [worker] = [worker for worker in self.workers if worker.popen.pid == entry.pid]
        worker.kill()
        worker.start()

    async def expect_holders(self, customer, queue):
        """Wait until all places are taken, and check that the first of the open runs have them."""

        def begun():
            return sorted({*self.entries(customer).values("number")} & {*queue})

        await poll_for(lambda: len(begun()) >= PLACES, PATIENCE_S)
        assert begun() == queue[:PLACES], customer

    async def has_no_locks(self):
        return not (await self.app.engine.execute(ListLocksArgs())).locks


@pytest.fixture(params=URLS)
async def site(request, tmp_path, monkeypatch):
    monkeypatch.setenv(ledger.FOLDER_VARIABLE, str(tmp_path))
    for name in ("ledger", "logs"):
        (tmp_path / name).mkdir()
    site = Site(URLS[request.param](tmp_path))
    async with AsyncExitStack() as stack:
        for app in (site.app, site.stranger):
            await app.start(scanners=False)
            stack.push_async_callback(app.stop)
        for worker in site.workers:
            stack.callback(worker.kill)
            worker.start()
        await until(site.is_ready)
        yield site


async def test_eight_workers_use_every_place_and_no_more_through_kills_and_cancellations(site, tmp_path):
    queues = {customer: list(range(RUNS)) for customer in SLEEPERS}
    runs = {(name, number): await site.submit(name, number) for number in range(RUNS) for name in queues}
    cancelled = set()

    async def cancel(*key):
        await runs[key].cancel()
        cancelled.add(key)

    async def end_two_holders_and_a_waiter(customer, queue):
        waiter, second, first = queue.pop(PLACES), queue.pop(1), queue.pop(0)
        await cancel(customer, waiter)
        release_file(customer, second).touch()
        await cancel(customer, first)
        await site.expect_holders(customer, queue)
        assert not site.entries(customer, number=waiter)

    # No holder ends by itself, so a place that is not passed on stays empty.
    await asyncio.gather(*map(site.expect_holders, queues, queues.values(), strict=True))
    for turn in range(ROUNDS):
        # One kill hits a run that is then cancelled, and one a run that completes. No run lasts for both.
        if turn % 2 == 0:
            site.replace_worker(site.entries("busy", number=queues["busy"][turn // 2])[-1])
        await asyncio.gather(*map(end_two_holders_and_a_waiter, queues, queues.values(), strict=True))

    # The rest run freely, so that cancellations and a kill meet places that are being passed on.
    for key in runs:
        release_file(*key).touch()
    rest = queues["busy"]
    for position in range(PLACES, len(rest) - PLACES, 4):
        entries = await until(lambda number=rest[position]: site.entries("busy", number=number))
        if position == PLACES:
            site.replace_worker(entries[-1])
        for customer in queues:
            with suppress(errors.ExecutionNotActive):
                await cancel(customer, rest[position + 2])
    await until(site.has_no_locks, timeout_s=PATIENCE_S)

    for customer in queues:
        times = [own.values("at") for own in site.entries(customer).by("number").values()]
        assert peak_of([(min(own), max(own)) for own in times]) == PLACES, customer
    for key, run in runs.items():
        assert await run.state() == ("cancelled" if key in cancelled else "completed"), key
    assert any(len(own.by("pid")) > 1 for own in site.entries("busy").by("number").values())
    for worker in site.workers:
        assert worker.runs
        worker.kill()
        assert REPAIRED not in (tmp_path / "logs" / f"{worker.role}.log").read_text()
    assert not (await audit(site.app.engine)).violations
