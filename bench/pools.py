"""The memory and CPU time of a prefork pool, under the commands ``celery worker`` and ``flowfabric worker``.

Both serve ``bench.systems.tasks.project``. A system of ``bench.systems.tasks`` only sends the tasks: it
imports none of the heavy libraries, so it takes no share of their memory.
"""

import math
import re
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.rig import Process, Rig, processes_s, require
from bench.rounds import Row
from bench.scene import descendants
from bench.systems.tasks import PROCESSES, broker_url
from bench.workflows import require_each_once

PROJECT = "bench.systems.tasks.project"
TASKS_PER_CHILD = 10
IDLE_S = 0.3


def pool_memory(rig: Rig, count: int, seconds: float) -> Row:
    """Measure the proportional set size of a worker and its descendants, after so many tasks."""
    with _ready_worker(rig) as (client, worker):
        pool = _run_tasks(rig, client, count)
        _idle_processor_s(rig, worker)
        pids = {worker.pid, *descendants(worker.pid)}
        require(len(pool) == PROCESSES and pool <= pids, f"the tasks did not run in {PROCESSES} processes")
        return {"PSS MB": sum(map(_pss_mb, pids)), "processes": len(pids)}


def pool_replacement(rig: Rig, count: int, seconds: float) -> Row:
    """Measure the CPU time of a ready worker and its descendants, which are replaced every few tasks."""
    with _ready_worker(rig, tasks_per_child=TASKS_PER_CHILD) as (client, worker):
        begun_s = _idle_processor_s(rig, worker)
        pool = _run_tasks(rig, client, count)
        used_s = _idle_processor_s(rig, worker) - begun_s
        require(len(pool) >= count / TASKS_PER_CHILD, "the pool's processes were not replaced")
        return {"CPU ms a task": used_s / count * 1_000, "processes": len(pool)}


@contextmanager
def _ready_worker(rig: Rig, tasks_per_child: int | None = None) -> Iterator[tuple[Process, Process]]:
    """Yield a client, and a worker that has sent ``worker_ready``."""
    [client] = rig.start_processes(1)
    client.order("prepare", "prefork", PROCESSES)
    settings = {
        "MARKS": rig.marks_path,
        "CELERY_BROKER_URL": broker_url(rig.url),
        "CELERY_WORKER_CONCURRENCY": PROCESSES,
        "CELERY_WORKER_MAX_TASKS_PER_CHILD": tasks_per_child,
    }
    if rig.module.endswith("flowfabric"):
        command = ("flowfabric", "worker", f"{PROJECT}.flowfabric:ff", "--log-level", "warning")
    else:
        command = ("celery", "--quiet", "-A", f"{PROJECT}.celery", "worker")
    with tempfile.TemporaryDirectory() as folder:
        lines = [
            f"from {PROJECT}.settings import *",
            *(f"{name} = {one!r}" for name, one in settings.items()),
        ]
        Path(folder, "bench_settings.py").write_text("\n".join(lines), encoding="utf-8")
        worker = rig.start_command(*command, path=folder, DJANGO_SETTINGS_MODULE="bench_settings")
        rig.wait_for("ready", 1)
        yield client, worker


def _run_tasks(rig: Rig, client: Process, count: int) -> set[int]:
    """Run so many tasks, and return the ids of the processes that ran them."""
    client.order("submit", list(range(count)))
    require_each_once(rig.wait_for("job", count), count)
    return {int(mark.value) for mark in rig.marks.read("pid")}


def _idle_processor_s(rig: Rig, worker: Process) -> float:
    """Wait until a worker is idle, and return its CPU time with that of all its descendants, ended or not.

    A reading during which a process is reaped may count it twice or not at all, so two must agree.
    """
    readings = [math.nan]

    def is_idle() -> bool:
        readings.append(processes_s([worker]))
        return math.isclose(*readings[-2:])

    rig.wait_until(is_idle, "the worker to be idle", IDLE_S)
    return readings[-1]


def _pss_mb(pid: int) -> float:
    rollup = Path(f"/proc/{pid}/smaps_rollup").read_text(encoding="ascii")
    return int(re.findall(r"^Pss: +(\d+) kB", rollup, re.MULTILINE)[0]) * 1_024 / 1e6
