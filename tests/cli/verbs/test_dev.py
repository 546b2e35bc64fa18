"""`init` writes an app, and `dev` runs it."""

import signal
import socket
import subprocess
import sys

import httpx
import pytest

from flowfabric.cli.reloader import source_files
from tests.support.polling import block_until
from tests.support.ports import free_port

APP = "from flowfabric import FlowFabric\nff = FlowFabric()\n"


@pytest.fixture(autouse=True)
def _leave_this_process_as_it_was(monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr("flowfabric.cli.verbs.dev.configure_logging", lambda *_: None)
    yield
    sys.modules.pop("tried", None)


@pytest.fixture
def dev(shell, monkeypatch):
    """`flowfabric dev` on the app that `init` writes, with a setting that is meant for cron's workers."""
    monkeypatch.setenv("FF_MAX_IDLE", "0s")
    shell.out("init")
    listen = f"127.0.0.1:{free_port()}"
    command = [sys.executable, "-m", "flowfabric", "dev", "app.py", "--url", shell.url, "--listen", listen]
    with (
        (shell.folder / "dev.log").open("w") as log,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True) as process,
    ):
        try:
            process.address = f"http://{listen}/"
            assert process.address in process.stdout.readline()
            yield process
        finally:
            process.kill()


def greet(shell):
    execution_id = shell.submit("greet", "Ada")
    block_until(lambda: shell.state(execution_id) == "suspended")
    shell.out("approve", execution_id)
    block_until(lambda: shell.state(execution_id) == "completed")
    return shell.out("show", execution_id)


@pytest.mark.subprocess
@pytest.mark.server
@pytest.mark.realtime
@pytest.mark.slow
def test_dev_runs_the_last_saved_code_and_outlives_broken_code(shell, dev):
    app, log = shell.folder / "app.py", shell.folder / "dev.log"
    code = app.read_text()
    assert "Hello, Ada!" in greet(shell)

    app.write_text(code + "def (")
    block_until(lambda: "when you save a file" in log.read_text())
    assert "SyntaxError" in log.read_text()
    assert httpx.get(dev.address, follow_redirects=True, timeout=60).status_code == 200

    app.write_text(code.replace("Hello", "Howdy"))
    assert "Howdy, Ada!" in greet(shell)

    dev.send_signal(signal.SIGINT)
    assert dev.wait(60) == 0
    assert dev.stdout.read() == ""
    assert shell.json("workers", "list")["workers"] == []


@pytest.mark.subprocess
@pytest.mark.server
@pytest.mark.realtime
@pytest.mark.slow
def test_the_worker_drains_when_dev_is_killed(shell, dev):
    greet(shell)
    dev.kill()
    dev.communicate(timeout=60)  # the worker holds the same pipe
    assert shell.json("workers", "list")["workers"] == []


@pytest.mark.central
@pytest.mark.parametrize(
    ("code", "advice"),
    [
        ("", "Add `ff = FlowFabric()`"),
        (APP + "other = FlowFabric()", "tried:ff or tried:other"),
        ("1 / 0", 'tried.py", line 1'),
    ],
)
def test_dev_explains_why_a_file_is_unusable(shell, code, advice):
    (shell.folder / "tried.py").write_text(code)
    assert shell.run("dev", "tried.py")[0] != 0
    assert advice in shell.err


def test_dev_without_a_file_points_to_init(shell):
    assert shell.run("dev")[0] == 2
    assert "flowfabric init app.py" in shell.err


@pytest.mark.server
def test_dev_does_not_leave_a_port_that_was_asked_for(shell):
    (shell.folder / "tried.py").write_text(APP)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert shell.run("dev", "tried.py", "--listen", f"127.0.0.1:{taken.getsockname()[1]}")[0] == 2
    assert "is in use" in shell.err


def test_init_overwrites_nothing(shell):
    (shell.folder / "app.py").write_text("mine")
    assert shell.run("init")[0] == 2
    assert (shell.folder / "app.py").read_text() == "mine"


def test_only_own_python_files_are_watched(tmp_path):
    for name in ("shop/app.py", "shop/work.db", ".venv/x.py", "env/lib/site-packages/x.py"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    assert list(source_files(tmp_path)) == [tmp_path / "shop/app.py"]
