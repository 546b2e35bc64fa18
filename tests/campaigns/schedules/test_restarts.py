"""A deployment or a restart of the workers that misses no time drops no run and starts no burst."""

from datetime import timedelta

import pytest

from flowfabric import Cron, Every, FlowFabric, Task
from flowfabric.testing import simulate
from tests.support.simulations import START

HOUR = 3_600
HALF_PAST = START + timedelta(minutes=30)


def app(times, lasts=lambda due: 10**6, **options):
    ff = FlowFabric()

    @ff.handler(**options)
    async def job(task: Task) -> None:
        due = (task.scheduled_at - START).total_seconds()
        await task.step("begin", times.append, due)
        await task.sleep(lasts(due))

    return ff


def hourly(**options):
    return Cron("0 * * * *", **options)


def hours(last):
    return [hour * HOUR for hour in range(1, last + 1)]


async def restart(sim, ff, seconds):
    await sim.deploy(FlowFabric())
    await sim.advance(seconds)
    await sim.deploy(ff)


@pytest.mark.parametrize("catch_up", ["none", "latest", "all"])
async def test_a_schedule_follows_its_handler_to_another_lane(catch_up):
    ff = app(times := [], lane="old")
    async with simulate(ff, now=HALF_PAST) as sim:
        await ff.create_schedule("job", hourly(overlap="cancel", catch_up=catch_up), "job")
        await sim.advance(HOUR)
        await sim.deploy(app(times, lane="new"))
        await sim.advance(4 * HOUR)
    assert times == hours(5)


@pytest.mark.central
@pytest.mark.parametrize("catch_up", ["none", "latest", "all"])
async def test_a_restart_across_a_due_time_loses_no_later_time(catch_up):
    ff = app(times := [], schedule=hourly(overlap="cancel", catch_up=catch_up))
    async with simulate(ff, now=HALF_PAST) as sim:
        await sim.advance(1.5 * HOUR - 2)
        await restart(sim, ff, 5)
        await sim.advance(60 if catch_up == "none" else 1)
        assert times == hours(2)
        await sim.advance(3 * HOUR)
    assert times == hours(5)


@pytest.mark.central
@pytest.mark.parametrize("catch_up", ["none", "latest"])
@pytest.mark.parametrize("overlap", ["skip", "cancel"])
async def test_a_short_restart_starts_no_burst(overlap, catch_up):
    ff = app(times := [], lambda due: 0, schedule=Every(5, overlap=overlap, catch_up=catch_up))
    async with simulate(ff, now=START) as sim:
        await sim.advance(6)
        await restart(sim, ff, 45)
        await sim.advance(1)
    assert times == [5, 10, 50], "the run that waited for a worker, and the newest time"


@pytest.mark.parametrize("catch_up", ["none", "latest"])
async def test_a_run_needs_no_worker_during_its_delay(catch_up):
    ff = app(times := [])
    async with simulate(ff, now=HALF_PAST) as sim:
        await ff.create_schedule("job", hourly(overlap="allow", catch_up=catch_up), "job", delay=2 * HOUR)
        await restart(sim, ff, 2 * HOUR)
        await sim.advance(3 * HOUR)
    assert times == hours(3)


@pytest.mark.slow
async def test_a_queued_time_survives_a_later_outage():
    ff = app(times := [], lambda due: 5 * HOUR * (due == HOUR), schedule=hourly(overlap="queue"))
    async with simulate(ff, now=HALF_PAST) as sim:
        await sim.advance(1.5 * HOUR - 60)
        for _ in range(2):
            await sim.outage(180)
            await sim.advance(2 * HOUR - 180)
        await sim.advance(HOUR)
    assert times == hours(6)
