"""``on_end`` registers a compensation that also runs after success."""

import asyncio
import itertools
import time

import pytest

from flowfabric import Depends, Ending, Fatal, FlowFabric, SyncTask, Task, errors
from flowfabric.contracts import CompleteExecutionArgs
from flowfabric.testing import Stuck
from tests.support.clocks import LIMIT_S, skip_time
from tests.support.simulations import also_served, on


def refuse():
    raise Fatal("refused")


async def started(ff, sim, *submission, **options):
    run = await ff.submit(*submission, **options)
    await sim.settle()
    return run


@pytest.fixture(params=["async", "sync"])
def export(request, ff, did):
    async def export(task: Task):
        await task.on_end("record", lambda: did.append(task.ending))
        await task.on_rollback("undo", lambda: did.append(task.ending.state))
        await task.on_end("release", did.append, "release")
        assert task.ending is None
        if (await task.wait_for_signal("go")).payload == "fail":
            await task.step("work", refuse)
        return 7

    def export_in_thread(task: SyncTask):
        task.on_end("record", lambda: task.step("save", did.append, task.ending))
        task.on_rollback("undo", lambda: did.append(task.ending.state))
        task.on_end("release", did.append, "release")
        assert task.ending is None
        if task.wait_for_signal("go").payload == "fail":
            task.step("work", refuse)
        return 7

    return ff.handler(export if request.param == "async" else export_in_thread)


@also_served
async def test_success_runs_only_the_on_end_functions(ff, export, sim, did):
    run = await started(ff, sim, export)
    await run.signal("go")
    assert await run.result() == 7
    assert did == ["release", Ending(state="completed")]
    assert (await run.wait()).rollback is None
    with pytest.raises(errors.ReplayNotAllowed, match="on_end"):
        await run.replay(keep_journal=True)
    with pytest.raises(errors.ReplayNotAllowed, match="on_end"):
        await run.fork("go")


@on("memory", "http")
@pytest.mark.parametrize(
    "ending",
    [
        Ending(state="cancelled", reason="unwanted"),
        Ending(state="failed", reason="flowfabric.Fatal: refused", category="fatal", step="work"),
        Ending(state="expired", reason="execution_deadline", category="timeout"),
    ],
)
async def test_any_other_end_runs_one_stack(ff, export, sim, did, ending):
    run = await started(ff, sim, export, deadline=60)
    if ending.state != "expired":
        await (run.cancel("unwanted") if ending.state == "cancelled" else run.signal("go", "fail"))
    assert (await run.wait()).public_state == ending.state
    assert did == ["release", ending.state, ending]


async def test_nothing_runs_between_attempts_and_success_needs_no_rerun(ff, sim, did):
    @ff.handler(retries=1)
    async def job(task: Task):
        did.append("run")
        await task.on_end("release", did.append, "release")
        await task.step("work", lambda: 1 / task.attempt)

    await (await ff.submit(job)).result()
    assert did == ["run", "run", "release"]


@also_served
@pytest.mark.parametrize("disturbance", ["cancel", "crash", "deadline"])
async def test_the_outcome_is_fixed_once_a_function_has_started(ff, sim, did, disturbance):
    results = itertools.count()

    @ff.handler(deadline=60)
    async def job(task: Task):
        async def release():
            did.append((task.ending.state, task.step_key))
            if len(did) == 1 and disturbance != "deadline":
                await (sim.crash() if disturbance == "crash" else run.cancel("late"))
            await task.sleep(600)

        await task.on_rollback("undo", did.append, "undo")
        await task.on_end("release", release)
        return next(results)

    run = await ff.submit(job, delay=1)
    assert await run.result() == 0
    [(state, _)] = set(did)
    assert state == "completed"


@pytest.mark.realtime
async def test_the_attempts_timeout_does_not_stop_a_function(ff, did):
    async def release():
        skip_time()
        await asyncio.sleep(0.3)

    @ff.handler(timeout=LIMIT_S)
    async def job(task: Task):
        did.append("run")
        await task.on_end("release", release)

    async with ff, ff.worker():
        await (await ff.submit(job)).result(60)
    assert did == ["run"]


@also_served
async def test_a_replay_finishes_a_failed_function_and_no_change_of_state_is_lost(ff, sim, did):
    broken = {1}

    @ff.handler(lock="counter")
    async def count(task: Task):
        await task.on_end("first", did.append, "first")
        await task.on_end("second", lambda: refuse() if number in broken else did.append(number))
        number = (await task.state(int) or 0) + 1
        await task.set_state(number)
        return number

    run = await ff.submit(count)
    view = await run.wait()
    assert (view.failure_category, view.rollback.done, view.rollback.total) == ("rollback_failed", 1, 2)
    assert await (await ff.submit(count)).result() == 2
    broken.clear()
    await run.replay(keep_journal=True)
    assert await run.result() == 1
    assert did == ["first", 2, "first", 1]
    assert await (await ff.submit(count)).result() == 3


async def test_a_cancellation_without_rollback_skips_the_rest_and_keeps_the_result(ff, sim, did):
    @ff.handler
    async def job(task: Task):
        await task.on_end("skipped", did.append, "skipped")
        await task.on_end("stuck", task.wait_for_signal, "never")
        return 7

    run = await started(ff, sim, job)
    await run.cancel("stuck", rollback=False)
    assert (await run.result(), did) == (7, [])


@pytest.mark.parametrize("original_ends", ["completed", "cancelled"])
async def test_the_last_sharer_runs_a_shared_function(ff, sim, did, original_ends):
    @ff.handler
    async def job(task: Task):
        await task.on_end("release", lambda: did.append(task.execution_id))
        await task.step("work", int)
        await task.wait_for_signal("go")

    run = await started(ff, sim, job)
    fork = await run.fork("work")
    await (run.signal("go") if original_ends == "completed" else run.cancel("forked"))
    assert ((await run.wait()).public_state, did) == (original_ends, [])
    await fork.signal("go")
    await fork.result()
    assert did == [fork.execution_id]


@pytest.mark.parametrize("function", [int, refuse])
async def test_success_neither_awaits_nor_cancels_children(ff, sim, did, function):
    @ff.handler
    async def child(task: Task):
        await task.on_end("record", lambda: did.append(task.ending.state))
        await task.sleep(600)

    @ff.handler
    async def parent(task: Task):
        await task.on_end("release", function)
        await task.submit(child)
        await task.sleep(1)

    await (await ff.submit(parent)).wait()
    assert did == []
    await sim.advance(700)
    assert did == ["completed"]


async def test_an_ancestors_cancellation_reaches_past_a_child_that_is_ending(ff, sim, did):
    @ff.handler
    async def leaf(task: Task, name: str):
        await task.on_end("record", lambda: did.append((name, task.ending.state)))
        await task.sleep(600)

    @ff.handler
    async def child(task: Task):
        await task.submit(leaf, "work")
        await task.on_end("release", task.call, leaf, "clean-up")

    @ff.handler
    async def parent(task: Task):
        await task.call(child)

    run = await started(ff, sim, parent)
    await run.cancel("unwanted")
    await run.wait()
    assert did == [("work", "cancelled"), ("clean-up", "completed")]


async def test_a_losers_function_runs_after_reruns(ff, sim, did):
    @ff.handler
    async def job(task: Task):
        async def bid(seconds):
            await task.on_end("release", did.append, seconds)
            await task.sleep(seconds)

        await task.race(bid(1), bid(600))
        await task.sleep(1)
        await task.on_end("pause", task.sleep, 1)

    await (await ff.submit(job)).result()
    assert sorted(did) == [1, 600]


@pytest.mark.realtime
async def test_a_rerun_gives_a_function_the_handlers_last_values(ff, sim, did, monkeypatch):
    monkeypatch.setattr("flowfabric.task.calls.rollback.GRACE_S", 0.01)

    @ff.handler
    def job(task: SyncTask):
        rows = 0
        task.on_end("record", lambda: did.append(rows))
        task.on_end("pause", task.sleep, 1)
        time.sleep(0.1)
        rows = task.step("export", int, "5")

    await (await ff.submit(job)).result()
    assert did == [5]


async def test_a_task_that_outlives_the_handler_starts_no_step(ff, sim, did):
    strays = []

    @ff.handler
    async def job(task: Task):
        ending = asyncio.Event()

        async def stray():
            await ending.wait()
            await task.step("late", did.append, "late")

        strays.append(asyncio.create_task(stray()))
        await task.on_end("join", asyncio.wait, strays)
        await task.on_end("wake", ending.set)

    await (await ff.submit(job)).result()
    assert did == []


async def test_dependencies_are_open_and_their_failure_is_not_hidden(ff, sim, did):
    async def session():
        yield did
        did.append("closed")
        raise OSError("no commit")

    @ff.handler
    async def job(task: Task, rows=Depends(session)):
        await task.on_end("release", rows.append, "release")

    assert "no commit" in (await (await ff.submit(job)).wait()).failure_reason
    assert did == ["release", "closed"]


async def test_an_operators_completion_runs_the_functions(ff, sim, did):
    @ff.handler
    async def job(task: Task):
        await task.on_end("release", did.append, "release")
        forced = CompleteExecutionArgs(execution_id=task.execution_id, attempt_index=0, result_payload=b"3")
        await task.step("force", lambda: ff.engine.execute(forced))

    assert await (await ff.submit(job)).result() == 3
    assert did == ["release"]


async def test_a_strict_simulation_still_finds_a_varying_result(simulating):
    ff, results = FlowFabric("memory://"), itertools.count()

    @ff.handler
    async def job(task: Task):
        await task.on_end("release", int)
        return next(results)

    async with simulating(ff, strict=True):
        with pytest.raises(Stuck, match="another result"):
            await (await ff.submit(job)).result()


@pytest.mark.parametrize("block", ["finally", "except", "note", "on_end"])
async def test_a_retry_that_works_after_its_clean_up_gets_a_warning(ff, sim, did, caplog, block):
    def upload():
        did.append("upload")
        if did.count("upload") < 3:
            raise ConnectionError

    @ff.handler(retries=2)
    async def job(task: Task):
        if block == "on_end":
            await task.on_end("unlock", did.append, "unlock")
        try:
            await task.step("upload", upload)
        except ConnectionError:
            if block == "except":
                await task.step("alert", int)
            raise
        finally:
            if block == "finally":
                await task.step("unlock", did.append, "unlock")
            if block == "note":
                await task.note(tried=True)

    await (await ff.submit(job)).result()
    assert caplog.text.count("task.on_end") == (block == "finally") == (did[1] == "unlock")
