"""Submissions under a lock act in a transaction as they do outside one, and keep no run waiting."""

import asyncio

import pytest

from flowfabric import Debounce, Task
from flowfabric.contracts.locks import ListLockQueueArgs
from flowfabric.engine import deferred_locks
from flowfabric.engine.operations import overlap


async def queue_of(app, lock):
    page = await app.engine.execute(ListLockQueueArgs(namespace=app.namespace, lock=lock))
    return [run.execution_id for run in page.executions]


@pytest.mark.parametrize("other_locks", [0, 1, 5])
async def test_a_submission_after_the_commit_does_not_overtake(app, party, other_locks, monkeypatch):
    monkeypatch.setattr(deferred_locks, "BATCH_MAX", 2)
    await party.begin()
    runs = await party.submit_many("double", range(5), lock="account 0")
    await party.submit("double", 0, lock="unrelated")
    await party.commit()
    later = await app.submit_many("double", range(1 + other_locks), lock=lambda number: f"account {number}")
    assert await queue_of(app, "account 0") == [run.execution_id for run in (*runs, later[0])]


async def test_a_run_that_is_changed_before_it_joins_keeps_its_place(app, party):
    await party.begin()
    runs = [await party.submit(kind, 1, lock="account") for kind in ("double", "other")]
    await party.commit()
    await app.submit("other", 1, lock="account", overlap="skip", idempotency_key="key")
    assert await queue_of(app, "account") == [run.execution_id for run in runs]


async def test_cancel_reaches_every_open_run(app, party, monkeypatch):
    monkeypatch.setattr(overlap, "PAGE", 7)
    runs = await app.submit_many("double", range(40), lock="page")
    runs.append(await app.submit("double", 1, lock="page", overlap=Debounce(600)))
    await party.begin()
    await party.submit("double", 2, lock="page", overlap="cancel")
    await party.commit()
    assert {await run.state() for run in runs} == {"cancelled"}


@pytest.mark.slow
@pytest.mark.parametrize("place", ["asyncpg"], indirect=True)
@pytest.mark.parametrize("has_keys", [False, True])
@pytest.mark.parametrize("first", ["queue", "skip", Debounce(0.01)], ids=str)
@pytest.mark.parametrize("policy", ["skip", "queue", None])
async def test_open_transactions_keep_neither_the_holder_nor_each_other_waiting(
    app, place, policy, first, has_keys
):
    began = asyncio.Event()

    @app.handler(lock="index")
    async def rebuild(task: Task, number: int) -> int:
        began.set()
        await task.wait_for_signal("finish")
        return number

    async with app.worker():
        holder = await app.submit(rebuild, 7, overlap=first)
        await began.wait()
        # The first key that joins a run stores its window there.
        await app.submit(rebuild, 0, overlap="skip", idempotency_key="first")
        parties = [await place.party(app) for _ in range(2)]
        for number, party in enumerate(parties):
            await party.begin()
            await party.submit("rebuild", 0, overlap=policy, idempotency_key=str(number) * has_keys)
        await holder.signal("finish")
        assert await holder.result() == 7
        for party in parties:
            await party.commit()


@pytest.mark.slow
@pytest.mark.parametrize("place", ["asyncpg"], indirect=True)
async def test_transactions_that_queue_behind_a_debounced_run_wait_for_no_other(app, place):
    await app.submit("double", 0, lock="page", overlap=Debounce(600))
    parties = [await place.party(app) for _ in range(2)]
    runs = []
    for party in parties:
        await party.begin()
        runs.append(await party.submit("double", 1, lock="page"))
    runs.append(await app.submit("double", 2, lock="page"))
    for party in parties:
        await party.commit()
    assert {await run.state() for run in runs} == {"delayed"}
