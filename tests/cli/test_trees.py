"""A tree of executions that spends money, run through a server, as commands and routes show it."""

import asyncio

import httpx
import pytest

from flowfabric import FlowFabric, Task
from tests.server.threaded import served_from_a_thread

pytestmark = pytest.mark.server


async def spend(url):
    ff = FlowFabric(url)

    async def pay(task, tokens):
        async with task.reserve(tokens=100) as spent:
            spent.settle(tokens=tokens)

    @ff.handler
    async def ask(task: Task, tokens: int) -> None:
        await task.step("pay", pay, task, tokens)

    @ff.handler(budgets=["team"])
    async def research(task: Task) -> None:
        await task.map(ask, [10, 30, 20])

    async with ff, ff.worker():
        await ff.create_budget("team", hard={"tokens": 1_000})
        run = await ff.submit(research, limits={"tokens": 500})
        await run.result(timeout=60)
    return run.execution_id


@pytest.mark.slow
def test_children_and_costs_are_shown(shell):
    with served_from_a_thread() as shell.url:
        parent = asyncio.run(spend(shell.url))
        shown = " ".join(shell.out("show", parent).split())
        assert "children 3 completed cost with children 60 tokens limits 500 tokens" in shown
        assert shell.out("budget", "list").split()[-8:] == [
            "team",
            "tokens",
            "60",
            "-",
            "1000",
            "-",
            "0",
            "-",
        ]
        assert shell.json("replay", "--kind", "ask", "--yes") == {"count": 0}
        assert "30 tokens" in shell.out("budget", "top", "team")
        top = shell.json("budget", "top", "--limit", "2", "team")["spenders"]
        assert [one["spent"] for one in top] == [{"tokens": 30}, {"tokens": 20}]
        child = shell.json("show", top[0]["spender"])
        assert (child["parent_id"], child["cost"]["steps"]) == (parent, {"pay[0]": {"tokens": 30}})
        with httpx.Client(base_url=f"{shell.url}/v1/view") as client:
            [budget] = client.get("/budgets").json()["budgets"]
            assert budget["usage"] == shell.json("budget", "list")["usage"] == {"tokens": 60}
            assert client.get(f"/budgets/{budget['budget_id']}/top?limit=2").json()["spenders"] == top
            assert client.get(f"/executions/{parent}/cost").json()["tree"] == {"tokens": 60}
            first = client.get(f"/executions/{parent}/children?limit=2").json()
            rest = client.get(f"/executions/{parent}/children", params={"after": first["next_after"]}).json()
        assert sorted(one["spent"]["tokens"] for one in first["children"] + rest["children"]) == [10, 20, 30]
