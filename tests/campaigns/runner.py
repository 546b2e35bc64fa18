"""The command line of the campaigns that generate numbered cases from a seed, and play them on one store."""

import argparse
import asyncio
import logging
import random
import tempfile
import traceback
import warnings
from collections import Counter
from pathlib import Path

from tests.support.simulations import store_url

STORES = ["memory", "sqlite", "postgres", "valkey", "cluster"]


def make_parser(name, description, *, cases, stuck_s=60):
    """Return a parser with the common options, to which a campaign may add its own."""
    parser = argparse.ArgumentParser(prog=f"make campaign NAME={name} ARGS=", description=description)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--cases", type=int, default=cases)
    parser.add_argument("--only", type=int, nargs="+", metavar="NUMBER")
    parser.add_argument("--store", default="memory", choices=STORES)
    parser.add_argument("--uvloop", action="store_true")
    parser.set_defaults(stuck_s=stuck_s)
    return parser


def play_cases(options, make_trial):
    """Play the cases, print those with faults, and return the exit code.

    ``make_trial(seed, number)`` returns an object whose ``play(url)`` returns the faults, and whose text
    describes the case. If it has ``counts`` of the situations that it has met, their sums are printed.
    """
    logging.disable()
    warnings.simplefilter("ignore")
    run = __import__("uvloop").run if options.uvloop else asyncio.run
    numbers, faulty, counts = options.only or range(options.cases), [], Counter()
    with tempfile.TemporaryDirectory() as folder:
        url = store_url(options.store, lambda: Path(folder))
        for number in numbers:
            trial = make_trial(options.seed, number)
            if faults := run(_play(trial, url, options.stuck_s)):
                faulty.append(number)
                print(
                    trial, *(f"=> {number}: {fault}\n" for fault in dict.fromkeys(faults)), sep="", flush=True
                )
            counts.update(getattr(trial, "counts", ()))
    if counts:
        print(", ".join(f"{name}: {count}" for name, count in sorted(counts.items())))
    outcome = f"these have faults: {faulty}" if faulty else "no faults"
    print(f"seed {options.seed} on {options.store}: {len(numbers)} cases, {outcome}")
    return int(bool(faulty))


async def _play(trial, url, stuck_s):
    try:
        async with asyncio.timeout(stuck_s):
            return await trial.play(url)
    except TimeoutError:
        return [f"the case has not ended in {stuck_s} s"]
    except Exception:  # noqa: BLE001 - the other cases still run
        return [traceback.format_exc()]
