"""Run many generated handlers, and print those that differ when they run again."""

import argparse
import asyncio
import logging
import random
import sys
import tempfile
import warnings
from pathlib import Path

from tests.campaigns.reruns.programs import generate
from tests.campaigns.reruns.trial import Trial
from tests.support.caches import CACHE_MODES
from tests.support.simulations import store_url

STUCK_S = 60


async def play(program, url, cache):
    try:
        async with asyncio.timeout(STUCK_S):
            return await Trial(program, cache).play(url)
    except TimeoutError:
        return [f"nothing has come of it in {STUCK_S} s"]
    except BaseException as error:
        error.add_note(f"with the cache {cache}, in {program}")
        raise


def main():
    parser = argparse.ArgumentParser(prog="make campaign NAME=reruns ARGS=", description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--programs", type=int, default=1_000)
    parser.add_argument("--only", type=int, nargs="+", metavar="NUMBER")
    parser.add_argument(
        "--store", default="memory", choices=["memory", "sqlite", "postgres", "valkey", "cluster"]
    )
    parser.add_argument(
        "--cache", nargs="+", default=CACHE_MODES, choices=CACHE_MODES, help="programs take the modes in turn"
    )
    parser.add_argument("--uvloop", action="store_true")
    given = parser.parse_args()
    logging.disable()
    warnings.simplefilter("ignore")
    run = __import__("uvloop").run if given.uvloop else asyncio.run
    numbers, faulty = given.only or range(given.programs), []
    with tempfile.TemporaryDirectory() as folder:
        url = store_url(given.store, lambda: Path(folder))
        for number in numbers:
            program, cache = generate(given.seed, number), given.cache[number % len(given.cache)]
            if faults := run(play(program, url, cache)):
                faulty.append(number)
                print(f"{program}=> with the cache {cache}: {faults[0]}\n", flush=True)
    outcome = f"these have faults: {faulty}" if faulty else "no faults"
    print(f"seed {given.seed} on {given.store}: {len(numbers)} programs, {outcome}")
    return int(bool(faulty))


if __name__ == "__main__":
    sys.exit(main())
