"""A corrected input never changes what an earlier compensation undoes."""

import asyncio
import functools
import os
from dataclasses import dataclass
from decimal import Decimal

import pytest

from flowfabric import Fatal, FlowFabric, Task, errors
from flowfabric.codec import Encrypt
from flowfabric.core.roles import Role
from flowfabric.testing.dump import dump
from tests.simulations import everywhere
from tests.worker.reruns import entries_of, why

refunds = []


@dataclass
class Order:
    cents: int
    street: str = "Wrong Street"

    def refund(self):
        refunds.append(self.cents)


def refund(cents, *_, **__):
    refunds.append(cents)


def closure(order):
    cents = order.cents
    return (lambda: refund(cents),)


def nested_closure(order):
    def inner():
        refund(order.cents)

    return (lambda: inner(),)  # noqa: PLW0108 - the detour is the subject


def closure_over_a_dict(order):
    values = vars(order)
    return (lambda: refund(values["cents"]),)


def refund_last(values):
    refund(int(list(values)[-1]))


NARROW = {
    "argument": lambda order: (refund, order.cents),
    "partial": lambda order: (functools.partial(refund, cents=order.cents),),
    "default": lambda order: (lambda cents=order.cents: refund(cents),),
    "closure": closure,
    "attribute": lambda order: (lambda: refund(order.cents),),
    "nested closure": nested_closure,
    "key": closure_over_a_dict,
    "long list": lambda order: (refund_last, [*range(200), order.cents]),
    "number keys": lambda order: (refund_last, {order.cents: None}),
    "decimal": lambda order: (refund_last, [Decimal(order.cents)]),
    "client": lambda order: (refund, order.cents, object()),
}
WHOLE = {"method": lambda order: (order.refund,), "record": lambda order: (Order.refund, order)}


@pytest.fixture(autouse=True)
def no_refunds():
    refunds.clear()


def ordering(ff, compensation=NARROW["argument"], *, in_branch=False):
    async def pay(task, order):
        if order.cents:
            await task.step("charge", int, order.cents)
            await task.on_rollback("refund", *compensation(order))

    @ff.handler
    async def order(task: Task, order: Order) -> None:
        if in_branch:
            await asyncio.gather(task.step("pack", int), pay(task, order), task.step("label", int))
        else:
            await pay(task, order)
        await task.step("invoice", int)
        await task.wait_for_signal("end")
        raise Fatal("sold out")

    return order


async def forked(ff, sim, corrected, **options):
    """Return a fork that is the only run to rely on a charge of 100."""
    run = await ff.submit("order", Order(100))
    await sim.settle()
    fork = await run.fork("invoice", input=corrected, **options)
    await run.cancel()
    await sim.settle()
    return fork


async def steps_of(run):
    return {step.name for step in await run.steps()}


@pytest.mark.parametrize("form", [*NARROW, *WHOLE])
async def test_a_changed_compensation_is_held_back_until_the_old_input_returns(ff, sim, form):
    ordering(ff, (NARROW | WHOLE)[form])
    fork = await forked(ff, sim, Order(900))
    reason = await why(sim, fork)
    assert all(text in reason for text in ("'refund'", "old input", "trust_journal"))
    assert "invoice" not in await steps_of(fork)
    await fork.cancel()
    await sim.settle()
    assert (refunds, await fork.state()) == ([], "waiting")
    await fork.replay(input=Order(100), keep_journal=True)
    await fork.wait()
    assert refunds == [100]


@pytest.mark.parametrize("in_branch", [False, True])
@pytest.mark.parametrize("form", NARROW)
async def test_another_part_of_the_input_can_be_corrected(ff, sim, form, in_branch):
    ordering(ff, NARROW[form], in_branch=in_branch)
    fork = await forked(ff, sim, Order(100, "Right Street"))
    await fork.signal("end")
    await fork.wait()
    assert refunds == [100]


@pytest.mark.parametrize("in_branch", [False, True])
async def test_a_compensation_that_the_new_input_leaves_out_is_missed_before_a_new_step(ff, sim, in_branch):
    ordering(ff, in_branch=in_branch)
    fork = await forked(ff, sim, Order(0))
    assert "no longer reaches" in await why(sim, fork)
    assert "invoice" not in await steps_of(fork)


@everywhere
@pytest.mark.parametrize("is_late", [False, True])
async def test_a_trusted_journal_is_not_compared(ff, simulating, is_late):
    ordering(ff)
    async with simulating(ff) as sim:
        fork = await forked(ff, sim, Order(900), trust_journal=not is_late)
        if is_late:
            await fork.replay(trust_journal=True)
        await fork.signal("end")
        await fork.wait()
    assert refunds == [900]


async def test_a_replay_compares_only_the_compensations_of_the_old_input(ff, sim):
    log = []

    @ff.handler
    async def order(task: Task, street: str) -> None:
        await task.on_rollback("release", lambda: log.append("release"))
        await task.step("check", log.append, "check")
        await task.wait_for_signal("go")
        await task.on_rollback("recall", refund, os.urandom(8))
        await task.sleep(60)

    run = await ff.submit(order, "Wrong Street")
    await sim.settle()
    await run.cancel(rollback=False)
    await run.replay(input="Right Street", keep_journal=True)
    await run.signal("go")
    await run.result()


async def test_under_encryption_the_digest_is_keyed(simulating):
    fingerprints = []
    for key in (bytes(32), b"1" * 32):
        ff = FlowFabric("memory://", codec=Encrypt({"k": key}))
        ordering(ff)
        async with simulating(ff) as sim:
            fork = await forked(ff, sim, Order(900))
            assert "'refund'" in await why(sim, fork)
            entries = await entries_of(sim, fork)
            fingerprints += [entry.fingerprint for entry in entries if entry.role == Role.COMPENSATION]
            await fork.replay(input=Order(100, "Right Street"), keep_journal=True)
            await sim.settle()
            assert "invoice" in await steps_of(fork)
    assert len({0, *fingerprints}) == 3


async def test_the_compensations_of_an_earlier_format_need_trust(ff, simulating, monkeypatch):
    monkeypatch.setattr("flowfabric.core.journal_formats.JOURNAL_FORMAT", 3)
    ordering(ff)
    async with simulating(ff) as sim:
        run = await ff.submit("order", Order(100))
        await sim.settle()
        await run.cancel(rollback=False)
        await sim.settle()
        before, corrected = await dump(sim.engine.store), Order(100, "Right Street")
        for correct in (
            functools.partial(run.replay, keep_journal=True),
            functools.partial(run.fork, "invoice"),
        ):
            with pytest.raises(errors.ReplayNotAllowed, match=r"earlier release.*trust_journal"):
                await correct(input=corrected)
        assert await dump(sim.engine.store) == before
        await run.replay(input=corrected, trust_journal=True)
        await run.signal("end")
        await run.wait()
    assert refunds == [100]
