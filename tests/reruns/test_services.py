"""A task that serves the whole process continues when the handler that started it is interrupted."""

import asyncio
import importlib.util

import anyio
import pytest

from flowfabric import Depends, Task
from tests.reruns.endings import tick
from tests.worker.stage import until, working

POOL = """
import asyncio


class Pool:
    def open(self):
        self.task = asyncio.create_task(self._maintain())

    async def _maintain(self):
        await asyncio.Event().wait()
"""


async def test_the_tasks_of_libraries_and_finished_steps_continue(ending, tmp_path):
    path = tmp_path / "site-packages" / "pools.py"
    path.parent.mkdir()
    path.write_text(POOL)
    spec = importlib.util.spec_from_file_location("pools", path)
    spec.loader.exec_module(pools := importlib.util.module_from_spec(spec))
    pool, tasks = pools.Pool(), []

    async def body(task):
        pool.open()
        await task.step("start", lambda: tasks.extend([pool.task, asyncio.create_task(tick())]))
        await ending.reach(task)

    await ending.run(body)
    assert [task.done() or task.cancelling() for task in tasks] == [0, 0]
    for task in tasks:
        task.cancel()


class Batcher:
    def start(self):
        self.task = asyncio.create_task(self._send())
        return self.task

    async def _send(self):
        await asyncio.gather(tick())


FLUSHER, REFRESHES, OUTBOX = None, {}, asyncio.Queue()


def start_flusher():
    global FLUSHER  # noqa: PLW0603 - the pattern under test
    FLUSHER = asyncio.create_task(tick())
    return FLUSHER


def start_refresh():
    REFRESHES["token"] = asyncio.create_task(tick())
    return REFRESHES["token"]


async def drain(queue):
    await tick()
    await queue.get()


@pytest.mark.parametrize(
    ("start", "continues"),
    [
        pytest.param(lambda: Batcher().start(), True, id="kept by its object"),
        pytest.param(start_flusher, True, id="kept in a global"),
        pytest.param(start_refresh, True, id="kept in a global dict"),
        pytest.param(lambda: asyncio.create_task(drain(OUTBOX)), True, id="serves a global queue"),
        pytest.param(lambda: asyncio.create_task(drain(asyncio.Queue())), False, id="serves its own queue"),
        pytest.param(lambda: asyncio.create_task(Batcher()._send()), False, id="a method"),
    ],
)
async def test_a_task_continues_if_other_runs_can_use_it(ending, start, continues):
    tasks = []

    async def body(task):
        tasks.append(start())
        await asyncio.sleep(0)
        await ending.reach(task)

    await ending.run(body)
    assert (not tasks[0].done()) == continues
    tasks[0].cancel()


async def test_a_kept_task_that_works_for_the_run_submits_nothing_while_it_unwinds(app, ending):
    class Saga:
        async def watch(self, task):
            try:
                await task.wait_for_signal("other")
            finally:
                await asyncio.sleep(0.01)
                await app.submit("other")

    async def body(task):
        saga.task = asyncio.create_task(saga.watch(task))
        await asyncio.sleep(0)
        await ending.reach(task)

    saga = Saga()
    run = await ending.run(body)
    await asyncio.gather(saga.task, return_exceptions=True)
    assert [found.execution_id async for found in app.runs()] == [run.execution_id]


@pytest.mark.parametrize("library", ["asyncio", "anyio"])
async def test_a_task_in_the_group_of_a_worker_scoped_dependency_continues(app, did, library):
    may_end = asyncio.Event()

    async def background():
        async with asyncio.TaskGroup() if library == "asyncio" else anyio.create_task_group() as group:
            yield (lambda work: group.create_task(work())) if library == "asyncio" else group.start_soon

    async def upload():
        await asyncio.gather(may_end.wait())
        did.append("uploaded")

    @app.handler
    async def job(task: Task, start=Depends(background, scope="worker")):
        start(upload)
        await task.wait_for_signal("never")

    async with working(app) as worker:
        run = await app.submit(job)
        await until(lambda: is_suspended(run))
        await until(lambda: not worker.leases)
        may_end.set()
    assert did == ["uploaded"]


async def is_suspended(run):
    return await run.state() == "suspended"
