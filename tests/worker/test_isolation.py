"""Work whose workers have died twice runs while nothing else runs in its process."""

import asyncio
from typing import Any

import pytest

from flowfabric import FlowFabric, Run, Task
from flowfabric.contracts.leases import ClaimBatchArgs, LeaseMarkNotNeeded, MarkLeaseExpiredArgs
from flowfabric.testing import ManualClock
from flowfabric.worker import isolation
from flowfabric.worker.runs import runner
from tests.core import requests
from tests.support.polling import until
from tests.worker.stage import store_of, working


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


@pytest.mark.slow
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


async def suspects(app, deaths_alone):
    """Submit runs that are claimed in this order, and have lost two workers, so many of them while alone."""
    clock = ManualClock(await app.engine.now())
    clock.attach(store_of(app))
    runs = [await app.submit("suspect", one, priority=9_000 >> at) for at, one in enumerate(deaths_alone)]
    dead = {"worker_id": "dead", "worker_instance_id": "dead-1", "lease_ttl_ms": 1_000}
    for death in range(2):
        claimed = await app.engine.execute(ClaimBatchArgs(lanes=("default",), limit=len(runs), **dead))
        for run, claim, count in zip(runs, claimed.claims, deaths_alone, strict=True):
            await app.engine.execute(
                requests.renew(run.execution_id, claim.fence, attempt_index=death, alone=death < count)
            )
        clock.advance(600_000)
        for run in runs:
            await app.engine.execute(MarkLeaseExpiredArgs(execution_id=run.execution_id))
    return runs


@pytest.mark.parametrize("deaths_alone", [(1, 0, 0), (0, 0, 1), (2, 0, 1)])
async def test_a_run_that_has_killed_a_worker_alone_goes_behind_the_other_suspects(deaths_alone):
    async with FlowFabric("memory://") as app:
        started = []

        @app.handler
        async def suspect(deaths: int) -> None:
            started.append(deaths)

        runs = await suspects(app, deaths_alone)
        async with working(app):
            for run in runs:
                await run.result(timeout=60)
    assert started == sorted(deaths_alone)


@pytest.mark.realtime
async def test_a_suspects_result_is_stored_before_the_next_suspect_can_kill_the_worker(monkeypatch):
    report = runner.report

    async def report_slowly(*arguments):
        await asyncio.sleep(5 * isolation.POLL_S)
        await report(*arguments)
        events.append("stored")

    monkeypatch.setattr(runner, "report", report_slowly)
    async with FlowFabric("memory://") as app:
        events = []

        @app.handler
        async def suspect(deaths: int) -> None:
            events.append("started")

        await suspects(app, (0, 1))
        async with working(app):
            await until(lambda: len(events) == 4)
    assert events == ["started", "stored"] * 2
