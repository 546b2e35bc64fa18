"""On Linux, `flowfabric worker` forks the pool's processes wherever Celery would have."""

import os
import signal
import sys

import psutil
import pytest

from tests.integrations.celery_apps.workers import COMMAND, has_ended, worker
from tests.support import postgres
from tests.support.polling import block_until

pytestmark = [pytest.mark.subprocess, pytest.mark.realtime, pytest.mark.posix("fork")]

FORKS = sys.platform == "linux"
IS_FORKED = "IMPORTED_IN != os.getpid()"
ONE_TASK_EACH = "app.conf.update(worker_concurrency=1, worker_max_tasks_per_child=1)\n"


@pytest.mark.parametrize(
    ("code", "is_forked"),
    [
        ("", FORKS),
        ("import threading; threading.Thread(target=time.sleep, args=[600], daemon=True).start()", FORKS),
        ("app.conf.worker_pool_start_method = 'spawn'", False),
        ("app.conf.worker_pool = 'threads'", False),
        ("app.conf.worker_pool = 'threads'; OPTIONS['process'] = True", False),
        ("OPTIONS['process'] = False", False),
    ],
)
def test_only_the_pool_that_celery_would_fork_is_forked(tmp_path, code, is_forked):
    with worker(tmp_path, code, PYTHONWARNINGS="always") as running:
        assert running.ask(IS_FORKED, time_limit=60) is is_forked
        assert running.stop() == 0
    assert "fork" not in running.log().replace(str(tmp_path), "")


def test_a_handler_with_a_process_is_still_spawned(tmp_path):
    code = f"@ff.handler(process=True)\ndef is_forked():\n    return {IS_FORKED}"
    with worker(tmp_path, code) as running:
        assert running.ff.submit("is_forked").result() is False


@pytest.mark.parametrize(
    ("call", "is_forked"), [("app.send_task('other')", FORKS), ("ff.start()", False)], ids=["sent", "started"]
)
def test_a_task_can_send_although_the_worker_has_opened_its_file_before(tmp_path, call, is_forked):
    code = f"signals.worker_init.connect(lambda **_: {call}, weak=False)"
    with worker(tmp_path, code) as running:
        assert running.ask(f"app.send_task('next') and {IS_FORKED}") is is_forked
        assert running.ff.runs(kind="next").count() == 1
    assert ("spawned instead of forked" in running.log()) is (FORKS and not is_forked)


def test_the_projects_manage_py_serves_celerys_queues_and_forks_too(tmp_path):
    (tmp_path / "settings.py").write_text(
        "INSTALLED_APPS = ['flowfabric.integrations.django']\n"
        "TASKS = {'default': {'BACKEND': 'flowfabric.integrations.django.FlowFabricBackend',"
        " 'OPTIONS': {'app': 'shop.ff'}}}"
    )
    command = [sys.executable, "-m", "django", "flowfabric", "worker"]
    with worker(tmp_path, command=command, DJANGO_SETTINGS_MODULE="settings") as running:
        assert running.ask(IS_FORKED) is FORKS


QUERY = """
from django.db import connection

def backend_pid():
    with connection.cursor() as cursor:
        return cursor.execute("select pg_backend_pid()").fetchone()[0]

signals.celeryd_after_setup.connect(lambda **_: AT_START.append(backend_pid()), weak=False)
AT_START = []
"""


@pytest.mark.server
def test_a_process_shares_no_connection_with_the_pool_of_django(tmp_path):
    address = {"HOST": str(postgres.server().folder), "PORT": postgres.PORT, "USER": "postgres"}
    pool = {"OPTIONS": {"pool": {"min_size": 1, "max_size": 1}}}
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", **address, **pool}
    (tmp_path / "settings.py").write_text(f"DATABASES = {{'default': {database!r}}}")
    with worker(tmp_path, QUERY, DJANGO_SETTINGS_MODULE="settings") as running:
        assert running.ask("backend_pid() in AT_START") is False


def test_a_reload_forks_from_the_new_code_and_leaves_no_process(tmp_path):
    command = [*COMMAND[:3], "dev", "shop:ff", "--listen", "127.0.0.1:0"]
    with worker(tmp_path, "RELEASE = 1", command, FF_URL="sqlite:///work.db") as running:
        assert running.ask(f"[RELEASE, {IS_FORKED}]") == [1, FORKS]
        old, source = running.descendants(), tmp_path / "shop.py"
        source.write_text(source.read_text().replace("RELEASE = 1", "RELEASE = 2"))
        block_until(lambda: all(map(has_ended, old)))
        assert running.ask(f"[RELEASE, {IS_FORKED}]") == [2, FORKS]
        running.stop()


def test_each_process_draws_its_own_random_numbers(tmp_path):
    with worker(tmp_path, f"{ONE_TASK_EACH}import random, numpy.random") as running:
        first, second = (running.ask("[random.random(), numpy.random.random()]") for _ in range(2))
    assert not set(first) & set(second)


EXITING = """
import atexit, tempfile, sentry_sdk, threading
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider, export

def note(word):
    with open("notes", "a") as notes:
        notes.write(word + " ")

class Events(sentry_sdk.transport.Transport):
    kept = []
    def capture_envelope(self, envelope):
        self.kept += [envelope] if envelope.get_event() else []
    def flush(self, *_, **__):
        while self.kept:
            note(self.kept.pop().get_event()["message"])

class Spans(export.SpanExporter):
    def export(self, spans):
        note(spans[0].name)

sentry_sdk.init("http://key@127.0.0.1/1", transport=Events, auto_enabling_integrations=False)
trace.set_tracer_provider(provider := TracerProvider())
provider.add_span_processor(export.BatchSpanProcessor(Spans(), schedule_delay_millis=600_000))
folder = tempfile.TemporaryDirectory(dir=".")
atexit.register(lambda: os.getpid() == IMPORTED_IN or note("inherited"))
signals.worker_process_shutdown.connect(lambda **_: note("shutdown"), weak=False)
"""


def test_an_ending_process_runs_its_own_exit_functions_and_flushes_its_telemetry(tmp_path):
    with worker(tmp_path, ONE_TASK_EACH + EXITING) as running:
        running.ask(
            "[sentry_sdk.capture_message('event'), trace.get_tracer('').start_span('span').end(),"
            " atexit.register(note, 'own')] and 1"
        )
        block_until(lambda: running.ff.runs(state="completed").count())
        assert sorted((tmp_path / "notes").read_text().split()) == ["event", "own", "shutdown", "span"]
        assert running.ask("os.path.isdir(folder.name)")


def test_a_crash_is_reported_with_its_signal(tmp_path):
    with worker(tmp_path) as running:
        running.send("os.kill(os.getpid(), 9)")
        [run] = block_until(lambda: list(running.ff.runs(state="failed")))
        assert "signal 9" in run.view().failure_reason


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=["killed", "stopped"])
def test_no_process_outlives_the_worker(tmp_path, number):
    with worker(tmp_path, "import subprocess", [*COMMAND, "--drain-timeout", "0s"]) as running:
        running.send("[subprocess.Popen(['sleep', '600']), Path('busy').touch(), sum(range(10**15))]")
        block_until((tmp_path / "busy").exists)
        processes = running.descendants()
        assert len(processes) >= 4
        running.process.send_signal(number)
        block_until(lambda: all(map(has_ended, processes)))


def test_a_supervisors_signal_to_all_processes_lets_a_task_finish(tmp_path):
    with worker(tmp_path) as running:
        task_id = running.send("[Path('busy').touch(), time.sleep(1)] and 'done'")
        block_until((tmp_path / "busy").exists)
        for process in running.descendants():
            process.terminate()
        assert (running.stop(), running.answer(task_id)) == (0, "done")


WAIT = (
    "[Path('busy').write_text(str(os.getppid())), [time.sleep(0.02) for _ in iter(Path('go').exists, True)]]"
)


def test_a_task_outlives_the_template_and_later_processes_are_spawned(tmp_path):
    with worker(tmp_path, ONE_TASK_EACH) as running:
        task_id, busy = running.send(f"{WAIT} and {IS_FORKED}"), tmp_path / "busy"
        parent = int(block_until(lambda: busy.exists() and busy.read_text()))
        if FORKS:
            os.kill(parent, signal.SIGKILL)
        (tmp_path / "go").touch()
        assert (running.answer(task_id), running.ask(IS_FORKED)) == (FORKS, False)
        assert ("were forked, has ended" in running.log()) is FORKS


ADOPTING = """
import ctypes, subprocess
if prctl := getattr(ctypes.CDLL(None), "prctl", None):
    prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER: inherit orphans, as a container's first process does
"""


def test_a_containers_first_process_keeps_no_zombie_of_a_killed_task(tmp_path):
    with worker(tmp_path, ADOPTING) as running:
        running.send("subprocess.run(['sleep', '600'])", time_limit=0.5)
        block_until(lambda: running.ff.runs(state="failed").count())
        assert psutil.STATUS_ZOMBIE not in [process.status() for process in running.descendants()]


def test_a_task_waits_while_each_new_process_dies_at_its_start(tmp_path):
    code = (
        "signals.worker_process_init.connect(lambda **_: Path('down').exists() and os._exit(3), weak=False)"
    )
    with worker(tmp_path, ONE_TASK_EACH + code) as running:
        (tmp_path / "down").touch()
        running.ask("1")
        task_id = running.send("2")
        block_until(lambda: "exit code 3" in running.log())
        (tmp_path / "down").unlink()
        assert running.answer(task_id) == 2
