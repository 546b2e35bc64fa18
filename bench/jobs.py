"""The workload of plain jobs.

Worker processes drain a queue that was filled before. Then another process submits and signals one at a
time, while they are idle.
"""

import time
from statistics import median

from bench.rig import Rig, order_all, processes_s
from bench.rounds import Row

LATENCY_S = 1.5
"""For how long each latency is sampled."""
SAMPLES_MIN = 5


def plain_jobs(
    rig: Rig, count: int, seconds: float, setup: tuple[object, ...] = (), worker_count: int = 2
) -> Row:
    """Drain so many jobs, of which the first tenth is a warm-up, then sample the latencies.

    The systems of ``bench.systems.tasks`` need a ``setup``, which holds the arguments of their ``prepare``.
    """
    client, *workers = processes = rig.start_processes(1 + worker_count)
    for process in processes:
        process.order("prepare", *setup)
    client.order("fill", count)
    order_all(workers, "background", "work")

    measured = max(count - len(rig.wait_for("job", count // 10)), 1)
    workers_s, servers_s = processes_s(workers), rig.servers_s()
    begun = sorted(mark.at for mark in rig.wait_for("job", count))[count // 10 :]
    row = {
        "drained/s": len(begun) / (begun[-1] - begun[0]),
        "workers us": (processes_s(workers) - workers_s) / measured * 1e6,
        "server us": (rig.servers_s() - servers_s) / measured * 1e6,
    }

    for order in ("submit", "signal") if rig.module in ("flowfabric", "dbos") else ("submit",):
        latencies: list[float] = []
        end = time.monotonic() + LATENCY_S
        while time.monotonic() < end or len(latencies) < SAMPLES_MIN:
            before = len(rig.marks.read("job"))
            client.order(order)
            sent, at = rig.wait_for("job", before + 1)[-1]
            latencies.append(at - sent)
        row[f"{order} ms"] = median(latencies) * 1_000
    return row
