"""An interactive session may define a handler again, also under a running worker. A program may not."""

import asyncio
import subprocess
import sys
from contextlib import suppress

import pytest

from flowfabric import Every, FlowFabric, Task, errors
from flowfabric.client.cron import timing_of
from flowfabric.stores.clock import StoreClock
from flowfabric.stores.memory import MemoryStore
from flowfabric.testing import simulate
from tests.support.polling import until

PROGRAM = """
from flowfabric import FlowFabric

def create():
    app = FlowFabric("memory://")
    app.handler(name="twice")(lambda: 1)
    app.handler(name="twice")(lambda: 2)
"""
REFUSAL = "there is already a handler named 'twice'"


def cell(body, options=""):
    return f"@ff.handler({options})\nasync def job(task: Task):\n    {body}\n\n"


@pytest.fixture
def ff():
    """An app whose clock stands still, so that no delay ends."""
    return FlowFabric(store=MemoryStore(StoreClock(lambda: 1_800_000_000_000)))


@pytest.fixture
def define(ff, monkeypatch):
    """A function that defines the handler `job` as Python's prompt would."""
    monkeypatch.setattr(sys, "ps1", ">>> ", raising=False)
    monkeypatch.setattr("flowfabric.worker.worker.SAFETY_POLL_MS", 10)
    # A heartbeat would publish a definition that the worker has missed.
    monkeypatch.setattr("flowfabric.worker.worker.WORKER_TTL_MS", 3_600_000)

    def define(body="pass", options="", **names):
        names |= {"__name__": "__main__", "ff": ff, "Task": Task, "Every": Every}
        exec(compile(cell(body, options), "<stdin>", "exec"), names)  # noqa: S102

    return define


async def says(run, words):
    return words in (await run.explain()).sentence


async def test_a_running_worker_takes_the_new_code_version_lane_and_declaration(ff, define):
    async def is_published():
        newest = (await ff.declarations("job"))[0]
        return (newest.version, newest.lane) == (2, "other")

    define("return 'old'")
    async with ff, ff.worker():
        assert await (await ff.submit("job")).result(10) == "old"
        define("return task.version", "version=2, lane='other'")
        assert await (await ff.submit("job")).result(10) == 2
        assert await (await ff.submit("job", lane="default")).result(10) == 2
        await until(is_published)


async def test_a_running_worker_serves_the_lane_of_a_new_handler_only_if_it_was_typed(ff, define):
    async with ff, ff.worker() as worker:
        ff.handler(name="imported", lane="program")(lambda: 1)
        define("return 2", "lane='other'")
        assert await (await ff.submit("job")).result(60) == 2
        assert worker.options.lanes == ("default", "other")


async def test_a_worker_that_was_given_lanes_keeps_them(ff, define):
    define()
    async with ff, ff.worker(lanes=["default"]) as worker:
        define("return 2", "lane='other'")
        assert await (await ff.submit("job", lane="default")).result(10) == 2
        assert worker.options.lanes == ("default",)


@pytest.mark.slow
async def test_a_simulation_takes_the_new_handler(ff, define):
    define()
    async with simulate(ff):
        define("return 2", "lane='other', capabilities=['gpu']")
        assert await (await ff.submit("job")).result() == 2


async def test_an_invalid_definition_leaves_the_old_handler(ff, define):
    define()
    old = ff.handlers["job"]
    with pytest.raises(TypeError, match="another process"):
        define(options="process=True")
    assert ff.handlers["job"] is old


@pytest.mark.realtime
async def test_a_schedule_is_added_changed_changed_back_and_removed(ff, define):
    async def is_in_force():
        with suppress(errors.ScheduleNotFound):  # It may end between the two reads.
            timings = [(await schedule.view()).when for schedule in await ff.schedules()]
            return timings == ([str(timing_of(Every(seconds), "when"))] if seconds else [])

    define()
    async with ff, ff.worker():
        for seconds in (3_600, 7_200, 3_600, None, 7_200):
            define(options=f"schedule=Every({seconds})" if seconds else "")
            await until(is_in_force)


@pytest.mark.realtime
async def test_a_resident_run_continues_with_the_new_code(ff, define):
    define("await task.wait_for_signal('go'); return 'old'", "resident=True")
    async with ff, ff.worker(journal_cache_min_entries=0) as worker:
        run = await ff.submit("job")
        await until(lambda: worker._runner.cache._residents)
        define("await task.wait_for_signal('go'); return 'new'", "resident=True")
        await run.signal("go")
        assert await run.result(10) == "new"


@pytest.mark.realtime
async def test_a_running_handler_ends_with_its_old_code(ff, define):
    async def is_published():
        return (await ff.declarations("job"))[0].version == 2

    started, gate = asyncio.Event(), asyncio.Event()
    define("started.set(); await task.step('a', gate.wait); return 'old'", started=started, gate=gate)
    async with ff, ff.worker(concurrency=1):
        run = await ff.submit("job")
        await started.wait()
        define("return 'new'", "version=2")
        await until(is_published)
        gate.set()
        assert await run.result(10) == "old"


@pytest.mark.slow
async def test_a_held_back_run_is_retried_without_waiting_for_its_delay(ff, define):
    body = "await task.step({!r}, int); await task.wait_for_signal('go'); return 1"
    define(body.format("a"), "strict=True")
    async with ff, ff.worker():
        run = await ff.submit("job")
        await until(lambda: says(run, "go"))
        define(body.format("b"), "strict=True")
        await run.signal("go")
        await until(lambda: says(run, "was not asked for"))
        define(body.format("a"), "strict=True")
        await until(lambda: says(run, "completed"))


@pytest.mark.subprocess
@pytest.mark.parametrize("has_prompt", [True, False])
def test_pythons_prompt_replaces_a_handler_but_a_piped_program_does_not(has_prompt, tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    submit = "print(ff.submit(job).result(10))\n"
    typed = (
        "import threading, program\nfrom flowfabric import Task\nfrom flowfabric.sync import FlowFabric\n"
        f"ff = FlowFabric('memory://')\nff.start()\n{cell('return 1')}"
        f"threading.Thread(target=ff.run_worker, daemon=True).start()\n{submit}"
        f"{cell('return 2')}{submit}print(ff.submit('absent').explain().public_state)\nprogram.create()\n"
    )
    command = [sys.executable, "-i" if has_prompt else "-"]
    ended = subprocess.run(
        command, input=typed, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False
    )
    assert ended.stdout.split() == (["1", "2", "waiting"] if has_prompt else ["1"]), ended.stderr
    assert (REFUSAL if has_prompt else "already a handler named 'job'") in ended.stderr


@pytest.mark.subprocess
@pytest.mark.server
def test_a_kernel_replaces_the_handlers_of_cells_but_not_those_of_programs(tmp_path, monkeypatch):
    from jupyter_client.manager import run_kernel

    for variable in ("IPYTHONDIR", "JUPYTER_DATA_DIR"):
        monkeypatch.setenv(variable, str(tmp_path))
    (tmp_path / "factory.py").write_text(PROGRAM)
    (tmp_path / "program.py").write_text(f"{PROGRAM}\ncreate()")
    with run_kernel(cwd=tmp_path) as kernel:

        def error_of(code):
            shown = []
            kernel.execute_interactive(code, timeout=60, stop_on_error=False, output_hook=shown.append)
            return next((one["content"]["evalue"] for one in shown if one["msg_type"] == "error"), None)

        for code in (
            "import asyncio, factory\nfrom flowfabric import FlowFabric, Task\nff = FlowFabric('memory://')",
            "await ff.start()\nworker = asyncio.create_task(ff.run_worker())",
            cell("return 1"),
            cell("return 1") + "assert await (await ff.submit(job)).result(10) == 1",
            "%%time\n" + cell("return 2", "lane='other'"),
            "assert await (await ff.submit(job)).result(10) == 2",
            "ff.handler(factory.create)\nff.handler(factory.create)",
        ):
            assert error_of(code) is None, code
        for code in ("import program", "%run program.py", "%run -i program.py", "factory.create()"):
            assert error_of(code) == REFUSAL, code
