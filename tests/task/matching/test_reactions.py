"""What a handler did because a call failed never answers another call of the retry."""

import asyncio
import functools
import itertools
import uuid
from datetime import timedelta

import pytest

from flowfabric import FlowFabric, SignalTimeout, SyncTask, Task, errors
from flowfabric.codec import Encrypt
from flowfabric.contracts.journal import ReadJournalArgs
from flowfabric.core.journal.roles import Role
from flowfabric.testing import simulate
from tests.task.matching.failing_steps import SHAPES, after_except, failing, in_except

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("is_format_4")]

DAY = timedelta(days=1)
TELL = {
    "step": lambda ff, task, did, text: task.step("tell", did.append, text),
    "member": lambda ff, task, did, text: task.gather(task.step("tell", did.append, text)),
    "race": lambda ff, task, did, text: task.race(task.step("tell", did.append, text), task.sleep(DAY)),
    "child in a race": lambda ff, task, did, text: task.race(task.call("tell", text), task.sleep(DAY)),
    "map": lambda ff, task, did, text: task.map(did.append, [text]),
    "child": lambda ff, task, did, text: task.call("tell", text),
    "children": lambda ff, task, did, text: task.map("tell", [text]),
    "submission": lambda ff, task, did, text: ff.submit("tell", text),
}


@pytest.mark.exhaustive
@SHAPES
@pytest.mark.parametrize("failures", [1, 3])
@pytest.mark.parametrize("how", TELL)
async def test_the_retry_tells_of_its_success(ff, sim, did, *, shape, how, failures):
    charge = failing(failures)

    @ff.handler
    async def tell(text: str):
        did.append(text)

    @ff.handler(retries=3, version=1)
    async def order(task: Task):
        await shape(task, charge, lambda: TELL[how](ff, task, did, "failed"))
        await TELL[how](ff, task, did, "done")
        await task.sleep(60)

    await (await ff.submit(order)).result()
    await sim.settle()
    assert did == ["failed", "done"]


@SHAPES
async def test_another_function_under_the_same_name_runs(ff, sim, did, shape):
    charge = failing(1)

    def mark_failed(invoice):
        did.append("failed")

    def mark_paid(invoice):
        did.append("paid")

    @ff.handler(retries=1)
    async def order(task: Task):
        async def react():
            await task.step("status", mark_failed, 7)
            await task.step("mail", lambda: did.append("sorry"))

        await shape(task, charge, react)
        await task.step("status", mark_paid, 7)
        await task.step("mail", lambda: did.append("thanks"))

    await (await ff.submit(order)).result()
    assert did == ["failed", "sorry", "paid", "thanks"]


@SHAPES
async def test_the_retry_sleeps_and_writes_for_itself(ff, sim, shape):
    charge = failing(1)

    @ff.handler(retries=1, limits={"tokens": 500})
    async def order(task: Task):
        async def conclude(status, span, tokens):
            await task.note(status=status)
            await task.set_tags({"status": status})
            await task.sleep(span)
            await task.report_usage(tokens=tokens)

        await shape(task, charge, lambda: conclude("retrying", 1, 1))
        with pytest.raises(errors.BudgetExceeded):
            await conclude("done", DAY, 1_000)

    began, run = sim.now, await ff.submit(order)
    await run.result()
    assert (await run.notes())["status"] == (await run.view()).tags["status"] == "done"
    assert sim.now - began > DAY


@SHAPES
async def test_the_retry_asks_its_own_approvers(ff, sim, shape):
    charge = failing(1)

    @ff.handler(retries=1)
    async def order(task: Task):
        await shape(task, charge, lambda: task.wait_for_approval(of=["ops"]))
        with pytest.raises(SignalTimeout):
            await task.wait_for_approval(of=["cfo"], timeout=DAY)

    run = await ff.submit(order)
    await sim.settle()
    await run.approve(by="ops")
    await run.result()


async def test_the_retry_runs_its_own_race(ff, sim):
    charge = failing(1)

    @ff.handler(retries=1)
    async def order(task: Task):
        await in_except(task, charge, lambda: task.race(task.wait_for_signal("skip"), task.sleep(1)))
        return (await task.race(task.wait_for_signal("paid"), task.sleep(DAY))).payload

    run = await ff.submit(order)
    await sim.advance(3_600)
    await run.signal("paid", 7)
    assert await run.result() == 7


async def test_a_sync_handler_tells_of_its_success(ff, sim, did):
    charge = failing(1)

    @ff.handler(retries=1)
    def order(task: SyncTask):
        [outcome] = task.map(charge, [1], return_exceptions=True)
        if outcome:
            task.step("tell", did.append, "failed")
            raise outcome
        task.step("tell", did.append, "done")

    await (await ff.submit(order)).result()
    assert did == ["failed", "done"]


@pytest.mark.parametrize("name", ["charge", "charge {}"])
async def test_a_loop_that_collects_its_errors_repeats_only_the_failed_item(ff, sim, did, name):
    """The later items are no reaction, even though their arguments differ between runs."""
    once, numbers = failing(1), itertools.count()

    def charge(customer, request_number):
        once()
        did.append(customer)

    @ff.handler(retries=1, version=1)
    async def bill(task: Task):
        failures = []
        for customer in "abc":
            try:
                await task.step(name.format(customer), charge, customer, next(numbers))
                await task.step("receipt", did.append, customer.upper())
            except ConnectionError as error:
                failures.append(error)
        if failures:
            raise ExceptionGroup("unpaid", failures)

    await (await ff.submit(bill)).result()
    assert did == ["b", "B", "c", "C", "a", "A"]


@pytest.mark.central
async def test_work_beside_a_failing_task_is_no_reaction(ff, sim, did):
    charge, numbers = failing(1), itertools.count()

    @ff.handler(retries=1)
    async def order(task: Task):
        paying = asyncio.create_task(task.step("charge", charge))
        await task.sleep(60)
        await task.step("pack", did.append, next(numbers))
        await paying

    await (await ff.submit(order)).result()
    assert len(did) == 1


async def test_a_reaction_with_a_changing_argument_is_not_repeated_for_the_same_failure(ff, sim, did):
    charge, numbers = failing(3), itertools.count()

    @ff.handler(retries=3)
    async def order(task: Task):
        await after_except(task, charge, lambda: task.step("alert", did.append, next(numbers)))

    await (await ff.submit(order)).result()
    assert did == [0]


async def test_the_marks_of_an_encrypted_run_are_encrypted():
    ff, charge = FlowFabric(codec=Encrypt({"k1": b"k" * 32})), failing(1)

    @ff.handler(retries=1)
    async def order(task: Task):
        await in_except(task, charge, lambda: task.step("alert", int, "1234"))

    async with simulate(ff) as sim:
        run = await ff.submit(order)
        await run.result()
        await sim.deploy(FlowFabric())
        stored = await sim.engine.execute(ReadJournalArgs(execution_id=run.execution_id))
    marks = [entry for entry in stored.entries if entry.role in (Role.LEFTOVERS, Role.FAILED_CLEANUP)]
    assert {b"alert" in mark.value for mark in marks} == {False}


@pytest.mark.parametrize("how", ["step", "child", "children", "submission"])
async def test_the_same_line_with_other_arguments_is_another_call(ff, sim, did, how, is_format_4):
    charge = failing(1)

    @ff.handler
    async def tell(text: str):
        did.append(text)

    @ff.handler(retries=1)
    async def order(task: Task):
        [outcome] = await task.gather(task.step("charge", charge), return_exceptions=True)
        await TELL[how](ff, task, did, "failed" if outcome else "done")
        if outcome:
            raise outcome

    run = await ff.submit(order)
    await sim.advance(300)
    assert (await run.state(), did) == (
        ("waiting", ["failed"]) if is_format_4 else ("completed", ["failed", "done"])
    )


@SHAPES
async def test_a_function_behind_to_thread_is_told_apart(ff, sim, did, shape):
    charge = failing(1)

    def mark_failed(invoice):
        did.append("failed")

    def mark_paid(invoice, **flags):
        did.extend(flags)

    @ff.handler(retries=1)
    async def order(task: Task):
        async def react():
            await task.step("status", asyncio.to_thread, mark_failed, 7)
            await task.step("flag", mark_paid, 7, late=True)

        await shape(task, charge, react)
        await task.step("status", asyncio.to_thread, mark_paid, 7, paid=True)
        await task.step("flag", mark_paid, 7, early=True)

    await (await ff.submit(order)).result()
    assert did == ["failed", "late", "paid", "early"]


class Row:
    def __init__(self, name):
        self.name = name


async def with_count(task, did, item, count):
    await task.step("mail", lambda name, _: did.append(name), item, count)


class User:
    def __init__(self, name, outbox):
        self.name, self.outbox = name, outbox

    def notify(self, text):
        self.outbox.append(self.name)


async def with_method(task, did, item, count):
    await task.step("mail", User(item, did).notify, "paid")


async def with_closure(task, did, item, count):
    await task.step("mail", lambda text: did.append(item), "paid")


def next_number(series):
    return uuid.uuid4().hex


async def with_number(task, did, item, count):
    number = await task.step("number", next_number, "invoice")
    await task.step("mail", lambda name, _: did.append(name), item, number)


async def with_helper(task, did, item, count):
    def check(row):  # It has the name of the function that fails.
        did.append(row.name)

    await task.step("mail", check, Row(item))


async def with_object(task, did, item, count):
    await task.step("mail", lambda row: did.append(row.name), Row(item))


async def with_key(task, did, item, count):
    key = await task.step("key", uuid.uuid4)
    await task.step("mail", lambda name, _: did.append(name), item, key)


async def with_waitpoint(task, did, item, count):
    waitpoint = await task.create_waitpoint("reply")
    await task.step("mail", lambda name, _: did.append(name), item, waitpoint.token)


@pytest.mark.exhaustive
@pytest.mark.parametrize("bad", ["a", "b", "ac", "bc"])
@pytest.mark.parametrize(
    "mail", [with_object, with_key, with_waitpoint, with_method, with_closure, with_number, with_helper]
)
async def test_each_item_of_a_loop_keeps_its_own_later_calls(ff, sim, did, mail, bad):
    checks = {item: failing(1 + bad.index(item)) for item in bad}

    def check(item):
        checks.get(item, int)()

    @ff.handler(retries=2, version=1)
    async def campaign(task: Task):
        failures, count = [], 0
        for item in "abcde":
            try:
                await task.step("check", check, item)
            except ConnectionError as error:
                failures.append(error)
                continue
            count += 1
            await mail(task, did, item, count)
        if failures:
            raise ExceptionGroup("unsent", failures)

    await (await ff.submit(campaign)).result(timeout=20)
    assert sorted(did) == list("abcde")


async def test_two_steps_may_fail_in_one_loop(ff, sim, did):
    outages = {("check", "b"): failing(1), ("save", "d"): failing(1)}

    def check(item):
        outages.get(("check", item), int)()

    def save(item):
        outages.get(("save", item), int)()
        did.append(item)

    @ff.handler(retries=1, version=1)
    async def load(task: Task):
        failures = []
        for item in "abcde":
            try:
                await task.step("check", check, item)
                await task.step("save", save, item)
            except ConnectionError as error:
                failures.append(error)
        if failures:
            raise ExceptionGroup("unsaved", failures)

    await (await ff.submit(load)).result(timeout=20)
    assert did == list("acebd")


async def test_each_item_of_a_loop_keeps_its_compensation(ff, sim, did):
    outage = failing(1)

    def check(item):
        if item == "b":
            outage()

    @ff.handler(retries=1, version=1)
    async def book(task: Task):
        failures = []
        for item in "abc":
            try:
                await task.step("check", check, item)
                await task.on_rollback("release", did.append, item)
            except ConnectionError as error:
                failures.append(error)
        raise ExceptionGroup("unbooked", failures or [RuntimeError()])

    await (await ff.submit(book)).wait()
    assert sorted(did) == list("abc")


CHECK_ALL = {
    "steps": lambda task, check: task.gather(
        *(task.step("check", check, x) for x in "abc"), return_exceptions=True
    ),
    "map": lambda task, check: task.map(check, list("abc"), return_exceptions=True),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("how", CHECK_ALL)
@pytest.mark.parametrize(
    ("ship", "shipped"),
    [
        (lambda task, did, item, result: task.step("ship", did.append, item), "acb"),
        (lambda task, did, item, result: task.step("ship", did.append, result), "ACB"),
        (lambda task, did, item, result: task.call("ship", item), "acb"),
        (lambda task, did, item, result: with_object(task, did, item, 0), None),
        (lambda task, did, item, result: with_key(task, did, item, 0), "ac"),
        (lambda task, did, item, result: with_method(task, did, item, 0), None),
        (lambda task, did, item, result: with_number(task, did, item, 0), "ac"),
    ],
    ids=["item", "result", "child", "object", "key", "method", "number"],
)
async def test_a_loop_over_the_successes_adds_the_new_one_or_is_held_back(
    ff, sim, did, *, how, ship, shipped, is_format_4
):
    outage = failing(1)

    def check(item):
        if item == "b":
            outage()
        return item.upper()

    @ff.handler(name="ship")
    async def child(item: str):
        did.append(item)

    @ff.handler(retries=1, version=1)
    async def order(task: Task):
        results = await CHECK_ALL[how](task, check)
        for item, result in zip("abc", results, strict=True):
            if isinstance(result, str):
                await ship(task, did, item, result)
        if isinstance(results[1], Exception):
            raise results[1]
        await task.sleep(60)

    run = await ff.submit(order)
    await sim.advance(300)
    shipped = shipped or ("ac" if is_format_4 else "acb")  # Only attributes tell these items apart.
    assert ("".join(did), await run.state()) == (shipped, "completed" if len(shipped) == 3 else "waiting")


def check_failing_once(bad):
    outage = failing(1)

    def check(item):
        if item == bad:
            outage()

    return check


async def each_success(task, check, items, act):
    failures = []
    for item in items:
        try:
            await task.step("check", check, item)
        except ConnectionError as error:
            failures.append(error)
        else:
            await act(item)
    if failures:
        raise failures[0]


async def each_success_after_gather(task, check, items, act):
    results = await task.map(check, list(items), return_exceptions=True)
    for item, result in zip(items, results, strict=True):
        if result is None:
            await act(item)
    for failure in filter(None, results):
        raise failure


@pytest.mark.parametrize("items", ["ab", "abc"])
@pytest.mark.parametrize("loop", [each_success, each_success_after_gather])
async def test_an_answer_never_moves_to_another_item(ff, sim, did, loop, items):
    check, asked = check_failing_once("a"), []

    @ff.handler(retries=1, version=1)
    async def pay(task: Task):
        async def release(item):
            asked.append(item)
            if (await task.wait_for_approval(question="Release this payment?")).approved:
                await task.step("release", did.append, item)

        await loop(task, check, items, release)

    run = await ff.submit(pay)
    for _ in range(4):
        await sim.advance(60)
        if await run.state() == "suspended":
            await (run.refuse if asked[-1] == "b" else run.approve)(by="ops")
    if (loop, items) == (each_success, "abc"):
        assert (did, await run.state()) == (["c", "a"], "completed")
    else:
        assert (did, await run.state()) == (list(items[2:]), "waiting")


async def test_a_running_total_that_the_retry_changes_makes_other_calls(ff, sim, did, is_format_4):
    check = check_failing_once("a")

    @ff.handler(retries=1, version=1)
    async def add_up(task: Task):
        seen = []

        async def save(item):
            seen.append(item)
            await with_count(task, did, item, len(seen))

        await each_success(task, check, "abc", save)

    run = await ff.submit(add_up)
    await sim.advance(300)
    assert (did, await run.state()) == (
        (list("bca"), "waiting") if is_format_4 else (list("bcabc"), "completed")
    )


@pytest.mark.parametrize("wrap", [str, Row])
async def test_a_map_over_the_successes_repeats_none(ff, sim, did, wrap, is_format_4):
    sent = "bc" if wrap is Row and is_format_4 else "bca"
    check = check_failing_once("a")

    def send(client, item):
        did.append(getattr(item, "name", item))

    @ff.handler(retries=1, version=1)
    async def order(task: Task):
        results = await task.map(check, list("abc"), return_exceptions=True)
        done = [wrap(item) for item, result in zip("abc", results, strict=True) if result is None]
        await task.map(functools.partial(send, object()), done)
        for failure in filter(None, results):
            raise failure

    run = await ff.submit(order)
    await sim.advance(300)
    assert ("".join(did), await run.state()) == (sent, "completed" if len(sent) == 3 else "waiting")


@pytest.mark.parametrize(
    ("act", "acts"),
    [
        (lambda task, did, done: len(done) == 2 and task.step("number", next_number, "invoice"), []),
        (
            lambda task, did, done: len(done) % 2 == 0 and task.step("flush", did.append, "".join(done[-2:])),
            ["bc"],
        ),
        (lambda task, did, done: len(done) == 1 and task.wait_for_signal("go"), []),
    ],
    ids=["once", "batch", "signal"],
)
async def test_a_call_that_the_retry_reaches_at_an_earlier_item_is_held_back(
    ff, sim, did, *, act, acts, is_format_4
):
    check = check_failing_once("a")

    @ff.handler(retries=1)
    async def order(task: Task):
        done = []

        async def count(item):
            done.append(item)
            if call := act(task, did, done):
                await call

        await each_success(task, check, "abcd", count)

    run = await ff.submit(order)
    await run.signal("go")
    await sim.advance(300)
    has_other_values = acts and not is_format_4
    assert (did, await run.state()) == (
        (["bc", "ab", "cd"], "completed") if has_other_values else (acts, "waiting")
    )


@pytest.mark.parametrize(("bad", "address"), [("a", str), ("b", str.upper)])
async def test_plain_arguments_tell_the_calls_of_one_object_apart(ff, sim, did, bad, address):
    check = check_failing_once(bad)

    @ff.handler(retries=1)
    async def order(task: Task):
        results = await task.map(check, list("ab"), return_exceptions=True)
        await task.step("audit", did.append, "checked")
        for item, result in zip("ab", results, strict=True):
            if result is None:
                await task.step("mail", did.append, address(item))
        for failure in filter(None, results):
            raise failure

    await (await ff.submit(order)).result(timeout=20)
    assert sorted(did) == sorted(["checked", address("a"), address("b")])


def append_line(path, text):
    with path.open("a") as file:
        file.write(text)


@pytest.mark.central
async def test_an_equal_step_without_a_result_may_come_at_an_earlier_item(ff, sim, tmp_path):
    check, path = check_failing_once("a"), tmp_path / "invoices"

    @ff.handler(retries=1)
    async def order(task: Task):
        done = []

        async def count(item):
            done.append(item)
            if len(done) == 2:
                await task.step("invoice", append_line, path, "order 7")

        await each_success(task, check, "abcd", count)

    await (await ff.submit(order)).result(timeout=20)
    assert path.read_text() == "order 7"
