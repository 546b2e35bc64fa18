"""Code changes while work waits: compatible changes, held-back work, and the dry run."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from flowfabric import SyncTask, Task
from flowfabric.testing import crash_at_each_step
from tests.support.dry_runs import dry_run
from tests.support.simulations import also_served, steady_dump
from tests.worker import reruns
from tests.worker.reruns import begin, why


def app_of(function, version=2, **options):
    return reruns.app_of(function, version=version, **options)


def script(words, did):
    """A handler with a step for each word; ``.`` is a sleep."""

    async def order(task: Task) -> int:
        await task.emit("begun")
        for word in words.split():
            await (task.sleep(60) if word == "." else task.step(word, did.append, word))
        return task.version

    return order


def in_a_thread(words, did):
    def order(task: SyncTask) -> None:
        for word in words.split():
            task.sleep(60) if word == "." else task.step(word, did.append, word)

    return order


def behind_a_pool(words, did):
    def order(task: SyncTask) -> None:
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(lambda name: task.step(name, int), ["left", "right"]))
        in_a_thread(words, did)(task)

    return order


def in_a_group(words, did):
    async def order(task: Task) -> None:
        await task.gather(task.sleep(90), script(words, did)(task))

    return order


def in_tasks(words, did):
    async def order(task: Task) -> None:
        for part in words.split("."):
            await asyncio.gather(*(task.step(word, did.append, word) for word in part.split()))
            await task.sleep(60)

    return order


def check(sim, app, run):
    return dry_run(sim.engine, app.handlers, "default", run.execution_id)


@also_served
async def test_work_keeps_its_version_and_earlier_versions_leave_it_alone(sim, did):
    run = await begin(sim, app_of(script("a . b", did), 10))
    older = app_of(script("a . b", did), 9)
    assert "version 10" in (await check(sim, older, run)).reason
    assert await (await begin(sim, older)).result() == 9
    assert "of version 10 or later" in await why(sim, run)
    await sim.deploy(app_of(script("a . b", did), 11))
    assert await run.result() == 10


@pytest.mark.parametrize(("keep_journal", "version"), [(True, 1), (False, 2)])
async def test_the_version_goes_with_the_journal_in_a_replay(sim, did, keep_journal, version):
    run = await begin(sim, app_of(script("a", did), None))
    await sim.deploy(app_of(script("a", did), 2))
    await run.replay(keep_journal=keep_journal)
    assert await run.result() == version


@pytest.mark.exhaustive
@pytest.mark.parametrize("shape", [script, in_a_thread, behind_a_pool, in_a_group, in_tasks])
@pytest.mark.parametrize("changed", ["a x . c", "a . x"], ids=["renamed", "removed"])
async def test_a_new_step_does_not_pass_a_recorded_one(sim, did, shape, changed):
    fitting = app_of(shape("a b . c", did), 1)
    run = await begin(sim, fitting)
    await sim.deploy(app_of(shape(changed, did)))
    await sim.advance(60)
    assert (await run.state(), did) == ("waiting", ["a", "b"])
    sentence = (await why(sim, run)).replace("gather[0]/1 > ", "")
    assert "'x' would run, but 'b' was recorded and was not asked for" in sentence
    await sim.deploy(fitting)
    await run.result()
    assert did == ["a", "b", "c"]


@pytest.mark.parametrize(("old", "new"), [(script, in_a_group), (in_a_group, script)])
async def test_a_step_that_moves_into_a_group_or_out_of_it_does_not_run_again(sim, did, old, new):
    run = await begin(sim, app_of(old("a .", did), 1))
    await sim.deploy(app_of(new("a .", did)))
    await sim.advance(60)
    assert (await run.state(), did) == ("waiting", ["a"])


@pytest.mark.slow
async def test_a_recorded_step_of_a_slow_thread_holds_nothing_back(sim, did):
    def app(pause_s, steps):
        def order(task: SyncTask) -> None:
            def late():
                time.sleep(pause_s)
                task.step("late", did.append, "late")

            with ThreadPoolExecutor(1) as pool:
                pool.submit(task.step, "early", did.append, "early").result()
                ending = pool.submit(late)
                for name in steps:
                    task.step(name, did.append, name)
                ending.result()
            task.sleep(60)

        return app_of(order)

    run = await begin(sim, app(0, []))
    await sim.deploy(app(0.3, ["new"]))
    await run.result()
    assert did == ["early", "late", "new"]


async def test_steps_behind_all_that_is_recorded_may_change(sim, did):
    run = await begin(sim, app_of(script("a . b", did), 1))
    await sim.deploy(app_of(script("a x . y", did)))
    await run.result()
    assert did == ["a", "x", "y"]


async def test_without_strictness_a_renamed_step_runs_and_one_warning_names_both(sim, did, caplog):
    run = await begin(sim, app_of(script("a .", did), None))
    await sim.deploy(app_of(script("x y .", did), None, strict=False))
    await run.result()
    [warning] = caplog.messages
    assert "'x' would run, but 'a' was recorded" in warning


@pytest.mark.parametrize("error", [OSError, type("Nameless", (Exception,), {})])
async def test_steps_that_handled_an_attempts_failure_do_not_hold_the_retry_back(sim, did, error):
    def charge(attempt):
        if not attempt:
            raise error

    async def order(task: Task) -> None:
        try:
            await task.step("charge", charge, task.attempt)
        except error:
            await task.step("alert", did.append, "alert")
            raise
        await task.step("ship", did.append, "ship")

    await (await begin(sim, app_of(order, retries=1))).result(timeout=60)
    assert did == ["alert", "ship"]


async def test_a_step_in_the_background_that_was_overtaken_goes_on_after_a_crash(sim, did):
    async def order(task: Task) -> None:
        slow = asyncio.create_task(task.step("slow", asyncio.sleep, 0 if task.attempt else 60))
        await asyncio.sleep(0.02)
        await task.step("quick", did.append, "quick")
        if not task.attempt:
            await sim.crash()
        await slow

    await (await begin(sim, app_of(order))).result(timeout=60)
    assert did == ["quick"]


async def test_a_version_that_cannot_read_the_input_has_not_begun_the_work(ff, sim, did):
    async def order(number: int) -> None:
        did.append(number)

    run = await ff.submit("order", "seven")  # before there is a declaration that would refuse it
    await sim.deploy(app_of(order, 3))
    assert "input does not fit" in (await check(sim, app_of(order, 3), run)).reason
    await sim.deploy(app_of(script("a", did), 2))
    assert await run.result(timeout=60) == 2


@pytest.mark.parametrize("shape", [script, in_a_thread, in_a_group, in_tasks])
async def test_a_dry_run_finds_a_mismatch_and_neither_runs_a_step_nor_writes(sim, did, shape):
    run = await begin(sim, app_of(shape("a b . c", did), 1))
    before = await steady_dump(sim.engine)
    assert await check(sim, app_of(shape("a b . y", did)), run) is None
    assert await check(sim, app_of(shape("a b x . c", did)), run) is None
    assert (await check(sim, app_of(shape("a x . c", did)), run)).held_back
    assert (await check(sim, app_of(shape("a . c", did)), run)).held_back
    assert (did, await steady_dump(sim.engine)) == (["a", "b"], before)


async def test_a_dry_run_calls_no_handler_that_has_recorded_nothing(ff, sim, did):
    run = await ff.submit("order")
    assert await check(sim, app_of(lambda task: did.append("called")), run) is None
    assert not did


async def test_a_sleep_that_was_cut_short_holds_nothing_back(sim, did):
    async def order(task: Task) -> None:
        reminder = asyncio.create_task(task.sleep(3_600, "reminder"))
        await task.sleep(10)
        await task.step("a", did.append, "a")
        await task.sleep(10)
        reminder.cancel()
        await task.step("b", did.append, "b")

    await (await begin(sim, app_of(order))).result(timeout=30)
    assert did == ["a", "b"]


def racing(winner):
    async def order(task: Task) -> None:
        await task.race(winner(task), task.wait_for_signal("never"))
        await task.sleep(60)
        await task.wait_for_signal("end")

    return order


@pytest.mark.parametrize("added", ["step", "wait", "concurrent step"])
async def test_a_call_that_is_added_to_the_winner_of_a_race_is_held_back(sim, added):
    did = []

    async def before(task):
        await task.step("first", str)

    async def after(task):
        await before(task)
        call = task.sleep(1) if added == "wait" else task.step("added", did.append, "added")
        await (asyncio.gather(call) if added == "concurrent step" else call)

    run = await begin(sim, app_of(racing(before)))
    await sim.deploy(app_of(racing(after)))
    await sim.advance(61)
    assert "has already won its race" in await why(sim, run)
    assert did == []


@pytest.mark.slow
@pytest.mark.parametrize("wait", ["sleep", "signal"])
@pytest.mark.parametrize("winner_waits", [False, True])
async def test_a_task_that_the_winner_of_a_race_has_left_running_continues(sim, wait, winner_waits):
    did, tasks = [], []

    async def follow_up(task):
        await (task.sleep(120) if wait == "sleep" else task.wait_for_signal("go"))
        await task.step("late", did.append, "late")

    async def winner(task):
        tasks.append(asyncio.create_task(follow_up(task)))
        await (task.sleep(1) if winner_waits else task.step("first", str))

    run = await begin(sim, app_of(racing(winner)))
    await sim.advance(90)
    await run.signal("go")
    await sim.advance(90)
    assert (did, await sim.waits(run)) == (["late"], ["end"])


@pytest.mark.slow
async def test_steps_of_a_pool_inside_a_step_are_not_taken_for_skipped_after_a_crash(ff):
    @ff.handler
    def sync_files(task: SyncTask) -> list[int]:
        def import_all() -> list[int]:
            with ThreadPoolExecutor(1) as pool:
                return list(pool.map(lambda number: task.step(f"fetch {number}", abs, number), range(2)))

        numbers = task.step("import", import_all)
        task.step("report", int)
        return numbers

    async for crash in crash_at_each_step(ff, sync_files):
        assert crash.result == [0, 1], crash.place
