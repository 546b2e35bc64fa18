"""The page and the command line's list name the steps whose effects a run may have left."""

import asyncio

import pytest

from flowfabric import FlowFabric, Task, step
from flowfabric.cli.verbs.lists import _why
from flowfabric.contracts import ListExecutionSummariesArgs
from tests.server.ui.reading import read, text

pytestmark = pytest.mark.slow


@pytest.fixture
def ff():
    return FlowFabric("memory://")


@pytest.fixture
def engine(sim):
    return sim.engine


async def test_a_completed_run_shows_its_lost_step_and_its_background_failure(client, ff, sim):
    begun, tasks = asyncio.Event(), []

    @step(undo=lambda _: None)
    async def book_flight() -> None:
        begun.set()
        await asyncio.Event().wait()

    @step
    async def die() -> None:
        if not tasks:
            tasks.append(None)
            await sim.crash()

    @ff.handler
    async def trip(task: Task) -> None:
        booking = asyncio.create_task(book_flight())
        await task.step("meet", begun.wait)
        booking.cancel()
        await die()
        tasks.append(asyncio.create_task(task.step("mail", int, "no number")))

    run = await ff.submit(trip)
    await run.result()
    assert "not undone: book_flight" in text(await read(client, "/ui/executions"))
    page = text(await read(client, f"/ui/executions/{run.execution_id}"))
    assert "are not undone: book_flight" in page
    assert "raised ValueError, which the handler never saw" in page
    [row] = (await sim.engine.execute(ListExecutionSummariesArgs())).executions
    assert _why(row) == "not undone: book_flight"
