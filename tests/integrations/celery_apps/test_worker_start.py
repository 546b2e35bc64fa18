"""What a starting worker makes of Celery's settings: its lanes, its pool, and what it lacks."""

import subprocess
import sys

import pytest
from celery import VERSION, Celery, bootsteps, signals
from celery.exceptions import ImproperlyConfigured
from kombu import Queue
from kombu.common import Broadcast

from flowfabric.integrations.celery import attach
from tests.support.polling import block_until

pytestmark = pytest.mark.slow


@pytest.mark.filterwarnings("ignore::celery.exceptions.CDeprecationWarning")
def test_a_worker_serves_celerys_queues_and_its_other_handlers_lanes_and_names_the_rest(app, ff, caplog):
    app.conf.update(task_queues={"fast": {}, "slow": {}}, task_default_queue="fast")
    app.conf.task_routes = {"mail.*": {"queue": "mail"}, "shop.*": {"queue": "slow"}}
    attach(app, ff)
    for name, queue in (("mail.send", None), ("shop.order", None), ("video.encode", "video")):
        app.define(name=name, queue=queue)(lambda: None)
    ff.handler(name="report", lane="reports")(lambda: None)
    assert ff.worker(lanes=("mail",)).options.lanes == ("mail",)
    assert not caplog.text
    assert ff.worker().options.lanes == ("fast", "reports", "slow")
    assert "tasks are routed to mail, video, which this worker does not serve" in caplog.text


@pytest.mark.parametrize(
    ("settings", "options", "size"),
    [
        ({"worker_concurrency": 40}, {}, 40),
        ({"worker_concurrency": 40}, {"concurrency": 5}, 5),
        ({"worker_pool": "solo"}, {}, 1),
        ({"worker_pool": "prefork", "worker_concurrency": 3}, {"concurrency": 50}, 3),
        ({"worker_pool": "prefork"}, {"processes": 7}, 7),
    ],
)
def test_the_pool_follows_celerys_settings_unless_the_worker_has_its_own(app, ff, settings, options, size):
    app.conf.update(settings)
    attach(app, ff)
    assert ff.worker(**options).options.concurrency >= ff.handlers["celery.map"].per_worker == size


DEAD_LETTERS = {"x-dead-letter-exchange": "failed", "x-max-priority": 9}


class Probe(bootsteps.Step):
    pass


@pytest.mark.parametrize(
    ("configure", "words"),
    [
        (lambda app: app.conf.update(worker_send_task_events=True), "worker_send_task_events"),
        (lambda app: app.conf.update(worker_max_memory_per_child=100), "worker_max_memory_per_child"),
        (lambda app: app.conf.update(worker_task_log_format="%(task_id)s"), "worker_task_log_format"),
        (lambda app: app.conf.update(worker_direct=True), "worker_direct"),
        (lambda app: app.conf.update(worker_pool="gevent"), "gevent"),
        (lambda app: app.conf.update(beat_scheduler="django_celery_beat:Scheduler"), "beat_scheduler"),
        (lambda app: app.conf.update(worker_consumer="own:Consumer"), "worker_consumer"),
        (lambda app: app.conf.update(worker_soft_shutdown_timeout=30), "--drain-timeout"),
        (lambda app: app.conf.update(broker_transport_options={"global_keyprefix": "x"}), "FF_NAMESPACE"),
        (
            lambda app: app.conf.update(broker_transport_options={"queue_order_strategy": "a:b"}),
            "queue_order",
        ),
        (lambda app: app.conf.update(task_queues=[Queue("celery", message_ttl=5)]), "message_ttl"),
        (lambda app: app.conf.update(task_queues=[Queue("celery", queue_arguments=DEAD_LETTERS)]), "x-dead"),
        (lambda app: app.conf.update(task_queues=[Broadcast("all")]), "fanout exchange of the queue all"),
        (lambda app: app.steps["consumer"].add(Probe), "bootsteps do not run: Probe"),
        (lambda _: signals.heartbeat_sent.connect(lambda **_: None, weak=False), "heartbeat_sent"),
        (lambda app: app.define(name="a", serializer="pickle")(lambda: None), "pickle"),
        (lambda app: app.define(name="a", Strategy="batches:strategy")(lambda: None), "Strategy"),
    ],
)
def test_a_feature_without_effect_is_named(app, ff, caplog, configure, words):
    configure(app)
    attach(app, ff, process=False)
    ff.worker()
    assert [words in line for line in caplog.messages if "setting_ignored" in line] == [True]


def test_the_usual_harmless_settings_are_not_named(app, ff, caplog):
    app.conf.update(
        worker_prefetch_multiplier=1,
        worker_hijack_root_logger=False,
        worker_send_task_events=False,
        worker_max_tasks_per_child=100,
        worker_cancel_long_running_tasks_on_connection_loss=True,
        beat_schedule_filename="beat",
        beat_scheduler="django_celery_beat:Scheduler",
        task_queue_max_priority=10,
        task_default_queue_type="quorum",
        broker_transport_options={"visibility_timeout": 7_200, "queue_order_strategy": "priority"},
    )
    attach(app, ff, beat=False)
    ff.worker()
    assert not caplog.text


DATABASE_BEAT = """
import django, sys
from django.conf import settings
settings.configure(INSTALLED_APPS=["django_celery_beat"])
django.setup()
from celery import Celery
from flowfabric.integrations.celery import attach
from flowfabric.sync import FlowFabric

with FlowFabric("memory://") as ff:
    attach(Celery("shop", broker="memory://"), ff, beat=sys.argv[1] == "True")
    ff.worker()
"""


@pytest.mark.subprocess
@pytest.mark.parametrize("beat", [True, False])
def test_django_celery_beat_is_named_while_beat_is_on(tmp_path, beat):
    (tmp_path / "django_celery_beat.py").touch()
    command = [sys.executable, "-c", DATABASE_BEAT, str(beat)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=True)
    assert ("django-celery-beat is installed" in done.stderr) is beat


def test_auto_concurrency_follows_a_containers_quota(app, ff, monkeypatch):
    monkeypatch.setattr("os.cpu_count", lambda: 64)
    monkeypatch.setattr("celery.utils.sysinfo.cgroup_cpu_quota", lambda: 0.5, raising=False)
    app.conf.update(worker_pool="prefork", worker_concurrency="auto")
    attach(app, ff)
    ff.worker()
    assert ff.handlers["celery.map"].per_worker == (1 if VERSION[:2] >= (5, 7) else 64)


@pytest.mark.parametrize(
    ("strategy", "options", "order"),
    [("priority", {}, "bca"), ("priority", {"lanes": ("c", "a", "b")}, "cab"), ("sorted", {}, "abc")],
)
def test_queues_are_emptied_in_celerys_order(app, ff, did, *, strategy, options, order):
    app.conf.update(task_queues=[Queue(name) for name in "bca"], task_default_queue="a", worker_concurrency=1)
    app.conf.broker_transport_options = {"queue_order_strategy": strategy}
    attach(app, ff)
    job = app.define(name="job")(did.append)
    for queue in "acb" * 40:
        job.apply_async([queue], queue=queue)
    with ff.worker(**options):
        block_until(lambda: len(did) == 120)
    assert "".join(did) == "".join(40 * name for name in order)


@pytest.mark.parametrize("options", [{}, {"lanes": ("a", "b", "default")}])
def test_other_handlers_lanes_still_take_turns_with_ordered_queues(app, ff, did, options):
    app.conf.update(task_queues=[Queue("a"), Queue("b")], task_default_queue="a")
    app.conf.broker_transport_options = {"queue_order_strategy": "priority"}
    attach(app, ff)
    job, other = app.define(name="job")(did.append), ff.handler(name="other")(lambda: did.append("other"))
    for _ in range(30):
        job.delay("a")
    ff.submit(other)
    with ff.worker(concurrency=1, **options):
        block_until(lambda: len(did) == 31)
    assert did.index("other") < 10


def test_a_pool_without_a_counterpart_is_refused(app, ff):
    app.conf.worker_pool = "gevent"
    attach(app, ff)
    with pytest.raises(ImproperlyConfigured, match="gevent"):
        ff.worker()


def test_a_task_and_a_handler_cannot_share_a_name(app, ff):
    attach(app, ff)
    app.define(name="send")(lambda: None)
    ff.handler(name="send")(lambda: None)
    with pytest.raises(ValueError, match="both a Celery task and a handler"):
        ff.worker()


@pytest.mark.usefixtures("app")
def test_the_latest_app_of_a_factory_replaces_the_earlier_ones(ff, did):
    for number in range(2):
        made = Celery("shop", broker="memory://", set_as_current=False)
        attach(made, ff, process=False)

        @made.task(name="job", shared=False)
        def job(number=number):
            did.append(number)

        job.delay()
        with ff.worker():
            block_until(lambda number=number: len(did) > number)
    assert did == [0, 1]


SCRIPT = """
from celery import Celery
from flowfabric.integrations.celery import attach
from flowfabric.sync import FlowFabric

app, ff = Celery("shop", broker="memory://", backend="file://."), FlowFabric("sqlite:///work.db")
attach(app, ff)

@app.task
def add(a, b):
    return a + b

if __name__ == "__main__":
    with ff.worker(processes=1):
        print(add.delay(1, 2).get(timeout=60, interval=0.05))
    run = next(iter(ff.runs()))
    add.delay(1, 1), app.send_task("removed")
    print(run.execution_id)
"""


@pytest.mark.subprocess
def test_a_scripts_tasks_run_in_processes_and_check_and_debug_know_them(tmp_path):
    def run(*words):
        command = [sys.executable, *words]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False)

    (tmp_path / "shop.py").write_text(SCRIPT)
    result, execution_id = run("shop.py").stdout.split()
    assert result == "3"
    checked = run("-m", "flowfabric", "check", "shop:ff").stderr
    assert ("'removed', which this app does not have" in checked, "shop.add" in checked) == (True, False)
    assert "keeps no journal" in run("-m", "flowfabric", "debug", "shop:ff", execution_id).stderr
