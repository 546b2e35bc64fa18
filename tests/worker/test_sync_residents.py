"""A sync handler stays in memory under the same conditions as an async one, and its threads hold nothing."""

import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, suppress
from functools import partial

import pytest

from flowfabric import Depends, FlowFabric, SignalTimeout, SyncTask, Task
from flowfabric.worker.runs import cache
from tests.support.caches import EVERY_RUN
from tests.support.polling import until
from tests.support.simulations import on_each_store

HOUR = 3_600


def residents_of(sim):
    return list(sim._worker.worker._runner.cache._residents)


def listener(ff, threads, **options):
    @ff.handler(**options)
    def listen(task: SyncTask) -> str:
        threads.append(threading.current_thread())
        return task.wait_for_signal("say").payload

    return listen


@pytest.mark.slow
@on_each_store
async def test_it_starts_once_across_every_kind_of_wait(simulating):
    ff, starts, user = FlowFabric(), [], contextvars.ContextVar("user")

    @ff.handler
    async def child(task: Task, number: int) -> int:
        await task.sleep(60 * number)
        return number

    @ff.handler
    def parent(task: SyncTask) -> list:
        starts.append(None)
        user.set("ada")
        seen = [task.wait_for_signal("say").payload]
        task.sleep(HOUR)
        try:
            task.wait_for_signal("never", timeout=HOUR)
        except SignalTimeout:
            seen.append(task.step("timeout", str, "timeout"))
        seen += task.gather(*(partial(task.call, child, number) for number in (3, 1, 2)))
        seen += task.map(child, [4, 5])
        return [*seen, user.get()]

    async with simulating(ff, **EVERY_RUN) as sim:
        run = await ff.submit(parent)
        await sim.settle()
        assert not sim._worker.worker.is_busy
        await run.signal("say", "hello")
        assert await run.result() == ["hello", "timeout", 3, 1, 2, 4, 5, "ada"]
    assert len(starts) == 1


def in_with(task):
    with nullcontext():
        task.wait_for_signal("say")


def in_a_branchs_with(task):
    task.gather(lambda: task.sleep(1), lambda: in_with(task))


def beside_a_generator(task):
    def rows():
        with nullcontext():
            yield

    next(opened := rows())
    task.wait_for_signal("say")
    del opened


def rows_of(context):
    with context:
        yield


def over_a_generator(task):
    with contextmanager(rows_of)(nullcontext()):
        pass
    for _ in enumerate(row for row in rows_of(nullcontext())):
        task.wait_for_signal("say")


def after_a_generator(task):
    with contextmanager(rows_of)(nullcontext()):
        for _ in rows_of(nullcontext()):
            break
    for _ in (number for number in range(1)):
        task.wait_for_signal("say")


def catching_exceptions(task):
    try:
        task.wait_for_signal("say")
    except Exception:  # noqa: BLE001
        pytest.fail("it has raised")


def in_a_step(task):
    task.step("ask", lambda: task.wait_for_signal("say").payload)


def in_a_pool(task):
    pool = ThreadPoolExecutor(1)
    waiting = pool.submit(task.wait_for_signal, "say")
    pool.shutdown(wait=False)
    waiting.result()


@pytest.mark.central
@pytest.mark.parametrize(
    ("code", "resident", "is_kept"),
    [
        (catching_exceptions, None, True),
        (catching_exceptions, False, False),
        (after_a_generator, None, True),
        *[
            (code, one, bool(one))
            for code in (in_with, in_a_branchs_with, beside_a_generator, over_a_generator)
            for one in (None, True)
        ],
        (in_a_step, True, False),
        (in_a_pool, True, False),
    ],
)
async def test_a_handler_that_holds_a_resource_stays_only_if_it_opts_in(simulating, code, resident, is_kept):
    ff, starts = FlowFabric(), []

    @ff.handler(resident=resident)
    def handler(task: SyncTask) -> None:
        starts.append(None)
        code(task)

    async with simulating(ff, **EVERY_RUN) as sim:
        run = await ff.submit(handler)
        await sim.settle()
        await run.signal("say")
        await run.result()
    assert (len(starts) == 1) is is_kept


@pytest.mark.parametrize(("scope", "starts"), [("worker", 1), ("run", 2)])
async def test_only_a_dependency_of_the_run_prevents_it(simulating, scope, starts):
    ff, threads = FlowFabric(dependencies=[Depends(lambda: None, scope=scope)]), []
    listen = listener(ff, threads)
    async with simulating(ff, **EVERY_RUN) as sim:
        run = await ff.submit(listen)
        await sim.settle()
        await run.signal("say", "a")
        assert (await run.result(), len(threads)) == ("a", starts)


@pytest.mark.parametrize("options", [{}, {"per_worker": 1}, {"quota": "one"}])
async def test_a_parked_thread_keeps_no_slot_or_quota(simulating, options):
    ff, threads = FlowFabric(), []
    listen = listener(ff, threads, **options)
    async with simulating(ff, concurrency=1, **EVERY_RUN) as sim:
        await ff.create_quota("one", max_concurrent=1)
        runs = await ff.submit_many(listen, [None] * 3)
        await sim.settle()
        assert len(residents_of(sim)) == 3
        for run in runs:
            await run.signal("say", "a")
        assert ([await run.result() for run in runs], len(threads)) == (["a"] * 3, 3)


async def test_a_parked_thread_does_not_keep_the_lock_of_a_cancelled_run(simulating):
    ff, threads = FlowFabric(), []
    listen = listener(ff, threads, lock="one")
    async with simulating(ff, **EVERY_RUN) as sim:
        first, second = await ff.submit_many(listen, [None] * 2)
        await sim.settle()
        await first.cancel()
        await sim.settle()
        assert await second.state() == "suspended"


async def test_a_continued_thread_keeps_its_slot_after_a_stop(simulating):
    ff, is_busy, may_end = FlowFabric(), threading.Event(), threading.Event()

    @ff.handler
    def handler(task: SyncTask) -> None:
        task.sleep(1)
        is_busy.set()
        may_end.wait(60)

    async with simulating(ff, **EVERY_RUN) as sim:
        run, worker = await ff.submit(handler), sim._worker.worker
        await sim.settle()
        await sim._jump(sim._clock.now_ms + 1_000)
        await until(is_busy.is_set)
        await run.cancel()
        await until(lambda: worker.lingering_threads == 1)
        may_end.set()
        await until(lambda: worker.lingering_threads == 0)


async def test_the_oldest_threads_end_to_make_room_and_all_end_with_the_worker(simulating, monkeypatch):
    monkeypatch.setattr(cache, "PARKED_THREADS_MAX", 2)
    ff, threads, runs = FlowFabric(), [], []
    listen = listener(ff, threads)

    @ff.handler
    def wide(task: SyncTask) -> None:
        task.gather(*[lambda: task.sleep(HOUR)] * 2)

    async with simulating(ff, **EVERY_RUN) as sim:
        for handler in (listen, listen, listen, wide):
            runs.append(await ff.submit(handler))
            await sim.settle()
        assert residents_of(sim) == [run.execution_id for run in runs[1:3]]
        await until(lambda: [thread.is_alive() for thread in threads] == [False, True, True])
        await runs[0].signal("say", "a")
        assert await runs[0].result() == "a"
    await until(lambda: not any(thread.is_alive() for thread in threads))


async def test_an_evicted_thread_can_write_nothing(simulating):
    ff, did = FlowFabric(), []

    @ff.handler(resident=True)
    def stubborn(task: SyncTask) -> None:
        with suppress(BaseException):
            task.wait_for_signal("say")
        try:
            task.step("late", did.append, "step")
        finally:
            did.append("ended")

    async with simulating(ff, **EVERY_RUN) as sim:
        run = await ff.submit(stubborn)
        await sim.settle()
        sim._worker.worker._runner.cache.discard(run.execution_id)
        await until(lambda: did)
        assert (did, await run.state()) == (["ended"], "suspended")
