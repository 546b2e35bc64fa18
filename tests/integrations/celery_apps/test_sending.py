"""How a message becomes a run, and what is refused by name."""

import asyncio
import socket
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest
from celery import Celery, group
from celery.exceptions import ImproperlyConfigured, OperationalError
from kombu import Exchange, Queue
from kombu.common import Broadcast

from flowfabric import FlowFabric, errors, sync
from flowfabric.contracts import ClaimBatchArgs
from flowfabric.integrations.access import access_to
from flowfabric.integrations.celery import attach
from tests.copying.stores import url_of
from tests.support.polling import until

pytestmark = pytest.mark.slow


def claimed(ff, lane="celery"):
    """Return the ids of a lane's tasks, in the order in which a worker gets them."""
    command = ClaimBatchArgs(
        lanes=(lane,), worker_id="w", worker_instance_id="w", lease_ttl_ms=60_000, limit=50
    )
    return [claim.tags["celery_id"] for claim in ff.engine.execute(command).claims]


def on_broker(app):
    with app.connection_for_write() as connection:
        return app.amqp.TaskConsumer(connection).purge()


@pytest.mark.central
def test_a_message_is_a_run_with_its_name_queue_id_and_time(app, ff):
    attach(app, ff)
    now, later = app.send_task("mail.send", queue="mail"), app.send_task("mail.send", countdown=600)
    assert claimed(ff, "mail") == [now.id]
    [run] = ff.runs(kind="mail.send", lane="celery", tags={"celery_id": later.id})
    assert (run.state(), on_broker(app)) == ("delayed", 0)


@pytest.mark.parametrize(
    "settings", [{"timezone": "Asia/Tokyo"}, {"timezone": "America/Chicago", "enable_utc": False}]
)
def test_a_time_without_a_zone_is_utc(app, ff, did, settings):
    app.conf.update(settings)
    attach(app, ff)
    now, hour = datetime.now(UTC).replace(tzinfo=None), timedelta(hours=1)
    job = app.define(name="job")(did.append)
    again = app.define(name="again", bind=True)(lambda task: task.retry(eta=now + hour))
    results = [
        job.apply_async(["later"], eta=now + hour),
        job.apply_async(["due"], eta=now, expires=now + hour),
        job.apply_async(["expired"], expires=now - hour),
        again.delay(),
    ]
    ff.run_worker(max_idle_s=0.2)
    assert (did, [result.state for result in results]) == (
        ["due"],
        ["PENDING", "SUCCESS", "REVOKED", "RETRY"],
    )
    assert ff.runs(state="delayed").count() == 2


@pytest.mark.central
@pytest.mark.parametrize(
    ("settings", "options", "words"),
    [
        ({}, {"serializer": "pickle"}, "pickle"),
        ({"result_backend": "rpc://"}, {}, "rpc://"),
        ({"task_protocol": 1}, {}, "task_protocol"),
        ({"task_queues": [Broadcast("all")]}, {"queue": "all"}, "broadcast queue"),
        (
            {"task_queues": [Queue("feeds", Exchange("x", "topic"), "feed.#")]},
            {"queue": "feeds"},
            "topic routing",
        ),
        ({}, {"exchange": "nowhere", "routing_key": "key"}, "reaches 0 queues"),
        ({}, {"priority": 3}, "which end is urgent"),
    ],
)
def test_what_needs_a_broker_is_refused_by_name(app, ff, settings, options, words):
    app.conf.update(settings)
    app.backend_cls = settings.get("result_backend", app.backend_cls)
    attach(app, ff)
    with pytest.raises(ImproperlyConfigured, match=words):
        app.send_task("job", **options)
    assert ff.runs().count() == 0


@pytest.mark.central
def test_only_moves_the_matching_tasks_and_control_reaches_both(app, ff, caplog):
    attach(app, ff, only=["mail.*"])
    moved, _ = app.send_task("mail.send"), app.send_task("shop.order", serializer="pickle")
    assert (ff.runs().count(), on_broker(app)) == (1, 1)
    moved.revoke()
    assert ff.runs(kind="mail.send", state="cancelled").count() == 1
    app.control.revoke_by_stamped_headers({"team": "blue"})
    assert "revoke_by_stamped_headers) does not reach the moved tasks" in caplog.text


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda control: control.inspect().active(), r"inspect \(active\)"),
        (lambda control: control.ping(), "ping"),
        (lambda control: control.revoke_by_stamped_headers({"a": "b"}), "revoke_by_stamped_headers"),
        (lambda control: control.rate_limit("job", "1/s"), "rate_limit"),
        (lambda control: control.purge(), "purge"),
    ],
)
def test_remote_control_is_refused_by_name(app, ff, call, words):
    attach(app, ff)
    with pytest.raises(ImproperlyConfigured, match=words):
        call(app.control)


def test_events_and_other_signals_for_terminate_are_reported(app, ff, caplog):
    app.conf.task_send_sent_event = True
    attach(app, ff)
    job = app.define(name="job")(lambda: None)
    job.delay().revoke(terminate=True, signal="SIGUSR1")
    job.send_event("task-progress")
    for words in (
        "task_send_sent_event is ignored",
        "send_event is ignored",
        "instead of sending it SIGUSR1",
    ):
        assert words in caplog.text


def test_a_message_over_the_size_limit_is_refused(app, ff):
    attach(app, ff)
    with pytest.raises(errors.InvalidInput, match=r"task job is too large.*1048576.*compression.*Offload"):
        app.send_task("job", ["x" * 1_100_000])
    assert ff.runs().count() == 0


@pytest.mark.parametrize(
    ("broker", "urgent", "order"),
    [
        ("memory://", "low", [None, 3, 9]),
        ("memory://", "high", [9, 3, None]),
        ("redis+socket:///none", None, [None, 3, 9]),
        ("amqp://127.0.0.1:1", None, [9, 3, None]),
        ("amqp://127.0.0.1:1", "low", [None, 3, 9]),
    ],
)
def test_priorities_keep_their_direction_and_no_broker_is_contacted(
    app, ff, monkeypatch, *, broker, urgent, order
):
    monkeypatch.setattr(socket.socket, "connect", lambda *_: pytest.fail("a broker was contacted"))
    app.conf.broker_url = broker
    attach(app, ff, urgent=urgent)
    ids = {priority: app.send_task("job", priority=priority).id for priority in (3, None, 9)}
    assert claimed(ff) == [ids[priority] for priority in order]
    group(app.signature("job", eta=datetime.now(UTC) + timedelta(hours=1)) for _ in range(2))().revoke()
    assert ff.runs(kind="job", state="cancelled").count() == 2


@pytest.mark.parametrize(
    ("failures", "retry", "is_sent"), [(2, True, True), (4, True, False), (1, False, False)]
)
def test_an_outage_is_retried_as_celery_retries_and_sends_nothing_twice(
    app, ff, faults, *, failures, retry, is_sent
):
    attach(app, ff)
    faults += [errors.StoreUnreachable()] * failures
    options = {"retry": retry, "retry_policy": {"interval_step": 0}}
    if is_sent:
        app.send_task("job", **options)
    else:
        with pytest.raises(OperationalError):
            app.send_task("job", **options)
    assert ff.runs().count() == 1


@pytest.mark.parametrize("by_celery", [True, False])
def test_the_first_call_opens_the_store_of_a_sync_app(app, tmp_path, by_celery):
    ff = sync.FlowFabric(f"sqlite:///{tmp_path}/work.db")
    attach(app, ff)
    assert not list(tmp_path.iterdir())
    app.send_task("job") if by_celery else ff.submit("job")
    assert ff.runs().count() == 1
    ff.stop()


@pytest.mark.parametrize("is_started", [False, True])
@pytest.mark.parametrize("store", ["file", "memory"])
async def test_an_async_view_can_send_whether_or_not_its_app_is_started(app, tmp_path, store, is_started):
    ff = FlowFabric(f"sqlite:///{tmp_path}/work.db" if store == "file" else "memory://")
    attach(app, ff)
    if is_started:
        await ff.start()
    app.send_task("job")
    await until(ff.runs().count)
    await ff.stop()
    await ff.stop()


async def test_a_sync_app_works_after_an_async_view_has_sent_the_first_message(app, tmp_path):
    ff = sync.FlowFabric(f"sqlite:///{tmp_path}/work.db")
    attach(app, ff)
    app.send_task("job")
    assert await asyncio.to_thread(lambda: ff.runs().count()) == 1
    access_to(ff).close()


async def test_a_message_from_an_async_view_does_not_outlast_the_apps_block(app, tmp_path):
    ff, starts = sync.FlowFabric(f"sqlite:///{tmp_path}/work.db"), []
    attach(app, ff)
    with ff:
        app.send_task("job")
    ff.on_start(lambda: starts.append("start"))
    with ff:
        assert (ff.runs().count(), starts) == (1, ["start"])
    access_to(ff).close()


async def test_a_message_that_blocks_on_start_is_refused(app, tmp_path):
    ff = FlowFabric(f"sqlite:///{tmp_path}/work.db")
    attach(app, ff)

    @ff.on_start
    async def announce():
        app.send_task("job")

    with pytest.raises(RuntimeError, match="would deadlock"):
        await ff.start()


async def test_a_message_opens_a_store_that_the_program_has_closed(app, tmp_path):
    ff = FlowFabric(f"sqlite:///{tmp_path}/work.db")
    attach(app, ff)
    app.send_task("job")
    await ff.stop()
    async with ff:
        app.send_task("job")
        assert await ff.runs().count() == 2
    await ff.stop()


def test_attach_reads_no_configuration_and_leaves_other_apps_alone(app, ff):
    lazy = Celery("lazy", broker="memory://", set_as_current=False)
    lazy.config_from_object("settings_that_do_not_exist_yet")
    attach(lazy, ff)
    assert (lazy.configured, lazy.finalized) == (False, False)
    app.send_task("job")
    assert (ff.runs().count(), on_broker(app)) == (0, 1)


@pytest.mark.parametrize(
    "options", [{"only": "shop.*"}, {"only": [1]}, {"urgent": "first"}, {"process": 2}, {"beat": "no"}]
)
def test_a_wrong_option_is_refused(app, ff, options):
    with pytest.raises(errors.InvalidInput, match=next(iter(options))):
        attach(app, ff, **options)


def test_swapped_apps_and_a_second_attach_are_refused(app, ff):
    with pytest.raises(errors.InvalidInput, match="a Celery app"):
        attach(ff, app)
    attach(app, ff)
    with pytest.raises(errors.InvalidInput, match="attached already"):
        attach(app, FlowFabric("memory://"))
    with pytest.raises(errors.InvalidInput, match="attached already"):
        attach(Celery("other", broker="memory://", set_as_current=False), ff)


FORKING = """
import multiprocessing, sys
from celery import Celery
import flowfabric.sync
from flowfabric.integrations.access import access_to
from flowfabric.integrations.celery import attach

app = Celery("shop", broker="memory://")
attach(app, (flowfabric.sync if sys.argv[1] == "sync" else flowfabric).FlowFabric(sys.argv[2]))
for _ in range(2):
    app.send_task("parent")
    child = multiprocessing.get_context("fork").Process(target=app.send_task, args=["child"])
    child.start()
    child.join()
"""


@pytest.mark.subprocess
@pytest.mark.parametrize("kind", ["sync", "async"])
@pytest.mark.parametrize("store", ["sqlite", "postgres"])
def test_a_process_that_has_sent_a_message_can_fork_senders(tmp_path, store, kind):
    """Celery's own worker does so when it replaces a process, and so does gunicorn with `--preload`."""
    url = url_of(store, tmp_path, "work")
    subprocess.run([sys.executable, "-c", FORKING, kind, url], check=True, timeout=60)
    with sync.FlowFabric(url) as ff:
        assert [ff.runs(kind=name).count() for name in ("parent", "child")] == [2, 2]


@pytest.mark.subprocess
def test_a_process_that_does_not_attach_never_imports_celery():
    code = "import sys, flowfabric.cli.verbs.worker, flowfabric.worker; assert 'celery' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True)
