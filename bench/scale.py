"""FlowFabric against itself: each workload with many processes, followers or runs, and with one or none."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from statistics import mean, median
from typing import NamedTuple
from urllib.parse import quote

from bench.rig import PATIENCE_S, Process, Rig, StoreSetup, order_all, require
from bench.rounds import Row, Variant, Workload, compare, first
from bench.scene import Figure
from bench.workflows import (
    WARM_UP_S,
    conflict_share,
    naps,
    require_completed,
    require_each_once,
    start_working,
)

MODULE = "workflows.flowfabric"
REMOTE_FLUSH_MS = 2
SHARING_SLOTS, IDLE_SLOTS = 4, 16
IDLE_JOBS_PER_S, FOLLOWER_JOBS_PER_S = 50, 20
SINGLE_JOBS_PER_S = 40
TURN_S = 0.04
LONG_JOURNAL_STEPS = 100
LONG_JOURNAL_SHARE = 0.1


def idle_workers(rig: Rig, count: int, seconds: float) -> Row:
    """Measure the time of a submission while jobs arrive singly at workers that keep up with them."""
    client, _ = start_working(rig, count, IDLE_SLOTS)
    warm = int(IDLE_JOBS_PER_S * WARM_UP_S)
    total = warm + int(IDLE_JOBS_PER_S * seconds)
    client.order("submit_naps", list(range(warm)), WARM_UP_S)
    rig.wait_for("nap", warm)

    begun = time.monotonic()
    durations = client.order("submit_naps", list(range(warm, total)), seconds)
    row = {"submit ms": median(durations) * 1_000, **conflict_share(rig, begun, time.monotonic())}
    require_completed(rig, client, "nap", total)
    require_each_once(rig.marks.read("nap"), total)
    return row


def full_workers(rig: Rig, count: int, seconds: float, *, has_server: bool = False) -> Row:
    """Measure the time from submission to handler on an idle worker, while so many others are full.

    A job is late if that takes a whole turn. Every job counts, so also the one that reveals a full worker.
    """
    client, idle, *full = rig.start_processes(
        2 + count, f"http://{rig.start_server()}" if has_server else None
    )
    client.order("prepare_client")
    order_all(full, "prepare_worker", 1, 0)
    order_all(full, "background", "work")
    # The idle worker's process sees these claims. Otherwise it would think itself alone, and take no turns.
    idle.order("prepare_worker", IDLE_SLOTS, 0)
    client.order("start", "occupy", list(range(count)))
    rig.wait_for("occupied", count)
    idle.order("background", "work")
    time.sleep(WARM_UP_S)

    times = client.order("submit_singly", total := int(SINGLE_JOBS_PER_S * seconds))
    waits = [mark.at - begun for mark, begun in zip(rig.wait_for("single", total), times, strict=True)]
    require_completed(rig, client, "empty", total)
    return {"mean ms": mean(waits) * 1_000, "late %": 100 * sum(wait >= TURN_S for wait in waits) / total}


def followers(rig: Rig, count: int, seconds: float) -> Row:
    """Measure the CPU time of a server and its store while other jobs pass the followers of quiet runs."""
    client, _ = start_working(rig, 1)
    address = rig.start_server()
    [remote] = rig.start_processes(1, f"http://{address}")
    remote.order("prepare_client")
    quiet = _start_waiting(rig, client, [0] * count)
    warm = int(FOLLOWER_JOBS_PER_S * WARM_UP_S)
    total = warm + int(FOLLOWER_JOBS_PER_S * seconds)

    with contextlib.ExitStack() as stack:
        streams = [stack.enter_context(_follow(address, run_id)) for run_id in quiet]
        remote.order("submit_naps", list(range(warm)), WARM_UP_S)
        rig.wait_for("nap", warm)
        servers_s, begun = rig.servers_s(), time.monotonic()
        durations = remote.order("submit_naps", list(range(warm, total)), seconds)
        rig.wait_for("nap", total)
        used_s = rig.servers_s() - servers_s
        # An overloaded server stretches the period, so the time counts per job and not per second.
        row = {
            "CPU ms a job": used_s / (total - warm) * 1_000,
            "CPU %": 100 * used_s / (time.monotonic() - begun),
            "submit ms": median(durations) * 1_000,
        }
        for run_id in quiet:
            client.order("send", run_id)
        for stream in streams:
            require(b'"completed"' in stream.read(), "a follower missed the end of its run")
    require_completed(rig, client, "nap", total)
    require_each_once(rig.marks.read("nap"), total)
    return row


def open_transaction(rig: Rig, count: int, seconds: float) -> Row:
    """Measure the slowest unrelated job while so many ``ff.within`` transactions stay open.

    Two processes have a worker each, and run jobs of the same kind and lane as the transactions' jobs. The
    first process also holds the transactions.
    """
    client, workers = start_working(rig, 2)
    order_all(workers, "probe", WARM_UP_S)
    for number in range(count):
        workers[0].order("background", "hold_transaction", f"order {number}", seconds)
    rig.wait_for("opened", count)
    own, other = order_all(workers, "probe", seconds)

    if count:
        ran, closing = rig.wait_for("held", count), rig.marks.read("closing")
        require(bool(closing) and ran[0].at > closing[0].at, "a job ran before its transaction was committed")
    require_completed(rig, client, "empty", len(rig.marks.read("probe")) + count)
    return {
        "slowest ms": max(own + other) * 1_000,
        "same process": max(own) * 1_000,
        "other process": max(other) * 1_000,
        "median ms": median(own + other) * 1_000,
    }


def waiting_runs(rig: Rig, count: int, seconds: float) -> Row:
    """Measure the memory of a worker whose runs all wait for a signal.

    The runs with long journals come last, so that a cache of waiting handlers has not yet expired them.
    """
    client, [worker] = start_working(rig, 1)
    long = int(count * LONG_JOURNAL_SHARE)
    journals = [0] * (count - long) + [LONG_JOURNAL_STEPS] * long
    run_ids = _start_waiting(rig, client, journals)
    status = dict(line.split(":", 1) for line in Path(f"/proc/{worker.pid}/status").read_text().splitlines())
    resident_mb, peak_mb = (int(status[name].split()[0]) * 1_024 / 1e6 for name in ("VmRSS", "VmHWM"))

    client.order("send", run_ids[-1])
    require(rig.wait_for("resumed", 1)[0].value == journals[-1], "a resumed run has lost steps")
    require_completed(rig, client, "steps_then_wait", 1)
    return {"resident MB": resident_mb, "peak MB": peak_mb}


def _start_waiting(rig: Rig, client: Process, journals: list[int]) -> list[str]:
    """Start a run with each number of steps, and return their ids once all wait for a signal."""
    run_ids: list[str] = client.order("start", "steps_then_wait", journals)
    rig.wait_for("waiting", len(journals))
    rig.wait_until(
        lambda: client.order("count", "steps_then_wait", "suspended") == len(journals),
        "all runs to be suspended",
        pause_s=0.1,
    )
    return run_ids


def _follow(address: str, run_id: str) -> HTTPResponse:
    """Open a run's server-sent events, as a browser does."""
    connection = HTTPConnection(address, timeout=PATIENCE_S)
    connection.request("GET", f"/v1/live/executions/{quote(run_id)}", headers={"Connection": "close"})
    response = connection.getresponse()
    require(response.status == HTTPStatus.OK, f"a follower got the status {response.status}")
    return response


class Comparison(NamedTuple):
    """A workload at two sizes, and its goals."""

    workload: Workload
    unit: str
    size: int
    control: int
    """The size that ``size`` is compared with."""
    stores: tuple[str, ...]
    """The stores that are measured unless one is asked for."""
    is_remote: bool = False
    ratio_floors: Mapping[str, float] = {}
    """The goal of the ratio, by store."""
    ratio_ceiling: float | None = None
    ceilings: Mapping[str, float] = {}
    """The goals of the figures at ``size``, by column."""


def _sharing(kind: str, floors: Mapping[str, float]) -> Comparison:
    workload = partial(naps, kind=kind, slots=SHARING_SLOTS)
    stores = tuple(floors) or ("valkey",)
    return Comparison(
        workload, "processes", 8, 1, stores, is_remote=True, ratio_floors=floors, ceilings={"conflicts %": 5}
    )


COMPARISONS = {
    "shared-nothing": _sharing("nap", {}),
    "shared-budget": _sharing("nap_budget", {"valkey": 3.5, "postgres": 2.5}),
    "shared-parent": _sharing("parent", {"valkey": 5}),
    "shared-quota": _sharing("nap_quota", {"valkey": 2.5}),
    "idle-workers": Comparison(
        idle_workers, "workers", 8, 1, ("postgres",), is_remote=True, ratio_ceiling=1.5
    ),
    "full-worker": Comparison(full_workers, "full workers", 1, 0, ("postgres",), ceilings={"late %": 5}),
    "full-worker-remote": Comparison(
        partial(full_workers, has_server=True), "full workers", 1, 0, ("postgres",), ceilings={"late %": 5}
    ),
    "followers": Comparison(followers, "followers", 200, 0, ("postgres",), ratio_ceiling=2.5),
    "open-transaction": Comparison(open_transaction, "transactions", 1, 0, ("postgres",)),
    "waiting-runs": Comparison(waiting_runs, "runs", 10_000, 1, ("valkey",), ceilings={"resident MB": 300}),
}


def measure(
    name: str, store: StoreSetup, *, rounds: int, seconds: float, size: int | None, baseline: str | None
) -> list[Figure]:
    """Run one comparison, print its table, and return its ratio and the figures that have goals."""
    comparison = COMPARISONS[name]
    size = size or comparison.size
    if comparison.is_remote:
        store = store._replace(is_remote=True, flush_ms=REMOTE_FLUSH_MS)
    sources = {"": None} | ({"baseline, ": baseline} if baseline else {})
    variants = {
        f"{prefix}{comparison.unit}: {count:,}": Variant(MODULE, count, source)
        for prefix, source in sources.items()
        for count in (size, comparison.control)
    }
    medians = compare(name, comparison.workload, store, variants, rounds=rounds, seconds=seconds)
    rows = {(variant.source, variant.size): medians[label] for label, variant in variants.items()}
    ratios = {
        source: first(rows[source, size]) / first(rows[source, comparison.control]) for source, _ in rows
    }

    title = f"{name}, {store.kind}"
    ratio = Figure(
        name=f"{title}, {size:,} against {comparison.control}",
        value=ratios[None],
        unit="x",
        floor=comparison.ratio_floors.get(store.kind),
        ceiling=comparison.ratio_ceiling,
        note=f"baseline {ratios[baseline]:.2f}" if baseline else "",
    )
    return [ratio] + [
        Figure(name=f"{title}, {column}", value=rows[None, size][column], unit="", ceiling=ceiling)
        for column, ceiling in comparison.ceilings.items()
    ]
