"""Exhausted budgets and limits hold no rollback back. Its usage still counts."""

from datetime import timedelta

import pytest

from flowfabric import Fatal, Task
from flowfabric.contracts.spending import ReadCostArgs

pytestmark = pytest.mark.slow

ACCOUNTS = ["deny", "pause", "cancel", "limits"]


async def spend(task, undone):
    async with task.reserve(tokens=5):
        pass
    await task.report_usage(tokens=2)
    undone.append("undone")


@pytest.mark.parametrize("levels", [0, 1, 2], ids=["step", "child", "grandchild"])
@pytest.mark.parametrize("account", ACCOUNTS)
async def test_a_compensation_spends_beyond_an_exhausted_limit(ff, sim, account, levels):
    undone = []

    @ff.handler
    async def undo(task: Task, levels: int) -> None:
        await task.sleep(60)
        await (task.map(undo, [levels - 1]) if levels > 1 else task.step("spend", spend, task, undone))

    @ff.handler
    async def agent(task: Task) -> None:
        await task.on_rollback("undo", *((task.call, undo, levels) if levels else (spend, task, undone)))
        await task.report_usage(tokens=10)
        await task.sleep(timedelta(days=30))

    if account == "limits":
        run = await ff.submit(agent, limits={"tokens": 10})
    else:
        budget = await ff.create_budget("team", hard={"tokens": 10}, on_hard_limit=account)
        run = await ff.submit(agent, budgets=["team"])
    await sim.settle()
    await run.cancel()
    await sim.advance(3_600)
    assert (await run.state(), undone) == ("cancelled", ["undone"])
    assert (await ff.engine.execute(ReadCostArgs(execution_id=run.execution_id))).tree == {"tokens": 17}
    assert account == "limits" or (await budget.status()).usage == {"tokens": 17}


async def test_the_limits_of_a_compensation_itself_still_bound_it(ff, sim):
    @ff.handler(limits={"tokens": 4})
    async def undo(task: Task) -> None:
        await spend(task, [])

    @ff.handler
    async def agent(task: Task) -> None:
        await task.on_rollback("undo", task.call, undo)
        raise Fatal("no")

    assert (await (await ff.submit(agent)).wait()).failure_category == "rollback_failed"
    assert await ff.runs(kind="undo", reason="leave no room").count() == 1


async def test_a_replay_runs_a_child_again_that_has_failed_as_a_compensation(ff, sim):
    tries = []

    @ff.handler
    async def undo() -> None:
        tries.append(len(tries))
        if len(tries) == 1:
            raise Fatal("not now")

    @ff.handler
    async def agent(task: Task) -> None:
        await task.on_rollback("undo", task.call, undo)
        raise Fatal("no")

    run = await ff.submit(agent)
    assert (await run.wait()).failure_category == "rollback_failed"
    await run.replay(keep_journal=True)
    assert ((await run.wait()).failure_category, tries) == ("fatal", [0, 1])
