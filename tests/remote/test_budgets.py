"""Budgets through a server of 0.2.0, which ignores the fields that it does not know."""

import pytest
from msgspec.structs import replace

from flowfabric import Task, errors
from flowfabric.client.budgets import budget_creation
from flowfabric.contracts.branches import BranchesAnswered
from flowfabric.contracts.budgets import DeclareBudgetArgs
from flowfabric.contracts.check import check
from flowfabric.remote.budgets import needs_per, send_with_per

CREATION = budget_creation("llm", "shop", hard={"requests": 5}, per_ms=60_000)


@pytest.mark.parametrize("command", [CREATION, DeclareBudgetArgs(budget=CREATION)], ids=["create", "declare"])
async def test_only_a_server_that_knows_per_accepts_it(command):
    async def new_server(sent):
        check(sent)
        return "accepted"

    async def old_server(sent):
        return await new_server(replace(getattr(sent, "budget", sent), per_ms=0))

    assert needs_per(command)
    assert await send_with_per(command, new_server) == "accepted"
    with pytest.raises(errors.InvalidInput, match=r"'llm' has per.*Upgrade the server"):
        await send_with_per(command, old_server)


async def test_a_wait_ends_although_the_server_returns_it_without_the_newer_fields(ff, sim, monkeypatch):
    await ff.create_budget("llm", hard={"requests": 1, "tokens": 5}, reset_every=1, on_hard_limit="pause")
    execute, answered = sim.engine.execute, []

    async def without_newer_fields(command, **options):
        answer = await execute(command, **options)
        if isinstance(answer, BranchesAnswered) and answer.headroom:
            answered.append(answer)
            older = (replace(wait, other_amounts=(), calls=1) for wait in answer.headroom)
            return replace(answer, headroom=tuple(older))
        return answer

    async def call_twice(task):
        for _ in range(2):
            async with task.reserve("llm", requests=1, tokens=5):
                pass

    @ff.handler
    async def ask(task: Task):
        await task.step("call", call_twice, task)

    monkeypatch.setattr(sim.engine, "execute", without_newer_fields)
    run = await ff.submit(ask)
    await sim.advance(10)
    assert (await run.state(), len(answered)) == ("completed", 1)
