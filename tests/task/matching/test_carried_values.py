"""A retry does not take the record of a call whose closure or object held other values."""

import functools
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, make_dataclass
from datetime import timedelta
from enum import Enum
from pathlib import Path
from types import SimpleNamespace

import pytest

from flowfabric import FlowFabric, SyncTask, Task
from tests.support.simulations import also_served
from tests.task.matching.failing_steps import SHAPES, failing
from tests.worker.reruns import why

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("is_format_4")]


class Channel:
    def __init__(self, did, name):
        self.did, self.name = did, name

    def send(self, invoice):
        self.did.append(self.name)


def with_an_argument(task, store, rows):
    def save(table):
        return store(rows)

    return task.step("store", save, "rows")


STORE = {
    "lambda": lambda task, store, rows: task.step("store", lambda: store(rows)),
    "default": lambda task, store, rows: task.step("store", lambda rows=rows: store(rows)),
    "argument": with_an_argument,
    "passed on": lambda task, store, rows: task.step("store", call, lambda: store(rows)),
    "partial": lambda task, store, rows: task.step("store", call, functools.partial(store, rows)),
    "map": lambda task, store, rows: task.map(lambda table: store(rows), ["rows"]),
}


def call(function):
    return function()


async def end_of(sim, run):
    await sim.advance(600)
    return "held back" if "unknown whether" in await why(sim, run) else await run.state()


def expected(calls, *, has_changed, is_format_4):
    """Return the outcome and the calls: a changed call runs again, but in format 4 it is held back."""
    if has_changed and is_format_4:
        return "held back", calls[:1]
    return "completed", calls[: 1 + has_changed]


@pytest.mark.parametrize("how", STORE)
@pytest.mark.parametrize("has_changed", [False, True])
async def test_a_closure_over_changed_data_is_another_call(ff, sim, did, *, how, has_changed, is_format_4):
    charge = failing(1)

    @ff.handler(retries=1)
    async def order(task: Task):
        outcomes = await task.map(charge, [1], return_exceptions=True)
        rows = [{"id": 0}] + [{"id": 1} for one in outcomes if one is None and has_changed]
        await STORE[how](task, lambda rows: did.append(len(rows)), rows)
        if outcomes[0] is not None:
            raise outcomes[0]

    run = await ff.submit(order)
    assert (await end_of(sim, run), did) == expected([1, 2], has_changed=has_changed, is_format_4=is_format_4)


async def test_a_part_of_a_record_that_the_closure_does_not_use_may_change(ff, sim, did):
    charge = failing(1)

    @ff.handler(retries=1)
    async def order(task: Task):
        [outcome] = await task.map(charge, [1], return_exceptions=True)
        report = {"to": ["ada"], "is_paid": outcome is None}
        await task.step("mail", lambda: did.extend(report["to"]))
        if outcome is not None:
            raise outcome

    await (await ff.submit(order)).result()
    assert did == ["ada"]


@SHAPES
@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("second", ["ops", "customer"])
async def test_the_same_method_of_another_object_is_another_call(
    ff, sim, did, *, shape, is_shared, second, is_format_4
):
    charge, ops, customer = failing(1), Channel(did, "ops"), Channel(did, "customer")

    @ff.handler(retries=1)
    async def order(task: Task):
        shared = {"ops": ops, "customer": customer}
        channels = shared if is_shared else {name: Channel(did, name) for name in shared}
        await shape(task, charge, lambda: task.step("notify", channels["ops"].send, 7))
        await task.step("notify", channels[second].send, 7)

    run = await ff.submit(order)
    assert (await end_of(sim, run), did) == expected(
        ["ops", second], has_changed=second != "ops", is_format_4=is_format_4
    )


async def test_a_cleanup_with_a_new_client_in_each_attempt_runs_once(ff, sim, did):
    charge, sessions = failing(1), iter(["first"])

    @ff.handler(retries=1)
    async def order(task: Task):
        channel = Channel(did, next(sessions, "later"))
        try:
            await task.step("charge", charge)
        finally:
            await task.step("notify", channel.send, 7)

    await (await ff.submit(order)).result()
    assert did == ["first"]


@also_served
@pytest.mark.parametrize("kind", [int, timedelta])
async def test_a_changed_scalar_in_a_closure_makes_another_call(ff, sim, did, kind, is_format_4):
    charge = failing(1)

    @ff.handler(retries=1)
    async def order(task: Task):
        [outcome] = await task.map(charge, [1], return_exceptions=True)
        grace = kind(30 if outcome is None else 1)
        await task.step("extend", lambda account: did.append(grace), "ada")
        if outcome is not None:
            raise outcome

    assert (await end_of(sim, await ff.submit(order)), did) == expected(
        [kind(1), kind(30)], has_changed=True, is_format_4=is_format_4
    )


@pytest.mark.parametrize(
    "make", [deque, lambda items: dict.fromkeys(map(len, items)), lambda items: [Path(items[-1])]]
)
@pytest.mark.parametrize("has_changed", [False, True])
async def test_any_collection_in_a_closure_is_compared(ff, sim, did, *, make, has_changed, is_format_4):
    charge = failing(1)

    @ff.handler(retries=1)
    async def order(task: Task):
        [outcome] = await task.map(charge, [1], return_exceptions=True)
        files = make(["reminder", "invoice"] if outcome is None and has_changed else ["reminder"])
        await task.step("send", lambda: did.append(files))
        if outcome is not None:
            raise outcome

    sent = [make(["reminder"]), make(["reminder", "invoice"])]
    assert (await end_of(sim, await ff.submit(order)), did) == expected(
        sent, has_changed=has_changed, is_format_4=is_format_4
    )


@dataclass
class Api:
    requests: int = 0

    def release(self, _seat):
        self.requests += 1


@pytest.mark.parametrize("holder", [dict, SimpleNamespace, lambda eu: [eu]])
async def test_a_client_from_a_shared_collection_may_change(ff, sim, holder):
    charge, clients = failing(1), holder(eu=Api())

    def find():
        return clients["eu"] if holder is dict else clients.eu if holder is SimpleNamespace else clients[0]

    @ff.handler(retries=1)
    async def order(task: Task):
        assert clients
        api = find()
        try:
            await task.step("charge", charge)
        finally:
            await task.step("release", lambda: api.release(7))

    await (await ff.submit(order)).result()
    assert find().requests == 1


async def test_the_order_of_a_list_counts(ff, sim, did, is_format_4):
    charge = failing(1)

    @ff.handler(retries=1)
    async def order(task: Task):
        names = ["ann", "bo"]
        try:
            await task.step("charge", charge)
            names.reverse()
        finally:
            await task.step("release", lambda: did.append(" ".join(names)))

    assert (await end_of(sim, await ff.submit(order)), did) == expected(
        ["ann bo", "bo ann"], has_changed=True, is_format_4=is_format_4
    )


async def test_a_deployment_may_use_more_variables_inside_a_cleanup(ff, sim, did):
    charge, later = failing(1), FlowFabric()

    @ff.handler(name="order", retries=1, backoff=60)
    async def before(task: Task):
        seats = [1, 2]

        def release():
            did.append(seats)

        try:
            await task.step("charge", charge)
        finally:
            await task.step("release", release)

    @later.handler(name="order", retries=1)
    async def after(task: Task):
        seats, context = [1, 2], {"flight": 7}

        def release():
            did.append(seats if context else len(seats))

        try:
            await task.step("charge", charge)
        finally:
            await task.step("release", release)

    run = await ff.submit(before)
    await sim.settle()
    await sim.deploy(later)
    await sim.advance(600)
    assert (await run.state(), did) == ("completed", [[1, 2]])


class Zone(Enum):
    """A member whose hash the tests can change, as a new process does."""

    EU, US = "eu", "us"

    def __hash__(self):
        return zone_order.index(self.value)


zone_order = ["eu", "us"]
PLANS = {"free": Api(0), "pro": Api(1)}
FREE, PRO = ("mail",), ("mail", "phone")
HOLDS = {"eu": {}}


@pytest.mark.parametrize(
    ("find", "is_other"),
    [
        (lambda _is_retry: [set(Zone)], False),
        (lambda is_retry: HOLDS["eu"].update(released=is_retry) or HOLDS["eu"], False),
        (lambda is_retry: PLANS["pro" if is_retry else "free"], True),
        (lambda is_retry: PRO if is_retry else FREE, True),
    ],
    ids=["set", "shared dict", "shared record", "constant"],
)
async def test_a_shared_value_counts_by_its_name_and_a_set_without_its_order(
    ff, sim, did, *, find, is_other, is_format_4
):
    charge = failing(1)

    @ff.handler(retries=1)
    async def order(task: Task):
        zone_order.sort(reverse=task.attempt > 0)
        value = find(task.attempt > 0 if is_other else bool(did))
        try:
            await task.step("charge", charge)
        finally:
            await task.step("release", lambda: did.append(value))

    assert (await end_of(sim, await ff.submit(order)), [1 for _ in did]) == expected(
        [1, 1], has_changed=is_other, is_format_4=is_format_4
    )


async def test_a_list_that_a_cleanup_only_adds_to_may_differ(ff, sim, did):
    charge = failing(1)

    @ff.handler(retries=1, strict=False)
    async def order(task: Task):
        log = []

        def release():
            did.append("release")
            log.append("released")

        await task.step("hold", log.append, "held")
        try:
            await task.step("charge", charge)
        finally:
            await task.step("release", release)

    await (await ff.submit(order)).result()
    assert did == ["release"]


@pytest.mark.parametrize("has_changed", [False, True])
async def test_a_large_dict_with_number_keys_is_compared_whole(ff, sim, did, has_changed, is_format_4):
    charge = failing(1)

    @ff.handler(retries=1)
    async def order(task: Task):
        is_retry = task.attempt > 0
        seats = dict.fromkeys(sorted(range(900), reverse=is_retry)) | {450: is_retry and has_changed}
        try:
            await task.step("charge", charge)
        finally:
            await task.step("release", lambda: did.append(len(seats)))

    assert (await end_of(sim, await ff.submit(order)), did) == expected(
        [900, 900], has_changed=has_changed, is_format_4=is_format_4
    )


async def test_a_record_may_gain_a_field_with_a_default(ff, sim, did):
    before = make_dataclass("Order", ["seat"])
    after = make_dataclass("Order", ["seat", ("note", str, "")])
    charge, kinds = failing(1), iter([before])

    @ff.handler(retries=1)
    async def order(task: Task):
        booking = next(kinds, after)(7)
        try:
            await task.step("charge", charge)
        finally:
            await task.step("release", lambda: did.append(booking))

    await (await ff.submit(order)).result()
    assert did == [before(7)]


async def test_the_line_of_a_call_from_a_pool_is_that_of_its_own_thread(ff, sim, did):
    charge, sessions = failing(1), iter(["first"])

    @ff.handler(retries=1)
    def order(task: SyncTask):
        channel, failure = Channel(did, next(sessions, "later")), None

        def notify():
            time.sleep(0.02)  # The handler's thread reaches the line on which it waits.
            task.step("notify", channel.send, 7)

        try:
            task.step("charge", charge)
        except ConnectionError as error:
            failure = error
        with ThreadPoolExecutor(1) as pool:
            sending = pool.submit(notify)
            if failure is not None:
                sending.result()
                raise failure
            sending.result()

    run = await ff.submit(order)
    await sim.advance(30)
    assert (await run.state(), did) == ("completed", ["first"])
