"""The re-run that collects compensations sees the error that has ended the last attempt."""

import asyncio
import threading

import pytest

from flowfabric import Fatal, SyncTask, Task, step
from tests.support.simulations import also_served


def write(*_):
    raise PermissionError("the bucket is closed")


async def in_task_group(task):
    async with asyncio.TaskGroup() as group:
        group.create_task(task.sleep(3_600))
        group.create_task(task.step("write", write))


async def in_step(task):
    async def outer():
        await task.step("write", write)

    await task.step("outer", outer)


async def after_gather(task):
    raise (await task.gather(task.step("write", write), return_exceptions=True))[0]


async def submitted(task):
    await (await task.submit("child", 1)).result()


async def timed_out(task):
    async with asyncio.timeout(0.01):
        await task.step("write", asyncio.sleep, 60)


FAILING = {
    "step": lambda task: task.step("write", write),
    "retried step": lambda task: task.with_options(retries=2).step("write", write),
    "step timeout": lambda task: task.with_options(timeout=0.01).step("write", asyncio.sleep, 60),
    "inner step": in_step,
    "map": lambda task: task.map(write, [1, 2]),
    "gather": lambda task: task.gather(task.step("read", int), task.step("write", write)),
    "asyncio.gather": lambda task: asyncio.gather(task.step("read", int), task.step("write", write)),
    "after gather": after_gather,
    "race": lambda task: task.race(task.step("write", write), task.step("copy", write)),
    "task group": in_task_group,
    "child": lambda task: task.call("child", 1),
    "children": lambda task: task.map("child", [1, 2]),
    "submitted child": submitted,
    "signal": lambda task: task.wait_for_signal("go", timeout=5),
    "notification": lambda task: task.wait_for_approval(of=["ops"], notify=write),
    "usage": lambda task: task.report_usage(tokens=99),
    "asyncio.timeout": timed_out,
}


def exporting(ff, did, work, describe=lambda error: type(error).__name__, **options):
    """Declare a handler, and return the errors that its runs see. Its compensation adds its own to `did`."""
    seen = []

    @ff.handler
    async def child(number: int):
        raise Fatal("no")

    @ff.handler(version=1, limits={"tokens": 1}, **options)
    async def export(task: Task):
        outcome = {"error": "cancelled"}
        await task.on_rollback("record", lambda: did.append(outcome["error"]))
        try:
            await work(task)
        except Exception as error:
            outcome["error"] = describe(error)
            seen.append(outcome["error"])
            raise

    return seen


@pytest.mark.parametrize("retries", [0, 2])
@pytest.mark.parametrize("work", FAILING)
async def test_a_compensation_sees_what_an_except_block_has_set(ff, sim, did, work, retries):
    seen = exporting(ff, did, FAILING[work], retries=retries)
    await (await ff.submit("export")).wait()
    assert did == seen[:1] != []


@also_served
async def test_it_is_the_error_of_the_last_attempt(ff, simulating, did):
    def send(attempt):
        raise ConnectionError(f"request {attempt}")

    exporting(ff, did, lambda task: task.step("send", lambda: send(task.attempt)), str, retries=2)
    async with simulating(ff):
        await (await ff.submit("export")).wait()
    assert did == ["request 2"]


async def test_a_sync_handler_sees_it_too(ff, sim, did):
    @ff.handler
    def export(task: SyncTask):
        errors = []
        task.on_rollback("record", did.extend, errors)
        try:
            task.step("write", write)
        except PermissionError as error:
            errors.append(str(error))
            raise

    await (await ff.submit(export)).wait()
    assert did == ["the bucket is closed"]


async def test_a_run_that_is_cancelled_before_its_retry_sees_the_cancellation(ff, sim, did):
    exporting(ff, did, FAILING["step"], retries=1, backoff=60)
    run = await ff.submit("export")
    await sim.settle()
    await run.cancel()
    await run.wait()
    assert did == ["cancelled"]


def booking_beside(ff, did, work):
    """Declare a handler that books once the branch with this work has ended, and then gets its outcome."""

    @ff.handler
    async def child(number: int):
        raise Fatal("no")

    @ff.handler(retries=1, backoff=600)
    async def trip(task: Task):
        async def branch():
            await work(task)

        beside = asyncio.create_task(branch())
        await task.step("flight", str)
        await asyncio.wait([beside])
        await task.step("hotel", str)
        await task.on_rollback("release", did.append, "released")
        await beside
        await task.on_rollback("refund", did.append, "refunded")
        await task.wait_for_signal("end")


@pytest.mark.parametrize(
    "work", ["map", *sorted(FAILING.keys() - {"map", "usage"})]
)  # A limit gets no retry.
async def test_a_cancellation_before_the_retry_undoes_what_followed_a_branchs_failure(ff, sim, did, work):
    booking_beside(ff, did, FAILING[work])
    run = await ff.submit("trip")
    await sim.advance(60)
    await run.cancel()
    assert (await run.wait()).public_state == "cancelled"
    assert did == ["released"]


@pytest.mark.parametrize("is_finished", [True, False])
async def test_a_branchs_map_that_the_retry_has_continued_is_undone(ff, sim, did, is_finished):
    def work(task):
        async def seat(number):
            if number and not task.attempt:
                write()
            if number == 2 and not is_finished:
                await task.wait_for_signal("seat")
            return number

        return task.map(step(seat, undo=lambda number, _: did.append(number)), [0, 1, 2], concurrency=1)

    booking_beside(ff, did, work)
    run = await ff.submit("trip")
    await sim.advance(3_600)
    await run.cancel()
    assert (await run.wait()).public_state == "cancelled"
    assert set(did) == {"released", 0, 1, *([2, "refunded"] if is_finished else [])}


async def test_a_call_that_has_succeeded_since_does_not_fail_again(ff, sim, did):
    async def work(task):
        await task.map(lambda _: task.attempt or write(), [1])
        raise LookupError

    exporting(ff, did, work, retries=1)
    await (await ff.submit("export")).wait()
    assert did == ["LookupError"]


async def test_an_error_that_was_not_stored_in_full_holds_no_compensation_back(ff, sim, did):
    def lock():
        error = OSError()
        error.lock = threading.Lock()
        raise error

    exporting(ff, did, lambda task: task.step("lock", lock), lambda error: error.lock.locked())
    await (await ff.submit("export")).wait()
    assert did == ["cancelled"]


async def test_a_replayed_rollback_sees_the_error_again(ff, sim, did):
    def record(errors):
        did.append(len(errors))
        if len(did) == 1:
            raise Fatal("the ledger is closed")

    @ff.handler(retries=1)
    async def export(task: Task):
        errors = []
        await task.on_rollback("record", record, errors)
        try:
            await task.step("write", write)
        except PermissionError as error:
            errors.append(error)
            raise

    run = await ff.submit(export)
    await run.wait()
    await run.replay(keep_journal=True)
    await run.wait()
    assert did == [1, 1]
