"""Running a handler until it is suspended, handed over or held back."""

import asyncio
from typing import Any

import pytest

from flowfabric import Depends, Task
from flowfabric.contracts.states import PublicState
from flowfabric.task.base import runtime_of
from flowfabric.task.journal import waits
from tests.support.polling import until
from tests.worker.stage import working

ENDINGS = ("suspended", "handed over", "held back")


class Ending:
    """One of the ways in which a run ends although its attempt continues."""

    def __init__(self, app, name):
        self.app, self.name = app, name
        self.is_reached, self.has_unwound = asyncio.Event(), asyncio.Event()

    async def reach(self, task):
        self.is_reached.set()
        if self.name == "suspended":
            await task.wait_for_signal("never")
        elif self.name == "held back":
            runtime_of(task).leased.hold_back("the code does not fit")
        else:
            await task.step("long", asyncio.Event().wait)

    async def run(self, body, dependency=None):
        """Run ``body(task)``, or ``body(task, value)``, as a handler up to this ending. Return the run."""

        async def nothing():
            pass

        async def watch():
            try:
                yield
            finally:
                self.has_unwound.set()

        @self.app.handler
        async def job(task: Task, _: None = Depends(watch), value: Any = dependency or Depends(nothing)):
            return await (body(task, value) if dependency else body(task))

        @self.app.handler
        async def other():
            pass

        async with working(self.app) as worker:
            run = await self.app.submit(job)
            await self.is_reached.wait()
            if self.name != "handed over":
                await until(lambda: self.has_unwound.is_set() and not worker.leases)
        assert self.has_unwound.is_set()
        expected = PublicState.SUSPENDED if self.name == "suspended" else PublicState.WAITING
        assert await run.state() in (expected, PublicState.DELAYED)
        return run


@pytest.fixture(params=ENDINGS)
def ending(app, request, monkeypatch):
    # A background task that may make calls delays the suspension.
    monkeypatch.setattr(waits, "PATIENCE_S", 0.01)
    monkeypatch.setattr(waits, "SLEEP_FACTOR", 10**6)
    return Ending(app, request.param)


async def tick():
    while True:
        await asyncio.sleep(0.01)


class Observed(list):
    """A list through which a test watches a handler's tasks. An ordinary list would share them."""

    __module__ = "flowfabric.testing"  # The engine does not search its own objects.
