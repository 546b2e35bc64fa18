"""Tenants' turns with two worker processes: a small tenant's wait, and what a tenant adds to a job's cost."""

from __future__ import annotations

from bench.rig import Process, Rig, StoreSetup, order_all, processes_s, require
from bench.rounds import Row, Variant, compare, first
from bench.scene import Figure

MODULE = "tenants.flowfabric"
JOBS = 5_000
WORKERS, SLOTS = 2, 16
RUN_S = 0.5
SMALL_TENANTS = 3
LOTS = 1_000
STARTS_MAX = 32
COST_CEILINGS = {2: 1.1, 1_000: 1.5}
"""The goal of a job's CPU time against that without tenants, by the number of tenants."""


def measure(store: StoreSetup, *, rounds: int, jobs: int | None) -> list[Figure]:
    """Run both comparisons on a store, print their tables, and return the figures that have goals."""
    jobs = jobs or JOBS
    label = f"backlog: {jobs:,}"
    waits = compare(
        "tenant-turns", small_tenant, store, {label: Variant(MODULE, jobs)}, rounds=rounds, seconds=0
    )
    variants = {f"tenants: {tenants:,}": Variant(MODULE, tenants) for tenants in (0, *COST_CEILINGS)}
    costs = compare(
        "tenant-turns",
        lambda rig, size, _: job_cost(rig, size, jobs),
        store,
        variants,
        rounds=rounds,
        seconds=0,
    )
    name = f"tenants, {store.kind}, starts before a small tenant's run"
    return [Figure(name=name, value=first(waits[label]), unit="", ceiling=STARTS_MAX)] + [
        Figure(
            name=f"tenants, {store.kind}, CPU time of a job with {tenants:,} tenants",
            value=first(costs[f"tenants: {tenants:,}"]) / first(costs["tenants: 0"]),
            unit="x",
            ceiling=ceiling,
        )
        for tenants, ceiling in COST_CEILINGS.items()
    ]


def small_tenant(rig: Rig, backlog: int, _seconds: float) -> Row:
    """Count the starts between a small tenant's submission and its run, and return the worst of a few."""
    client, workers = _prepare(rig)
    client.order("submit_lots", ["large"] * 5, backlog // 5, RUN_S)
    order_all(workers, "background", "work", SLOTS)
    rig.wait_for("start", 2 * WORKERS * SLOTS)
    counts = []
    for number in range(1, SMALL_TENANTS + 1):
        client.order("submit_small", f"small {number}", RUN_S)
        submitted, started = rig.wait_for("submitted", number)[-1], rig.wait_for("small", number)[-1]
        counts.append(sum(submitted.at < start.at < started.at for start in rig.marks.read("start")))
    require(len(rig.marks.read("start")) < backlog, "the backlog did not last")
    return {"starts": max(counts)}


def job_cost(rig: Rig, tenants: int, jobs: int) -> Row:
    """Measure the CPU time of submitter, workers and store for a job of a backlog.

    One tenant's jobs follow the other's, so the turns are far from the front of the queue. Every variant
    submits in the same lots.
    """
    client, workers = _prepare(rig)
    lots = min(LOTS, jobs)
    names = [f"tenant {lot * tenants // lots}" if tenants else None for lot in range(lots)]
    total = jobs // lots * lots
    before = processes_s([client]), processes_s(workers), rig.servers_s()
    client.order("submit_lots", names, total // lots, 0)
    order_all(workers, "background", "work", SLOTS)
    require(len(rig.wait_for("start", total)) == total, "a job ran twice")
    after = processes_s([client]), processes_s(workers), rig.servers_s()
    used = [(end - start) / total * 1e6 for start, end in zip(before, after, strict=True)]
    return {"CPU µs a job": sum(used), **dict(zip(("submitter", "workers", "store"), used, strict=True))}


def _prepare(rig: Rig) -> tuple[Process, list[Process]]:
    client, *workers = rig.start_processes(1 + WORKERS)
    client.order("prepare")
    order_all(workers, "prepare")
    return client, workers
