"""A compensation sees the application's context variables as they were at its registration."""

import asyncio
import re
from contextvars import ContextVar
from pathlib import Path

import pytest

import flowfabric
from flowfabric import Fatal, SyncTask, Task, step, step_key
from flowfabric.reruns.variables import OWN_PREFIX
from flowfabric.testing import crash_at_each_step
from tests.support.simulations import on

tenant, later = ContextVar("tenant"), ContextVar("later")


class Seats:
    def __init__(self):
        self.freed = []

    def free(self, *_):
        self.freed.append((tenant.get(), later.get("unset")))
        later.set("leaked")

    async def free_slowly(self, *_):
        await asyncio.sleep(0)
        assert step_key()
        self.free()

    @step(undo=free_slowly)
    async def book(self, seat) -> None:
        tenant.set("the step's own")

    @step(undo=free)
    def book_in_thread(self, seat) -> None:
        pass


@pytest.mark.parametrize("ending", ["fails", "is cancelled"])
async def test_each_compensation_sees_the_values_of_its_own_registration(ff, sim, ending):
    seats = Seats()

    async def branch(name):
        tenant.set(name)
        await seats.book(1)

    @ff.handler
    async def trip(task: Task) -> None:
        await branch("a")
        await asyncio.create_task(branch("b"))
        token = tenant.set("c")
        await task.map(seats.book_in_thread, [1])
        tenant.reset(token)
        await task.on_rollback("free", seats.free)
        tenant.set("last"), later.set("set")
        await task.sleep(60)
        raise Fatal("no")

    run = await ff.submit(trip)
    await sim.settle()
    if ending == "is cancelled":
        await run.cancel()
    await run.wait()
    assert seats.freed == [(name, "unset") for name in "acba"]


@on("memory", "http")
@pytest.mark.parametrize("fails", [False, True])
async def test_so_does_one_of_a_sync_handler(ff, sim, fails):
    seats = Seats()

    @ff.handler
    def trip(task: SyncTask) -> None:
        tenant.set("a")
        seats.book_in_thread(1)
        tenant.set("b")
        task.on_end("free", seats.free)
        tenant.set("last"), later.set("set")
        if fails:
            raise Fatal("no")

    await (await ff.submit(trip)).wait()
    assert seats.freed == [(name, "unset") for name in "ba"[: 1 + fails]]


async def test_on_end_sees_the_same_after_any_crash_and_in_each_try(ff):
    seats = Seats()

    @ff.handler
    async def trip(task: Task) -> None:
        async def free():
            await task.sleep(60)
            await task.step("free", seats.free_slowly)

        tenant.set("a")
        await task.on_end("free", free)
        tenant.set("last"), later.set("set")

    async for crash in crash_at_each_step(ff, trip):
        assert (crash.result, set(seats.freed)) == (None, {("a", "unset")}), crash
        seats.freed.clear()


async def test_a_compensation_of_an_earlier_attempt_sees_that_attempts_values(ff, sim):
    seats = Seats()

    @ff.handler(retries=1)
    async def trip(task: Task) -> None:
        tenant.set(task.attempt)
        await task.on_rollback(f"free {task.attempt}", seats.free)
        raise ConnectionError

    await (await ff.submit(trip)).wait()
    assert [one for one, _ in seats.freed] == [1, 0]


async def test_on_end_runs_in_the_task_of_its_handler(ff, sim):
    tasks = []

    @ff.handler
    async def trip(task: Task) -> None:
        tasks.append(asyncio.current_task())
        await task.on_end("note", lambda: tasks.append(asyncio.current_task()))

    await (await ff.submit(trip)).result()
    assert tasks[0] is tasks[1]


def test_all_of_flowfabrics_variables_have_the_prefix_by_which_they_are_known():
    sources = (path.read_text("utf-8") for path in Path(flowfabric.__file__).parent.rglob("*.py"))
    names = [name for source in sources for name in re.findall(r'ContextVar\(\s*"(\w+)"', source)]
    assert (len(names) > 20, [name for name in names if not name.startswith(OWN_PREFIX)]) == (True, [])
