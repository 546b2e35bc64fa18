"""Work whose workers have died twice runs while nothing else runs in its process."""

import asyncio
from typing import Any

import pytest

from flowfabric import FlowFabric, Run, Task
from flowfabric.contracts.leases import ClaimBatchArgs, LeaseMarkNotNeeded, MarkLeaseExpiredArgs
from flowfabric.worker import isolation
from tests.support.polling import until
from tests.worker.stage import working


async def lose(app: FlowFabric, run: Run[Any]) -> None:
    """Let a worker claim it and fall silent."""
    claim = ClaimBatchArgs(lanes=("default",), worker_id="dead", worker_instance_id="dead-1", lease_ttl_ms=1)
    assert (await app.engine.execute(claim)).claims
    marking = MarkLeaseExpiredArgs(execution_id=run.execution_id)

    async def is_marked() -> bool:
        answer = await app.engine.execute(marking)
        return answer != LeaseMarkNotNeeded(reason="not_yet_expired")

    await until(is_marked)


def program(app: FlowFabric) -> tuple[list[str], asyncio.Event]:
    """A suspect, and neighbours that end when they are told to. Returns what happened."""
    told: list[str] = []
    let_go = asyncio.Event()

    @app.handler
    async def suspect(task: Task) -> int:
        told.append("alone")
        await asyncio.sleep(0.05)
        told.append("over")
        return task.attempt

    @app.handler
    async def neighbour() -> None:
        told.append("neighbour")
        await let_go.wait()

    return told, let_go


async def test_a_suspect_waits_for_its_neighbours_and_lets_none_begin() -> None:
    async with FlowFabric("memory://") as app:
        told, let_go = program(app)
        run = await app.submit("suspect")
        await lose(app, run)
        await lose(app, run)
        first = await app.submit("neighbour", priority=9_000)
        async with working(app):
            await until(lambda: told == ["neighbour"])
            second = await app.submit("neighbour")
            let_go.set()
            assert await run.result(timeout=60) == 2
            for one in (first, second):
                await one.result(timeout=60)
    assert told == ["neighbour", "alone", "over", "neighbour"]


async def test_if_others_take_too_long_it_is_given_back_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(isolation, "PATIENCE_S", 0.05)
    async with FlowFabric("memory://") as app:
        told, let_go = program(app)
        run = await app.submit("suspect")
        await lose(app, run)
        await lose(app, run)
        await app.submit("neighbour", priority=9_000)
        async with working(app):

            async def is_away() -> bool:
                return await run.state() == "delayed"

            await until(is_away)
            await app.submit("neighbour")
            await until(lambda: told == ["neighbour"] * 2)
            let_go.set()
