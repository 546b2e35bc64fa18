"""Sync handlers and the threads of their pools repeat no recorded step in a retry."""

import sqlite3
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from flowfabric import Depends, SyncTask
from tests.task.matching.retries.programs import (
    ITEMS,
    Errors,
    Invoice,
    Settings,
    act,
    cases,
    clock,
    mark,
    now,
    once_each,
    send,
    settings,
    work,
    world,
)

pytestmark = pytest.mark.slow


def in_pool(handle, items=ITEMS):
    with ThreadPoolExecutor(2) as pool:
        for future in [pool.submit(handle, item) for item in items]:
            future.result()


@pytest.mark.parametrize("failed", ["bdd", "bbd"])
@cases(
    "call",
    {
        "closure": lambda invoice: (lambda: mark(invoice.id),),
        "varying values": lambda invoice: (mark, invoice.id, clock(), uuid.uuid4()),
    },
)
async def test_a_sync_loop_marks_each_item_once_in_three_attempts(finish, did, call, failed):
    def job(task: SyncTask):
        with Errors() as errors:
            for invoice in map(Invoice, ITEMS):
                with errors.collect():
                    task.step("work", send, invoice)
                    task.step("mark", *call(invoice))

    await finish(job, *(f"work {item}" for item in failed), strict=False)
    assert sorted(did) == once_each("work", "mark")


@cases("verbs", {"two steps": ("work", "mark"), "one step": ("work",)})
@cases("detail", {"time": lambda _: now(), "plain": lambda _: 7, "setting": lambda current: current})
async def test_a_pool_runs_each_step_once(finish, did, verbs, detail):
    def job(task: SyncTask, current: Settings = Depends(settings)):
        def handle(item):
            for verb in verbs:
                task.step(f"{verb} {item}", {"work": work, "mark": mark}[verb], item, detail(current))

        in_pool(handle)

    await finish(job, "work b", strict=False)
    assert sorted(did) == once_each(*verbs)


async def test_a_pool_may_reach_its_recorded_steps_in_another_order(finish, did):
    began, marked = ({item: threading.Event() for item in "abcd"} for _ in range(2))

    def render(item):
        # At first, a is marked after b has failed and c has begun. In the retry, all others overtake b.
        began[item].set()
        if item == "a":
            assert began["c"].wait(60)
        elif item == "b":
            assert (marked["d"] if world.failures else began["a"]).wait(60)
        elif item == "c":
            assert marked["a"].wait(60)
        work(item)

    def job(task: SyncTask):
        def handle(item):
            task.step(f"render {item}", render, item)
            task.step(f"mark {item}", mark, item)
            marked[item].set()

        marked["d"].clear()
        in_pool(handle, "abcd")

    await finish(job, "work b", retries=1)
    assert sorted(did) == once_each("work", "mark", items="abcd")


async def test_a_step_after_a_pool_runs_once(finish, did):
    def job(task: SyncTask):
        with ThreadPoolExecutor(3) as pool:
            futures = [pool.submit(task.step, f"work {item}", work, item) for item in ITEMS]
        task.step("finish", act, "finish")
        for future in futures:
            future.result()

    await finish(job, "work b")
    assert sorted(did) == ["finish", *once_each("work")]


async def test_a_rehearsal_leaves_a_sync_handlers_lock_and_connection_usable(finish, did):
    lock = threading.Lock()

    def database():
        with closing(sqlite3.connect(":memory:")) as connection:
            yield connection

    def set_status(connection, status):
        connection.execute("select 1")
        act(status)

    def job(task: SyncTask, connection: sqlite3.Connection = Depends(database)):
        with lock:
            try:
                in_pool(lambda item: task.step(f"work {item}", work, item))
            except ConnectionError:
                task.step("status", set_status, connection, "failed")
                raise
            task.step("status", set_status, connection, "done")

    await finish(job, "work a")
    assert did[4:] == ["failed", "work a", "done"]
    assert not lock.locked()
