"""Canvases whose next message cannot be sent, and chords that poll or fail."""

import pytest
from celery import VERSION, chord, group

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
