"""No task goes unseen into the default file, or past Celery's own worker."""

import socket
import subprocess
import sys

import pytest

from flowfabric import errors, sync
from flowfabric.integrations.access import access_to
from flowfabric.integrations.celery import attach

pytestmark = pytest.mark.slow

REMOTE = "redis://cache.invalid:6379/0"


@pytest.fixture
def attached(app, tmp_path, monkeypatch):
    """A function that attaches an app for a broker, in an empty folder. No connection can be made."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("FF_URL", raising=False)
    monkeypatch.setattr(socket.socket, "connect", lambda *_: pytest.fail("a broker was contacted"))
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: pytest.fail("a name was resolved"))
    made = []

    def attach_for(broker, url=None):
        app.conf.broker_url = broker
        made.append(ff := sync.FlowFabric(url))
        attach(app, ff)
        return ff

    yield attach_for
    for ff in made:
        access_to(ff).close()


@pytest.mark.parametrize(
    "broker",
    [REMOTE, "amqp://u:secret@rabbit//", "sqs://", ["amqp://a.invalid", "amqp://b.invalid"]],
    ids=str,
)
def test_an_app_with_a_broker_on_another_host_creates_no_file(attached, tmp_path, broker):
    with pytest.raises(errors.InvalidInput, match="FF_URL") as refusal:
        attached(broker).submit("job")
    assert (list(tmp_path.iterdir()), "secret" in str(refusal.value)) == ([], False)


def test_a_message_is_refused_likewise(app, attached):
    attached(REMOTE)
    with pytest.raises(errors.InvalidInput, match="FF_URL"):
        app.send_task("job")


@pytest.mark.parametrize(
    "broker",
    [
        None,
        "memory://",
        "amqp://",
        "redis://localhost/0",
        "redis://127.0.0.1/0",
        "redis://[::1]:6379/0",
        "redis+socket:///run/redis.sock",
        "sqla+sqlite:///broker.db",
        "redis://0.0.0.0/0",
        "redis://redis.localhost/0",
        "sqs://key:secret@localhost:4566",
        "own host",
        "existing file",
    ],
)
def test_any_other_use_of_the_file_is_named_once(attached, tmp_path, caplog, broker):
    if broker == "existing file":
        with sync.FlowFabric():
            broker = REMOTE
    ff = attached(f"amqp://{socket.gethostname()}" if broker == "own host" else broker)
    for _ in range(2):
        ff.submit("job")
        access_to(ff).close()
    assert [str(tmp_path) in line for line in caplog.messages if "default_store_used" in line] == [True]


@pytest.mark.parametrize("by_variable", [True, False])
def test_a_file_that_was_chosen_is_neither_refused_nor_named(app, attached, monkeypatch, caplog, by_variable):
    if by_variable:
        monkeypatch.setenv("FF_URL", "sqlite:///flowfabric.db")
    ff = attached(REMOTE, None if by_variable else "sqlite:///flowfabric.db")
    app.send_task("job")
    assert (ff.runs().count(), caplog.text) == (1, "")


APP = """
import sys
from celery import Celery, signals
from flowfabric.integrations.celery import attach
from flowfabric.sync import FlowFabric

app, ff = Celery("shop", broker={broker!r}), FlowFabric()
app.conf.update(worker_concurrency=1, worker_max_tasks_per_child=1)
attach(app, ff, {options})

@app.task
def count(left):
    if left:
        count.delay(left - 1)
"""


def run(folder, code, *words):
    (folder / "shop.py").write_text(code)
    command = [sys.executable, "-m", *words]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=100, check=False)


@pytest.mark.subprocess
def test_a_worker_is_refused_before_it_creates_the_file(tmp_path):
    done = run(tmp_path, APP.format(broker=REMOTE, options=""), "flowfabric", "worker", "shop:ff")
    assert (done.returncode > 0, "FF_URL" in done.stderr, list(tmp_path.glob("*.db*"))) == (True, True, [])


@pytest.mark.subprocess
def test_a_workers_flag_chooses_the_file(tmp_path):
    flags = "--url", "sqlite:///flowfabric.db", "--max-idle", "0s"
    done = run(tmp_path, APP.format(broker=REMOTE, options=""), "flowfabric", "worker", "shop:ff", *flags)
    assert (done.returncode, "default_store_used" in done.stderr) == (0, False)


@pytest.mark.subprocess
def test_a_worker_names_the_file_once_for_all_its_processes(tmp_path):
    code = (
        APP.format(broker="memory://", options="")
        + "signals.worker_ready.connect(lambda **_: count.delay(2), weak=False)"
    )
    done = run(tmp_path, code, "flowfabric", "worker", "shop:ff", "--max-idle", "0s")
    assert (done.stderr.count("default_store_used"), done.stderr.count("succeeded")) == (1, 3)
    assert "this Celery worker" not in done.stderr


@pytest.mark.subprocess
@pytest.mark.parametrize(("options", "times"), [("", 1), ("only=['mail.*']", 0)])
def test_celerys_own_worker_says_that_it_gets_nothing(tmp_path, options, times):
    code = (
        APP.format(broker="memory://", options=options)
        + "signals.worker_ready.connect(lambda **_: sys.exit(), weak=False)"
    )
    done = run(tmp_path, code, "celery", "-A", "shop", "worker", "-P", "solo")
    assert (done.stdout + done.stderr).count("this Celery worker gets no new task") == times
