"""What a starting worker makes of Celery's settings: its lanes, its pool, and what it lacks."""

import subprocess
import sys

import pytest
from celery import Celery, bootsteps, signals
from celery.exceptions import ImproperlyConfigured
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
        (lambda app: app.conf.update(beat_scheduler="django_celery_beat:Scheduler"), "django_celery_beat"),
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
