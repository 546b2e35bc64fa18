"""Stop processes and move the clock at random, and print where a schedule is wrong."""

import argparse
import asyncio
import logging
import random
import sys
import tempfile
import warnings
from collections import Counter
from pathlib import Path

from tests.campaigns.schedules.outages import History
from tests.support.simulations import store_url

STUCK_S = 120


async def play(history, url):
    try:
        async with asyncio.timeout(STUCK_S):
            return await history.play(url)
    except TimeoutError:
        return [f"it has not ended in {STUCK_S} s"]


def main():
    parser = argparse.ArgumentParser(prog="make campaign NAME=schedules ARGS=", description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--histories", type=int, default=144)
    parser.add_argument("--only", type=int, nargs="+", metavar="NUMBER")
    parser.add_argument(
        "--store", default="memory", choices=["memory", "sqlite", "postgres", "valkey", "cluster"]
    )
    given = parser.parse_args()
    logging.disable()
    warnings.simplefilter("ignore")
    numbers, faulty, counts = given.only or range(given.histories), [], Counter()
    with tempfile.TemporaryDirectory() as folder:
        url = store_url(given.store, lambda: Path(folder))
        for number in numbers:
            history = History(given.seed, number)
            if faults := asyncio.run(play(history, url)):
                faulty.append(number)
                print(f"{history}=> {number}: {faults[0]}\n", flush=True)
            counts += history.counts
    print(", ".join(f"{name}: {count}" for name, count in sorted(counts.items())))
    outcome = f"these have faults: {faulty}" if faulty else "no faults"
    print(f"seed {given.seed} on {given.store}: {len(numbers)} histories, {outcome}")
    return int(bool(faulty))


if __name__ == "__main__":
    sys.exit(main())
