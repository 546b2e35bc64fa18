"""Running a worker in the test's process, and waiting for its results."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from flowfabric import FlowFabric, Run
from flowfabric.contracts.runs import RunView
from flowfabric.contracts.states import PublicState
from flowfabric.engine.engine import Engine
from flowfabric.stores.base import Store
from flowfabric.testing import ManualClock
from flowfabric.worker import Worker
from tests.support.polling import until

PATIENCE_S = 60.0


@asynccontextmanager
async def working(app: FlowFabric, **options: Any) -> AsyncIterator[Worker]:
    """A worker for the app's handlers, which runs until the block is left."""
    release = str(hash(frozenset(app.handlers)))  # saves a look at every imported file
    worker = app.worker(**{"drain_timeout_s": 0.0, "release": release, **options})
    running = asyncio.create_task(worker.run())
    try:
        yield worker
    finally:
        worker.stop()
        await running


def store_of(app: FlowFabric) -> Store:
    """The open store behind the app."""
    assert isinstance(app.engine, Engine)
    return app.engine.store


async def stop_clock(app: FlowFabric) -> Callable[[], None]:
    """Stop the store's clock, so that a short delay or deadline cannot pass before the test is ready.

    Returns a function that gives the store its running clock back.
    """
    store = store_of(app)
    running = store.clock
    ManualClock(await store.now()).attach(store)
    return partial(setattr, store, "clock", running)


async def in_started_thread(function: Callable[[], Any]) -> Any:
    """As ``asyncio.to_thread``, but no timeout can cancel the call before its thread has been scheduled."""
    has_started = threading.Event()

    def call() -> Any:
        has_started.set()
        return function()

    asyncio.get_running_loop().call_soon(has_started.wait, PATIENCE_S)
    return await asyncio.to_thread(call)


async def ended(run: Run[Any]) -> RunView:
    """How the run ended."""
    async with asyncio.timeout(PATIENCE_S):
        return await run.wait()


async def until_state(run: Run[Any], state: PublicState) -> None:
    """Wait until the execution is in this state."""

    async def is_there() -> bool:
        return await run.state() is state

    await until(is_there)


async def work_once(app: FlowFabric, handler: Any, value: Any = None, **options: Any) -> RunView:
    """Submit one execution and let a worker run it to its end."""
    async with working(app):
        return await ended(await app.submit(handler, value, **options))


async def run_once(ff: FlowFabric, handler: Any, value: Any = None, **options: Any) -> RunView:
    """Submit one execution in a simulation, and wait for its end."""
    return await (await ff.submit(handler, value, **options)).wait()


async def settled(sim: Any, run: Run[Any]) -> PublicState:
    """The state of an execution once all has run that can."""
    await sim.settle()
    return await run.state()
