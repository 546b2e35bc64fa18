"""Beat entries are schedules with the times that Celery computes."""

import time
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime, timedelta

import pytest
from celery import Celery, signals
from celery.beat import BeatLazyFunc, Scheduler, Service
from celery.schedules import crontab, schedule

from flowfabric import FlowFabric, sync
from flowfabric.integrations.celery import attach, service
from flowfabric.testing import simulate
from tests.support.polling import block_until

pytestmark = pytest.mark.slow


def celerys_times(app, fields, start, end):
    times, now = [], start
    when = crontab(**fields, nowfun=lambda: now.astimezone(app.timezone), app=app)
    while (now := now + when.remaining_estimate(now.astimezone(app.timezone))) < end:
        times.append(now)
    return times


@pytest.mark.parametrize(
    ("fields", "days"),
    [
        ({"minute": 30, "hour": 7, "day_of_week": "mon-fri"}, 8),
        ({"minute": 0, "hour": 0, "day_of_month": "1-7", "day_of_week": "sun,wed"}, 45),
        ({"minute": "*/20", "hour": "*/11", "day_of_month": "2-30/2"}, 4),
    ],
)
async def test_a_crontab_fires_when_celerys_would(app, fields, days):
    app.conf.timezone = "Asia/Tokyo"
    app.conf.beat_schedule = {"report": {"task": "elsewhere", "schedule": crontab(**fields)}}
    ff = FlowFabric()
    attach(app, ff)
    async with simulate(ff) as sim:
        start = datetime.fromtimestamp(await ff.engine.now() / 1_000, UTC)
        await sim.advance(timedelta(days=days))
        sent = sorted([(await run.view()).created_at // 60_000 async for run in ff.runs(kind="elsewhere")])
    expected = celerys_times(app, fields, start, start + timedelta(days=days))
    assert sent == [int(one.timestamp()) // 60 for one in expected]
    assert sent


def test_entries_keep_their_arguments_and_options_and_may_be_added_late(app, ff, did):
    attach(app, ff)

    @app.define(bind=True)
    def note(self, word, end=""):
        did.append((word + end, self.request.delivery_info["routing_key"]))

    app.conf.task_queues = {"celery": {}, "mail": {}}
    entry = {"args": [BeatLazyFunc(lambda: "lazy")], "kwargs": {"end": "!"}, "options": {"queue": "mail"}}
    app.conf.beat_schedule = {"first": {"task": "note", "schedule": 3_600, **entry}}
    app.on_after_finalize.connect(
        lambda sender, **_: sender.add_periodic_task(60, note.s("x\n" * 300)), weak=False
    )
    with ff.worker():
        for one in block_until(lambda: len(found := ff.schedules()) == 2 and found):
            one.trigger()
        block_until(lambda: len(did) == 2)
    assert sorted(did) == [("lazy!", "mail"), ("x\n" * 300, "celery")]


def test_monitors_see_each_entry_and_its_error_is_not_swallowed(app, ff, did, monkeypatch):
    apply_entry = Scheduler.apply_entry

    def monitored(*args):
        did.append(args[1].name)
        apply_entry(*args)

    monkeypatch.setattr(Scheduler, "apply_entry", monitored)
    pickled = {"options": {"serializer": "pickle"}}
    app.conf.beat_schedule = {
        "fine": {"task": "job", "schedule": 3_600},
        "refused": {"task": "job", "schedule": 3_600, **pickled},
    }
    attach(app, ff)
    with ff.worker():
        for one in block_until(lambda: len(found := ff.schedules()) == 2 and found):
            one.trigger()
        block_until(lambda: ff.runs(kind="job").count() and ff.runs(failing=True).count())
    assert set(did) == {"fine", "refused"}


@pytest.mark.parametrize(("deadline_s", "sent"), [(None, 1), (7_200, 1), (600, 0)])
async def test_a_missed_crontab_runs_only_within_its_starting_deadline(app, deadline_s, sent):
    app.conf.beat_cron_starting_deadline = deadline_s
    app.conf.beat_schedule = {"report": {"task": "elsewhere", "schedule": crontab(minute=0, hour=3)}}
    ff = FlowFabric()
    attach(app, ff)
    async with simulate(ff) as sim:
        await ff.pause_lane("celery")
        await sim.advance((4 * 3_600 - await ff.engine.now() // 1_000) % 86_400 + 86_400)
        await ff.resume_lane("celery")
        await sim.advance(60)
        assert min(await ff.runs(kind="elsewhere").count(), 1) == sent
        await sim.advance(86_400)
        assert await ff.runs(kind="elsewhere").count() > sent


def test_an_entry_that_cannot_be_translated_is_named(app, ff, caplog):
    class Own(schedule):
        pass

    timings = {"own": Own(60), "quick": 0.5, "relative": schedule(60, relative=True), "fine": 60}
    app.conf.beat_schedule = {name: {"task": "job", "schedule": when} for name, when in timings.items()}
    attach(app, ff)
    ff.worker()
    assert [name for name in timings if f"the beat entry '{name}' does not run" in caplog.text] == list(
        timings
    )[:3]
    assert [name for name in ff.handlers if ".beat:" in name] == ["shop.beat:fine"]


@pytest.mark.parametrize(
    ("options", "names"),
    [({}, ["a", "b"]), ({"beat": False}, []), ({"only": ["a"]}, []), ({"only": ["a"], "beat": True}, ["a"])],
)
def test_only_the_moved_tasks_entries_run_and_only_if_beat_is_on(app, ff, options, names):
    app.conf.beat_schedule = {name: {"task": name, "schedule": 60} for name in "ab"}
    attach(app, ff, **options)
    ff.worker()
    assert [name.removeprefix("shop.beat:") for name in ff.handlers if ".beat:" in name] == names


def test_a_backend_without_expiry_is_cleaned_up(app, ff, tmp_path):
    app.backend_cls = f"file://{tmp_path}"
    attach(app, ff)
    ff.worker()
    assert ff.handlers["shop.beat:celery.backend_cleanup"].schedule.cron == "0 4 * * *"


@pytest.mark.usefixtures("app")
def test_a_removed_entry_stops_and_another_apps_goes_on(tmp_path):
    def deploy(main, entries, expected):
        app = Celery(main, broker="memory://", set_as_current=False)
        app.conf.beat_schedule = {name: {"task": "job", "schedule": 3_600} for name in entries}
        with sync.FlowFabric(f"sqlite:///{tmp_path}/work.db") as ff:
            attach(app, ff, process=False)
            with ff.worker():
                block_until(lambda: sorted(one.name for one in ff.schedules()) == expected)

    deploy("mail", "a", ["mail.beat:a"])
    deploy("shop", "ab", ["mail.beat:a", "shop.beat:a", "shop.beat:b"])
    deploy("shop", "b", ["mail.beat:a", "shop.beat:b"])
    deploy("shop", "ab", ["mail.beat:a", "shop.beat:a", "shop.beat:b"])


@pytest.fixture
def deployed(app, tmp_path, monkeypatch):
    """A function that runs a worker of a release with these entries, which each send their own name."""
    monkeypatch.setattr(service, "END_S", 0.02)

    @contextmanager
    def deploy(entries, **options):
        made = Celery("shop", broker="memory://", set_as_current=False)
        made.conf.beat_schedule = {name: {"task": name, "schedule": 3_600} for name in entries}
        with sync.FlowFabric(f"sqlite:///{tmp_path}/work.db") as ff:
            attach(made, ff, process=False, **options)
            with ff.worker():
                yield ff

    return deploy


@pytest.mark.parametrize(("entries", "options"), [("a", {"beat": False}), ("", {"beat": False}), ("b", {})])
def test_a_worker_never_claims_the_run_of_an_entry_that_it_lacks(deployed, entries, options):
    with deployed("a") as ff:
        block_until(ff.schedules)
        with deployed(entries, **options) as other:
            for _ in range(20):
                other.schedule("shop.beat:a").trigger()
            block_until(lambda: ff.runs(kind="shop.beat:a", state="completed").count() == 20)
        assert ff.runs(kind="a").count() == 20


@pytest.mark.parametrize(
    ("options", "state"), [({"beat": False}, "waiting"), ({"only": []}, "cancelled"), ({}, "cancelled")]
)
def test_a_schedule_and_its_run_outlast_their_last_worker_only_beside_beat_false(deployed, options, state):
    with ExitStack() as first:
        block_until(first.enter_context(deployed("a")).schedules)
        with deployed("a" if options else "", **options) as ff:
            ff.pause_lane("celery")
            run = ff.schedule("shop.beat:a").trigger()
            first.close()
            time.sleep(0.2)
            block_until(lambda: run.state() == state)
            assert len(ff.schedules()) == (state == "waiting")


def test_celerys_own_beat_sends_without_a_broker(app, ff, monkeypatch):
    app.conf.beat_schedule = {"report": {"task": "job", "schedule": 60}}
    attach(app, ff, beat=False)
    beat = Service(app, scheduler_cls="celery.beat:Scheduler")
    monkeypatch.setattr(Scheduler, "_ensure_connected", lambda _: pytest.fail("it has connected"))
    signals.beat_init.send(sender=beat)
    beat.scheduler.apply_entry(beat.scheduler.schedule["report"], beat.scheduler.producer)
    assert ff.runs(kind="job").count() == 1
