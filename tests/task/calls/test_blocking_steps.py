"""A step's plain function that holds up the event loop is named, once."""

import asyncio
import functools
from contextlib import suppress
from types import SimpleNamespace

import pytest

from flowfabric import SyncTask, Task
from flowfabric.task.calls import tries

clock = SimpleNamespace(seconds=0.0)


@pytest.fixture(autouse=True)
def _steps_take_no_real_time(monkeypatch):
    monkeypatch.setattr(tries, "time", SimpleNamespace(monotonic=lambda: clock.seconds))


def download(seconds):
    clock.seconds += seconds


def upload(seconds):
    download(seconds)


def refuse(seconds):
    download(seconds)
    raise ConnectionError


async def fetch(seconds):
    await asyncio.sleep(0)
    download(seconds)


def logged(function):
    return functools.wraps(function)(lambda *args: function(*args))  # noqa: PLW0108 - a decorator


class Client:
    def __call__(self, seconds):
        download(seconds)


async def steps(task, *calls):
    for function, seconds in calls:
        with suppress(ConnectionError):
            await task.step("call", function, seconds)


PROGRAMS = {
    "a quarter of a second": (lambda task: steps(task, (download, 0.26), (download, 0.26)), ["download"]),
    "a second in short calls": (lambda task: task.map(download, [0.06] * 9), ["download"]),
    "a call that fails": (lambda task: steps(task, (refuse, 0.3)), ["refuse"]),
    "a compensation": (lambda task: task.on_end("undo", download, 0.3), ["download"]),
    "an object": (lambda task: steps(task, (Client(), 0.3)), ["Client.__call__"]),
    "two functions with one decorator": (
        lambda task: steps(task, (logged(download), 0.3), (functools.partial(logged(upload)), 0.3)),
        ["download", "upload"],
    ),
    "one call below the limit": (lambda task: steps(task, (download, 0.24)), []),
    "many quick calls": (lambda task: task.map(download, [0.019] * 30), []),
    "two functions below the limit": (lambda task: steps(task, *[(download, 0.2), (upload, 0.2)] * 2), []),
    "an async function": (lambda task: steps(task, (fetch, 5)), []),
    "a lambda that returns a coroutine": (lambda task: task.step("call", lambda: fetch(5)), []),
    "a decorated async function": (lambda task: steps(task, (logged(fetch), 5)), []),
    "to_thread": (lambda task: task.step("call", asyncio.to_thread, download, 5), []),
    "to_thread in a lambda": (lambda task: task.step("call", lambda: asyncio.to_thread(download, 5)), []),
    "a timeout": (lambda task: task.with_options(timeout=600).step("call", download, 5), []),
    "a deadline": (lambda task: task.with_options(deadline=600).step("call", download, 5), []),
    "a quick step after a slow one": (lambda task: steps(task, (fetch, 5), (download, 0)), []),
}


@pytest.mark.parametrize("name", PROGRAMS)
async def test_a_function_is_named_once_if_it_passes_a_limit(ff, sim, name):
    program, named = PROGRAMS[name]

    async def work(task: Task) -> None:
        await program(task)

    for kind in ("first", "second"):
        await (await ff.submit(ff.handler(name=kind)(work))).result()
    assert [(one.code, one.message.split()[3]) for one in sim.warnings] == [
        ("step_blocks_loop", function) for function in named
    ]


async def test_a_sync_handlers_steps_may_block(ff, sim):
    @ff.handler
    def work(task: SyncTask) -> None:
        task.step("call", download, 5)
        task.map(download, [5, 5])
        task.on_end("undo", download, 5)

    await (await ff.submit(work)).result()
    assert sim.warnings == []
