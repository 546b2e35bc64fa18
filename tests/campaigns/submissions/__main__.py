"""Send random inputs and options through every door, and print the cases that go wrong."""

import argparse
import asyncio
import logging
import random
import sys
import tempfile
from pathlib import Path

from tests.campaigns.submissions.cases import generate
from tests.campaigns.submissions.lock_trial import LockTrial
from tests.campaigns.submissions.trial import Trial
from tests.support.simulations import store_url

STUCK_S = 60


async def play(trial, url):
    try:
        async with asyncio.timeout(STUCK_S):
            return await trial.play(url)
    except TimeoutError:
        return [f"the case has not ended in {STUCK_S} s"]
    except Exception as error:  # noqa: BLE001 - the other cases still run
        return [f"unexpected {error!r}"]


def main():
    parser = argparse.ArgumentParser(prog="make campaign NAME=submissions ARGS=", description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--cases", type=int, default=1_000)
    parser.add_argument("--only", type=int, nargs="+", metavar="NUMBER")
    parser.add_argument(
        "--store", default="memory", choices=["memory", "sqlite", "postgres", "valkey", "cluster"]
    )
    parser.add_argument("--lock", action="store_true", help="compare submissions under one lock with a model")
    given = parser.parse_args()
    logging.disable()
    numbers, faulty = given.only or range(given.cases), []
    with tempfile.TemporaryDirectory() as folder:
        url = store_url(given.store, lambda: Path(folder))
        for number in numbers:
            case = (LockTrial if given.lock else generate)(given.seed, number)
            if faults := asyncio.run(play(case if given.lock else Trial(case), url)):
                faulty.append(number)
                print(case, *(f"=> {fault}\n" for fault in dict.fromkeys(faults)), sep="", flush=True)
    outcome = f"these have faults: {faulty}" if faulty else "no faults"
    print(f"seed {given.seed} on {given.store}: {len(numbers)} cases, {outcome}")
    return int(bool(faulty))


if __name__ == "__main__":
    sys.exit(main())
