"""``ff.kinds``: the outcomes, waiting times and running times of real handlers."""

import asyncio
from datetime import datetime, timedelta

import pytest

from flowfabric import Fatal, Flow, Retry, Task, errors
from flowfabric.contracts import RevokeLeaseArgs
from flowfabric.core.records import Execution
from flowfabric.engine.operations.lists import load_one
from tests.support.simulations import everywhere, exact_instants


async def durations(sim, run):
    execution = await load_one(sim.engine.store, Execution, run.execution_id)
    return execution.waited_ms, execution.ran_ms


@everywhere
async def test_kinds_have_failure_rates_percentiles_and_the_preceding_period(ff, sim):
    @ff.handler
    async def order(seconds: int) -> None:
        sim._clock.advance(abs(seconds) * 1_000)
        if seconds < 0:
            raise Fatal("no")

    await (await ff.submit(order, 1)).wait()
    await sim.advance(timedelta(hours=2, minutes=10))
    for seconds in (2, 2, 2, -8):
        await (await ff.submit(order, seconds)).wait()
    await (await ff.submit(order, 0, delay=60)).cancel()
    await (await ff.submit("unserved", deadline=5)).wait()

    first, second = kinds = await ff.kinds(since=timedelta(minutes=61))
    assert (first.kind, first.completed, first.failed, first.failure_rate) == ("order", 3, 1, 0.25)
    assert (first.running_ms.p50, first.running_ms.p95) == pytest.approx((2_000, 8_000), rel=0.25)
    assert (first.previous.completed, first.previous.failure_rate) == (1, 0)
    assert first.previous.running_ms.p50 == pytest.approx(1_000, rel=0.25)
    assert (second.kind, second.failure_rate, second.waiting_ms.p50) == ("unserved", 1, None)
    assert kinds.since - kinds.previous_since == 2 * 3_600_000
    await sim.engine.tallies.save()
    assert await ff.kinds(since=timedelta(minutes=61)) == kinds


async def test_a_time_without_a_zone_is_refused(ff, sim):
    with pytest.raises(errors.InvalidInput, match="since"):
        await ff.kinds(since=datetime.fromisoformat("2027-01-01T00:00"))


@exact_instants
async def test_a_handler_sees_the_same_kinds_after_a_wait(ff, sim):
    seen = []

    @ff.handler
    async def other() -> None: ...

    @ff.handler
    async def report(task: Task) -> None:
        seen.append(await ff.kinds())
        await task.call(other)
        await task.sleep(timedelta(hours=1))

    await (await ff.submit(other)).wait()
    await (await ff.submit(report)).result()
    assert [row.completed for row in seen[0]] == [row.completed for row in seen[-1]] == [1]


@exact_instants
async def test_delays_retries_and_sleeps_count_neither_as_waiting_nor_as_running(ff, sim):
    tries = []

    @ff.handler(retries=1)
    async def job(task: Task) -> None:
        tries.append(sim._clock.advance(1_000))
        if len(tries) == 1:
            raise Retry("again", after=300)
        await task.sleep(timedelta(hours=1))

    await ff.pause_lane("default")
    run = await ff.submit(job, delay=60)
    await sim.advance(100)
    await ff.resume_lane("default")
    await run.result()
    assert await durations(sim, run) == (40_000, 1_000 * len(tries))
    [row] = await ff.kinds()
    assert (row.completed, row.failed, row.waiting_ms.p95) == (1, 0, pytest.approx(40_000, rel=0.25))


@exact_instants
async def test_a_replay_is_measured_from_the_replay_and_counts_again(ff, sim):
    @ff.handler
    async def job() -> None:
        sim._clock.advance(1_000)
        raise Fatal("no")

    run = await ff.submit(job)
    await run.wait()
    await sim.advance(500)
    await ff.pause_lane("default")
    await run.replay()
    await sim.advance(7)
    await ff.resume_lane("default")
    await run.wait()
    assert await durations(sim, run) == (7_000, 1_000)
    assert [row.failed for row in await ff.kinds()] == [2]


@exact_instants
async def test_a_flow_member_waits_from_the_end_of_its_upstream_members(ff, sim):
    @ff.handler
    async def first(task: Task) -> None:
        await task.sleep(600)
        await ff.pause_lane("later")

    @ff.handler(lane="later")
    async def second() -> None: ...

    flow = Flow("pair")
    member = flow.add(second, after=[flow.add(first)])
    run = await ff.submit_flow(flow)
    await sim.advance(609)
    await ff.resume_lane("later")
    await run.wait()
    assert await durations(sim, run.member(member)) == (9_000, 0)


@exact_instants
async def test_a_lost_lease_counts_as_running_until_it_ended(ff, sim):
    tries = []

    @ff.handler
    async def job(task: Task) -> None:
        tries.append(sim._clock.advance(2_000))
        if len(tries) == 1:
            await sim.engine.execute(RevokeLeaseArgs(execution_id=task.execution_id, reason="test"))
            await asyncio.Event().wait()

    run = await ff.submit(job)
    await run.result()
    assert await durations(sim, run) == (0, 4_000)
