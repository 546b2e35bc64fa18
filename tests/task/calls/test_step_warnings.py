"""The warnings about a step's result and options."""

import asyncio
import math
from collections import Counter
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from http import HTTPStatus

import pytest

from flowfabric import SyncTask, Task


@dataclass
class Seat:
    row: int = 7


@pytest.mark.parametrize(
    ("value", "change"),
    [
        ({"seats": (date(2027, 1, 4), Seat())}, "value of the class Seat reaches the handler as dict"),
        ([Seat()], "value of the class Seat reaches the handler as dict"),
        ({0.5: "seat"}, "key of the class float reaches the handler as str"),
        ({7}, "value of the class set reaches the handler as list"),
    ],
)
async def test_a_step_that_loses_a_class_is_named_once(ff, sim, value, change):
    @ff.handler
    async def bill(task: Task) -> None:
        for item in range(2):
            await task.step(f"price {item}", lambda: value)

    await (await ff.submit(bill)).result()
    [warning] = sim.warnings
    assert warning.code == "step_type_lost"
    assert f"'price 0' has no return type, so a {change}" in warning.message


async def test_the_steps_of_a_sync_handler_and_of_a_map_are_checked(ff, sim):
    @ff.handler
    def bill(task: SyncTask) -> None:
        for _ in range(2):
            task.step("price", asyncio.to_thread, lambda: Seat(1))
        task.map(lambda row: Seat(row + 1), [1, 2])

    await (await ff.submit(bill)).result()
    assert [one.code for one in sim.warnings] == ["step_type_lost"] * 2


async def test_equal_typed_and_discarded_results_cause_no_warning(ff, sim):
    def price() -> Seat:
        return Seat()

    @ff.handler
    async def bill(task: Task) -> None:
        for value in (None, math.pi, "a", b"a", (1, (2,)), {"a": [(1, 2)]}, Counter("aa"), HTTPStatus.OK):
            await task.step("plain", lambda one: one, value)
        await task.step("labelled", lambda: {7: Decimal(40)})
        await task.step("typed", price)
        await task.step("in a thread", asyncio.to_thread, price)
        await task.on_end("refund", lambda: Seat(1))
        await task.wait_for_approval(of=["ann"], notify=lambda _: Seat(), timeout=1)

    assert (await (await ff.submit(bill)).wait()).completed_at
    assert sim.warnings == []


IGNORING = {
    "call": lambda task, patient: patient.call("child"),
    "submit": lambda task, patient: patient.submit("child"),
    "map": lambda task, patient: patient.map("child", [None]),
    "gather": lambda task, patient: patient.gather(task.step("a", int)),
    "race": lambda task, patient: patient.race(task.step("a", int)),
    "quorum": lambda task, patient: patient.quorum(1, [task.step("a", int)]),
    "sleep": lambda task, patient: patient.sleep(1),
    "wait_for_signal": lambda task, patient: patient.wait_for_signal("go"),
}


@pytest.mark.slow
@pytest.mark.parametrize("has_steps", [False, True])
async def test_ignored_options_are_reported_unless_a_wait_or_group_shares_them_with_steps(ff, sim, has_steps):
    @ff.handler
    async def child() -> None: ...

    @ff.handler
    async def parent(task: Task) -> None:
        for call in IGNORING.values():
            patient = task.with_options(retries=3)
            if has_steps:
                await patient.step("first", int)
            await call(task, patient)

    sim.answers["go"] = None
    await (await ff.submit(parent)).result()
    methods = [one.message.split()[0].removeprefix("task.") for one in sim.warnings]
    assert methods == list(IGNORING)[: 3 if has_steps else None]


@pytest.mark.parametrize("name", ["invoice", "invoice {}"])
@pytest.mark.parametrize(("is_counting", "billed"), [(True, "bcabc"), (False, "bca")])
async def test_a_retry_that_repeats_further_items_is_reported(ff, sim, name, is_counting, billed):
    outages, effects = [ConnectionError()], []

    def invoice(customer: str, number: int) -> None:
        if outages:
            raise outages.pop()
        effects.append(customer)

    @ff.handler(retries=1)
    async def bill(task: Task) -> None:
        sent, errors = [], []
        for index, one in enumerate("abc"):
            try:
                sent.append(
                    await task.step(name.format(one), invoice, one, len(sent) if is_counting else index)
                )
            except ConnectionError as error:
                errors.append(error)
        if errors:
            raise errors[0]

    await (await ff.submit(bill)).result()
    assert "".join(effects) == billed
    assert [one.code for one in sim.warnings].count("item_repeated") == is_counting


async def test_a_retry_that_reuses_every_item_after_a_new_one_is_not_reported(ff, sim):
    outages = [ConnectionError()]

    def send(customer: str, page: int) -> None:
        if outages:
            raise outages.pop()

    @ff.handler(retries=1)
    async def mail(task: Task) -> None:
        errors = []
        for customer in "abc":
            try:
                for page in range(2):
                    await task.step("send", send, customer, page)
            except ConnectionError as error:
                errors.append(error)
        if errors:
            raise errors[0]

    await (await ff.submit(mail)).result()
    assert sim.warnings == []


async def test_a_copy_that_runs_the_steps_of_its_own_group_is_not_reported(ff, sim):
    @ff.handler
    async def fetch(task: Task) -> None:
        async def one() -> None:
            await task.step("fetch", int)

        task = task.with_options(retries=3)
        await task.gather(one(), one())

    await (await ff.submit(fetch)).result()
    assert sim.warnings == []
