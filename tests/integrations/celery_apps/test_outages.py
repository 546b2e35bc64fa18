"""A message that is sent for a run waits for the store, as the worker's own commands do."""

import threading

import pytest
from celery import chord
from celery.exceptions import OperationalError

from flowfabric import errors
from flowfabric.contracts import RevokeLeaseArgs
from flowfabric.integrations.celery import attach, store_calls
from tests.integrations.celery_apps.workers import worker
from tests.support.polling import block_until

pytestmark = pytest.mark.slow


def settled(ff):
    block_until(lambda: not ff.runs(state="open").count())


@pytest.mark.parametrize(
    "error",
    [errors.StoreUnreachable(), errors.StoreFull(), errors.StoreRejected(), errors.Contention()],
    ids=repr,
)
def test_a_chain_outlasts_the_retry_policy_and_continues_once(app, ff, did, faults, error):
    attach(app, ff)
    ship = app.define(name="ship")(lambda: did.append("shipped"))
    (app.define(name="charge")(lambda: None).si() | ship.si()).delay()
    faults += [error] * 20
    with ff.worker():
        settled(ff)
    assert (did, faults, ff.runs(state="completed").count()) == (["shipped"], [], 2)


def test_a_beat_entrys_message_waits_too(app, ff, faults):
    app.conf.beat_schedule = {"report": {"task": "elsewhere", "schedule": 3_600}}
    attach(app, ff)
    with ff.worker():
        [schedule] = block_until(ff.schedules)
        faults += [errors.StoreUnreachable()] * 20
        tick = schedule.trigger()
        block_until(lambda: tick.state() == "completed" or ff.runs(failing=True).count())
    assert (tick.state(), faults, ff.runs(kind="elsewhere").count()) == ("completed", [], 1)


def test_a_revocation_by_a_task_waits_too(app, ff, faults):
    attach(app, ff)
    later = app.send_task("later", countdown=600)
    app.define(name="stop")(lambda: later.revoke()).delay()  # noqa: PLW0108 - a task needs a function
    faults += [errors.StoreUnreachable()] * 20
    with ff.worker():
        settled(ff)
    assert (later.state, ff.runs(state="failed").count()) == ("REVOKED", 0)


def test_an_errback_waits_when_a_workers_report_sends_it(app, ff, faults):
    attach(app, ff)
    job = app.define(name="job")(lambda: None)
    chord([job.si().set(countdown=600)], job.si().on_error(app.signature("undo"))).delay()
    for run in list(ff.runs()):
        run.cancel()
    faults += [errors.StoreUnreachable()] * 20
    with ff.worker():
        block_until(lambda: not faults and ff.runs(kind="celery.report:celery", state="completed").count())
    assert ff.runs(kind="undo").count() == 1


@pytest.mark.parametrize(
    ("retry", "error"), [(False, errors.StoreUnreachable()), (True, errors.StoreRejected())]
)
def test_it_fails_with_retry_false_or_once_a_lasting_error_has_lasted(
    app, ff, faults, monkeypatch, *, retry, error
):
    monkeypatch.setattr(store_calls, "PATIENCE_S", 60 * (not retry))
    attach(app, ff)
    result = app.define(name="job")(lambda: app.send_task("next", retry=retry).id).delay()
    faults += [error] * 20
    with ff.worker():
        block_until(result.ready)
    assert (type(result.result), len(faults)) == (OperationalError, 19)


@pytest.mark.parametrize("end", ["drain", "lost lease"])
def test_a_thread_stops_waiting_when_its_lease_ends(app, ff, faults, end):
    attach(app, ff)
    has_ended = threading.Event()

    @app.define
    def job():
        try:
            app.send_task("next")
        finally:
            has_ended.set()

    job.delay()
    faults += [errors.StoreUnreachable()] * 1_000_000
    with ff.worker(lease_ttl_ms=1_000) as running:
        running.deadline._drain_timeout_s = 1  # The default, which running tasks postpone, is longer.
        block_until(lambda: len(faults) < 999_990)
        if end == "lost lease":
            [run] = ff.runs(kind="job")
            ff.engine.execute(RevokeLeaseArgs(execution_id=run.execution_id, reason="a test"))
            assert has_ended.wait(10)
    assert has_ended.wait(10)


DOWN = """
from flowfabric import errors
from flowfabric.integrations.access import AppAccess

def refuse_for(seconds):
    call, until = AppAccess.call, time.monotonic() + seconds

    def refuse(*args):
        Path("waits").touch()
        if time.monotonic() < until:
            raise errors.StoreUnreachable
        return call(*args)

    AppAccess.call = refuse
"""


@pytest.mark.subprocess
@pytest.mark.realtime
@pytest.mark.parametrize("limit", ["time_limit", "soft_time_limit"])
def test_the_wait_stops_the_clock_of_a_time_limit(tmp_path, limit):
    with worker(tmp_path, DOWN) as running:
        running.send("[refuse_for(3), app.send_task('next'), time.sleep(60)]", **{limit: 2})
        [run] = block_until(lambda: list(running.ff.runs(state="failed")))
        assert "TimeLimitExceeded" in run.view().failure_reason
        assert running.ff.runs(kind="next").count() == 1


@pytest.mark.subprocess
@pytest.mark.realtime
def test_a_waiting_process_does_not_postpone_the_drain(tmp_path):
    code = "import flowfabric.worker.worker as w\nD = w.ShutdownDeadline\nw.ShutdownDeadline = lambda _: D(1)"
    with worker(tmp_path, DOWN + code) as running:
        running.send("[refuse_for(600), app.send_task('next')]")
        block_until((tmp_path / "waits").exists)
        assert running.stop() == 0


def test_a_tasks_message_is_accepted_work_for_a_full_store(app, ff, monkeypatch):
    attach(app, ff)
    store, new_work = ff._app.engine.store, []
    commit = store.commit

    async def note(batch):
        new_work.append(batch.has_new_work)
        return await commit(batch)

    job = app.define(name="job")(lambda: None)
    (job.si() | job.si()).delay()
    monkeypatch.setattr(store, "commit", note)
    with ff.worker():
        settled(ff)
    assert (ff.runs(state="completed").count(), any(new_work)) == (2, False)
