"""The long form: ``make campaign NAME=interleavings``."""

import argparse
import asyncio
import logging
import secrets
import sys

from tests.campaigns.interleavings.overtaking import run

parser = argparse.ArgumentParser(
    prog="make campaign NAME=interleavings ARGS=",
    description="Let another process commit inside random commands.",
)
parser.add_argument("--seed", default=secrets.token_hex(3))
parser.add_argument("--cases", type=int, default=500)
options = parser.parse_args()
logging.disable(logging.WARNING)
tally = asyncio.run(run(options.seed, options.cases))
for fault, details in tally.faults.items():
    print(f"FAULT {fault}\n{details}")
print(
    f"seed {options.seed}: {tally.interleavings} interleavings of {len(tally.commands)} kinds of commands, "
    f"{len(tally.faults)} faults"
)
sys.exit(bool(tally.faults))
