"""Canvases whose next message cannot be sent, and chords that poll or fail."""

import pytest
from celery import VERSION, chord, group, signals

from flowfabric.contracts.history import ListAttemptsArgs
from flowfabric.integrations.celery import attach
from tests.support.polling import block_until

pytestmark = pytest.mark.slow


def work_off(ff):
    with ff.worker():
        block_until(lambda: not ff.runs(state="open").count())


def reasons(ff):
    return [run.view().failure_reason for run in ff.runs(state="failed")]


@pytest.mark.parametrize("polls", [False, True])
@pytest.mark.parametrize("canvas", ["chord", "chain", "link"])
def test_a_message_that_is_too_large_leaves_a_failed_run(app, ff, tmp_path, canvas, polls):
    if polls:
        app.backend_cls = f"file://{tmp_path}"
        app.conf.result_chord_retry_interval = 0.01
    attach(app, ff)
    render = app.define(name="render")(lambda size: "x" * size)
    publish = app.define(name="publish")(len).s()
    {
        "chord": chord([render.s(600_000), render.s(600_000)], publish),
        "chain": render.s(1_200_000) | publish,
        "link": render.s(1_200_000).set(link=publish),
    }[canvas].delay()
    work_off(ff)
    [reason] = reasons(ff)
    assert all(word in reason for word in ("publish", "compression", "Offload"))


def test_any_other_refusal_of_a_chords_body_leaves_a_failed_run(app, ff):
    attach(app, ff)
    job = app.define(name="job")(lambda *_: None)
    result = chord([job.s()], job.s().set(serializer="pickle")).delay()
    work_off(ff)
    [reason] = reasons(ff)
    assert ("The body job" in reason, "pickle" in reason, result.state) == (True, True, "FAILURE")


def test_a_task_that_catches_the_refusal_of_its_own_message_completes(app, ff):
    attach(app, ff)

    @app.define
    def job():
        with pytest.raises(ValueError, match="too large"):
            app.send_task("other", ["x" * 1_200_000])

    chord([job.si()], job.si()).delay()
    work_off(ff)
    assert ff.runs(state="completed").count() == ff.runs().count() == 2


def test_a_failed_chords_group_is_never_shown_as_revoked(app, ff, monkeypatch):
    attach(app, ff)
    job, bug = app.define(name="job")(lambda *_: None), app.define(name="bug")(lambda: 1 / 0)
    backend, states = type(app.backend), []
    store = backend.store_result

    def note(self, task_id, result, state, *args, **options):
        states.append((task_id, state))
        return store(self, task_id, result, state, *args, **options)

    monkeypatch.setattr(backend, "store_result", note)
    body = chord([job.s(), bug.s()], group(job.s(), job.s())).delay()
    work_off(ff)
    # Before 5.6, Celery leaves such a body pending.
    expected = ["FAILURE"] * (VERSION[:2] >= (5, 6))
    for member in body.results:
        assert [state for task_id, state in states if task_id == member.id] == expected


@pytest.fixture
def polling(app, ff, tmp_path):
    """A chord whose member is not due, on a backend that Celery has to poll."""
    app.backend_cls = f"db+sqlite:///{tmp_path}/results.db"
    app.conf.result_chord_retry_interval = 0.01
    attach(app, ff)
    app.AsyncResult("creates the tables").ready()
    job = app.define(name="job")(lambda *_: "done")
    return lambda **options: chord([job.s().set(countdown=600)], job.s()).apply_async(**options)


@pytest.mark.library
def test_a_chords_polling_is_no_failed_try(ff, polling, did):
    signals.task_retry.connect(lambda **_: did.append(ff.runs(failing=True).count()), weak=False)
    result = polling()
    with ff.worker():
        block_until(lambda: len(did) > 3)
        [member], [unlock] = ff.runs(kind="job"), ff.runs(kind="celery.chord_unlock")
        member.run_now()
        block_until(result.ready)
    attempts = ff.engine.execute(ListAttemptsArgs(execution_id=unlock.execution_id)).attempts
    assert (set(did), result.result, len(attempts)) == ({0}, "done", 1)


@pytest.mark.library
def test_celery_still_counts_the_polls(ff, polling, did):
    signals.task_retry.connect(lambda **_: did.append("poll"), weak=False)
    polling(max_retries=3)
    with ff.worker():
        block_until(lambda: ff.runs(kind="celery.chord_unlock", state="failed").count())
    assert len(did) == 3
