"""A failover that keeps a lease, and loses later commits under it."""

import asyncio
from collections import defaultdict
from contextlib import asynccontextmanager
from functools import partialmethod

import httpx
import pytest

from flowfabric import FlowFabric, Task, errors
from flowfabric.contracts.journal import RecordStepArgs
from flowfabric.contracts.states import PublicState
from flowfabric.core.records import LeaseWrites, kind_of
from flowfabric.remote import HttpEngine
from flowfabric.server import Role, ServerOptions, Service, entry_for, make_app
from flowfabric.stores.memory import MemoryStore
from tests.engine.losses import losing
from tests.support.caches import EVERY_RUN
from tests.support.polling import until
from tests.worker.stage import ended, until_state, working

TOKEN = "token-of-the-tests"
LONG_LEASE = {"lease_ttl_ms": 3_600_000}
"""The options with which no re-run can be due to an expired lease."""


class Scene:
    """An app on a memory store, the app of its worker, and the points at which a handler pauses."""

    def __init__(self, ff, workers):
        self.ff, self.workers = ff, workers
        self.passed = []
        self._opened = defaultdict(asyncio.Event)

    async def pause(self, point):
        self.passed.append(point)
        await self._opened[point].wait()

    async def until_at(self, point):
        await until(lambda: point in self.passed)

    def open(self, point):
        self._opened[point].set()

    @asynccontextmanager
    async def running(self, handler, **options):
        async with working(self.workers, **LONG_LEASE | options):
            yield await self.ff.submit(handler)

    async def lose(self):
        """Lose what the handler commits between the points ``lag`` and ``failover``."""
        await self.until_at("lag")
        async with losing(self.ff.engine):
            self.open("lag")
            await self.until_at("failover")

    async def result_after_loss(self, run):
        await self.lose()
        self.open("failover")
        view = await ended(run)
        assert (view.public_state, view.total_attempt_count) == (PublicState.COMPLETED, 1)
        return await run.result()


@pytest.fixture(params=["direct", "http"])
async def scene(request, monkeypatch):
    async with FlowFabric(store=MemoryStore()) as ff:
        if request.param == "direct":
            yield Scene(ff, ff)
            return
        entry = entry_for(TOKEN, "worker", (Role.WORKER,), ff.namespace)
        service = Service(ff.engine, ServerOptions(tokens=(entry,)))
        transport = httpx.ASGITransport(make_app(service))
        monkeypatch.setattr(HttpEngine, "__init__", partialmethod(HttpEngine.__init__, transport=transport))
        async with FlowFabric("http://server", token=TOKEN) as remote:
            yield Scene(ff, remote)
        service.close()


async def test_a_lost_child_is_submitted_again_and_no_other_takes_its_number(scene):
    @scene.workers.handler
    async def invoice(tenant: str) -> str:
        return tenant

    @scene.workers.handler
    async def bill(task: Task) -> list[str]:
        await task.step("lag", scene.pause, "lag")
        first = await task.submit(invoice, "acme", delay=3600, detach=True)
        await scene.pause("failover")
        second = await task.submit(invoice, "globex", delay=3600, detach=True)
        return [first.execution_id, second.execution_id]

    async with scene.running(bill) as run:
        assert len(set(await scene.result_after_loss(run))) == 2
    assert await scene.ff.runs(kind="invoice").count() == 2


async def test_a_signal_whose_receipt_was_lost_is_received_once(scene):
    @scene.workers.handler
    async def collect(task: Task) -> list[int]:
        await scene.pause("lag")
        first = await task.wait_for_signal("paid")
        await scene.pause("failover")
        return [first.payload, (await task.wait_for_signal("paid")).payload]

    async with scene.running(collect) as run:
        for cents in (100, 250):
            await run.signal("paid", cents)
        assert await scene.result_after_loss(run) == [100, 250]


WRITES = {
    "step": lambda task: task.step("one", int),
    "large step": lambda task: task.step("one", lambda: "x" * 70_000),
    "concurrent steps": lambda task: asyncio.gather(task.step("one", int), task.step("two", int)),
    "tags": lambda task: task.set_tags({"shop.paid": "yes"}),
    "waitpoint": lambda task: task.create_waitpoint("link"),
    "cost": lambda task: task.report_usage(tokens=3),
}


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("ending", ["result", "failure"])
async def test_no_outcome_is_stored_after_a_lost_write(scene, write, ending):
    @scene.workers.handler(retries=0)
    async def work(task: Task) -> int:
        await task.step("kept", int)
        await scene.pause("lag")
        await WRITES[write](task)
        await scene.pause("failover")
        runs = scene.passed.count("lag")
        if ending == "failure" and runs == 1:
            raise LookupError("what was written is gone")
        return runs

    async with scene.running(work) as run:
        assert await scene.result_after_loss(run) == 2


@pytest.mark.slow
async def test_a_renewal_stops_a_step_that_follows_a_lost_write(scene):
    @scene.workers.handler
    async def work(task: Task) -> None:
        await task.step("lag", scene.pause, "lag")
        await task.step("long", scene.pause, "failover")

    async with working(scene.workers, **LONG_LEASE) as worker:
        run = await scene.ff.submit(work)
        await scene.lose()
        [lease] = worker.leases
        lease.asked_at -= 1_800
        await until(lambda: scene.passed == ["lag", "failover"] * 2)
        scene.open("failover")
        assert (await ended(run)).total_attempt_count == 1


async def test_a_resent_write_of_another_branch_does_not_hide_a_lost_one(scene):
    engine, execute = scene.workers.engine, scene.workers.engine.execute

    async def failing_once(command, **options):
        if isinstance(command, RecordStepArgs) and command.name.endswith("late") and not resent:
            resent.append(command)
            await scene.pause("sent")
            raise errors.StoreUnreachable("the primary is gone")
        return await execute(command, **options)

    resent, ran = [], []
    engine.execute = failing_once

    @scene.workers.handler
    async def work(task: Task) -> None:
        async def early():
            await scene.until_at("sent")
            await scene.pause("lag")
            await task.step("early", ran.append, "early")
            await scene.pause("failover")

        await asyncio.gather(task.step("late", ran.append, "late"), early())

    async with scene.running(work) as run:
        await scene.lose()
        scene.open("sent")
        scene.open("failover")
        await ended(run)
        await run.result()
    assert ran.count("early") == 2


@pytest.mark.central
async def test_a_resident_handler_forgets_a_lost_step(scene):
    numbers = iter(range(9))

    @scene.workers.handler(resident=True)
    async def chat(task: Task) -> int:
        await task.step("hello", int)
        await task.wait_for_signal("say")
        await scene.pause("lag")
        number = await task.step("draw", lambda: next(numbers))
        await scene.pause("failover")
        return number

    async with scene.running(chat, **EVERY_RUN) as run:
        await until_state(run, PublicState.SUSPENDED)
        await run.signal("say")
        assert await scene.result_after_loss(run) == 1


@pytest.mark.slow
async def test_a_failover_that_loses_nothing_interrupts_no_step(scene):
    @scene.workers.handler
    async def work(task: Task) -> None:
        await asyncio.gather(*(task.step("part", int) for _ in range(300)))
        await task.step("long", scene.pause, "failover")

    async with scene.running(work) as run:
        await scene.until_at("failover")
        async with losing(scene.ff.engine):
            pass
        scene.open("failover")
        assert (await ended(run)).public_state is PublicState.COMPLETED
    assert scene.passed == ["failover"]
    assert LeaseWrites.KIND not in map(
        kind_of, await scene.ff.engine.store.list_owned(run.execution_id, limit=999)
    )
