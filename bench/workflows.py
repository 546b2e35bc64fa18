"""The workloads of durable workflows, which run on any system in ``bench.systems.workflows``."""

import random
import time
from collections import Counter
from itertools import pairwise
from statistics import median

from bench.rig import Process, Rig, order_all, processes_s, require
from bench.rounds import Row
from bench.systems.marks import Mark
from bench.systems.workflows import NAP_S, POLL_PAUSE_S, STEPS

WORKERS, SLOTS = 2, 32
QUICK_POLL_S = 0.01
"""The interval at which peers poll a queue whose speed is measured."""
SLOW_POLL_S = 1.0
"""The interval where the queue plays no part, so that polling does not count as the cost of a turn."""
SAMPLES = 20
SIGNALS_AHEAD = 100
WARM_UP_S = 1.0
NAPS_PER_RUN = {"nap": 1, "nap_quota": 1, "nap_steps": STEPS, "nap_budget": STEPS}


def ten_steps(rig: Rig, count: int, seconds: float, *, kind: str = "ten_steps") -> Row:
    """Measure workflows of ten steps, from the first submission to the last end.

    Two lots of ``count`` workflows warm the system up and estimate its speed; the third lasts ``seconds``.
    """
    client, workers = start_working(rig, WORKERS)
    started = 0

    def run_lot(size: int) -> Row:
        nonlocal started
        workers_s, servers_s, begun = processes_s(workers), rig.servers_s(), time.monotonic()
        client.order("start", kind, list(range(started, started + size)))
        started += size
        ended = max(mark.at for mark in rig.wait_for("done", started))
        return {
            "workflows/s": size / (ended - begun),
            "workers ms": (processes_s(workers) - workers_s) / size * 1_000,
            "server ms": (rig.servers_s() - servers_s) / size * 1_000,
        }

    run_lot(count)
    row = run_lot(max(count, int(run_lot(count)["workflows/s"] * seconds)))
    require_completed(rig, client, kind, started)
    require_each_once(rig.marks.read("done"), started)
    return row


def signal_loop(rig: Rig, turn: int, seconds: float, *, kind: str = "signal_loop") -> Row:
    """Measure the time from a signal to the next step, in a run that has taken so many turns."""
    client, workers = start_working(rig, WORKERS, poll_s=SLOW_POLL_S)
    [run_id] = client.order("start", kind, [turn + SAMPLES])
    for sent in range(1, turn + 1):
        client.order("send", run_id)
        if sent % SIGNALS_AHEAD == 0 or sent == turn:
            rig.wait_for("turn", sent)
    time.sleep(0.2)  # lets the run begin its wait

    workers_s, latencies = processes_s(workers), []
    for sent in range(turn + 1, turn + SAMPLES + 1):
        begun = client.order("send", run_id)
        latencies.append(rig.wait_for("turn", sent)[-1].at - begun)
        time.sleep(random.uniform(0.02, 0.04))  # not in step with any system's polling
    row = {
        "turn ms": median(latencies) * 1_000,
        "workers ms": (processes_s(workers) - workers_s) / SAMPLES * 1_000,
    }
    require_completed(rig, client, kind, 1)
    require_each_once(rig.marks.read("turn"), turn + SAMPLES)
    return row


def polling_loop(rig: Rig, number: int, seconds: float, *, kind: str = "polling_loop") -> Row:
    """Measure a round of a step and a sleep, less the sleep, after so many rounds without a pause."""
    client, workers = start_working(rig, WORKERS, poll_s=SLOW_POLL_S)
    total = number + SAMPLES + 1
    client.order("start", kind, [{"hurried": number, "total": total}])
    measured = max(total - len(rig.wait_for("round", number + 1)), 1)
    workers_s = processes_s(workers)
    marks = rig.wait_for("round", total)[number:]
    row = {
        "round ms": (median(b.at - a.at for a, b in pairwise(marks)) - POLL_PAUSE_S) * 1_000,
        "workers ms": (processes_s(workers) - workers_s) / measured * 1_000,
    }
    require_completed(rig, client, kind, 1)
    require_each_once(rig.marks.read("round"), total)
    return row


def naps(rig: Rig, processes: int, seconds: float, *, kind: str, slots: int) -> Row:
    """Measure the naps a second that processes take from a long queue.

    Naps leave the processors idle, so the rate grows with the processes unless they wait for each other.
    The kind ``parent`` is one run whose children nap.
    """
    client, workers = _prepare(rig, processes, slots, QUICK_POLL_S)
    run_kind = "nap" if kind == "parent" else kind
    per_run, all_slots = NAPS_PER_RUN[run_kind], processes * slots
    # The queue outlasts the measurement even if no slot is ever idle.
    runs = int(all_slots / NAP_S * (WARM_UP_S + seconds + 1) / per_run) + all_slots
    if kind == "parent":
        client.order("start_parent", runs)
    else:
        client.order("start", kind, list(range(runs)))
    order_all(workers, "background", "work")
    begun = rig.wait_for("nap", all_slots)[all_slots - 1].at + WARM_UP_S
    time.sleep(max(begun - time.monotonic(), 0))
    before, workers_s, servers_s = len(rig.marks.read("nap")), processes_s(workers), rig.servers_s()
    time.sleep(max(begun + seconds - time.monotonic(), 0))
    rig.wait_until(lambda: rig.marks.read("nap")[-1].at >= begun + seconds, "a nap to end the measurement")
    workers_s, servers_s = processes_s(workers) - workers_s, rig.servers_s() - servers_s
    marks = rig.marks.read("nap")
    metered = max(len(marks) - before, 1)
    # The marks delimit the period, because this process may wake late.
    ended = min(mark.at for mark in marks if mark.at >= begun + seconds)
    marks = [mark for mark in marks if mark.at <= ended]

    require(len(marks) <= (runs - all_slots) * per_run, "the queue ran empty")
    require(len({mark.value for mark in marks}) == len(marks), "a nap ran twice")
    finished = list(Counter(mark.value // per_run for mark in marks).values()).count(per_run)
    require_completed(rig, client, run_kind, finished)
    if kind == "nap_budget":
        require(client.order("count_paid_naps") >= finished * per_run, "the budget has missed naps")
    return {
        "naps/s": sum(mark.at > begun for mark in marks) / (ended - begun),
        "workers ms": workers_s / metered * 1_000,
        "server ms": servers_s / metered * 1_000,
        **conflict_share(rig, begun, ended),
    }


def start_working(
    rig: Rig, count: int, slots: int = SLOTS, poll_s: float = QUICK_POLL_S
) -> tuple[Process, list[Process]]:
    """Start a client and so many workers, which take work at once."""
    client, workers = _prepare(rig, count, slots, poll_s)
    order_all(workers, "background", "work")
    return client, workers


def _prepare(rig: Rig, count: int, slots: int, poll_s: float) -> tuple[Process, list[Process]]:
    client, *workers = rig.start_processes(1 + count)
    client.order("prepare_client")
    order_all(workers, "prepare_worker", slots, poll_s)
    return client, workers


def conflict_share(rig: Rig, begun: float, ended: float) -> Row:
    """Return the share of the workers' commits in a period that conflicted, if the system marks commits."""
    conflicts = [mark.value for mark in rig.marks.read("commit") if begun <= mark.at < ended]
    return {"conflicts %": 100 * sum(conflicts) / len(conflicts)} if conflicts else {}


def require_completed(rig: Rig, client: Process, kind: str, count: int) -> None:
    """Wait until the store holds at least so many completed runs of a kind, and no failed one."""

    def has_completed() -> bool:
        completed: int = client.order("count", kind, "completed")
        require(client.order("count", kind, "failed") == 0, f"a run of {kind} failed")
        return completed >= count

    rig.wait_until(has_completed, f"{count} completed runs of {kind}", pause_s=0.1)


def require_each_once(marks: list[Mark], count: int) -> None:
    """Check that the marks carry each number below ``count`` exactly once."""
    require(sorted(mark.value for mark in marks) == list(range(count)), "work was lost or repeated")
