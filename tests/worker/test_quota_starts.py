"""A claim that only computes a run's lock or quota key is no start."""

import pytest

from flowfabric import Fatal, Task
from flowfabric.client.submissions import Submissions
from flowfabric.core.indexes import DUE_PENDING_RELEASE
from flowfabric.core.rules.quotas import windows
from flowfabric.engine.operations import outbox
from tests.support.simulations import START, everywhere

HOUR = 3_600


def hour_of(sim):
    return int((sim.now - START).total_seconds()) // HOUR


async def submit_by_name(ff, accounts, **options):
    commands = await Submissions({}, ff.namespace).creations(ff.engine, "export", accounts, options)
    await ff.engine.execute_many(commands)


@everywhere
@pytest.mark.parametrize("quota_key", [None, "tenant"])
@pytest.mark.parametrize("limit", [1, 5])
async def test_runs_by_name_use_their_quota_exactly(ff, sim, limit, quota_key, monkeypatch):
    monkeypatch.setattr(windows, "INSTANTS_PER_PIECE", 2)
    hours = []

    @ff.handler(quota="export", lock=lambda account: f"account/{account}" if account % 3 else None)
    async def export(account: int) -> None:
        hours.append(hour_of(sim))

    await ff.create_quota("export", max_requests=limit, per=HOUR)
    await sim.settle()
    await submit_by_name(ff, range(1, 3 * limit + 1), quota_key=quota_key)
    await sim.advance(4 * HOUR)
    assert hours == sorted([0, 1, 2] * limit)


@pytest.mark.slow
@pytest.mark.parametrize("quota_key", [None, "tenant"])
async def test_runs_that_waited_for_their_lock_count_when_they_start(ff, sim, quota_key):
    hours = []

    @ff.handler(quota="export", lock=lambda account: f"account/{account}")
    async def export(account: int) -> None:
        hours.append(hour_of(sim))

    @ff.handler(lock="account/1")
    async def audit(task: Task) -> None:
        await task.sleep(5 * HOUR)

    await ff.create_quota("export", max_requests=1, per=HOUR)
    await ff.submit(audit)
    await sim.settle()
    await submit_by_name(ff, [1, 1, 1], quota_key=quota_key)
    await sim.advance(9 * HOUR)
    assert hours == [5, 6, 7]


@pytest.mark.slow
async def test_a_correction_that_gains_a_key_takes_no_start_from_runs_without_one(ff, sim):
    started = []

    @ff.handler(quota="export", quota_key=lambda account: account or None)
    async def export(account: int) -> None:
        started.append(account)
        raise Fatal("wrong account")

    await ff.create_quota("export", max_requests=2, per=HOUR)
    run = await ff.submit(export, 0)
    await sim.settle()
    await (
        Submissions({}, ff.namespace)
        .run_of(lambda: ff.engine, "export", run.execution_id)
        .replay(input=7, keep_journal=False)
    )
    await sim.settle()
    await ff.submit(export, 0)
    await sim.advance(60)
    assert started == [0, 7, 0]


@pytest.mark.slow
async def test_a_start_is_returned_although_the_next_claim_comes_before_the_release(ff, sim, monkeypatch):
    started = []

    @ff.handler(quota="export", lock=lambda account: f"account/{account}")
    async def export(account: int) -> None:
        started.append(account)

    entries_of = outbox.entries_of
    monkeypatch.setattr(
        outbox,
        "entries_of",
        lambda commit: [one for one in entries_of(commit) if one.index != DUE_PENDING_RELEASE],
    )
    await ff.create_quota("export", max_requests=3, per=HOUR)
    await sim.settle()
    for account in range(4):
        await submit_by_name(ff, [account])
        await sim.advance(60)
    assert started == [0, 1, 2]
