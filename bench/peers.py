"""``python -m bench.peers``: FlowFabric beside other systems, on the same kind of store and in the same run.

The names of stores stand for plain jobs on that store, and ``celery-POOL`` for Celery's tasks in that pool.
``celery-10ms`` and ``celery-100ms`` are such tasks in a pool of eight; ``-late`` has ``acks_late``.
``celery-memory`` and ``celery-replacement`` compare what a worker and its processes cost in a Django project.
"""

import argparse
import sys
from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

from bench import workflows
from bench.jobs import plain_jobs
from bench.pools import pool_memory, pool_replacement
from bench.report import report
from bench.rig import StoreSetup
from bench.rounds import Variant, Workload, add_options, compare, first
from bench.scene import Figure
from bench.systems import HANDLERS
from bench.systems.tasks import PROCESSES


class Comparison(NamedTuple):
    workload: Workload
    store: StoreSetup
    size: int
    peers: Mapping[str, float | None]
    """Each peer, with the goal for FlowFabric's speed divided by the peer's."""
    package: str = "workflows."
    """The prefix of each side's module in ``bench.systems``."""
    own: str = "flowfabric"
    """The module of FlowFabric's side."""
    cost: str | None = None
    """The name of a cost that is compared instead of the speed. The goals are then ceilings."""


POSTGRES, SQLITE, VALKEY = StoreSetup("postgres"), StoreSetup("sqlite"), StoreSetup("valkey")
SLOW_DISK = StoreSetup("postgres", is_remote=True, flush_ms=10)
THREADS = partial(plain_jobs, setup=("threads", HANDLERS))
PREFORK = partial(plain_jobs, setup=("prefork", PROCESSES))


def _napping(task: str, acks: str, size: int, goal: float) -> Comparison:
    workload = partial(plain_jobs, setup=("prefork", 2 * PROCESSES, task, acks), worker_count=1)
    return Comparison(workload, VALKEY, size, {"celery": goal}, "tasks.")


COMPARISONS = {
    "valkey": Comparison(plain_jobs, VALKEY, 8_000, {"dramatiq": 1.8, "taskiq": None}, ""),
    "valkey-sync": Comparison(plain_jobs, VALKEY, 8_000, {"dramatiq": None}, "", "sync_flowfabric"),
    "postgres": Comparison(plain_jobs, POSTGRES, 8_000, {"pgqueuer": 0.7, "dbos": None}, ""),
    "sqlite": Comparison(plain_jobs, SQLITE, 8_000, {"dbos": None}, ""),
    "celery-threads": Comparison(THREADS, VALKEY, 8_000, {"celery": 1.5, "plain_flowfabric": None}, "tasks."),
    "celery-prefork": Comparison(PREFORK, VALKEY, 8_000, {"celery": 0.6}, "tasks."),
    "celery-10ms": _napping("10ms", "early", 3_000, 0.9),
    "celery-10ms-late": _napping("10ms", "late", 3_000, 1),
    "celery-100ms": _napping("100ms", "early", 600, 0.98),
    "process": Comparison(PREFORK, VALKEY, 8_000, {"celery": 1.2}, "tasks.", "plain_flowfabric"),
    "celery-threads-sqlite": Comparison(THREADS, SQLITE, 8_000, {"plain_flowfabric": None}, "tasks."),
    "celery-prefork-sqlite": Comparison(PREFORK, SQLITE, 8_000, {"plain_flowfabric": None}, "tasks."),
    "celery-memory": Comparison(pool_memory, VALKEY, 400, {"celery": 0.7}, "tasks.", cost="memory"),
    "celery-replacement": Comparison(
        pool_replacement, VALKEY, 400, {"celery": 0.5}, "tasks.", cost="CPU time"
    ),
    "ten-steps": Comparison(workflows.ten_steps, POSTGRES, 64, {"dbos": 9, "dbos_async": None}),
    "ten-sync-steps": Comparison(
        partial(workflows.ten_steps, kind="ten_sync_steps"), POSTGRES, 64, {"dbos": None}
    ),
    "signal-loop": Comparison(workflows.signal_loop, POSTGRES, 1_000, {"dbos": 1.2, "dbos_async": None}),
    "polling-loop": Comparison(workflows.polling_loop, POSTGRES, 1_000, {"dbos": 0.55, "dbos_async": None}),
    "sync-signal-loop": Comparison(
        partial(workflows.signal_loop, kind="sync_signal_loop"), POSTGRES, 1_000, {"dbos": None}
    ),
    "sync-polling-loop": Comparison(
        partial(workflows.polling_loop, kind="sync_polling_loop"), POSTGRES, 1_000, {"dbos": None}
    ),
    "polling-stay": Comparison(
        partial(workflows.polling_loop, kind="polling_stay"),
        POSTGRES,
        1_000,
        {"dbos": 1.1, "dbos_async": None},
    ),
    "slow-disk": Comparison(
        partial(workflows.naps, kind="nap_steps", slots=2), SLOW_DISK, 8, {"absurd": None}
    ),
}


def main() -> int:
    parser = argparse.ArgumentParser(prog="peers", description=__doc__)
    parser.add_argument(
        "names", nargs="*", metavar="NAME", help=f"of {', '.join(COMPARISONS)}; all when absent"
    )
    parser.add_argument("--alone", action="store_true", help="without the peers")
    add_options(parser)
    options = parser.parse_args()
    if unknown := set(options.names) - COMPARISONS.keys():
        parser.error(f"unknown name {min(unknown)!r}")
    names = options.names or COMPARISONS
    return report((name, partial(measure, name, options, is_alone=options.alone)) for name in names)


def measure(name: str, options: argparse.Namespace, *, is_alone: bool = False) -> list[Figure]:
    """Run one comparison, print its table, and return FlowFabric's speed or cost relative to the others."""
    workload, store, size, peers, package, module, cost = COMPARISONS[name]
    size = options.count or size
    variants = {"flowfabric": Variant(package + module, size)}
    if options.baseline:
        variants["baseline"] = Variant(package + module, size, options.baseline)
    for peer in () if is_alone else peers:
        is_slow = workload is plain_jobs and peer == "dbos"
        variants[peer] = Variant(package + peer, size // 10 if is_slow else size)

    medians = compare(name, workload, store, variants, rounds=options.rounds, seconds=options.seconds)
    is_rate = next(iter(medians["flowfabric"])).endswith("/s")
    values = {label: first(row) if is_rate or cost else 1 / first(row) for label, row in medians.items()}
    own = values.pop("flowfabric")
    return [
        Figure(
            name=f"{name}, {cost or 'speed'} against {other}",
            value=own / value,
            unit="x",
            floor=None if cost else peers.get(other),
            ceiling=peers.get(other) if cost else None,
            note=f"baseline {values['baseline'] / value:.2f}" if options.baseline and other in peers else "",
        )
        for other, value in values.items()
    ]


if __name__ == "__main__":
    sys.exit(main())
