"""While a transaction is open on PostgreSQL, only the commands that need its records wait."""

import asyncio

import pytest

from flowfabric import Task, errors
from tests.client.transactions.parties import place_for
from tests.worker.stage import stop_clock

pytestmark = [pytest.mark.server, pytest.mark.slow]


@pytest.fixture
async def place(tmp_path):
    async with place_for("asyncpg", tmp_path) as made:
        yield made


async def until_parked(app, count=1):
    async with asyncio.timeout(60):
        while len(app.engine._batcher._parked.requests) < count:
            await asyncio.sleep(0.001)


async def test_other_work_runs_and_other_transactions_commit(app, place, party):
    other = await place.party(app)
    await party.begin()
    late = await party.submit("double", 1)
    async with app.worker():
        await other.begin()
        early = await other.submit("double", 2)
        await other.commit()
        assert [await early.result(), await (await app.submit("double", 3)).result()] == [4, 6]
        await party.commit()
        assert await late.result() == 2


@pytest.mark.parametrize("commits", [True, False])
async def test_a_held_idempotency_key_does_not_stall_its_batch(app, party, commits):
    await party.begin()
    inside = await party.submit("double", 7, idempotency_key="order-7")
    waiting, *others = (
        asyncio.create_task(app.submit("double", 7, idempotency_key=f"order-{number}"))
        for number in (7, 8, 9)
    )
    await asyncio.gather(*others)
    assert not waiting.done()
    await (party.commit() if commits else party.roll_back())
    outside = await waiting
    assert (outside.execution_id == inside.execution_id) is outside.duplicate is commits


async def test_draining_a_lane_waits_but_submissions_to_it_do_not(app, party):
    await party.begin()
    await party.submit("double", 1)
    draining = asyncio.create_task(app.drain_lane("default"))
    await asyncio.gather(*(app.submit("double", number) for number in range(3)))
    await until_parked(app)
    await app.submit("double", 4)
    assert not draining.done()
    await party.commit()
    await draining
    with pytest.raises(errors.LaneClosed):
        await app.submit("double", 5)


async def test_signals_that_wait_for_it_keep_their_order(app, party):
    @app.handler
    async def collect(task: Task) -> list[int]:
        return [(await task.wait_for_signal("number")).payload for _ in range(5)]

    run = await app.submit(collect)
    await party.begin()
    await party.signal(run, "number", 0)
    sending = []
    for number in range(1, 5):
        sending.append(asyncio.create_task(run.signal("number", number)))
        await until_parked(app, number)
    await party.commit()
    await asyncio.gather(*sending)
    async with app.worker():
        assert await run.result() == [0, 1, 2, 3, 4]


async def test_a_worker_passes_over_a_held_execution_and_its_timer(app, party):
    restart_clock = await stop_clock(app)
    held = [await app.submit("approval"), await app.submit("approval", delay=0.001)]
    await party.begin()
    for run in held:
        await party.signal(run, "review", "yes")
    assert [await run.state() for run in held] == ["waiting", "delayed"]
    restart_clock()
    async with app.worker(concurrency=1):
        for options in ({}, {"delay": 0.05}):
            assert await (await app.submit("double", 2, **options)).result() == 4
        assert not app.engine._batcher._parked.requests
        await party.commit()
        assert [await run.result() for run in held] == ["yes", "yes"]


async def test_stopping_waits_for_a_parked_command(app, place, party):
    await party.begin()
    inside = await party.submit("double", 7, idempotency_key="order-7")
    await party.signal(run := await app.submit("approval"), "review")
    async with place.app() as stopping:
        cancelling = asyncio.create_task(stopping.run(run.execution_id).cancel())
        await until_parked(stopping)
        committing = asyncio.create_task(party.commit())
    await asyncio.gather(committing, cancelling)
    assert [await run.state(), await inside.state()] == ["cancelled", "waiting"]


async def test_a_parked_command_times_out_and_changes_nothing(app, place, party, monkeypatch):
    run = await app.submit("approval")
    await party.begin()
    await party.signal(run, "review")
    monkeypatch.setattr(type(app.engine.store.settings), "lock_timeout_ms", 300)
    with pytest.raises(errors.StoreTimeout):
        await run.cancel()
    monkeypatch.undo()
    await party.commit()
    assert await run.state() == "waiting"


async def test_transactions_that_signal_one_execution_at_once_all_succeed(app, place):
    run = await app.submit("approval")

    async def signal(party):
        for _ in range(3):
            await party.begin()
            await party.signal(run, "review")
            await party.signal(run, "review")
            await party.commit()

    await asyncio.gather(*[signal(await place.party(app)) for _ in range(4)])
    events = await app.engine.store.read_events(0, execution_id=run.execution_id)
    assert sum(found.event.family == "signal" for found in events) == 24


@pytest.mark.parametrize("position", [0, 2])
async def test_a_held_child_does_not_delay_the_cancellation_of_its_siblings(app, party, position):
    @app.handler
    async def child(task: Task, number: int):
        await task.wait_for_signal("never")

    @app.handler
    async def parent(task: Task):
        await task.map(child, range(3))

    async with app.worker(), asyncio.timeout(60):
        run, views = await app.submit(parent), []
        while len(views) < 3:
            views = [view async for view in app.runs(kind="child", state="suspended")]
        siblings = [app.run(view.execution_id) for view in views]
        held = siblings.pop(position)
        await party.begin()
        await party.signal(held, "unrelated")
        await run.cancel()
        assert [await one.state() for one in (*siblings, held)] == ["cancelled", "cancelled", "suspended"]
        await party.commit()
        assert (await held.wait()).public_state == "cancelled"
