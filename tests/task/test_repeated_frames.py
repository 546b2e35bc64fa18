"""A re-run emits no frame again before a recorded call, and leaves out no frame that was never stored."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from flowfabric import SyncTask, Task
from flowfabric.contracts import SummaryMode
from flowfabric.errors import FlowFabricError, RunCancelled, RunFailed
from flowfabric.reruns.branches import current_tries
from flowfabric.task.base import runtime_of
from tests.support.simulations import on, on_each_store

in_both_clocks = on("memory", "distant")


async def frames(run):
    await run.wait()
    return [update.content["type"] async for update in run.follow() if update.name == "frame"]


def failing(times=1):
    errors = [ConnectionError("down")] * times

    async def call():
        if errors:
            raise errors.pop()

    return call


def crashing(sim):
    crashes = [sim.crash]

    async def call():
        if crashes:
            await crashes.pop()()

    return call


async def pages(task, names="abc"):
    for name in names:
        await task.emit(name)
        await task.sleep(60)


@on_each_store
async def test_frames_between_waits_are_stored_once(ff, sim):
    @ff.handler
    async def book(task: Task):
        await pages(task)
        await task.emit("end")

    assert await frames(await ff.submit(book)) == [*"abc", "end"]


async def test_so_are_those_of_a_sync_handler(ff, sim):
    @ff.handler
    def book(task: SyncTask):
        for name in "abc":
            task.emit(name)
            task.sleep(60)

    assert await frames(await ff.submit(book)) == [*"abc"]


@in_both_clocks
async def test_frames_around_signals_are_stored_once(ff, sim):
    @ff.handler
    async def chat(task: Task):
        for name in "ab":
            await task.step("think", int)
            await task.emit(name)
            await task.wait_for_signal("go")
        await task.emit("end")

    run = await ff.submit(chat)
    for _ in "ab":
        await sim.settle()
        await run.signal("go")
    assert await frames(run) == [*"ab", "end"]


@in_both_clocks
async def test_after_a_crash_only_the_frames_behind_the_last_recorded_call_repeat(ff, sim):
    crash = crashing(sim)

    @ff.handler
    async def book(task: Task):
        await task.emit("a")
        await task.step("first", int)
        await task.emit("b")
        await task.step("second", crash)
        await task.emit("c")

    assert await frames(await ff.submit(book)) == [*"abbc"]


@in_both_clocks
@pytest.mark.parametrize("retries", [1, 0], ids=["retry", "replay"])
async def test_a_further_attempt_emits_only_its_new_frames(ff, sim, retries):
    flaky = failing()

    @ff.handler(retries=retries)
    async def book(task: Task):
        await task.emit("a")
        await task.step("first", int)
        try:
            await task.step("second", flaky)
        except ConnectionError:
            await task.emit("failed")
            await task.step("report", int)
            raise
        await pages(task, "bc")
        await task.emit("end")

    run = await ff.submit(book)
    if not retries:
        await run.wait()
        await run.replay()
    assert await frames(run) == ["a", "failed", "b", "c", "end"]


@in_both_clocks
async def test_a_frame_after_a_wait_that_timed_out_in_the_last_attempt_is_stored(ff, sim):
    @ff.handler(retries=1)
    async def book(task: Task):
        try:
            await task.wait_for_signal("go", timeout=3_600)
        except TimeoutError:
            await task.step("report", int)
            raise
        await task.emit("got it")

    run = await ff.submit(book)
    await sim.advance(3_700)
    await run.signal("go")
    assert await frames(run) == ["got it"]


@in_both_clocks
async def test_a_frame_that_depends_on_the_attempt_is_stored_once_in_each(ff, sim):
    flaky = failing()

    @ff.handler(retries=1)
    async def book(task: Task):
        await task.emit(f"attempt {task.attempt}")
        await task.sleep(60)
        await task.step("send", flaky)
        await task.sleep(60)

    first, second = await frames(await ff.submit(book))
    assert first != second


async def test_each_attempts_summary_is_complete(ff, sim):
    flaky = failing()

    @ff.handler(retries=1)
    async def book(task: Task):
        await task.emit("summary", {"pages": 3}, mode=SummaryMode())
        await task.sleep(60)
        await task.step("send", flaky)

    run = await ff.submit(book)
    assert await frames(run) == ["summary"] * 2
    assert await run.summary() == {"pages": 3}


@in_both_clocks
async def test_a_fork_and_a_corrected_input_get_frames_of_their_own(ff, sim):
    flaky = failing(2)

    @ff.handler
    async def book(task: Task, title: str):
        await pages(task, [title])
        await task.step("send", flaky)

    run = await ff.submit(book, "old")
    await run.wait()
    assert await frames(await run.fork("send")) == ["old"]
    await run.replay(input="new", keep_journal=True)
    assert await frames(run) == ["old", "new"]


@in_both_clocks
async def test_a_rollback_repeats_no_frame_and_stores_those_of_its_compensations(ff, sim):
    @ff.handler
    async def book(task: Task):
        await task.emit("a")
        await task.step("hold", int)
        await task.on_rollback("release", task.emit, "released")
        await pages(task, "b")
        await task.emit("sending")
        try:
            await task.step("send", failing())
        except ConnectionError:
            await task.emit("failed")
            raise

    run = await ff.submit(book)
    with pytest.raises(RunFailed):
        await run.result()
    assert await frames(run) == ["a", "b", "sending", "failed", "released"]


@in_both_clocks
async def test_the_frame_of_a_cancelled_runs_clean_up_is_stored(ff, sim):
    @ff.handler
    async def book(task: Task):
        await task.step("hold", int)
        try:
            await pages(task)
        except asyncio.CancelledError:
            await task.emit("stopped")
            await task.step("release", int)
            raise

    run = await ff.submit(book)
    await sim.advance(70)
    await run.cancel()
    with pytest.raises(RunCancelled):
        await run.result()
    assert await frames(run) == ["a", "b", "stopped"]


@in_both_clocks
@pytest.mark.parametrize("group", ["task", "asyncio"])
async def test_each_branch_emits_its_frames_once(ff, sim, group):
    @ff.handler
    async def book(task: Task):
        async def listen():
            await task.emit("listening")
            await task.wait_for_signal("go")
            await task.emit("heard")

        await task.emit("begin")
        await (task if group == "task" else asyncio).gather(pages(task), listen())
        await pages(task, "z")

    run = await ff.submit(book)
    await sim.advance(600)
    await run.signal("go")
    assert sorted(await frames(run)) == sorted(["begin", *"abc", "listening", "heard", "z"])


@in_both_clocks
@pytest.mark.parametrize("wait", ["sleep", "approval", "nested"])
async def test_a_frame_before_asyncio_tasks_that_begin_with_a_wait_is_stored_once(ff, sim, wait):
    @ff.handler(resident=False)
    async def book(task: Task):
        async def chapter(name):
            if wait == "nested":
                await asyncio.create_task(pages(task, name))
            else:
                await (task.sleep(60) if wait == "sleep" else task.wait_for_approval(name))

        await task.emit("begin")
        await asyncio.gather(chapter("a"), chapter("b"))

    run = await ff.submit(book)
    for name in "ab" if wait == "approval" else "":
        await sim.settle()
        await run.approve(name, by="ada")
    assert (await frames(run)).count("begin") == 1


@in_both_clocks
async def test_a_task_that_was_created_before_a_frame_does_not_hide_it(ff, sim, monkeypatch):
    admitted, crashes, recorded = None, [sim.crash], asyncio.Event()

    @asynccontextmanager
    async def crash_first(self):
        if crashes:
            await recorded.wait()
            await crashes.pop()()
        async with admitted(self):
            yield

    @ff.handler
    async def book(task: Task):
        nonlocal admitted
        if admitted is None:
            kind = type(runtime_of(task).frames)
            admitted = kind.admitted
            monkeypatch.setattr(kind, "admitted", crash_first)

        async def look_up():
            await task.step("look up", int)
            recorded.set()

        beside = asyncio.create_task(look_up())
        await task.emit("a")
        await beside

    assert (await frames(await ff.submit(book)), crashes) == (["a"], [])


@in_both_clocks
@pytest.mark.parametrize("is_answered", [False, True])
@pytest.mark.parametrize("first", ["emit", "progress", "now"])
async def test_a_clean_up_block_that_begins_with_an_unrecorded_call_runs_whole(ff, sim, is_answered, first):
    released = []

    @ff.handler(resident=False)
    async def book(task: Task):
        await task.step("hold", int)
        try:
            await task.emit("waiting")
            await task.wait_for_signal("go")
        finally:
            if first != "emit":
                await (task.progress(100) if first == "progress" else task.now())
            await task.emit("closing")
            await task.step("release", released.append, True)

    run = await ff.submit(book)
    await sim.settle()
    await ff.pause_lane("default")
    if is_answered:
        await run.signal("go")
    await run.cancel()
    await ff.resume_lane("default")
    assert (await frames(run), released) == (["waiting", "closing"], [True])


@in_both_clocks
async def test_another_branchs_recorded_call_hides_no_frame(ff, sim):
    crash = crashing(sim)

    @ff.handler
    async def book(task: Task):
        await task.step("first", int)
        beside = asyncio.create_task(task.step("beside", int))
        await asyncio.sleep(0.01)
        await beside
        await crash()
        await task.emit("a")

    assert await frames(await ff.submit(book)) == ["a"]


@in_both_clocks
async def test_a_step_that_waits_emits_its_frames_once_in_each_try(ff, sim):
    flaky = failing()

    @ff.handler
    async def book(task: Task):
        async def write():
            await pages(task, "ab")
            await flaky()
            await pages(task, "cd")

        await task.with_options(retries=1).step("write", write)

    assert await frames(await ff.submit(book)) == [*"ab", *"abcd"]


async def test_a_step_that_a_crash_has_interrupted_emits_from_its_start(ff, sim):
    crash = crashing(sim)

    @ff.handler
    async def book(task: Task):
        async def write():
            await task.emit("restart")
            await task.step("look up", int)
            await task.emit("text")
            await crash()

        await task.step("write", write)

    assert await frames(await ff.submit(book)) == ["restart", "text"] * 2


async def test_a_frame_that_is_too_large_is_refused_in_every_re_run(ff, sim):
    @ff.handler
    async def book(task: Task):
        with suppress(FlowFabricError):
            await task.emit("page", "x" * 70_000)
            return "stored"
        await task.sleep(60)
        return "refused"

    assert await (await ff.submit(book)).result() == "refused"


async def test_a_frame_makes_the_steps_around_it_interruptible(ff, sim):
    @ff.handler
    async def book(task: Task):
        async def inner():
            before = [one.is_interruptible for one in current_tries()]
            await task.emit("page")
            return before + [one.is_interruptible for one in current_tries()]

        async def outer():
            return await task.step("inner", inner)

        return await task.step("outer", outer)

    assert await (await ff.submit(book)).result() == [False, False, True, True]
