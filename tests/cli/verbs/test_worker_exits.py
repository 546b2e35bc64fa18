"""``--max-idle`` and ``--max-time`` end a worker's process with 0, also behind a server."""

import json
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

from flowfabric.cli.exits import OK, USAGE
from tests.support.polling import block_until
from tests.support.ports import free_port

pytestmark = [pytest.mark.subprocess, pytest.mark.realtime]

MODULE = [sys.executable, "-m", "flowfabric"]
APP = """
import os
from pathlib import Path
from flowfabric import Every, FlowFabric, Task

ff = FlowFabric()

def is_first(name):
    seen = Path(name).exists()
    Path(name).touch()
    return not seen

@ff.handler
async def nap(task: Task, seconds: float) -> None:
    await task.sleep(seconds)

@ff.handler
async def parent(task: Task) -> None:
    await task.map(nap, [0, 0])

@ff.handler(retries=1, backoff=1)
async def flaky() -> None:
    assert not is_first("flaky")

@ff.handler
async def crash(name: str) -> None:
    if is_first(name):
        os._exit(9)

@ff.handler(schedule=Every(2))
async def tick() -> None:
    Path("tick").touch()
"""


def work(url, *options):
    command = [*MODULE, "worker", "jobs:ff", "--url", url, "--json", *options]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.fixture(params=["direct", pytest.param("behind a server", marks=pytest.mark.server)])
def url(request, shell, monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "1")  # saves each worker its restart
    with ExitStack() as stack:
        if request.param == "direct":
            yield shell.url
            return
        address = f"127.0.0.1:{free_port()}"
        server = stack.enter_context(
            subprocess.Popen([*MODULE, "server", "--url", shell.url, "--listen", address])
        )
        stack.callback(server.terminate)
        block_until(lambda: shell.run("keys", "list", url=f"http://{address}")[0] == OK)
        yield f"http://{address}"


def test_workers_that_cron_starts_finish_what_is_due_and_leave_the_rest(shell, url):
    (shell.folder / "jobs.py").write_text(APP)
    left = [shell.submit("crash", "pending")]
    assert work(url, "--max-idle", "0s", "--lease-ttl", "5m").returncode == 9
    left.append(shell.submit("nap", 600))
    runs = [shell.submit("nap", 1), shell.submit("flaky"), shell.submit("parent")]
    first = work(url, "--max-idle", "0s")
    assert (first.returncode, "idle for its limit of 0 seconds" in first.stderr) == (OK, True)
    assert list(json.loads(first.stdout.splitlines()[-1])) == ["stopped"]
    assert shell.state(runs[-1]) == "completed"
    runs.append(shell.submit("crash", "lapsed"))
    assert work(url, "--max-idle", "0s", "--lease-ttl", "1s").returncode == 9

    (shell.folder / "tick").unlink(missing_ok=True)
    time.sleep(2)  # No command may look at the store meanwhile, because the next worker has to sweep it.
    assert work(url, "--max-idle", "0s").returncode == OK
    assert [shell.state(run) for run in runs + left] == ["completed"] * 4 + ["active", "delayed"]
    assert (shell.folder / "tick").exists()


def test_the_time_limit_is_a_setting_too_and_must_be_above_zero(shell, monkeypatch):
    (shell.folder / "jobs.py").write_text(APP)
    monkeypatch.setenv("FF_MAX_TIME", "200ms")
    ended = work(shell.url)
    assert (ended.returncode, "worked for its limit of 0.2 seconds" in ended.stderr) == (OK, True)
    assert shell.run("worker", "jobs:ff", "--max-time", "0s")[0] == USAGE
    assert "above zero" in shell.err
