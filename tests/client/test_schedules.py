"""Schedules as programs use them. Times are hours since the start of the simulation."""

import asyncio
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from flowfabric import Cron, Every, FlowFabric, Task, errors, sync
from flowfabric.codec import Encrypt
from flowfabric.contracts import Family, TailEventsArgs
from flowfabric.contracts.policy import ExecutionPolicy, TimeoutPolicy
from flowfabric.contracts.schedules import TriggerScheduleArgs
from flowfabric.core.records import Execution
from flowfabric.engine.operations.lists import load_all
from flowfabric.testing import simulate
from tests.support.simulations import START, everywhere, on

HOUR = timedelta(hours=1)


@pytest.fixture
def begun(ff, sim):
    """When the run of each time began, in that order. A run lasts as many hours as its input says."""
    runs = []

    @ff.handler
    async def sweep(task: Task, hours: float = 0) -> None:
        due = (task.scheduled_at - START) / HOUR
        await task.step("begin", lambda: runs.append((due, (sim.now - START) / HOUR)))
        await task.sleep(hours * HOUR)

    return runs


def release(when, version=None):
    app = FlowFabric()
    app.handler(name="nightly", schedule=when, version=version)(lambda: None)
    return app


@everywhere
async def test_each_time_runs_once_across_a_crash_an_outage_and_a_backfill(ff, sim, begun):
    schedule = await ff.create_schedule("s", Cron("0 * * * *"), "sweep")
    await sim.advance(HOUR)
    await sim.crash()
    await sim.outage(3.5 * HOUR)
    assert await schedule.backfill(START + HOUR, START + 9 * HOUR) == 2
    await sim.advance(HOUR)
    assert [at for at, _ in begun] == [1, 4, 2, 3, 5]
    assert await ff.runs(schedule="s").count() == 5


@pytest.mark.parametrize(
    ("overlap", "expected", "skipped", "cancelled"),
    [
        ("skip", [(1, 1), (3, 3)], 1, 0),
        ("queue", [(1, 1), (2, 2.5)], 0, 0),
        ("cancel", [(1, 1), (2, 2), (3, 3)], 0, 2),
        ("allow", [(1, 1), (2, 2), (3, 3)], 0, 0),
    ],
)
async def test_overlap_decides_while_the_run_before_sleeps(
    ff, sim, begun, *, overlap, expected, skipped, cancelled
):
    schedule = await ff.create_schedule("s", Every(HOUR, overlap=overlap), "sweep", 1.5)
    await sim.advance(3 * HOUR)
    assert begun == expected
    assert ((await schedule.view()).skipped, await ff.runs(state="cancelled").count()) == (skipped, cancelled)


@pytest.mark.parametrize(
    ("catch_up", "late_s", "times"),
    [("latest", 61, [3]), ("all", 61, [1, 2, 3]), ("none", 61, []), ("none", 60, [3]), ("latest", 0, [2, 3])],
)
async def test_catch_up_decides_about_ticks_that_are_over_a_minute_late(
    ff, sim, begun, *, catch_up, late_s, times
):
    schedule = await ff.create_schedule("s", Every(HOUR, catch_up=catch_up), "sweep")
    await sim.outage(3 * 3_600 + late_s)
    assert [at for at, _ in begun] == times
    page = await sim.engine.execute(TailEventsArgs(families=frozenset({Family.EXECUTION}), after="start"))
    named = sum(event.data["count"] for event in page.events if event.name == "schedule_missed")
    assert named == (await schedule.view()).missed == 3 - len(times)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("when", "days"), [(Cron("* * * * *", catch_up="all"), 8), (Every(60, catch_up="all"), 3_000)]
)
async def test_a_long_outage_is_made_up_for_with_its_last_thousand_times(ff, sim, when, days):
    schedule = await ff.create_schedule("s", when, "nobody runs it")
    await sim.outage(timedelta(days=days, seconds=30))
    view = await schedule.view()
    assert (view.missed, view.queued) == (days * 1_440 - 1_001, 1_000)
    assert [one.count for one in view.omissions] == [view.missed]


@pytest.mark.slow
async def test_more_overlapping_runs_than_one_commit_takes_are_all_submitted_at_once(ff, sim):
    await ff.create_schedule("s", Every(HOUR, catch_up="all", overlap="allow"), "nobody runs it")
    await sim.outage(210 * HOUR)
    assert await ff.runs().count() == 210


async def test_the_run_that_cancels_another_waits_for_its_rollback(ff, sim):
    acts = []

    @ff.handler(schedule=Every(HOUR, overlap="cancel"))
    async def book(task: Task) -> None:
        async def undo():
            await task.sleep(1.5 * HOUR)
            acts.append("undone")

        await task.step("book", acts.append, (task.scheduled_at - START) / HOUR)
        await task.on_rollback("undo", undo)
        await task.sleep(9 * HOUR)

    await sim.advance(3.75 * HOUR)
    assert acts == [1, "undone", 3]


async def test_jitter_moves_the_beginning_and_not_the_time_and_misses_nothing(ff, sim, begun):
    await ff.create_schedule("s", Every(HOUR, jitter=HOUR / 2, catch_up="none"), "sweep")
    await sim.advance(4.5 * HOUR)
    assert [at for at, _ in begun] == [1, 2, 3, 4]
    assert len({began - at for at, began in begun if at < began <= at + 0.5}) == 4


async def test_a_pause_is_not_made_up_for_and_lets_a_trigger_through(ff, sim, begun):
    schedule = await ff.create_schedule("s", Every(HOUR, catch_up="all"), "sweep")
    await schedule.pause("holiday")
    await sim.advance(2.5 * HOUR)
    run, view = await schedule.trigger(), await schedule.view()
    assert (view.paused, view.next_at, view.last_run.execution_id) == (True, None, run.execution_id)
    await schedule.resume()
    await sim.advance(HOUR)
    assert begun == [(2.5, 2.5), (3, 3)]


async def test_a_backfill_runs_one_after_another_and_never_again(ff, sim, begun):
    schedule = await ff.create_schedule("s", Every(HOUR, overlap="allow"), "sweep", 0.25)
    await schedule.pause()
    assert [await schedule.backfill(START - 3 * HOUR, START) for _ in range(2)] == [3, 0]
    await sim.advance(72 * HOUR)
    assert begun == [(-3, 0), (-2, 0.25), (-1, 0.5)]
    assert (await ff.runs().count(), await schedule.backfill(START - 3 * HOUR, START)) == (0, 0)


async def test_a_pause_ends_a_backfill_and_another_one_finds_the_rest(ff, sim, begun):
    schedule = await ff.create_schedule("s", Every(HOUR), "sweep", 0.25)
    await schedule.backfill(START - 3 * HOUR, START)
    await schedule.pause()
    await sim.advance(HOUR)
    assert (len(begun), await schedule.backfill(START - 3 * HOUR, START)) == (1, 2)


async def test_a_backfill_of_too_many_times_queues_none(ff, sim):
    schedule = await ff.create_schedule("s", Every(1), "sweep")
    with pytest.raises(errors.InvalidInput, match="shorter span"):
        await schedule.backfill(START - 10_000 * HOUR, START)
    assert (await schedule.view()).queued == 0


async def test_a_change_counts_from_now_on(ff, sim, begun):
    schedule = await ff.create_schedule("s", Every(12 * HOUR), "sweep", delay=HOUR / 4)
    await sim.advance(2.5 * HOUR)
    await schedule.change(Every(HOUR, catch_up="all"))
    await sim.advance(HOUR)
    assert begun == [(3, 3.25)]


async def test_a_time_that_its_lane_refuses_is_skipped_with_the_reason(ff, sim, begun):
    schedule = await ff.create_schedule("s", Every(HOUR), "sweep")
    await ff.drain_lane("default")
    await sim.advance(2 * HOUR)
    await ff.resume_lane("default")
    await sim.advance(HOUR)
    [omission] = (await schedule.view()).omissions
    assert (begun, omission.count) == ([(3, 3)], 2)
    assert "is not accepting new work" in omission.reason


@on("memory", "http")
async def test_the_same_schedule_is_created_once_and_another_is_a_conflict(ff, sim):
    for _ in range(2):
        await ff.create_schedule("s", Every(HOUR), "sweep", 1, delay=5)
        await sim.advance(1)
    for when, value in ((Every(2 * HOUR), 1), (Every(HOUR), 2)):
        with pytest.raises(errors.ScheduleConflict):
            await ff.create_schedule("s", when, "sweep", value, delay=5)
    assert [schedule.name for schedule in await ff.schedules()] == ["s"]


@pytest.mark.parametrize(
    ("releases", "expected"),
    [
        ([(Every(60), 1), (Every(120), 1)], ["every 2m"]),
        ([(Every(60), 2), (Every(120), 1), (None, 1)], ["every 1m"]),
        ([(Every(60), 1), (None, 1)], []),
        ([(None, 2), (Every(60), 1)], []),
    ],
)
async def test_the_highest_version_decides_and_then_the_last_worker(ff, sim, releases, expected):
    for when, version in releases:
        await sim.deploy(release(when, version))
    await sim.deploy(FlowFabric())
    assert [(await schedule.view()).when async for schedule in ff.schedules()] == expected


@on("memory", "http")
async def test_a_pause_outlives_the_end_and_the_return_of_a_declared_schedule(ff, sim):
    await sim.deploy(release(Every(60)))
    await ff.schedule("nightly").pause("audit")
    await sim.deploy(release(None))
    with pytest.raises(errors.ScheduleNotFound):
        await ff.schedule("nightly").trigger()
    await sim.deploy(release(Every(120)))
    await sim.advance(HOUR)
    view = await ff.schedule("nightly").view()
    assert (view.pause_reason, view.last_run) == ("audit", None)


async def test_an_override_outlives_the_end_and_the_return_of_a_declared_schedule(ff, sim):
    await sim.deploy(release(Every(60)))
    await ff.schedule("nightly").change(Every(5))
    await sim.deploy(release(None))
    await sim.deploy(release(Every(120), 2))
    view = await ff.schedule("nightly").view()
    assert (view.when, [one.declared for one in view.overrides]) == ("every 5s", ["every 2m"])


async def test_a_time_that_waits_for_its_jitter_runs_in_spite_of_a_change(ff, sim, begun):
    schedule = await ff.create_schedule("s", Every(2 * HOUR, jitter=HOUR), "sweep")
    await sim.advance(2 * HOUR)
    await schedule.change(Every(HOUR, jitter=0))
    await sim.advance(HOUR)
    assert begun == [(2, 2), (3, 3)]


async def test_a_time_that_waits_for_its_jitter_is_missed_by_a_pause(ff, sim, begun):
    schedule = await ff.create_schedule("s", Every(2 * HOUR, jitter=HOUR), "sweep")
    await sim.advance(2 * HOUR)
    await schedule.pause()
    assert (begun, (await schedule.view()).missed) == ([], 1)


@pytest.mark.parametrize("overlap", ["skip", "cancel"])
async def test_all_times_are_caught_up_that_another_process_has_ticked(ff, sim, begun, overlap):
    await ff.create_schedule("s", Every(HOUR, catch_up="all", overlap=overlap), "sweep")
    await sim.deploy(release(None))
    await sim.advance(3.5 * HOUR)
    await sim.deploy(ff)
    await sim.advance(HOUR)
    assert [at for at, _ in begun] == [1, 2, 3, 4]


async def test_no_handler_ends_or_takes_over_a_created_schedule_of_its_name(ff, sim, caplog):
    schedule = await ff.create_schedule("nightly", Every(HOUR), "nightly")
    await sim.deploy(release(None, 2))
    await sim.deploy(release(Every(60), 3))
    assert (await schedule.view()).when == "every 1h"
    assert "not in force" in caplog.text


@pytest.mark.parametrize("option", [{"idempotency_key": "k"}, {"deadline": START}, {"quota": "unknown"}])
async def test_a_submission_that_cannot_be_repeated_makes_no_schedule(ff, sim, option):
    with pytest.raises((errors.InvalidInput, errors.QuotaPolicyNotFound)):
        await ff.create_schedule("s", Every(60), "sweep", **option)
    assert await ff.schedules() == []


def test_a_handler_that_needs_an_input_cannot_declare_a_schedule(ff):
    def greet(name: str) -> None: ...

    with pytest.raises(TypeError, match="create_schedule"):
        ff.handler(schedule=Every(60))(greet)


def test_a_plain_handler_gets_its_time_in_the_zone_of_the_schedule():
    ff = sync.FlowFabric()
    ff.handler(name="day", schedule=Cron("0 1 * * *", tz="Asia/Tokyo"))(lambda task: str(task.scheduled_at))
    with simulate(ff, now=START) as sim:
        sim.advance(5 * HOUR)
        [schedule] = ff.schedules()
        assert schedule.view().last_run.result() == "2027-01-05 01:00:00+09:00"
        assert ff.submit("day").result() == "None"


async def test_many_triggers_that_are_sent_again_submit_one_run_each():
    async with FlowFabric("memory://") as ff:
        await ff.create_schedule("report", Every(3_600), "report")
        triggers = [TriggerScheduleArgs(namespace=ff.namespace, name="report")] * 20
        request_ids = [f"trigger {number}" for number in range(20)]
        first = await ff.engine.execute_many(triggers, request_ids=request_ids)
        await asyncio.sleep(0.002)
        assert await ff.engine.execute_many(triggers, request_ids=request_ids) == first
        assert len([run async for run in ff.runs()]) == 20


@on("memory", "http")
async def test_a_change_keeps_the_options_that_it_omits(ff, sim):
    when = Cron("0 6 * * *", tz="Asia/Tokyo", overlap="queue", catch_up="all", jitter=5)
    schedule = await ff.create_schedule("s", when, "sweep")
    for change, expected in [
        (Cron("0 7 * * *"), ("0 7 * * * (Asia/Tokyo)", "queue", "all", 5)),
        (Cron("0 7 * * *", overlap="skip", jitter=0), ("0 7 * * * (Asia/Tokyo)", "skip", "all", 0)),
        (Every(HOUR), ("every 1h", "skip", "all", 0)),
        (Cron("0 8 * * *"), ("0 8 * * * (Asia/Tokyo)", "skip", "all", 0)),
        (Every(HOUR), ("every 1h", "skip", "all", 0)),
        (Cron("0 8 * * *", tz="UTC"), ("0 8 * * * (UTC)", "skip", "all", 0)),
        (Cron("0 9 * * *"), ("0 9 * * * (UTC)", "skip", "all", 0)),
    ]:
        await schedule.change(change)
        view = await schedule.view()
        assert (view.when, view.overlap, view.catch_up, view.jitter) == expected


def sweeper(**options):
    app = FlowFabric()

    @app.handler(**options)
    async def sweep(task: Task) -> list:
        return [task.lane, task.lock]

    return app


@on("memory", "http")
async def test_omitted_options_follow_the_handler_and_given_options_stay(ff, sim):
    await ff.create_quota("old", max_concurrent=1)
    old, new = sweeper(priority=1, quota="old", lock="a"), sweeper(lane="reports", priority=2, lock="b")
    for app in (old, new):
        await sim.deploy(app)
        follows = await app.create_schedule("follows", Every(HOUR), "sweep")
        stays = await app.create_schedule("stays", Every(HOUR), "sweep", lane="reports", priority=7, lock="c")
    runs = [await follows.trigger(), await stays.trigger()]
    assert [await run.result() for run in runs] == [["reports", "b"], ["reports", "c"]]
    stored = await load_all(sim.engine.store, Execution, [run.execution_id for run in runs])
    assert [one.priority for one in stored] == [2, 7]
    await ff.quota("old").change_limits(max_requests=1, per=HOUR)
    before = sim.now
    for _ in range(2):
        await (await follows.trigger()).result()
    assert sim.now - before < HOUR / 2


async def test_a_backfill_runs_the_times_of_a_deleted_schedule_again_once_they_have_ended(ff, sim, begun):
    schedule = await ff.create_schedule("s", Every(HOUR), "sweep", 0.5)
    await sim.advance(2.25 * HOUR)
    await schedule.delete()
    await ff.create_schedule("s", Every(HOUR), "sweep")
    assert await schedule.backfill(START + HOUR, sim.now) == 2
    await sim.advance(HOUR / 2)
    assert begun == [(1, 1), (2, 2), (1, 2.25), (2, 2.5)]


@pytest.mark.slow
@pytest.mark.parametrize(("hours", "cancelled"), [(0.25, 0), (99, 3)])
async def test_cancel_skips_no_missed_time_and_gives_each_a_full_period(ff, sim, begun, hours, cancelled):
    await ff.create_schedule("s", Every(HOUR, overlap="cancel", catch_up="all"), "sweep", hours)
    await sim.outage(4.6 * HOUR)
    await sim.advance(6 * HOUR)
    assert [at for at, _ in begun][:4] == [1, 2, 3, 4]
    assert await ff.runs(state="cancelled").count() == cancelled


async def test_a_backfill_after_a_change_runs_exactly_the_times_that_have_not_run(ff, sim, begun):
    schedule = await ff.create_schedule("s", Every(2 * HOUR), "sweep")
    await sim.advance(6.25 * HOUR)
    counts = []
    for when in (Cron("0 * * * *"), Every(HOUR), Every(2 * HOUR)):
        await schedule.change(when)
        counts.append(await schedule.backfill(START + HOUR, sim.now))
        await sim.settle()
    assert (counts, [at for at, _ in begun]) == ([3, 0, 0], [2, 4, 6, 1, 3, 5])


@pytest.mark.slow
async def test_no_time_runs_again_after_more_changes_than_are_kept_apart(ff, sim, begun):
    schedule = await ff.create_schedule("s", Cron("0 * * * *"), "sweep")
    for minute in range(1, 20):
        await sim.advance(HOUR)
        await schedule.change(Cron(f"{minute} * * * *"))
    await schedule.change(Cron("0 * * * *"))
    assert await schedule.backfill(START + HOUR, START + 1.5 * HOUR) == 0


@pytest.mark.parametrize(("expression", "period"), [("0 0 * * *", 24 * HOUR), ("0 * * * *", HOUR)])
@pytest.mark.parametrize("day", ["2027-03-27", "2027-10-30"])
async def test_subtracting_the_period_gives_the_previous_time_when_clocks_change(expression, period, day):
    ff, times = FlowFabric(), []

    @ff.handler(schedule=Cron(expression, tz="Europe/Paris"))
    async def report(task: Task) -> None:
        times.append(task.scheduled_at)

    async with simulate(ff, now=datetime.fromisoformat(f"{day}T21:30Z")) as sim:
        await sim.advance(5 * period)
    assert len(times) >= 5
    assert [(at - period).timestamp() for at in times[1:]] == [at.timestamp() for at in times[:-1]]


@on("memory", "http")
async def test_a_schedule_that_moves_from_its_handler_to_on_start_continues(ff, sim):
    new = release(None)

    @new.on_start
    async def declare():
        await new.create_schedule("nightly", Every(HOUR), "nightly")

    await sim.deploy(release(Every(HOUR)))
    await sim.deploy(new)
    await sim.advance(2 * HOUR)
    assert await ff.runs(schedule="nightly").count() == 2


SETTINGS_CALLS = [
    lambda app: app.create_budget("b", hard={"tokens": 100}),
    lambda app: app.budget("b").report({"tokens": 1}),
    lambda app: app.budget("b").release("{fp:1}:00000000-0000-4000-8000-000000000000"),
    lambda app: app.budget("b").reset(),
    lambda app: app.create_quota("q", max_concurrent=1),
    lambda app: app.create_schedule("s", Every(HOUR), "sweep"),
    lambda app: app.schedule("s").delete(),
]


async def test_a_rerun_repeats_no_creation_and_no_change_of_usage(ff, sim):
    results = []

    @ff.handler
    async def configure(task: Task) -> None:
        results.append([repr(await call(ff)) for call in SETTINGS_CALLS])
        await task.sleep(HOUR)

    run = await ff.submit(configure)
    await sim.settle()
    await ff.budget("b").report({"tokens": 7})
    await ff.budget("b").change_limits(hard={"tokens": 50})
    await ff.quota("q").change_limits(max_concurrent=9)
    await sim.crash()
    await run.result()
    status = await ff.budget("b").status()
    assert (status.usage, status.hard_limits) == ({"tokens": 7}, {"tokens": 50})
    assert ((await ff.quota("q").limits()).max_concurrent, await ff.schedules()) == (9, [])
    assert results[1:] == results[:1]


def test_a_plain_handler_journals_its_creations_and_its_changes_of_usage():
    ff = sync.FlowFabric()

    @ff.handler
    def configure(task) -> None:
        for call in SETTINGS_CALLS:
            call(ff)
        task.sleep(HOUR)

    with simulate(ff, now=START) as sim:
        run = ff.submit(configure)
        sim.settle()
        ff.budget("b").report({"tokens": 7})
        ff.quota("q").change_limits(max_concurrent=9)
        sim.crash()
        run.result()
        assert (ff.budget("b").status().usage, ff.quota("q").limits().max_concurrent) == ({"tokens": 7}, 9)
        assert ff.schedules() == []


def test_a_retry_sets_a_lane_and_limits_again_after_a_cleanup_has_restored_them():
    ff, seen = sync.FlowFabric(), []

    def migrate():
        with pytest.raises(errors.LaneClosed):
            ff.submit("sweep", lane="other")
        seen.append((ff.budget("b").status().hard_limits["tokens"], ff.quota("q").limits().max_concurrent))
        if len(seen) == 1:
            raise OSError("busy")

    @ff.handler(retries=1)
    def maintain(task) -> None:
        ff.drain_lane("other")
        ff.budget("b").change_limits(hard={"tokens": 2})
        ff.quota("q").change_limits(max_concurrent=2)
        try:
            task.step("migrate", migrate)
        finally:
            ff.resume_lane("other")
            ff.budget("b").remove_overrides()
            ff.quota("q").remove_overrides()

    with simulate(ff, now=START):
        ff.create_budget("b", hard={"tokens": 1})
        ff.create_quota("q", max_concurrent=1)
        ff.submit(maintain).result()
        assert seen == [(2, 2), (2, 2)]
        assert ff.budget("b").status().hard_limits == {"tokens": 1}


async def test_a_limit_is_restored_although_a_rerun_skips_the_call_that_raised_it(ff, sim):
    budget = await ff.create_budget("b", hard={"tokens": 1})

    @ff.handler
    async def borrow(task: Task) -> None:
        if (await budget.status()).hard_limits["tokens"] < 2:
            await budget.change_limits(hard={"tokens": 2})
        await task.sleep(HOUR)
        await budget.change_limits(hard={"tokens": 1})

    run = await ff.submit(borrow)
    await sim.settle()
    await sim.crash()
    await run.result()
    assert (await budget.status()).hard_limits == {"tokens": 1}


@pytest.mark.parametrize("in_policy", [0, 3])
@pytest.mark.parametrize("in_handler", [0, 7])
async def test_with_a_policy_a_run_has_the_priority_of_a_direct_submission(ff, sim, in_policy, in_handler):
    old, new = sweeper(priority=1), sweeper(priority=in_handler)
    policy = ExecutionPolicy(priority=in_policy)
    await sim.deploy(old)
    await old.create_schedule("s", Every(HOUR), "sweep", policy=policy)
    await sim.deploy(new)
    runs = [await new.schedule("s").trigger(), await new.submit("sweep", policy=policy)]
    stored = await load_all(sim.engine.store, Execution, [run.execution_id for run in runs])
    assert [one.priority for one in stored] == [in_handler or in_policy] * 2


KEYS = [
    ({}, [None, []]),
    ({"quota": "q", "lock": "fixed"}, ["fixed", []]),
    ({"quota": "q", "lock": lambda tenant: tenant, "quota_key": lambda tenant: tenant}, ["acme", ["acme"]]),
]


def keyed(options):
    app = FlowFabric()

    @app.handler(**options)
    async def sweep(task: Task, tenant: str) -> list:
        return [task.lock, [one.key for one in await app.quota("q").busiest_keys()]]

    return app


@on("memory", "http")
@pytest.mark.parametrize("before", [options for options, _ in KEYS] + [None])
@pytest.mark.parametrize(("after", "expected"), KEYS)
async def test_a_lock_and_a_quota_key_follow_the_handler_without_a_conflict(ff, sim, before, after, expected):
    await ff.create_quota("q", max_concurrent=1)
    for app in (FlowFabric() if before is None else keyed(before), keyed(after)):
        await sim.deploy(app)
        schedule = await app.create_schedule("s", Every(HOUR), "sweep", "acme")
    assert await (await schedule.trigger()).result() == expected


async def test_a_given_quota_key_stays_and_is_part_of_the_definition(ff, sim):
    await ff.create_quota("q", max_concurrent=1)
    for options, _ in KEYS[1:]:
        await sim.deploy(app := keyed(options))
        schedule = await app.create_schedule("s", Every(HOUR), "sweep", "acme", quota_key="own")
        assert (await (await schedule.trigger()).result())[1] == ["own"]
    with pytest.raises(errors.ScheduleConflict):
        await app.create_schedule("s", Every(HOUR), "sweep", "acme")


async def replay_two_runs(ff, sim, overlap, **options):
    """Replay the runs of hours 4 and 8 at 12.25, while the run of hour 12 is open. Each takes an hour."""
    schedule = await ff.create_schedule("s", Every(4 * HOUR, overlap=overlap), "sweep", 1, **options)
    await sim.advance(12.25 * HOUR)
    runs = sorted([one async for one in ff.runs(state="completed")], key=lambda one: one.execution_id)
    for run in runs:
        await run.replay()
    return schedule, runs


@pytest.mark.slow
@everywhere
@pytest.mark.parametrize("overlap", ["skip", "queue", "cancel", "allow"])
async def test_replays_take_turns_unless_the_schedule_allows_overlap(ff, sim, begun, overlap):
    policy = ExecutionPolicy(timeout_policy=TimeoutPolicy(execution_deadline_ms=5_400_000))
    await replay_two_runs(ff, sim, overlap, policy=policy)
    await sim.advance(5 * HOUR)
    replays = [(4, 12.25), (8, 12.25)] if overlap == "allow" else [(4, 13), (8, 14)]
    assert sorted(begun[3:]) == [*replays, (16, 16)]
    assert await ff.runs(state="completed").count() == 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overlap", "expected"),
    [("skip", [(8, 14)]), ("queue", [(8, 14), (13.5, 15)]), ("cancel", [(8, 13.5), (13.5, 14.5)])],
)
async def test_a_replay_is_the_previous_run_for_the_next_time(ff, sim, begun, overlap, expected):
    schedule, _ = await replay_two_runs(ff, sim, overlap, lock="a")
    await schedule.change(Cron(f"{START + 13.5 * HOUR:%M %H} * * *"))
    await sim.advance(5 * HOUR)
    assert begun[3:] == [(4, 13), *expected]


@pytest.mark.slow
@pytest.mark.parametrize("action", ["pause", "delete"])
async def test_waiting_replays_outlast_the_schedule_and_a_cancelled_replay(ff, sim, begun, action):
    schedule, runs = await replay_two_runs(ff, sim, "skip")
    await getattr(schedule, action)()
    assert await runs[0].state() == "rate_limited"
    await runs[0].cancel()
    await sim.advance(5 * HOUR)
    assert begun[3:] == [(8, 13)]


@pytest.mark.slow
@everywhere
@pytest.mark.parametrize("is_paused", [False, True])
async def test_allowing_overlap_starts_the_waiting_replays(ff, sim, begun, monkeypatch, is_paused):
    monkeypatch.setattr("flowfabric.core.rules.schedules.ticks.RUNS_PER_TICK", 1)
    schedule, _ = await replay_two_runs(ff, sim, "skip")
    if is_paused:
        await schedule.pause()
    await schedule.change(Every(4 * HOUR, overlap="allow"))
    await sim.advance(HOUR)
    assert sorted(begun[3:]) == [(4, 12.25), (8, 12.25)]


@everywhere
@pytest.mark.parametrize(
    ("is_cancelled", "expected"), [(False, [(-20, 2), (-4, 3)]), (True, [(-4, 2)])], ids=["run", "cancelled"]
)
async def test_a_replay_takes_turns_with_a_backfill(ff, sim, begun, is_cancelled, expected):
    schedule = await ff.create_schedule("s", Every(8 * HOUR, overlap="queue"), "sweep", 1)
    await schedule.backfill(START - 24 * HOUR, START - HOUR)
    await sim.advance(1.5 * HOUR)
    [run] = [one async for one in ff.runs(state="completed")]
    await run.replay()
    if is_cancelled:
        await run.cancel()
    await sim.advance(4 * HOUR)
    assert begun == [(-20, 0), (-12, 1), *expected, (4, 4)]


async def test_a_replay_beyond_the_waiting_limit_is_refused(ff, sim, begun, monkeypatch):
    monkeypatch.setattr("flowfabric.core.rules.schedules.replays.WAITING_REPLAYS_MAX", 1)
    with pytest.raises(errors.ReplayNotAllowed, match="may not overlap"):
        await replay_two_runs(ff, sim, "skip")
    assert await ff.runs(state="completed").count() == 1


@pytest.mark.parametrize("codec", [None, Encrypt({"one": bytes(32)})])
async def test_the_order_of_a_set_is_no_conflict_but_another_item_or_zone_is(codec):
    ff = FlowFabric(codec=codec)

    @ff.handler
    async def sweep(numbers: set[int], since: datetime) -> None: ...

    paris, berlin = (START.astimezone(ZoneInfo(f"Europe/{city}")) for city in ("Paris", "Berlin"))
    first, second = (set(numbers) for numbers in ([0, 8], [8, 0]))
    assert list(first) != list(second)
    async with simulate(ff):
        for numbers in (first, second):
            await ff.create_schedule("s", Every(HOUR), sweep.bind(numbers, paris))
        # The digest in a coded input's header ignores time zones.
        for other in [sweep.bind({0, 16}, paris)] + [sweep.bind(first, berlin)] * (codec is None):
            with pytest.raises(errors.ScheduleConflict):
                await ff.create_schedule("s", Every(HOUR), other)


async def test_a_return_to_a_lower_version_is_told_how_to_restore_its_schedule(caplog):
    ff = release(Every(HOUR), version=1)
    async with simulate(ff) as sim:
        await sim.deploy(release(None, version=2))
        await sim.advance(HOUR)
        await sim.deploy(release(Every(HOUR), version=1))
        assert "to return to version 1, delete the schedule" in caplog.text
        await ff.schedule("nightly").delete()
        await sim.deploy(release(Every(HOUR), version=1))
        assert (await ff.schedule("nightly").view()).next_at is not None


async def test_a_backfill_without_an_end_or_over_too_many_earlier_times_is_refused(
    ff, sim, begun, monkeypatch
):
    monkeypatch.setattr("flowfabric.core.rules.schedules.served.COMPARED_MAX", 1)
    schedule = await ff.create_schedule("s", Every(HOUR), "sweep")
    await sim.advance(3.25 * HOUR)
    await schedule.change(Cron("0,30 * * * *"))
    for end, advice in ((None, "a datetime with a zone"), (sim.now, "backfill a shorter span")):
        with pytest.raises(errors.InvalidInput, match=advice):
            await schedule.backfill(START + HOUR, end)
    await sim.settle()
    assert [at for at, _ in begun] == [1, 2, 3]
