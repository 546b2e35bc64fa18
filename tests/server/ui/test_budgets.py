"""The pages and the explanations of a budget with ``per``."""

import httpx
import pytest

from flowfabric import Task
from flowfabric.contracts.explaining import ExplainExecutionArgs, ExplainLanesArgs
from flowfabric.core.waiting_causes import needs_operator
from flowfabric.server import ServerOptions, Service, make_app
from tests.server.ui.reading import text

pytestmark = pytest.mark.slow


@pytest.fixture
async def page(sim):
    service = Service(sim.engine, ServerOptions())
    transport = httpx.ASGITransport(make_app(service))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:

        async def read(path):
            return text((await client.get(f"/ui/{path}")).raise_for_status().text)

        yield read
    service.close()


@pytest.fixture
async def budget(ff, sim):
    """A budget whose one request was used ten seconds ago."""

    async def call(task):
        async with task.reserve("llm", requests=1):
            pass

    @ff.handler
    async def ask(task: Task, *, with_signal: bool = False):
        await task.gather(
            task.step("call", call, task), *([task.wait_for_signal("go")] if with_signal else [])
        )

    created = await ff.create_budget("llm", hard={"requests": 1}, per=60)
    await (await ff.submit("ask", {})).result()
    await sim.advance(10)
    return created


async def test_the_page_shows_the_window_and_the_hold_and_no_reset(budget, sim, page):
    await budget.hold(30, reason="maintenance")
    shown = await page(f"budgets?top={budget.budget_id}")
    assert "On hold, which ends in 30s" in shown
    assert "The limits apply to every window of 1m" in shown
    assert "not only those of the window" in shown
    assert "Resets" not in shown
    assert "Held the budget llm until: 20" in await page("log")
    await sim.advance(31)
    assert "On hold" not in await page("budgets")


@pytest.mark.parametrize(("with_signal", "state"), [(False, "rate_limited"), (True, "suspended")])
async def test_a_waiting_run_is_told_of_the_hold_and_of_the_room(ff, budget, sim, *, with_signal, state):
    run = await ff.submit("ask", {"with_signal": with_signal})
    await sim.settle()
    await budget.hold(30)
    found = await sim.engine.execute(ExplainExecutionArgs(execution_id=run.execution_id))
    assert (found.public_state, found.command) == (state, "")
    assert (
        "'llm'. The budget is on hold, which ends in 30 seconds. It has room again in 50 seconds."
        in found.sentence
    )
    assert found.details["room_at"] - found.details["held_until"] == pytest.approx(20_000, abs=500)
    assert "reset" not in found.would_change_it


async def test_runs_that_wait_for_a_window_need_no_operator(ff, budget, sim):
    await ff.submit("ask", {})
    await sim.settle()
    [lane] = (await sim.engine.execute(ExplainLanesArgs())).lanes
    assert [(cause.example.code, needs_operator(cause.example)) for cause in lane.causes] == [
        ("budget_exhausted", False)
    ]
