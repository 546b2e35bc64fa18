"""A step's ``deadline``, ``retry_on``, ``give_up_on`` and unlimited retries."""

import asyncio
import math
import threading
import time

import pytest

from flowfabric import FlowFabric, Retry, SyncTask, Task, errors
from flowfabric.contracts import PauseExecutionArgs, ReadJournalArgs, UnpauseExecutionArgs
from flowfabric.task.calls.tries import TRIES_KEPT
from tests.support.caches import cache_options
from tests.support.codecs import CLASSIFIED, EncryptClassified
from tests.support.simulations import START, on, on_each_store


@pytest.fixture
def unreachable(did):
    def unreachable():
        did.append(len(did) + 1)
        raise ConnectionError(len(did))

    return unreachable


def minutes(sim):
    return round((sim.now - START).total_seconds() / 60)


async def journal_of(sim, run):
    return (await sim.engine.execute(ReadJournalArgs(execution_id=run.execution_id, with_order=True))).entries


@pytest.mark.central
@pytest.mark.parametrize("level", ["step", "handler"])
@pytest.mark.parametrize(
    ("error", "options", "calls"),
    [
        (ConnectionError(), {"retry_on": [ConnectionError], "give_up_on": [OSError]}, 1),
        (ConnectionError(), {"retry_on": [OSError]}, 4),
        (ConnectionError(), {"retry_on": ["OSError"], "retries": 1}, 2),
        (ValueError(), {"retry_on": [OSError]}, 1),
        (TimeoutError(), {"retry_on": ["timeout"]}, 1),
        (Retry(category="busy"), {"retry_on": ["busy"]}, 4),
        (Retry(), {"retry_on": ["busy"]}, 4),
        (Retry(category="busy"), {"retries": 2, "give_up_on": ["busy"]}, 1),
        (ValueError(), {"retries": 2, "give_up_on": [OSError]}, 3),
        (ValueError(), {"give_up_on": [OSError]}, 1),
        (ExceptionGroup("", [OSError(), KeyError()]), {"retry_on": [OSError]}, 4),
        (ExceptionGroup("", [OSError(), KeyError()]), {"retries": 2, "give_up_on": ["LookupError"]}, 1),
    ],
)
async def test_a_step_and_a_handler_retry_the_same_errors(ff, sim, did, *, level, error, options, calls):
    def call():
        did.append(1)
        raise error

    @ff.handler(**options if level == "handler" else {})
    async def job(task: Task):
        await task.with_options(**options if level == "step" else {}).step("call", call)

    await (await ff.submit(job)).wait()
    assert len(did) == calls


@on_each_store
@pytest.mark.parametrize("kind", ["in_loop", "in_thread"])
async def test_the_deadline_covers_all_tries_and_survives_a_crash(ff, sim, did, unreachable, kind):
    options = {"retries": math.inf, "backoff": 1_500, "deadline": 3_600}

    @ff.handler
    async def in_loop(task: Task):
        try:
            await task.with_options(**options).step("call", unreachable)
        except TimeoutError as error:
            await task.sleep(1)
            return repr(error.__cause__)

    @ff.handler
    def in_thread(task: SyncTask):
        try:
            task.with_options(**options).step("call", unreachable)
        except TimeoutError as error:
            return repr(error.__cause__)

    run = await ff.submit(kind)
    await sim.advance(2_000)
    await sim.crash()
    assert (await run.result(), did, minutes(sim)) == ("ConnectionError(3)", [1, 2, 3], 60)


@pytest.mark.subprocess
@pytest.mark.parametrize("place", ["event loop", "thread", "process"])
async def test_the_deadline_stops_a_running_try(ff, sim, place):
    may_end, process = threading.Event(), place == "process"
    function = {"event loop": asyncio.sleep, "thread": may_end.wait, "process": time.sleep}[place]

    @ff.handler
    async def job(task: Task):
        await task.with_options(retries=math.inf, deadline=0.1, process=process).step("hang", function, 60)

    view = await (await ff.submit(job)).wait(30)
    may_end.set()
    assert "deadline of 0.1 s" in view.failure_reason


async def test_the_deadline_counts_from_a_first_try_that_has_crashed(ff, sim, did):
    async def call():
        did.append(1)
        await ff.pause_lane("default")
        await sim.crash()

    @ff.handler
    async def job(task: Task):
        await task.with_options(deadline=60).step("call", call)

    run = await ff.submit(job)
    await sim.advance(600)
    await ff.resume_lane("default")
    view = await run.wait()
    assert ("deadline of 60 s" in view.failure_reason, view.failure_step, did) == (True, "call", [1])


@pytest.mark.slow
async def test_each_attempt_has_the_whole_deadline(ff, sim, did, unreachable):
    @ff.handler(retries=1)
    async def job(task: Task):
        await task.with_options(retries=9, backoff=400, deadline=600).step("call", unreachable)

    assert "ConnectionError: 4" in (await (await ff.submit(job)).wait()).failure_reason
    assert minutes(sim) == 20


@pytest.mark.parametrize(
    "options", [{}, {"timeout": 400, "retries": 5}, {"timeout": 400, "retries": 5, "backoff": 900}]
)
async def test_the_deadline_cancels_the_child_that_a_try_waits_for(ff, sim, options):
    @ff.handler
    async def child(task: Task):
        await task.wait_for_signal("never")

    @ff.handler
    async def job(task: Task):
        async def delegate():
            await task.call(child)

        try:
            await task.with_options(deadline=600, **options).step("delegate", delegate)
        except TimeoutError as error:
            return str(error)

    assert "deadline" in await (await ff.submit(job)).result()
    await sim.settle()
    assert (minutes(sim), await ff.runs(state="open").count()) == (10, 0)


@pytest.mark.parametrize(("option", "calls"), [("retry_on", 2), ("give_up_on", 1)])
async def test_a_steps_own_timeout_has_a_category(ff, sim, did, option, calls):
    async def hang():
        did.append(1)
        await asyncio.sleep(60)

    @ff.handler
    async def job(task: Task):
        await task.with_options(retries=1, timeout=0.01, **{option: ["timeout"]}).step("hang", hang)

    await (await ff.submit(job)).wait()
    assert len(did) == calls


@pytest.mark.central
@pytest.mark.parametrize("given", [["timeout"], "busy", OSError, [3]])
def test_a_handler_refuses_an_invalid_list(ff, given):
    with pytest.raises(errors.InvalidInput, match="give_up_on"):
        ff.handler(give_up_on=given)


@pytest.mark.slow
@on_each_store
@pytest.mark.parametrize(("cache", "is_nested"), [("off", False), ("on", False), ("off", True)])
async def test_unlimited_tries_do_not_lengthen_the_journal(
    ff, simulating, did, unreachable, *, cache, is_nested
):
    def call():
        return unreachable() if len(did) < 3 * TRIES_KEPT else "reached"

    @ff.handler
    async def job(task: Task):
        arguments = (task.step, "inner", call) if is_nested else (call,)
        return await task.with_options(retries=math.inf).step("call", *arguments)

    with cache_options(cache, "") as options:
        async with simulating(ff, **options) as sim:
            run = await ff.submit(job)
            assert await run.result() == "reached"
            entries = await journal_of(sim, run)
    assert len(entries) <= TRIES_KEPT + 2
    assert max(one.failed_try.number for one in entries if one.failed_try) == 3 * TRIES_KEPT


@pytest.mark.slow
async def test_omitted_tries_count_against_the_retries(ff, sim, did, unreachable):
    @ff.handler(retries=1)
    async def job(task: Task):
        await task.with_options(retries=29, deadline=86_400).step("call", unreachable)

    await (await ff.submit(job)).wait()
    assert len(did) == 60


@on("memory", "http")
async def test_the_last_error_passes_the_codecs(simulating):
    ff = FlowFabric("memory://", codec=EncryptClassified())

    def call():
        error = OSError()
        error.body = CLASSIFIED
        raise error

    @ff.handler
    async def job(task: Task):
        try:
            await task.with_options(retries=1, backoff=90, deadline=60).step("call", call)
        except TimeoutError as error:
            return error.__cause__.body

    async with simulating(ff) as sim:
        assert await (await ff.submit(job)).result() == CLASSIFIED
        store = sim.engine.store
        assert CLASSIFIED not in repr(await store.load(await store.list_keys("journal/")))


@pytest.mark.central
@pytest.mark.parametrize("is_paid", [True, False])
async def test_a_late_worker_uses_the_signal_that_came_before_the_deadline(ff, sim, is_paid):
    @ff.handler
    async def order(task: Task):
        async def collect():
            return (await task.wait_for_signal("paid")).payload

        try:
            return await task.with_options(deadline=60, retries=3).step("collect", collect)
        except TimeoutError as error:
            return str(error)

    run = await ff.submit(order)
    await sim.advance(10)
    await ff.engine.execute(PauseExecutionArgs(execution_id=run.execution_id))
    await run.signal("paid" if is_paid else "other", "in time")
    await sim.advance(600)
    await ff.engine.execute(UnpauseExecutionArgs(execution_id=run.execution_id))
    assert ("in time" if is_paid else "deadline of 60 s") in await run.result()
