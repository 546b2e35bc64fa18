"""A failed flow with a key is kept like any failure, until a submission needs its expired key."""

import asyncio
import math
from datetime import timedelta

import pytest

from flowfabric import Fatal, FlowFabric, Task, errors
from flowfabric.audit import audit
from flowfabric.contracts import FlowSubmitted, SetFlowTagsArgs
from flowfabric.contracts.limits import DAY_MS
from flowfabric.core.commands import CheckFlowArgs
from flowfabric.engine.operations import keyed_flows, retention
from tests.engine.operations.sweeps import by_duties, store_dates
from tests.support.simulations import everywhere, steady_dump


@pytest.fixture
def step_keys():
    return []


@pytest.fixture
def ff(step_keys):
    ff = FlowFabric("memory://", retention=math.inf)

    @ff.handler
    async def mail(week: int) -> None:
        if week == 1:
            raise Fatal("no mail server")

    @ff.handler
    async def bill(task: Task, week: int) -> None:
        await task.step("open", int)
        await task.step("charge", lambda: step_keys.append(task.step_key))
        await task.call(mail, week)

    return ff


def billing(ff, week):
    flow = ff.flow("billing")
    flow.add("bill", week)
    return flow


def submit(ff, week):
    return ff.submit_flow(billing(ff, week), idempotency_key="billing")


async def age(sim, days, retention_days=1):
    await sim.advance(timedelta(days=days))
    await by_duties(sim, retention_days * DAY_MS, 30 * DAY_MS)


@pytest.fixture
async def expired(ff, sim):
    """A failed flow whose key has expired."""
    run = await submit(ff, 1)
    await age(sim, 2)
    return run


async def test_a_failed_flow_is_kept_for_the_failed_period(ff, sim, expired):
    for days, left in (27, 2), (2, 0):
        await age(sim, days)
        assert await ff.runs().count() == left


@pytest.mark.slow
@everywhere
@pytest.mark.parametrize("week", [1, 2])
async def test_concurrent_submissions_make_one_flow_that_shares_nothing(ff, sim, expired, step_keys, week):
    async def after_reads(count):
        for _ in range(count):
            await asyncio.gather(sim.engine.store.now())
        return await submit(ff, week)

    runs = await asyncio.gather(*map(after_reads, (0, 0, *range(1, 40, 3))))
    await sim.settle()
    assert sum(not run.duplicate for run in runs) == 1
    assert len(step_keys) == len(set(step_keys)) == 2
    assert await ff.runs().count() == 2
    assert not (await audit(sim.engine)).violations


@pytest.mark.parametrize(("days", "retention_days"), [(0.9, 0), (6, 7)])
async def test_a_key_holds_for_a_day_and_for_the_ordinary_period(ff, sim, days, retention_days):
    await submit(ff, 1)
    await age(sim, days, retention_days)
    assert (await submit(ff, 1)).duplicate
    with pytest.raises(errors.IdempotencyConflict):
        await submit(ff, 2)


async def test_a_submission_deletes_no_flow_whose_key_a_longer_stored_period_holds(ff, sim, expired):
    await ff.set_retention(timedelta(days=7), failed_retention=timedelta(days=30))
    assert (await submit(ff, 1)).duplicate
    await sim.advance(timedelta(days=6))
    assert not (await submit(ff, 2)).duplicate


@pytest.mark.slow
@pytest.mark.parametrize("use", ["replay", "fork"])
async def test_a_flow_that_is_used_again_has_its_key_until_a_period_after_that(ff, sim, expired, use):
    await ff.pause_lane("default")
    await (expired.member("bill").replay() if use == "replay" else expired.member("bill").fork("charge"))
    assert (await submit(ff, 1)).duplicate
    await age(sim, 2)
    with pytest.raises(errors.IdempotencyConflict):
        await submit(ff, 2)
    await ff.resume_lane("default")
    await age(sim, 0.5)
    assert (await submit(ff, 1)).duplicate
    await age(sim, 1)
    # The fork has failed too, and so needs its original for the failed period.
    assert (await submit(ff, 1)).duplicate == (use == "fork")


async def test_a_tag_does_not_take_an_expired_key_again(ff, sim, expired):
    await sim.engine.execute(SetFlowTagsArgs(flow_id=expired.flow_id, tags={"app.ticket": "7"}))
    assert not (await submit(ff, 1)).duplicate


async def test_a_replayed_flow_holds_its_key_for_the_period_that_applies_now(ff, sim, expired):
    await expired.member("bill").replay()
    await age(sim, 2, retention_days=14)
    assert (await submit(ff, 1)).duplicate


async def test_a_refused_check_counts_only_if_the_old_flow_is_still_there(ff, expired, monkeypatch):
    async def overtaken(*_):
        monkeypatch.setattr(keyed_flows, "decide_one", decide_one)
        await submit(ff, 2)
        raise errors.LimitExceeded("The other submitter's flow has filled the lane.")

    decide_one = keyed_flows.decide_one
    monkeypatch.setattr(keyed_flows, "decide_one", overtaken)
    assert (await submit(ff, 2)).duplicate


async def test_a_flow_of_an_earlier_format_is_kept_and_replaced(ff, sim):
    await submit(ff, 1)
    await sim.settle()
    await store_dates(sim, await sim.engine.now())
    await age(sim, 2)
    assert await ff.runs().count() == 2
    assert not (await submit(ff, 2)).duplicate


async def test_a_refused_submission_and_a_check_leave_the_old_flow(ff, sim, expired):
    before = await steady_dump(sim.engine)
    with pytest.raises(errors.InvalidInput):
        await submit(ff, "no number")
    command, _ = await billing(ff, 2).command(sim.engine, ff._submissions, "billing")
    assert isinstance(await sim.engine.execute(CheckFlowArgs(submission=command)), FlowSubmitted)
    assert await steady_dump(sim.engine) == before


async def test_a_request_id_expires_with_its_key(ff, sim, step_keys):
    command, _ = await billing(ff, 1).command(sim.engine, ff._submissions, "billing")
    for _ in range(2):
        await sim.engine.execute(command, request_id="billing")
        await age(sim, 2)
    assert len(step_keys) == 2


async def test_a_repeated_submission_finishes_an_interrupted_replacement(ff, expired, monkeypatch):
    def crash(*_):
        raise errors.StoreUnreachable

    with monkeypatch.context() as patch:
        patch.setattr(retention, "remove_all", crash)
        with pytest.raises(errors.StoreUnreachable):
            await submit(ff, 2)
    assert not (await submit(ff, 2)).duplicate


@pytest.mark.slow
async def test_a_handler_replaces_a_flow(ff, simulating, step_keys):
    @ff.handler
    async def weekly(task: Task) -> None:
        await submit(ff, 1)

    async with simulating(ff) as sim:
        for _ in range(2):
            await ff.submit(weekly)
            await age(sim, 2)
    assert len(set(step_keys)) == 2
