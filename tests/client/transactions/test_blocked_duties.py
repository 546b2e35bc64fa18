"""Background work that an open transaction has blocked continues soon after that transaction ends."""

import asyncio
import logging

import pytest
from msgspec.structs import replace

from flowfabric import Task
from flowfabric.core.rules.declarations import declarations_key
from flowfabric.engine.duties import DutyRunner
from flowfabric.engine.duties.table import DUTIES
from flowfabric.engine.parked import ParkedCommands
from flowfabric.worker import declarations, registration
from tests.client.transactions.parties import place_for
from tests.support.polling import until
from tests.worker.stage import stop_clock

pytestmark = [pytest.mark.server, pytest.mark.slow]

HOUR_MS = 3_600_000
PATIENCE_S = 30
REFUSALS = 5
"""More refusals than a commit, its dispatch and one sweep cause."""


@pytest.fixture
async def place(tmp_path):
    async with place_for("asyncpg", tmp_path) as made:
        yield made


@pytest.fixture
def refused(monkeypatch):
    """The names of the commands that have met an open transaction."""
    names, divert = [], ParkedCommands.divert

    def record(parked, requests, **options):
        names.extend(type(request.command).__name__ for request in requests if request.held)
        return divert(parked, requests, **options)

    monkeypatch.setattr(ParkedCommands, "divert", record)
    return names


@pytest.fixture
async def app(place):
    app = place.app()
    await app.start(scanners=False)
    yield app
    await place.close()
    await app.stop()


@pytest.fixture
async def duties(app):
    """Duties that are swept only when they are woken."""
    runner = DutyRunner(app.engine, [replace(duty, interval_ms=HOUR_MS) for duty in DUTIES if duty.index])
    runner.start()
    yield runner
    await runner.stop()


def refusals_in(caplog):
    warnings = [record for record in caplog.records if record.levelno >= logging.WARNING]
    return [record for record in warnings if "open transaction" in record.getMessage()]


async def until_state(run, *states):
    async with asyncio.timeout(PATIENCE_S):
        while await run.state() not in states:
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("awaited", ["child", "run", "budget"])
@pytest.mark.usefixtures("duties")
async def test_a_signalled_execution_is_woken_afterwards(app, party, refused, caplog, awaited):
    may_end = asyncio.Event()
    budget = await app.create_budget("tokens", hard={"tokens": 1}, on_hard_limit="pause")

    @app.handler
    async def slow() -> None:
        await may_end.wait()

    @app.handler(budgets=["tokens"])
    async def parent(task: Task) -> str:
        if awaited == "child":
            await task.call(slow)
        elif awaited == "run":
            await (await app.submit(slow)).result()
        else:
            await task.report_usage(tokens=2)
            await task.step("paid", str)
        return "woken"

    async with app.worker():
        run = await app.submit(parent)
        await until_state(run, "waiting_children", "rate_limited", "suspended")
        await party.begin()
        await party.signal(run, "unrelated")
        may_end.set()
        await budget.reset()
        await until(lambda: len(refused) >= REFUSALS)
        await party.roll_back()
        assert await run.result(timeout=PATIENCE_S) == "woken"
    assert len(refusals_in(caplog)) <= 1


async def test_blocked_timers_are_reported_once(app, duties, party, refused, caplog):
    await duties.stop()
    restart_clock = await stop_clock(app)  # a delay that has passed before the commit sets no timer
    runs = [await app.submit("absent", delay=0.001) for _ in range(2)]
    assert [await run.state() for run in runs] == ["delayed", "delayed"]
    restart_clock()
    await party.begin()
    for run in runs:
        await party.signal(run, "unrelated")
    duties.start()
    await until(lambda: len(refused) >= REFUSALS)
    assert len(refusals_in(caplog)) == 1


@pytest.mark.parametrize("refusals", [3, declarations.LOCKED_TRIES_MAX + 3])
async def test_a_declaration_is_published_after_the_transaction(
    app, place, party, refused, monkeypatch, *, refusals
):
    monkeypatch.setattr(registration, "HEARTBEATS", 0.001)
    monkeypatch.setattr(declarations, "LOCKED_RETRY_S", 0.001)
    await party.begin()
    await party.submit("fresh", 1, delay=HOUR_MS / 1_000)

    async def commit_later():
        await until(lambda: len(refused) >= refusals)
        await party.commit()

    async def is_declared():
        [(_, _, record)] = (await app.engine.store.load([declarations_key(place.namespace, "fresh")])).rows
        return record is not None

    async with place.app() as deployed:

        @deployed.handler
        async def fresh(number: int) -> None: ...

        async with deployed.worker(), asyncio.timeout(PATIENCE_S):
            await commit_later()
            while not await is_declared():
                await asyncio.sleep(0.01)
