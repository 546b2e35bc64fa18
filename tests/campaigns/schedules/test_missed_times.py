"""Schedules whose workers are away. Times are hours since the start of the simulation."""

from contextlib import asynccontextmanager
from datetime import timedelta

import pytest

from flowfabric import Every, Failure, FlowFabric, Task
from flowfabric.contracts.leases import ClaimBatchArgs
from tests.campaigns.schedules.outages import WrongClock
from tests.support.simulations import START, everywhere, on

HOUR = timedelta(hours=1)
OVERLAPS = ["skip", "queue", "cancel", "allow"]


def hourly(app, name="report", *, lasts=0, when=None, **options):
    times = []

    @app.handler(name=name, schedule=when or Every(HOUR), **options)
    async def report(task: Task) -> None:
        await task.step("begin", times.append, ((task.scheduled_at or START) - START) / HOUR)
        await task.sleep(lasts * HOUR)

    return times


@asynccontextmanager
async def workers_away(ff, sim):
    web = FlowFabric()
    web.handler(name="greet")(lambda: None)
    await sim.deploy(web)
    yield
    await sim.deploy(ff)
    await sim.settle()


@pytest.mark.parametrize("is_total", [False, True])
@pytest.mark.parametrize("overlap", OVERLAPS)
@pytest.mark.parametrize(
    ("catch_up", "late_s", "expected"),
    [
        ("latest", 61, [3]),
        ("latest", 30, [2, 3]),
        ("none", 61, []),
        ("none", 30, [3]),
        ("all", 30, [1, 2, 3]),
    ],
)
async def test_the_same_times_run_whichever_processes_were_away(
    ff, sim, *, is_total, overlap, catch_up, late_s, expected
):
    times = hourly(ff, lasts=0.1, when=Every(HOUR, overlap=overlap, catch_up=catch_up))
    async with workers_away(ff, sim):
        await (sim.outage if is_total else sim.advance)(3 * 3_600 + late_s)
    await sim.advance(HOUR / 2)
    view = await ff.schedule("report").view()
    assert (sorted(times), view.missed, view.skipped) == (expected, 3 - len(expected), 0)
    assert await ff.runs(state="completed").count() == len(expected)


@pytest.mark.slow
@pytest.mark.parametrize("overlap", OVERLAPS)
@pytest.mark.parametrize(("catch_up", "first"), [("latest", 120), ("none", 125), ("all", 5)])
async def test_a_short_period_runs_the_times_of_the_last_minute_too(ff, sim, overlap, catch_up, first):
    times = hourly(ff, when=Every(5, overlap=overlap, catch_up=catch_up))
    async with workers_away(ff, sim):
        await sim.advance(182)
    assert sorted(round(at * 3_600) for at in times) == list(range(first, 181, 5))


@pytest.mark.slow
@everywhere
async def test_a_dropped_time_starts_no_hook_and_can_be_backfilled(ff, sim):
    alerts = []

    @ff.handler
    async def alert(failure: Failure) -> None:
        alerts.append(failure)

    times = hourly(ff, on_failure=alert)
    await sim.advance(1.5 * HOUR)
    async with workers_away(ff, sim):
        await sim.advance(3 * HOUR)
    assert await ff.schedule("report").backfill(START + HOUR, sim.now) == 2
    await sim.settle()
    assert (times, alerts) == ([1, 4, 2, 3], [])


@pytest.mark.slow
async def test_all_times_are_caught_up_behind_a_shared_lock(ff, sim):
    times = [hourly(ff, name, when=Every(HOUR, catch_up="all"), lock="ledger") for name in ("bill", "pay")]
    async with workers_away(ff, sim):
        await sim.advance(3.5 * HOUR)
    assert times == [[1, 2, 3]] * 2


@pytest.mark.central
@pytest.mark.parametrize(("catch_up", "expected"), [("latest", [1, 3]), ("all", [1, 2, 3])])
async def test_times_are_caught_up_if_the_locks_holder_had_no_worker(ff, sim, catch_up, expected):
    times = hourly(ff, when=Every(HOUR, catch_up=catch_up), lock="ledger")
    holder = await ff.submit("of another service", lock="ledger")
    await sim.advance(3.5 * HOUR)
    await holder.cancel()
    await sim.settle()
    assert times == expected


async def test_the_latest_time_runs_for_a_handler_that_was_never_declared(ff, sim):
    await ff.create_schedule("early", Every(HOUR), "report")
    await sim.advance(3.5 * HOUR)
    times = hourly(ff)
    await sim.settle()
    assert times == [1, 3]


@everywhere
@pytest.mark.parametrize("overlap", OVERLAPS)
async def test_a_handlers_first_worker_runs_no_time_that_is_dropped(ff, sim, overlap):
    await ff.create_schedule("early", Every(HOUR, overlap=overlap, catch_up="none"), "report", lock="ledger")
    await sim.advance(3.5 * HOUR)
    times = hourly(ff, when=Every(1_000 * HOUR))
    await sim.deploy(ff)
    await sim.advance(HOUR)
    assert times == [4]
    assert "schedule_time_dropped" in {warning.code for warning in sim.warnings}


async def test_a_worker_of_another_lane_does_not_count(ff, simulating):
    hourly(ff, lane="reports", when=Every(HOUR, catch_up="none"))
    async with simulating(ff, lanes=["default"]) as sim:
        await sim.advance(3.5 * HOUR)
        assert (await ff.schedule("report").view()).missed == 3


class TestNothingElseIsDropped:
    @pytest.mark.parametrize("catch_up", ["latest", "none"])
    @pytest.mark.parametrize(
        ("overlap", "expected"), [("skip", [1]), ("queue", [1, 2]), ("cancel", [1, 2]), ("allow", [1, 2])]
    )
    async def test_a_short_restart_leaves_the_time_to_overlap(self, ff, sim, catch_up, overlap, expected):
        times = hourly(ff, lasts=1.5, when=Every(HOUR, overlap=overlap, catch_up=catch_up))
        await sim.advance(7_190)
        async with workers_away(ff, sim):
            await sim.advance(20)
        await sim.advance(0.9 * HOUR)
        assert (times, await ff.runs(state="cancelled").count()) == (expected, overlap == "cancel")

    @pytest.mark.parametrize(("catch_up", "start_s"), [("latest", 600), ("all", 600), ("none", 50)])
    async def test_a_waiting_run_can_start_its_worker(self, ff, sim, catch_up, start_s):
        times = hourly(ff, when=Every(HOUR, catch_up=catch_up))
        for hour in (1, 2):
            async with workers_away(ff, sim):
                await sim.advance(START + hour * HOUR - sim.now)
                assert await ff.runs().count() == hour
                await sim.advance(start_s)
        assert times == [1, 2]

    async def test_times_that_were_queued_before_the_outage_run(self, ff, sim):
        times = hourly(ff, lasts=2.7, when=Every(HOUR, overlap="queue", catch_up="none"))
        await sim.advance(3.5 * HOUR)
        async with workers_away(ff, sim):
            await sim.advance(2 * HOUR)
        await sim.advance(3 * HOUR)
        assert times == [1, 2, 3]

    async def test_triggered_and_backfilled_runs_wait_for_the_workers(self, ff, sim):
        times = hourly(ff, when=Every(HOUR, catch_up="none"))
        async with workers_away(ff, sim):
            await ff.schedule("report").trigger()
            await ff.schedule("report").backfill(START - 2 * HOUR, START)
            await sim.advance(2.5 * HOUR)
        assert sorted(times) == [-2, -1, 0]

    async def test_a_run_that_an_operator_has_replayed_waits_for_the_workers(self, ff, sim):
        times = hourly(ff, when=Every(HOUR, catch_up="none"))
        async with workers_away(ff, sim):
            await sim.advance(HOUR)
            run = (await ff.schedule("report").view()).last_run
            await run.cancel()
            await run.replay()
            await sim.advance(1.5 * HOUR)
        assert times == [1]

    async def test_a_submission_that_has_joined_a_scheduled_run_completes(self, ff, sim):
        hourly(ff, when=Every(HOUR, catch_up="none"), lock="ledger", overlap="skip")
        async with workers_away(ff, sim):
            await sim.advance(HOUR)
            run = await ff.submit("report")
            await sim.advance(1.5 * HOUR)
        assert await run.state() == "completed"

    @pytest.mark.parametrize("overlap", ["queue", "allow"])
    async def test_a_handler_without_a_declaration_loses_no_time(self, ff, sim, overlap):
        await ff.create_schedule("early", Every(HOUR, overlap=overlap), "report")
        await sim.advance(3.5 * HOUR)
        times = hourly(ff)
        await sim.settle()
        assert sorted(times) == [1, 2, 3]

    @pytest.mark.parametrize(("options", "late_s"), [({}, 60), ({"delay": HOUR / 2}, 1_200)])
    async def test_a_first_worker_runs_triggers_backfills_and_times_that_are_not_missed(
        self, ff, sim, options, late_s
    ):
        schedule = await ff.create_schedule(
            "early", Every(HOUR, overlap="allow", catch_up="none"), "report", **options
        )
        await schedule.trigger()
        await schedule.backfill(START - HOUR, START)
        await ff.create_schedule("other", Every(HOUR, catch_up="none"), "report", **options)
        await sim.advance(3_600 + late_s)
        times = hourly(ff, when=Every(1_000 * HOUR))
        await sim.deploy(ff)
        await sim.advance(HOUR / 2)
        assert sorted(times) == [-1, 0, 1, 1]

    async def test_times_that_queued_behind_a_worker_without_declarations_run(self, ff, sim):
        await ff.create_schedule("early", Every(HOUR, overlap="queue", catch_up="none"), "report", lane="own")
        await sim.advance(HOUR)
        claim = ClaimBatchArgs(
            lanes=("own",), worker_id="own", worker_instance_id="own-1", lease_ttl_ms=1_000
        )
        assert (await ff.engine.execute(claim)).claims
        await sim.advance(2.5 * HOUR)
        times = hourly(ff, when=Every(1_000 * HOUR), lane="own")
        await sim.deploy(ff)
        await sim.settle()
        assert times == [1, 2, 3]

    @on("memory", "sqlite", "postgres", "valkey", "cluster")
    @pytest.mark.parametrize("created", ["by the handler", "before the worker", "after the correction"])
    async def test_a_late_run_is_kept_if_the_clock_was_ahead_when_its_first_worker_came(
        self, ff, sim_url, created
    ):
        when = Every(HOUR, catch_up="none")
        async with WrongClock(ff, url=sim_url, now=START + 5.5 * HOUR) as sim:
            if created == "before the worker":
                await ff.create_schedule("s", when, "report")
                await sim.advance(HOUR)
            times = hourly(ff, when=when if created == "by the handler" else Every(1_000 * HOUR))
            await sim.deploy(ff)
            await sim.settle()
            await sim.move_clock(-6 if created == "before the worker" else -5)
            if created == "after the correction":
                await ff.create_schedule("s", when, "report")
            await ff.pause_lane("default")
            await sim.advance(0.75 * HOUR)
            await ff.resume_lane("default")
            await sim.settle()
        assert times == [1]

    async def test_a_delayed_run_outlasts_an_outage(self, ff, sim):
        times = hourly(ff, when=Every(1_000 * HOUR))
        await ff.create_schedule("s", Every(HOUR, catch_up="none"), "report", delay=HOUR / 2)
        await sim.advance(1.25 * HOUR)
        async with workers_away(ff, sim):
            await sim.advance(HOUR)
        assert times == [1]

    @pytest.mark.parametrize("catch_up", ["latest", "none", "all"])
    async def test_a_lock_that_is_in_use_makes_the_schedule_skip(self, ff, sim, catch_up):
        times = hourly(ff, when=Every(HOUR, catch_up=catch_up), lock="ledger")
        hourly(ff, "audit", lasts=3.5, when=Every(1_000 * HOUR), lock="ledger")
        await ff.submit("audit")
        await sim.advance(4.5 * HOUR)
        assert times == [1, 4]

    async def test_a_change_to_catch_up_all_keeps_the_waiting_run(self, ff, sim):
        times = hourly(ff)
        async with workers_away(ff, sim):
            await sim.advance(1.5 * HOUR)
            await ff.schedule("report").change(Every(HOUR, catch_up="all"))
            await sim.advance(2 * HOUR)
        assert times == [1, 2, 3]
