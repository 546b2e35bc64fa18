"""A task that serves the whole process continues when the handler that started it is interrupted."""

import asyncio
import functools
import importlib.util
from collections import OrderedDict, UserDict, deque
from weakref import WeakValueDictionary

import anyio
import pytest

from flowfabric import Depends, Task
from tests.reruns.endings import Observed, tick
from tests.support.polling import until
from tests.worker.stage import working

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
    pool, tasks = pools.Pool(), Observed()

    async def body(task):
        pool.open()
        await task.step("start", lambda: tasks.extend([pool.task, asyncio.create_task(tick())]))
        await ending.reach(task)

    await ending.run(body)
    assert [task.done() or task.cancelling() for task in tasks] == [0, 0]
    for task in tasks:
        task.cancel()


def logged(function):
    @functools.wraps(function)
    async def wrapper(*arguments):
        return await function(*arguments)

    return wrapper


class Batcher:
    def start(self):
        self.task = asyncio.create_task(self._send())
        return self.task

    def start_pool(self):
        self.tasks = [asyncio.create_task(self._send()) for _ in range(1)]
        return self.tasks[0]

    async def connect(self):
        await asyncio.sleep(0)
        return asyncio.create_task(self._send())

    @logged
    async def retried(self):
        await tick()

    async def audit(self, tasks):
        _latest = tasks.pop()
        await tick()

    async def report_to(self, task):
        await tick()

    async def _send(self):
        await asyncio.gather(tick())


@pytest.mark.parametrize("start", ["start", "start_pool", "connect"])
async def test_a_task_continues_if_a_function_outside_the_handler_has_started_it(ending, start):
    tasks = Observed()

    async def body(task):
        started = getattr(Batcher(), start)()
        tasks.append(await started if start == "connect" else started)
        await asyncio.sleep(0)
        await ending.reach(task)

    await ending.run(body)
    assert (tasks[0].done(), tasks[0].cancelling()) == (False, 0)
    tasks[0].cancel()


class Slotted:
    __slots__ = ("queue", "task", "tasks")

    def __getattr__(self, name):
        raise AssertionError(f"the search has asked for {name}")


class Holder:
    task = None


FLUSHER, REFRESHES, KEPT, OUTBOX, STATE = None, OrderedDict(), set(), asyncio.Queue(), Slotted()
STATE.tasks, STATE.queue = {}, asyncio.Queue()


def spawn(coroutine):
    KEPT.add(started := asyncio.create_task(coroutine))
    started.add_done_callback(KEPT.discard)
    return started


async def drain(queue):
    await tick()
    await queue.get()


async def drain_outbox():
    await tick()
    await OUTBOX.get()


async def drain_state(state):
    await tick()
    await state.queue.get()


def outbox():
    return OUTBOX


def refreshes():
    return REFRESHES


def start_for(task):
    return asyncio.create_task(tick())


class Cache:
    def __init__(self):
        self._entries = OrderedDict((number, [number]) for number in range(2_000))

    def put(self, key, value):
        self._entries[key] = (60, value)


SERVICES, RECENT, CACHE, MAPPING, WEAK = [None] * 2_000, deque(), Cache(), UserDict(), WeakValueDictionary()
KEPT.update(range(2_000))
cache = functools.cache(Cache)


def register(started):
    SERVICES.append(started)


STARTS = {
    "FLUSHER = started = create_task(tick())": True,
    "REFRESHES['token'] = started = create_task(tick())": True,
    "STATE.task = started = create_task(tick())": True,
    "STATE.tasks['token'] = started = create_task(tick())": True,
    "Holder.task = started = create_task(tick())": True,
    "STATE.task = started = spawn(tick())": True,
    "started = create_task(drain(OUTBOX))": True,
    "started = create_task(drain_outbox())": True,
    "own = asyncio.Queue(); started = create_task(drain(own))": False,
    "started = create_task(Batcher()._send())": True,
    "alias = STATE; alias.task = started = create_task(tick())": True,
    "alias = OUTBOX; started = create_task(drain(alias))": True,
    "started = create_task(drain_state(STATE))": True,
    "started = start_for(task)": False,
    "started = create_task(Batcher().report_to(task))": False,
    "SERVICES.append(started := create_task(tick()))": True,
    "alias = SERVICES; alias.append(started := create_task(tick()))": True,
    "RECENT.append(started := create_task(tick()))": True,
    "CACHE.put('rates', started := create_task(tick()))": True,
    "cache().put('rates', started := create_task(tick()))": True,
    "MAPPING['rates'] = started = create_task(tick())": True,
    "WEAK['rates'] = started = create_task(tick())": True,
    "register(started := create_task(tick()))": True,
    "CACHE.put('all', asyncio.gather(started := create_task(tick()), return_exceptions=True))": True,
    "own = Cache(); own.put('rates', started := create_task(tick()))": False,
    "own = [started := create_task(tick())]": False,
    "started = spawn(tick())": True,
    "KEPT.add(started := create_task(tick()))": True,
    "[started] = [create_task(tick()) for _ in 'a']": False,
    "[started] = (create_task(tick()) for _ in 'a')": False,
    "[started] = [spawn(tick()) for _ in 'a']": True,
    "alias = refreshes(); alias['token'] = started = create_task(tick())": True,
    "REFRESHES['token'] = (60, started := create_task(tick()))": True,
    "alias = outbox(); started = create_task(drain(alias))": True,
    "own = {'a': asyncio.Queue()}; started = create_task(drain(own['a']))": False,
    "started = create_task(Batcher().retried())": True,
    "started = create_task(Batcher().audit([task]))": True,
    "started = create_task(asyncio.Event().wait())": False,
}
BODY = """
async def body(task):
    global FLUSHER
    {}
    tasks.append(started)
    await asyncio.sleep(0)
    await ending.reach(task)
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize("start", STARTS)
async def test_a_task_that_handler_code_starts_continues_only_if_others_can_use_it(ending, start):
    tasks = Observed()
    module = globals() | {"tasks": tasks, "ending": ending, "create_task": asyncio.create_task}
    exec(BODY.format(start), module)  # noqa: S102 - the statement must stand in the handler's own code
    await ending.run(module["body"])
    assert (not tasks[0].done()) == STARTS[start]
    tasks[0].cancel()


@pytest.mark.parametrize("place", ["local list", "outer closure", "dependency"])
async def test_a_task_in_a_list_continues_unless_the_list_is_the_handlers_own(app, place):
    tasks, outer = Observed(), []

    async def registry():
        return []

    @app.handler
    async def job(task: Task, given=Depends(registry, scope="worker")):
        def start():
            tasks.append(started := asyncio.create_task(tick()))
            {"local list": own, "outer closure": outer, "dependency": given}[place].append(started)

        own = []
        start()
        await task.wait_for_signal("never")

    async with working(app) as worker:
        await app.submit(job)
        await until(lambda: tasks and not worker.leases)
    assert tasks[0].done() == (place == "local list")
    tasks[0].cancel()


@pytest.mark.slow
async def test_a_fetch_that_other_runs_share_survives_the_branch_that_started_it(ending):
    class Client:
        def __init__(self):
            self.in_flight = {}

        async def get(self):
            self.in_flight["token"] = asyncio.create_task(tick())
            await asyncio.shield(self.in_flight["token"])

    async def body(task):
        async def prefetch():
            await client.get()

        prefetches.append(asyncio.create_task(prefetch()))
        await asyncio.sleep(0)
        await ending.reach(task)

    client, prefetches = Client(), Observed()
    await ending.run(body)
    assert [prefetches[0].done(), client.in_flight["token"].done()] == [True, False]
    client.in_flight["token"].cancel()


async def test_a_task_that_a_callback_starts_continues(ending):
    tasks = Observed()

    async def body(task):
        asyncio.get_running_loop().call_soon(asyncio.create_task, serve())
        await until(lambda: tasks)
        await ending.reach(task)

    async def serve():
        tasks.append(asyncio.current_task())
        await tick()

    await ending.run(body)
    assert (tasks[0].done(), tasks[0].cancelling()) == (False, 0)
    tasks[0].cancel()


async def test_a_spared_task_that_the_handler_cancels_submits_nothing(app, ending):
    class Session:
        def __init__(self):
            self.task = asyncio.create_task(self.keep_alive())

        async def keep_alive(self):
            try:
                await tick()
            finally:
                await app.submit("other")

    async def body(task):
        sessions.append(Session())
        try:
            await asyncio.sleep(0)
            await ending.reach(task)
        finally:
            sessions[0].task.cancel()

    sessions = []
    run = await ending.run(body)
    await asyncio.gather(sessions[0].task, return_exceptions=True)
    assert [found.execution_id async for found in app.runs()] == [run.execution_id]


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
