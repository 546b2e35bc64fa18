"""What a handler did because a call failed never answers another call of the retry."""

import asyncio
import itertools
from datetime import timedelta

import pytest

from flowfabric import FlowFabric, SignalTimeout, SyncTask, Task, errors
from flowfabric.codec import Encrypt
from flowfabric.contracts.journal import ReadJournalArgs
from flowfabric.core.roles import Role
from flowfabric.testing import simulate

DAY = timedelta(days=1)


def failing(times):
    outages = itertools.repeat(True, times)

    def charge(*_):
        if next(outages, False):
            raise ConnectionError

    return charge


async def in_except(task, charge, react):
    try:
        await task.step("charge", charge)
    except ConnectionError:
        await react()
        raise


async def after_except(task, charge, react):
    try:
        return await task.step("charge", charge)
    except ConnectionError as error:
        failure = error
    await react()
    raise failure


async def after_gather(task, charge, react):
    outcome, _ = await task.gather(task.step("charge", charge), task.step("log", int), return_exceptions=True)
    if outcome is not None:
        await react()
        raise outcome


async def after_asyncio_gather(task, charge, react):
    async def pay():
        await task.step("charge", charge)

    if failures := [one for one in await asyncio.gather(pay(), pay(), return_exceptions=True) if one]:
        await react()
        raise ExceptionGroup("unpaid", failures)


SHAPES = pytest.mark.parametrize("shape", [in_except, after_except, after_gather, after_asyncio_gather])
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
        task.step("tell", did.append, "failed" if outcome else "done")
        if outcome:
            raise outcome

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
    [mark] = [entry for entry in stored.entries if entry.role == Role.FAILED_CLEANUP]
    assert b"alert" not in mark.value
