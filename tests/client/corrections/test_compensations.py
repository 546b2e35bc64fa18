"""A corrected input never changes what an earlier compensation undoes."""

import asyncio
import functools
import os
from collections import UserDict
from dataclasses import dataclass, field
from decimal import Decimal
from types import ModuleType
from typing import Annotated

import pytest

from flowfabric import Depends, Fatal, FlowFabric, Task, errors
from flowfabric.codec import Encrypt
from flowfabric.core.journal.roles import Role
from tests.support.simulations import on_each_store, steady_dump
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


class Payment:
    def __init__(self, cents):
        self.cents, self.request_id = cents, os.urandom(8)

    def refund(self):
        refunds.append(self.cents)


class SlottedPayment:
    __slots__ = ("cents", "request_id", "unset")
    __init__, refund = Payment.__init__, Payment.refund


class Card:
    def refund(self):
        refunds.append(100)


class Invoice:
    def refund(self):
        refunds.append(900)


@dataclass
class Bank:
    calls: list = field(default_factory=list)

    def refund(self, cents):
        refunds.append(cents)


services = ModuleType("services")
services.bank = Bank()

NARROW = {
    "object": lambda order: (Payment(order.cents).refund,),
    "object with slots": lambda order: (SlottedPayment(order.cents).refund,),
    "class": lambda order: ((Card if order.cents == 100 else Invoice)().refund,),
    "mapping": lambda order: (refund_last, UserDict({str(order.cents): None})),
    "range": lambda order: (refund_last, range(order.cents + 1)),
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


@pytest.mark.exhaustive
@pytest.mark.parametrize("form", [*NARROW, *WHOLE])
async def test_a_changed_compensation_is_held_back_until_the_old_input_returns(ff, sim, form):
    ordering(ff, (NARROW | WHOLE)[form])
    fork = await forked(ff, sim, Order(900))
    reason = await why(sim, fork)
    assert all(text in reason for text in ("'refund'", "old input", "trust_journal"))
    assert "invoice" not in await steps_of(fork)
    await fork.cancel()
    await sim.settle()
    assert (refunds, (await fork.view()).failure_category) == ([], "rollback_failed")
    await fork.replay(input=Order(100), keep_journal=True)
    await fork.wait()
    assert refunds == [100]


@pytest.mark.exhaustive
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


@on_each_store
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


@pytest.mark.slow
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
    monkeypatch.setattr("flowfabric.core.journal.journal_formats.JOURNAL_FORMAT", 3)
    ordering(ff)
    async with simulating(ff) as sim:
        run = await ff.submit("order", Order(100))
        await sim.settle()
        await run.cancel(rollback=False)
        await sim.settle()
        before, corrected = await steady_dump(sim.engine), Order(100, "Right Street")
        for correct in (
            functools.partial(run.replay, keep_journal=True),
            functools.partial(run.fork, "invoice"),
        ):
            with pytest.raises(errors.ReplayNotAllowed, match=r"earlier release.*trust_journal"):
                await correct(input=corrected)
        assert await steady_dump(sim.engine) == before
        await run.replay(input=corrected, trust_journal=True)
        await run.signal("end")
        await run.wait()
    assert refunds == [100]


@pytest.mark.central
@pytest.mark.parametrize("source", ["dependency", "field of a dependency", "closure", "module"])
async def test_the_state_of_a_shared_client_is_not_compared(ff, sim, source):
    @dataclass
    class Clients:
        bank: Bank

    @ff.handler
    async def order(
        task: Task,
        order: Order,
        own: Annotated[Bank, Depends(lambda: Bank([os.urandom(8)]))],
        clients: Annotated[object, Depends(lambda: Clients(Bank([os.urandom(8)])))],
    ) -> None:
        services.bank.calls.append("connect")
        undo = {
            "dependency": own.refund,
            "field of a dependency": clients.bank.refund,
            "closure": lambda cents: clients.bank.refund(cents),  # noqa: PLW0108 - the detour is the subject
            "module": services.bank.refund,
        }
        await task.on_rollback("refund", undo[source], order.cents)
        await task.step("invoice", int)
        await task.wait_for_signal("end")

    fork = await forked(ff, sim, Order(100, "Right Street"))
    assert "invoice" in await steps_of(fork)


@pytest.mark.parametrize("door", ["replay", "fork"])
async def test_trust_lasts_until_the_next_correction(ff, sim, door):
    ordering(ff)

    async def again(run, **options):
        if door == "fork":
            run = await run.fork("invoice", **options)
        else:
            await run.cancel(rollback=False)
            await run.replay(keep_journal=True, **options)
        await sim.settle()
        return run

    run = await again(await forked(ff, sim, Order(900), trust_journal=True))
    assert "held back" not in (await why(sim, run)).lower()
    assert "'refund'" in await why(sim, await again(run, input=Order(500)))


@pytest.mark.central
@pytest.mark.parametrize("version", [None, 1])
@pytest.mark.parametrize("name", ["Adah", ""], ids=["changed", "left out"])
@pytest.mark.parametrize("is_fork_first", [False, True])
async def test_a_compensation_that_does_not_fit_keeps_neither_the_others_nor_the_lock(
    ff, sim, version, name, is_fork_first
):
    @ff.handler(version=version)
    async def order(task: Task, name: str) -> None:
        await task.on_rollback("refund", refund, 100)
        if name:
            await task.on_rollback("void", refund, name)
        await task.step("pack", int)
        await task.wait_for_signal("shipped")

    @ff.handler
    async def audit() -> None:
        pass

    run = await ff.submit(order, "Ada")
    await sim.settle()
    fork = await run.fork("pack", input=name, lock="orders")
    await sim.settle()
    for one in (fork, run) if is_fork_first else (run, fork):
        await one.cancel()
        await one.wait()
    await (await ff.submit(audit, lock="orders")).result()
    if not is_fork_first:
        assert refunds == [100]
        assert "void" in (await fork.view()).failure_reason
        await fork.replay(input="Ada", keep_journal=True, lock="orders")
        await fork.wait()
    assert (sorted(refunds, key=str), await fork.state()) == ([100, "Ada"], "cancelled")
