"""What has no counterpart on Celery's worker: limits beside threads, cancellations, and a partial move."""

import json
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.subprocess, pytest.mark.realtime]

HEAD = """
import json, os, time
from pathlib import Path
import psutil
from celery import Celery
from flowfabric.integrations.celery import attach
from flowfabric.sync import FlowFabric

app, ff = Celery("shop", broker="memory://", backend="file://."), FlowFabric(os.environ["STORE"])
app.conf.update(worker_concurrency=1, broker_transport_options={"polling_interval": 0.01})

@app.task(name="pids")
def pids(earlier=(), seconds=0):
    Path("pid").write_text(str(os.getpid()))
    time.sleep(seconds)
    return [*earlier, os.getpid()]

@app.task(name="old")
def old(earlier=()):
    return [*earlier, os.getpid()]

def get(result):
    value = result.get(timeout=60, interval=0.02, propagate=False)
    return type(value).__name__ if isinstance(value, Exception) else value

def until(condition):
    while not condition():
        time.sleep(0.02)
"""


def printed(folder, options, body, store="sqlite:///work.db"):
    code = f"{HEAD}\nattach(app, ff, {options})\nif __name__ == '__main__':{body}"
    (folder / "shop.py").write_text(code.replace('os.environ["STORE"]', repr(store)))
    done = subprocess.run(
        [sys.executable, "shop.py"], cwd=folder, capture_output=True, text=True, timeout=100, check=False
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_a_time_limit_gets_a_process_in_a_worker_with_threads(tmp_path):
    body = """
    with ff.worker():
        limits = {"soft_time_limit": 1.5}, {"time_limit": 0.2}
        ends = [get(pids.apply_async(((), 60), **limit)) for limit in limits]
        places = [pids.apply_async(time_limit=limit).get(timeout=60) == [os.getpid()] for limit in (None, 60)]
    print(json.dumps([ends, places]))"""
    assert printed(tmp_path, "process=False", body) == [
        ["SoftTimeLimitExceeded", "TimeLimitExceeded"],
        [True, False],
    ]


def test_an_operators_cancellation_kills_the_process_before_the_next_renewal(tmp_path):
    body = """
    with ff.worker(lease_ttl_ms=300_000):
        result, file = pids.delay((), 600), Path("pid")
        until(lambda: file.exists() and file.read_text())
        next(iter(ff.runs())).cancel()
        until(lambda: not psutil.pid_exists(int(file.read_text())))
        print(json.dumps(get(result)))"""
    assert printed(tmp_path, "", body) == "TaskRevokedError"


def test_processes_are_replaced_by_count_and_send_through_a_worker_whose_store_is_in_memory(tmp_path):
    body = """
    app.conf.worker_max_tasks_per_child = 2
    with ff.worker():
        print(json.dumps(get((pids.s() | pids.s() | pids.s()).delay())))"""
    first, second, third = printed(tmp_path, "", body, "memory://")
    assert first == second != third


def test_a_chain_crosses_between_celerys_worker_and_ours(tmp_path):
    body = """
    from celery.contrib.testing.worker import start_worker
    from celery.result import allow_join_result
    with ff.worker(), start_worker(app, perform_ping_check=False), allow_join_result():
        count = len(get((old.s() | pids.s() | old.s() | pids.s()).delay()))
    print(json.dumps([count, [run.view().execution_kind for run in ff.runs()]]))"""
    assert printed(tmp_path, "only=['pids'], process=False", body) == [4, ["pids", "pids"]]


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_task_waits_while_no_process_can_import_the_app(tmp_path, pool):
    body = f"""
    app.conf.update(worker_pool={pool!r}, worker_max_tasks_per_child=1)
    with ff.worker():
        get(pids.apply_async(time_limit=60))
        Path("down").touch()
        result = pids.apply_async(time_limit=60)
        until(lambda: len(Path("down").read_text()) >= 2)
        [run] = ff.runs(tags={{"celery_id": result.id}})
        seen = [result.state, run.state(), ff.runs(failing=True).count()]
        if {pool == "threads"}:
            assert get(old.delay()) == [os.getpid()]
        Path("down").unlink()
        print(json.dumps([*seen, len(get(result))]))
elif Path("down").exists():
    with open("down", "a") as tries:
        tries.write("x")
    raise ConnectionError("no secrets")"""
    assert printed(tmp_path, "", body) == ["PENDING", "waiting", 0, 1]


def test_a_worker_whose_first_processes_cannot_import_the_app_says_why(tmp_path):
    body = """
    try:
        ff.run_worker(max_idle_s=0)
    except Exception as error:
        print(json.dumps(str(error)))
else:
    raise OSError("the port is taken")"""
    assert printed(tmp_path, "", body).startswith("A pool process could not start or import the application")
