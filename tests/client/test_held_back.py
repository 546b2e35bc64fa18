"""Finding and waiving held-back runs from Python."""

import pytest

from flowfabric import FlowFabric, Task
from flowfabric.contracts.explaining import ExplainExecutionArgs
from flowfabric.core import filters
from tests.support.held_back import held_runs


@pytest.fixture
def ff():
    ff = FlowFabric("memory://")

    @ff.handler
    async def release(task: Task, run_id: str):
        await ff.run(run_id).waive()
        await task.sleep(60)
        return await ff.runs(held_back=True).count()

    return ff


async def test_a_handler_waives_a_run_only_once(ff, sim):
    held, _ = await held_runs(ff, "'pay' runs", "")
    run = await ff.submit("release", held.execution_id)
    await sim.advance(61)
    assert await run.result() == 1


async def test_a_search_examines_no_other_waiting_run(ff, sim, monkeypatch):
    [held] = await held_runs(ff, "'pay' runs")
    await ff.submit("checkout", lane="held")
    await sim.advance(2)
    examined, matches = set(), filters.matches
    monkeypatch.setattr(
        filters, "matches", lambda one, wanted: examined.add(one.execution_id) or matches(one, wanted)
    )
    selection = ff.runs(held_back=True, state="waiting", kind="checkout")
    assert [run.execution_id async for run in selection] == [held.execution_id]
    assert await selection.count() == await ff.runs(kind="checkout").waive() == 1
    assert examined == {held.execution_id}


async def test_a_secret_in_an_effect_is_not_stored(ff, sim):
    [held] = await held_runs(ff, "'GET https://ada:hunter2@example.org' runs")
    explanation = await ff.engine.execute(ExplainExecutionArgs(execution_id=held.execution_id))
    assert "example.org" in explanation.details["if_waived"]
    assert "hunter2" not in repr(explanation)
