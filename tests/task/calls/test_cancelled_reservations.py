"""A call that is cancelled while it reserves sends its release after the reservation's answer."""

import asyncio
from contextlib import suppress

import pytest

from flowfabric import Task, errors
from flowfabric.contracts.spending import ReserveUsageArgs, SettleUsageArgs
from flowfabric.task.calls import reservations
from flowfabric.task.leases.engine import LeasedEngine
from tests.support.clocks import LIMIT_S, skip_time
from tests.worker.stage import PATIENCE_S, working

pytestmark = pytest.mark.realtime


class Network:
    """Holds back the answer to a reservation, and notes whether a release is sent before it."""

    def __init__(self):
        self.is_reserved, self.may_answer, self.is_released = (asyncio.Event() for _ in range(3))
        self.order = []

    async def deliver(self, command, sending):
        if isinstance(command, SettleUsageArgs):
            self.order.append("release")
        outcome = await sending
        if isinstance(command, SettleUsageArgs):
            self.is_released.set()
        if isinstance(command, ReserveUsageArgs):
            self.is_reserved.set()
            await self.may_answer.wait()
            self.order.append("answer")
        return outcome

    async def pay(self, task):
        self.caller, self.lease = asyncio.current_task(), task._runtime.leased.lease
        async with task.reserve(tokens=30):
            self.order.append("paid")

    async def until_cancelled(self):
        await self.is_reserved.wait()
        while not (self.caller.cancelling() or self.order):
            await asyncio.sleep(0)
        for _ in range(20):  # enough turns for a premature release
            await asyncio.sleep(0)


@pytest.fixture(autouse=True)
def _patient_hand_over(monkeypatch):
    """A worker would otherwise abandon a handler after two seconds."""
    monkeypatch.setattr("flowfabric.worker.worker.HAND_OVER_S", 3_600)


@pytest.fixture
async def network(app, monkeypatch):
    network, sender_of = Network(), LeasedEngine._sender_of

    def delaying(leased, command):
        return lambda request_id: network.deliver(command, sender_of(leased, command)(request_id))

    @app.handler(budgets=["team"])
    async def ask(task: Task, way: str) -> None:
        if way == "lost race":
            await task.race(task.step("cache", network.is_reserved.wait), task.step("pay", network.pay, task))
        elif way == "step timeout":
            with suppress(TimeoutError, errors.FlowFabricError):
                await task.with_options(timeout=LIMIT_S).step("pay", network.pay, task)
        else:
            await network.pay(task)

    monkeypatch.setattr(LeasedEngine, "_sender_of", delaying)
    await app.create_budget("team", hard={"tokens": 100})
    return network


@pytest.mark.parametrize("way", ["lost race", "step timeout", "cancelled", "cancelled twice", "hand-over"])
async def test_a_release_follows_the_answer_to_its_reservation(app, network, monkeypatch, way):
    monkeypatch.setattr(reservations, "ANSWER_S", 3_600)

    async def answer():
        await network.until_cancelled()
        if way == "cancelled twice":
            network.caller.cancel()
            await network.until_cancelled()
        network.may_answer.set()
        await network.is_released.wait()

    async with asyncio.timeout(PATIENCE_S), asyncio.TaskGroup() as group, working(app):
        answering = group.create_task(answer())
        run = await app.submit("ask", way)
        await network.is_reserved.wait()
        if way.startswith("cancelled"):
            await run.cancel()
        if way.startswith("cancelled") or way == "step timeout":
            skip_time()  # to the renewal that finds the cancellation, or to the timeout
        if way != "hand-over":
            await answering
    assert network.order == ["answer", "release"]
    status = await app.budget("team").status()
    assert not any([*status.usage.values(), *status.reserved.values()])


@pytest.mark.parametrize("end", ["lease", "drain"])
async def test_the_wait_for_the_answer_ends_with_the_lease_or_the_drain(app, network, monkeypatch, end):
    monkeypatch.setattr(reservations, "ANSWER_S", 0.01)
    async with asyncio.timeout(20), working(app):
        await app.submit("ask", "lost race" if end == "lease" else "hand-over")
        await network.is_reserved.wait()
        if end == "lease":
            await network.until_cancelled()
            assert network.order == []
            network.lease.may_have_expired = lambda: True
            await network.is_released.wait()
    assert network.order == ["release"]
