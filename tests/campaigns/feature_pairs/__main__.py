"""Cross every feature with every disturbance on every store, and print the faults.

In memory, async handlers are disturbed at every moment and plain ones crash at every moment. Every other pair
is played at one random moment. Then come random combinations of two features and two disturbances.
"""

import argparse
import random
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from tests.campaigns.feature_pairs.cases import ROWS, play_batch
from tests.campaigns.feature_pairs.disturbances import DISTURBANCES
from tests.campaigns.feature_pairs.features import FEATURES
from tests.support.caches import CACHE_MODES
from tests.support.simulations import store_url

STORES = ["memory", "sqlite", "postgres", "valkey", "cluster", "http"]
ROWS_PER_BATCH = {"memory": 2}
COMBINATIONS_PER_BATCH = 100


def pieces(items, size):
    return [items[start : start + size] for start in range(0, len(items), size)]


def main():
    parser = argparse.ArgumentParser(prog="make campaign NAME=feature_pairs ARGS=", description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--store", nargs="+", choices=STORES, default=STORES)
    parser.add_argument("--feature", nargs="*", choices=FEATURES, default=list(FEATURES), metavar="NAME")
    parser.add_argument("--disturbance", nargs="+", choices=DISTURBANCES, default=list(DISTURBANCES))
    parser.add_argument("--style", nargs="+", choices=["async", "plain"], default=["async", "plain"])
    parser.add_argument("--every-moment", action="store_true", help="for every pair on every store")
    parser.add_argument("--combinations", type=int, default=500, help="in memory; a tenth on other stores")
    parser.add_argument("--cache", choices=CACHE_MODES, default="off", help="the cache of waiting handlers")
    parser.add_argument("--jobs", type=int, default=2)
    given = parser.parse_args()
    rows = [(name, style) for name, style in ROWS if name in given.feature and style in given.style]
    faulty = 0
    with (
        tempfile.TemporaryDirectory() as folder,
        ProcessPoolExecutor(given.jobs, max_tasks_per_child=1) as pool,
    ):
        for store in given.store:
            url = store_url(store, lambda: Path(folder))
            numbers = range(given.combinations if store == "memory" else given.combinations // 10)
            batches = [(some, ()) for some in pieces(rows, ROWS_PER_BATCH.get(store, 10))]
            batches += [((), some) for some in pieces(numbers, COMBINATIONS_PER_BATCH)]
            totals = [0, 0, 0]
            for batch in [pool.submit(play_batch, given, store, url, *batch) for batch in batches]:
                played, unreached, faults = batch.result()
                print("".join(f"{fault}\n" for fault in faults), end="", flush=True)
                totals = [totals[0] + played, totals[1] + unreached, totals[2] + len(faults)]
            print("{}: {} cases, {} missed their moment, {} with faults".format(store, *totals), flush=True)
            faulty += totals[2]
    print(f"seed {given.seed}: {faulty or 'no'} cases with faults")
    return int(bool(faulty))


if __name__ == "__main__":
    sys.exit(main())
