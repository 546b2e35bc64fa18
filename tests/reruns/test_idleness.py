"""A task is busy unless it is known to wait, whichever of the handler's tasks waits in a call."""

import asyncio
import contextlib
import contextvars
import logging
import sys
from datetime import UTC, datetime
from types import ModuleType, SimpleNamespace

import anyio
import httpx
import pydantic
import pytest

from flowfabric import Task
from flowfabric.reruns.activity import NoSlot
from flowfabric.reruns.awaits import Join, State
from flowfabric.reruns.branches import BranchingRun
from flowfabric.reruns.lifetimes import background
from flowfabric.reruns.loop import hooks
from flowfabric.reruns.ordering.gate import Gate

current = contextvars.ContextVar("current")
log = logging.getLogger(__name__)


async def first_completed(future):
    await next(asyncio.as_completed([future]))


async def in_group(future):
    async def wait():
        await future

    async with asyncio.TaskGroup() as group:
        group.create_task(wait())


async def in_anyio_group(future):
    async with anyio.create_task_group() as group:
        group.start_soon(asyncio.wait, [future])


JOINS = {
    "wait": lambda future: asyncio.wait([future]),
    "as_completed": first_completed,
    "gather": asyncio.gather,
    "shield": asyncio.shield,
    "wait_for": lambda future: asyncio.wait_for(future, 60),
    "TaskGroup": in_group,
    "AnyIO group": in_anyio_group,
}


@pytest.fixture
async def states_of():
    async def look(start):
        with BranchingRun(NoSlot()) as run:
            run.root.gate = Gate(run, None)

            async def wait():
                await start()

            waiting = asyncio.create_task(wait())
            for _ in range(10):
                await asyncio.sleep(0)
            states = set(map(run.state_of, run.own_branches()))
            waiting.cancel()
            await asyncio.gather(waiting, return_exceptions=True)
            return states

    loop = asyncio.get_running_loop()
    hooks.install(loop)
    yield look
    hooks.uninstall(loop)


@pytest.mark.central
@pytest.mark.parametrize("join", JOINS)
async def test_a_join_is_idle_only_if_it_waits_for_the_handlers_own_futures(states_of, join):
    assert await states_of(lambda: JOINS[join](Join())) == {State.IDLE}
    assert State.WORK in await states_of(lambda: JOINS[join](asyncio.Future()))


@pytest.mark.subprocess
async def test_a_task_that_waits_for_a_process_is_busy(states_of):
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", "input()", stdin=-1)
    assert await states_of(process.wait) == {State.WORK}
    await process.communicate(b"\n")


async def at_anyio(kind):
    if kind == "stream":
        send, receive = anyio.create_memory_object_stream()
        with send, receive:
            await receive.receive()
    lock = {"event": anyio.Event, "lock": anyio.Lock, "limiter": lambda: anyio.CapacityLimiter(1)}[kind]()
    if kind == "event":
        await lock.wait()
    await asyncio.create_task(lock.acquire())
    await lock.acquire()


@pytest.mark.parametrize("kind", ["event", "lock", "limiter", "stream"])
async def test_a_task_at_one_of_anyios_locks_waits_as_at_one_of_asyncio(states_of, kind):
    assert await states_of(lambda: at_anyio(kind)) == {State.LOCK}


async def test_a_branch_goes_on_after_a_compensation_while_another_waits(ff, sim, did):
    @ff.handler
    async def trip(task: Task):
        async def book():
            for part in ("flight", "hotel"):
                await task.step("book", did.append, part)
                await task.on_rollback("release", did.remove, part)

        await task.race(book(), task.wait_for_signal("withdraw"))

    await (await ff.submit(trip)).result()
    assert did == ["flight", "hotel"]


async def test_branches_at_an_anyio_limiter_whose_holder_sleeps_hold_no_worker(ff, sim):
    @ff.handler
    async def roll_out(task: Task):
        limiter = anyio.CapacityLimiter(1)

        async def update():
            async with limiter:
                await task.sleep(3_600)

        await asyncio.gather(update(), update())

    run = await ff.submit(roll_out)
    await sim.settle()
    assert await run.state() == "delayed"
    await run.result()


class Invitation:
    def __init__(self, task, did):
        self.task, self.did = task, did

    async def run(self):
        await asyncio.sleep(0.01)
        await self.send()

    async def send(self):
        await self.task.step("invite", self.did.append, "sent")


async def with_argument(task, did):
    await asyncio.sleep(0.01)
    await Invitation(task, did).send()


async def with_variable(did):
    await asyncio.sleep(0.01)
    await current.get().step("invite", did.append, "sent")


async def after_helper(task, did):
    await asyncio.create_task(asyncio.sleep(0.01))
    await task.step("invite", did.append, "sent")


async def with_app(ff):
    await asyncio.sleep(0.01)
    await ff.submit("mail")


async def pages(task, did):
    yield
    yield await task.step("invite", did.append, "sent")


async def read_slowly(generator):
    async for _ in generator:
        await asyncio.sleep(0.01)


async def within(manager):
    async with manager:
        await asyncio.sleep(0.01)


@contextlib.asynccontextmanager
async def inviting_afterwards(task, did):
    yield
    await task.step("invite", did.append, "sent")


async def work_off(jobs):
    await asyncio.sleep(0.01)
    await jobs.get_nowait()()


def queue_of(job):
    jobs = asyncio.Queue()
    jobs.put_nowait(job)
    return jobs


class Mailer:
    def __init__(self, durably):
        self.durably = durably

    async def run(self, did):
        await asyncio.sleep(0.01)
        await self.durably("invite", did.append, "sent")


class Campaign:
    def __init__(self, invitation):
        self.rows = [[[number], [number]] for number in range(1_500)]
        self.parts = SimpleNamespace(first=SimpleNamespace(invitation=invitation))

    async def run(self):
        await asyncio.sleep(0.01)
        await self.parts.first.invitation.send()


installed = ModuleType("installed_helpers")
installed.__file__ = pytest.__file__
exec('async def invite(task, did): await task.step("invite", did.append, "sent")', vars(installed))  # noqa: S102 - it stands for a package


async def with_installed_helper(task, did):
    await asyncio.sleep(0.01)
    await installed.invite(task, did)


async def with_late_import(task, did):
    await asyncio.sleep(0.01)
    from tests.reruns.imported_late import close

    await close(task, did, "sent")


CALLERS = {
    "late import": lambda ff, task, did: with_late_import(task, did),
    "generator": lambda ff, task, did: read_slowly(pages(task, did)),
    "context manager": lambda ff, task, did: within(inviting_afterwards(task, did)),
    "queue": lambda ff, task, did: work_off(queue_of(Invitation(task, did).send)),
    "bound method": lambda ff, task, did: Mailer(task.step).run(did),
    "beside a table": lambda ff, task, did: Campaign(Invitation(task, did)).run(),
    "installed helper": lambda ff, task, did: with_installed_helper(task, did),
    "argument": lambda ff, task, did: with_argument(task, did),
    "attribute": lambda ff, task, did: Invitation(task, did).run(),
    "after a helper task": lambda ff, task, did: after_helper(task, did),
    "context variable": lambda ff, task, did: with_variable(did),
    "app": lambda ff, task, did: with_app(ff),
    "member": lambda ff, task, did: task.gather(with_argument(task, did)),
}


@pytest.mark.parametrize("caller", CALLERS)
async def test_a_background_task_makes_its_call_while_the_handler_waits(ff, sim, did, caller):
    @ff.handler
    async def mail():
        did.append("sent")

    @ff.handler
    async def invite(task: Task):
        current.set(task)
        inviting = asyncio.create_task(CALLERS[caller](ff, task, did))
        await task.wait_for_signal("answer")
        await inviting

    run = await ff.submit(invite)
    await sim.settle()
    assert (did, await run.state()) == (["sent"], "suspended")


async def test_the_tasks_of_a_group_go_on_while_its_body_waits(ff, sim, did):
    async def later():
        await asyncio.sleep(0.01)
        did.append("sent")

    @ff.handler
    async def invite(task: Task):
        async with asyncio.TaskGroup() as group:
            group.create_task(later())
            await task.wait_for_signal("answer")

    run = await ff.submit(invite)
    await sim.settle()
    assert (did, await run.state()) == (["sent"], "suspended")


class Order(pydantic.BaseModel):
    number: int = 1


BELONGINGS = {
    "nothing": lambda task: None,
    "client": lambda task: httpx.AsyncClient(transport=httpx.MockTransport(httpx.Response)),
    "large client": lambda task: httpx.Request(
        "GET", "/", extensions={"schema": [[[[]] for _ in range(50)] for _ in range(50)]}
    ),
    "tracer's task factory": lambda task: asyncio.get_running_loop().get_task_factory(),
    "tracer's coroutine": lambda task: asyncio.current_task().get_coro(),
    "model": lambda task: Order(),
    "table": lambda task: [{"cells": [number]} for number in range(5_000)],
    "bound method": lambda task: task.progress,
}


@pytest.mark.parametrize("belonging", BELONGINGS)
async def test_a_heartbeat_that_only_reports_does_not_keep_the_worker(ff, sim, monkeypatch, belonging):
    answers, search = [], background._may_call
    monkeypatch.setattr(background, "_may_call", lambda *args, **kw: answers.append(search(*args, **kw)))

    @ff.handler
    async def order(task: Task):
        async def beat(thing):
            while True:
                log.debug("%s has %s at %s", task.execution_id, type(thing), datetime.now(UTC))
                await task.progress(1)
                await asyncio.sleep(0.05)

        beating = asyncio.create_task(beat(BELONGINGS[belonging](task)))
        await task.wait_for_signal("answer")
        beating.cancel()

    run = await ff.submit(order)
    await sim.settle()
    assert (await run.state(), set(answers)) == ("suspended", {False})
