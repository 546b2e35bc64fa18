"""``python -m bench.peers``: FlowFabric beside other systems, on the same kind of store and in the same run.

The names of stores stand for plain jobs on that store.
"""

import argparse
from functools import partial
from typing import NamedTuple

from bench import workflows
from bench.jobs import plain_jobs
from bench.rig import StoreSetup
from bench.rounds import Variant, Workload, add_options, compare, first
from bench.scene import fsync_us, task_us


class Comparison(NamedTuple):
    workload: Workload
    store: StoreSetup
    size: int
    peers: tuple[str, ...]


POSTGRES = StoreSetup("postgres")
SLOW_DISK = StoreSetup("postgres", is_remote=True, flush_ms=10)
COMPARISONS = {
    "valkey": Comparison(plain_jobs, StoreSetup("valkey"), 8_000, ("dramatiq", "taskiq")),
    "postgres": Comparison(plain_jobs, POSTGRES, 8_000, ("pgqueuer", "dbos")),
    "sqlite": Comparison(plain_jobs, StoreSetup("sqlite"), 8_000, ("dbos",)),
    "ten-steps": Comparison(workflows.ten_steps, POSTGRES, 64, ("dbos",)),
    "signal-loop": Comparison(workflows.signal_loop, POSTGRES, 1_000, ("dbos",)),
    "polling-loop": Comparison(workflows.polling_loop, POSTGRES, 1_000, ("dbos",)),
    "slow-disk": Comparison(partial(workflows.naps, kind="nap_steps", slots=2), SLOW_DISK, 8, ("absurd",)),
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="peers", description=__doc__)
    parser.add_argument(
        "names", nargs="*", metavar="NAME", help=f"of {', '.join(COMPARISONS)}; all when absent"
    )
    parser.add_argument("--alone", action="store_true", help="without the peers")
    add_options(parser)
    options = parser.parse_args()
    if unknown := set(options.names) - COMPARISONS.keys():
        parser.error(f"unknown name {min(unknown)!r}")
    print(f"this machine: one asyncio task {task_us():.1f} us, one fdatasync {fsync_us():.0f} us")
    for name in options.names or COMPARISONS:
        workload, store, size, peers = COMPARISONS[name]
        size = options.count or size
        package = "" if workload is plain_jobs else "workflows."
        variants = {"flowfabric": Variant(f"{package}flowfabric", size)}
        if options.baseline:
            variants["baseline"] = Variant(f"{package}flowfabric", size, options.baseline)
        for peer in () if options.alone else peers:
            is_slow = workload is plain_jobs and peer == "dbos"
            variants[peer] = Variant(package + peer, size // 10 if is_slow else size)

        medians = compare(name, workload, store, variants, rounds=options.rounds, seconds=options.seconds)
        is_rate = next(iter(medians["flowfabric"])).endswith("/s")
        speeds = {label: first(row) if is_rate else 1 / first(row) for label, row in medians.items()}
        for ours in ("flowfabric", "baseline") if options.baseline else ("flowfabric",):
            for other in [label for label in speeds if label not in ("flowfabric", ours)]:
                print(f"{ours} is {speeds[ours] / speeds[other]:.2f} times as fast as {other}", flush=True)


if __name__ == "__main__":
    main()
