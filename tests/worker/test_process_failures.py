"""A process that cannot load fails no run: the worker pauses those claims until one can."""

import asyncio
import importlib
import multiprocessing.process
import subprocess
import sys

import pytest

from flowfabric import RunFailed, SyncTask, Task
from flowfabric.contracts.history import ListAttemptsArgs
from flowfabric.task import process_failures
from flowfabric.testing import simulate
from tests.support.polling import until
from tests.worker import computing
from tests.worker.stage import working

pytestmark = [pytest.mark.subprocess, pytest.mark.realtime]

MODULE = """
import os, pathlib
if (down := pathlib.Path(__file__).with_name("down")).exists():
    with down.with_name("tries").open("a") as tries:
        tries.write("x")
    exec(down.read_text())

def double(number: int) -> int:
    return 2 * number
"""


@pytest.fixture
def double(tmp_path, monkeypatch):
    """A function whose module this process has imported, and which others cannot while `down` exists."""
    monkeypatch.setattr(process_failures, "FIRST_PAUSE_S", 0.05)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "needs_secret.py").write_text(MODULE)
    module = importlib.import_module("needs_secret")
    (tmp_path / "down").write_text("raise ConnectionError('no secrets')")
    (tmp_path / "tries").touch()
    yield module.double
    del sys.modules["needs_secret"]


def register(app, double):
    app.handler(name="whole", process=True, retries=0)(double)

    @app.handler(name="step", retries=0)
    async def with_step(task: Task, number: int):
        return await task.with_options(process=True).step("double", double, number)

    @app.handler(name="two steps", retries=0)
    async def with_two_steps(task: Task, number: int):
        apart = task.with_options(process=True)
        return max(await asyncio.gather(apart.step("a", double, number), apart.step("b", double, 1)))

    @app.handler(name="sync step", retries=0)
    def with_sync_step(task: SyncTask, number: int):
        return task.with_options(process=True).step("double", double, number)


async def tried(tmp_path, times):
    await until(lambda: len((tmp_path / "tries").read_text()) >= times)


@pytest.mark.parametrize(
    ("kind", "slip", "words"),
    [
        ("whole", "raise ConnectionError('no secrets')", "ConnectionError: no secrets"),
        ("whole", "os._exit(78)", "exit code 78"),
        ("step", "raise SystemExit('no secrets')", "no secrets"),
        ("two steps", "raise OSError('no disk')", "no disk"),
        ("sync step", "import removed_library", "removed_library"),
    ],
)
async def test_the_run_waits_in_the_queue_and_others_go_on(
    app, double, tmp_path, caplog, *, kind, slip, words
):
    (tmp_path / "down").write_text(slip)
    register(app, double)
    app.handler(name="other", process=True)(computing.note)
    async with working(app, processes=1):
        run = await app.submit(kind, 21)
        await tried(tmp_path, 3)
        await (await app.submit("other", str(tmp_path / "note"))).result()
        await until(app.runs(kind=kind, state="waiting").count)
        assert not await app.runs(failing=True).count()
        (tmp_path / "down").unlink()
        assert await run.result() == 42
    attempts = await app.engine.execute(ListAttemptsArgs(execution_id=run.execution_id))
    assert len(attempts.attempts) == 1
    assert [words in line for line in caplog.messages if f"claims no runs of '{kind}'" in line] == [True]


async def test_a_process_that_cannot_start_fails_nothing(app, double, tmp_path, monkeypatch):
    (tmp_path / "down").unlink()
    register(app, double)
    start, refusals = multiprocessing.process.BaseProcess.start, [BlockingIOError()] * 2

    def refuse_twice(process):
        if refusals:
            raise refusals.pop()
        start(process)

    monkeypatch.setattr(multiprocessing.process.BaseProcess, "start", refuse_twice)
    async with working(app):
        assert await (await app.submit("whole", 2)).result() == 4


async def test_a_step_waits_on_its_worker_instead_of_interrupting_another(app, double, tmp_path):
    charges, may_end = [], asyncio.Event()

    async def charge():
        charges.append("charged")
        await may_end.wait()

    @app.handler(retries=0)
    async def order(task: Task):
        doubling = task.with_options(process=True).step("double", double, 4)
        return (await asyncio.gather(task.step("charge", charge), doubling))[1]

    async with working(app):
        run = await app.submit(order)
        await tried(tmp_path, 2)
        (tmp_path / "down").unlink()
        may_end.set()
        assert (await run.result(), charges) == (8, ["charged"])


async def test_a_step_that_has_not_begun_spends_no_reservation(app, double, tmp_path):
    @app.handler(limits={"tokens": 150})
    async def paid(task: Task):
        async with task.reserve(tokens=100):
            return await task.with_options(process=True).step("double", double, 4)

    async with working(app):
        run = await app.submit(paid)
        await tried(tmp_path, 2)
        (tmp_path / "down").unlink()
        assert await run.result() == 8


async def test_a_simulation_fails_the_call_because_it_has_no_other_worker(app, double):
    register(app, double)
    async with simulate(app):
        with pytest.raises(RunFailed, match="no secrets"):
            await (await app.submit("whole", 1)).result()


UNGUARDED = """
from flowfabric.sync import FlowFabric

ff = FlowFabric("memory://")

@ff.handler(process=True, retries=0)
def compute():
    return 1

print("top", flush=True)
with ff, ff.worker():
    ff.submit(compute).result()
"""


def test_a_script_without_a_main_guard_fails_instead_of_running_again_and_again(tmp_path):
    (tmp_path / "script.py").write_text(UNGUARDED)
    command = [sys.executable, "script.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout.split()) == (1, ["top", "top"])
    assert '__name__ == "__main__"' in done.stderr.splitlines()[-1]
