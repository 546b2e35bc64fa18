"""Handlers and steps with ``process=True``."""

import asyncio
import contextlib
import io
import json
import logging
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from functools import partial

import psutil
import pytest

from flowfabric import FlowFabric, RunFailed, SyncTask, Task
from flowfabric.cli.verbs.journal import journal_rows
from flowfabric.contracts.history import ListAttemptsArgs
from flowfabric.contracts.journal import ReadJournalArgs
from flowfabric.observability.logs import JsonLines
from flowfabric.task.leases.lease import Stop
from flowfabric.task.processes import ProcessPool
from tests.support.polling import block_until, until
from tests.support.simulations import on
from tests.worker import computing, rounding
from tests.worker.stage import ended, working

pytestmark = pytest.mark.slow


def living():
    return {child.pid for child in multiprocessing.active_children()}


@pytest.mark.subprocess
@on("http")
async def test_a_process_that_dies_costs_one_attempt_and_each_try_is_shown(simulating, tmp_path):
    async with simulating(computing.app) as sim:
        run = await computing.app.submit(computing.die_once, str(tmp_path / "died"))
        pid = await run.result()
        attempts = await sim.engine.execute(ListAttemptsArgs(execution_id=run.execution_id))
        journal = await sim.engine.execute(ReadJournalArgs(execution_id=run.execution_id))
        assert pid in living()
    assert pid not in living()
    assert "ended with signal 9" in attempts.attempts[0].failure_reason
    first, second = (row[-1] for row in journal_rows(journal.entries))
    assert first.endswith("killed")
    assert second.startswith(f"pid {pid}, ")
    assert "s of CPU" in second


@pytest.mark.subprocess
async def test_a_short_call_stores_its_usage_only_if_it_fails(ff, simulating):
    @ff.handler
    def work(task: SyncTask):
        apart = task.with_options(process=True)
        for _ in range(10):
            apart.step("pid", os.getpid)
        with pytest.raises(computing.TooLarge):
            apart.step("refuse", computing.refuse)

    async with simulating(ff) as sim:
        await (run := await ff.submit(work)).result()
        journal = await sim.engine.execute(ReadJournalArgs(execution_id=run.execution_id))
    measured = [entry.name.partition("[")[0] for entry in journal.entries if entry.process]
    assert "refuse" in measured
    assert measured.count("pid") < 5  # A stall may make one of them long.


@pytest.mark.subprocess
async def test_errors_arrive_as_they_were_raised_and_the_process_is_used_again(ff, simulating):
    @ff.handler
    def work(task: SyncTask):
        apart = task.with_options(process=True)
        first = apart.step("pid", os.getpid)
        with pytest.raises(computing.TooLarge, match=r"^9 pixels$") as raised:
            apart.step("refuse", computing.refuse)
        assert raised.value.pixels == 9
        assert "in refuse" in str(raised.value.__cause__)
        with pytest.raises(TypeError, match="result of a process"):
            apart.step("lock", threading.RLock)
        return [first, *task.gather(*[lambda: apart.step("pid", os.getpid)] * 3)]

    async with simulating(ff, processes=1):
        [pid] = set(await (await ff.submit(work)).result())
    assert pid != os.getpid()


@pytest.mark.subprocess
async def test_errors_keep_their_causes_and_generated_classes_also_in_a_later_run(ff, sim):
    seen = []

    @ff.handler
    async def work(task: Task):
        apart = task.with_options(process=True)
        with pytest.raises(LookupError) as chained:
            await apart.step("cause", computing.fail_with_a_cause)
        with pytest.raises(computing.TooLarge) as generated:
            await apart.step("generated", computing.fail_with_a_generated_class)
        with pytest.raises(ExceptionGroup) as group:
            await apart.step("group", computing.fail_in_a_group)
        errors = chained.value.__cause__, generated.value, group.value.exceptions[0].__cause__
        seen.append([(type(error).__name__, error.pixels) for error in errors])
        assert "in fail_with_a_cause" in str(chained.value.__cause__.__cause__)
        await task.sleep(1)

    await (await ff.submit(work)).result()
    assert seen == [[("TooLarge", 9), ("Declined", 3), ("TooLarge", 9)]] * 2


@pytest.mark.subprocess
async def test_a_process_logs_through_the_worker_with_its_fields_and_levels(ff, sim, caplog):
    @ff.handler
    async def work(task: Task):
        await task.with_options(process=True).step("log", computing.log_progress)
        with pytest.raises(TimeoutError):
            await task.with_options(process=True, timeout=0.02).step("log", computing.log_progress, True)

    caplog.set_level(logging.INFO, "computing")
    caplog.handler.setStream(written := io.StringIO())
    caplog.handler.setFormatter(JsonLines())
    run = await ff.submit(work)
    await run.result()
    first, second = map(json.loads, written.getvalue().splitlines()[:2])
    assert (first["message"], first["execution_id"]) == ("9 pixels", run.execution_id)
    assert caplog.records[0].size == [3, 3]
    assert "TooLarge: 9 pixels" in second["exception"]


@pytest.mark.subprocess
async def test_a_timeout_kills_the_process(ff, sim):
    @ff.handler
    async def work(task: Task):
        pid = await task.with_options(process=True).step("pid", os.getpid)
        with pytest.raises(TimeoutError):
            await task.with_options(process=True, timeout=0.01).step("hang", time.sleep, 100)
        return pid

    assert await (await ff.submit(work)).result() not in living()


@pytest.mark.subprocess
async def test_cancelling_kills_its_process_and_no_other(ff, simulating, tmp_path):
    hang, paths = ff.handler(process=True)(computing.hang), [tmp_path / "a", tmp_path / "b"]
    async with simulating(ff, processes=2):
        cancelled, other = await ff.submit_many(hang, [str(path) for path in paths])
        await until(lambda: all(path.exists() and path.read_text() for path in paths))
        first, second = (int(path.read_text()) for path in paths)
        await cancelled.cancel()
        await until(lambda: first not in living())
        assert (second in living(), await other.state()) == (True, "active")
    await until(lambda: second not in living())


@pytest.mark.subprocess
def test_processes_end_with_a_worker_that_is_killed():
    program = (
        "import asyncio, functools, os; from flowfabric.task.processes import ProcessPool; "
        "asyncio.run(ProcessPool().call(functools.partial(os.system, 'echo busy; sleep 100')))"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as worker:
        assert worker.stdout.readline() == b"busy\n"
        worker.kill()
        assert worker.communicate(timeout=60)[0] == b""  # the pipe ends with the last process that has it


async def test_an_unpicklable_call_fails_before_it_runs_and_is_not_retried(ff, sim):
    @ff.handler(retries=3)
    async def work(task: Task):
        await task.with_options(process=True, retries=3).step("local", lambda: 1)

    with pytest.raises(RunFailed, match=r"top of a module.*attempts='1'"):
        await (await ff.submit(work)).result()


def test_a_handler_that_cannot_run_there_is_refused_where_it_is_written(ff):
    with pytest.raises(TypeError, match="cannot take a task"):
        ff.handler(process=True)(lambda task: None)
    with pytest.raises(TypeError, match="top of a module"):
        ff.handler(process=True)(lambda: None)


@pytest.mark.subprocess
def test_processes_end_with_a_killed_worker_whose_forked_child_lives_on():
    program = """
import asyncio, functools, os, sys
from flowfabric.task.processes import ProcessPool
async def main():
    await (pool := ProcessPool()).call(functools.partial(os.getpid))
    if not os.fork():
        sys.stdin.read()
        os._exit(0)
    await pool.call(functools.partial(os.system, "echo busy >&2; exec sleep 100"))
asyncio.run(main())
"""
    pipes = dict.fromkeys(("stdin", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-Wignore:This process", "-c", program], **pipes) as worker:
        assert worker.stderr.readline() == b"busy\n"
        [sleeping] = [one for one in psutil.Process(worker.pid).children() if one.children()]
        worker.kill()
        assert block_until(lambda: has_ended(sleeping))


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.subprocess
async def test_a_process_is_replaced_after_its_runs_and_exits_normally(tmp_path):
    ff = FlowFabric("memory://")

    @ff.handler
    async def work(task: Task):
        step = task.with_options(process=True).step
        first = await step("pid", os.getpid)
        await step("at exit", computing.touch_at_exit, tmp_path / "exited")
        with contextlib.suppress(ValueError):
            await step("fail", int, "x")
        assert first not in living()
        return [first] + [await step("pid", os.getpid) for _ in range(4)]

    async with ff, ff.worker(processes=1, max_process_runs=3):
        first, *second, third = await (await ff.submit(work)).result()
    assert (len(set(second)), len({first, *second, third})) == (1, 3)
    assert (tmp_path / "exited").exists()


@pytest.mark.subprocess
async def test_each_call_sees_the_context_that_imports_have_set_and_not_that_of_earlier_calls(ff, sim):
    @ff.handler
    async def work(task: Task):
        return [
            await task.with_options(process=True).step("read", rounding.read_and_change) for _ in range(2)
        ]

    assert await (await ff.submit(work)).result() == ["EUR 12"] * 2


@pytest.mark.subprocess
async def test_each_filter_of_the_workers_logger_applies_once_to_a_record_of_a_process(
    ff, sim, caplog, monkeypatch
):
    def hide(record):
        record.args = tuple("[hidden]" for _ in record.args)
        return "secret" not in record.msg

    @ff.handler
    async def work(task: Task):
        await task.with_options(process=True).step("log", computing.log_cards)

    monkeypatch.setattr(computing.payments_log, "filters", [*computing.payments_log.filters, hide])
    await (await ff.submit(work)).result()
    assert caplog.messages == ["payment: card [hidden]"]


@pytest.mark.subprocess
async def test_a_process_ignores_stop_signals_from_its_start_but_its_children_do_not():
    others = living()
    with contextlib.closing(ProcessPool()) as pool:
        starting = asyncio.create_task(pool.call(partial(os.getpid)))
        [pid] = await until(lambda: living() - others)
        os.kill(pid, signal.SIGINT)
        os.kill(pid, signal.SIGTERM)
        assert (await starting).value == pid
        for number in (signal.SIGINT, signal.SIGTERM):
            assert (await pool.call(partial(computing.signal_itself, number))).value == "finished"
        for method in ("fork", "spawn"):
            assert (await pool.call(partial(computing.terminate_a_child, method))).value == -signal.SIGTERM


@pytest.mark.subprocess
def test_a_program_exits_although_its_pool_is_open():
    program = (
        "import asyncio, functools, os; from flowfabric.task.processes import ProcessPool; "
        "asyncio.run((pool := ProcessPool()).call(functools.partial(os.getpid)))"
    )
    assert subprocess.run([sys.executable, "-c", program], timeout=60, check=False).returncode == 0


@pytest.mark.subprocess
def test_a_process_that_holds_the_interpreter_lock_ends_with_its_killed_worker():
    program = (
        "import asyncio, functools; from flowfabric.task.processes import ProcessPool; "
        "from tests.worker.computing import hold_the_interpreter_lock; "
        "asyncio.run(ProcessPool().call(functools.partial(hold_the_interpreter_lock)))"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as worker:
        assert worker.stdout.readline() == b"busy\n"
        worker.kill()
        assert worker.communicate(timeout=60)[0] == b""


@pytest.mark.subprocess
@pytest.mark.realtime
async def test_waiting_for_a_process_does_not_count_towards_the_timeout(tmp_path):
    ff, path = FlowFabric("memory://"), tmp_path / "busy"
    hang = ff.handler(process=True)(computing.hang)

    @ff.handler(timeout=1)
    async def queued(task: Task):
        await task.with_options(process=True).step("hang", time.sleep, 100)

    async with ff, working(ff, processes=1) as worker:
        busy = await ff.submit(hang, str(path))
        await until(path.exists)
        run = await ff.submit(queued)
        await until(lambda: any(one.pool_wait and one.pool_wait.stored_ms > 1_200 for one in worker.leases))
        assert await run.state() == "active"
        await busy.cancel()
        worker.leases[0].stop(Stop.CANCELLED)
        assert (await ended(run)).failure_reason == "attempt_timeout"


ADOPTING = """
import asyncio, ctypes, functools, os, psutil
from flowfabric.task.processes import ProcessPool

if prctl := getattr(ctypes.CDLL(None), "prctl", None):
    prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER: inherit orphans, as a container's first process does
asyncio.run(ProcessPool().call(functools.partial(os.system, "sleep 100 & kill -9 $PPID; wait")))
print([child.name() for child in psutil.Process().children() if child.name() in ("sh", "sleep")])
"""


@pytest.mark.subprocess
def test_a_worker_that_inherits_orphans_reaps_the_programs_that_it_kills():
    assert subprocess.check_output([sys.executable, "-c", ADOPTING], timeout=60) == b"[]\n"
