"""Workers that die in a simulation."""

import asyncio
import gc
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from flowfabric import Depends, Fatal, RunFailed, SyncTask, Task, sync
from flowfabric.reruns.sync.crashed_threads import freeze_thread
from flowfabric.testing import crash_at_each_step, simulate
from tests.support.polling import until
from tests.support.simulations import START


def test_nothing_of_a_dead_worker_cleans_up_even_when_the_event_loop_ends(ff):
    log = []

    async def resource():
        try:
            yield
        finally:
            log.append("closed")

    async def hang():
        try:
            log.append("hangs")
            await asyncio.Event().wait()
        finally:
            log.append("finally")

    @ff.handler
    async def work(task: Task, own=Depends(resource), shared=Depends(resource, scope="worker")):
        if task.attempt == 0:
            await asyncio.gather(hang(), task.step("hang", hang))

    async def main():
        async with simulate(ff, now=START) as sim:
            run = await ff.submit(work)
            await until(lambda: len(log) == 2)
            await sim.crash()
            await run.result()
            assert sim.now == START

    asyncio.run(main())
    gc.collect(1)
    assert log == ["hangs", "hangs", "closed", "closed"]  # those of the second worker


async def test_a_thread_of_a_dead_worker_begins_no_further_step(ff, sim):
    log, go_on = [], threading.Event()

    @ff.handler
    def work(task: SyncTask):
        log.append("begin")
        go_on.wait()
        task.step("charge", log.append, task.attempt)

    run = await ff.submit(work)
    await until(lambda: log)
    await sim.crash()
    go_on.set()
    await run.result()
    assert log == ["begin", "begin", 1]


async def test_work_that_kills_every_worker_fails_in_the_end(ff, sim):
    run = await ff.submit(ff.handler(sim.crash))
    assert (await run.wait()).public_state == "failed"


@pytest.mark.slow
async def test_a_worker_dies_in_each_step_and_behind_each_record(ff):
    did, seen = [], {}

    @ff.handler
    async def child(task: Task):
        await task.step("pack", did.append, "c")

    @ff.handler
    async def order(task: Task):
        for letter in "ab":
            await task.step("charge", did.append, letter)
        await task.sleep(60, "rest")
        await task.call(child)
        return (await task.wait_for_signal("here")).payload

    async for crash in crash_at_each_step(ff, order, answers={"here": 1}):
        assert crash.result == 1
        seen[crash.place] = "".join(did)
        did.clear()
    assert {place: one for place, one in seen.items() if one != "abc"} == {
        "in 'charge', before its record": "aabc",
        "in 'charge', before its record (#2)": "abbc",
        "in 'pack', before its record": "abcc",
    }
    assert next(iter(seen)) == "undisturbed"
    assert {f"behind the record of {name!r}" for name in ("charge", "rest", "child child", "pack")} < set(
        seen
    )


@pytest.mark.slow
def test_a_blocking_app_is_crashed_in_a_plain_loop_and_an_error_is_a_result():
    ff = sync.FlowFabric("memory://")

    @ff.handler
    def order(task: SyncTask):
        task.step("charge", lambda: None)
        raise Fatal("sold out")

    assert [type(crash.result) for crash in crash_at_each_step(ff, order)] == [RunFailed] * 3


def test_a_sync_handler_can_crash_its_worker_again_and_again():
    ff, tries = sync.FlowFabric(), []

    def convert():
        tries.append(1)
        if len(tries) <= 3:
            sim.crash()
        return "converted"

    @ff.handler
    def upload(task: SyncTask):
        return task.step("convert", convert)

    with simulate(ff) as sim:
        assert (ff.submit(upload).result(20), len(tries)) == ("converted", 4)


def test_a_crash_freezes_no_pool_thread_that_has_only_just_started(monkeypatch):
    """Python waits at exit for the threads of a pool, which lists each only after it has started."""
    start, returned = threading.Thread.start, threading.Event()

    def start_slowly(thread):
        thread.daemon = True  # as in a pool that a handler's thread has created
        start(thread)
        assert returned.wait(10)

    with monkeypatch.context() as patch, ThreadPoolExecutor() as pool:
        patch.setattr(threading.Thread, "start", start_slowly)
        pool.submit(lambda: (freeze_thread(), returned.set()))


async def test_the_crash_point_after_a_last_caught_error_is_reached(ff):
    @ff.handler
    async def careful(task: Task) -> str:
        await task.step("first", lambda: 1)
        try:
            return await task.step("second", lambda: 1 / 0)
        except ZeroDivisionError:
            return "caught"

    crashes = [crash async for crash in crash_at_each_step(ff, careful)]
    assert {crash.result for crash in crashes} == {"caught"}
    assert [crash.place for crash in crashes if crash.place.startswith("not reached")] == []
