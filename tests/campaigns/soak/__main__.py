"""Run every feature on real processes while they are disturbed, and judge a ledger.

The seed fixes the choices of the clients and the order of the disturbances, but not the timing.
"""

import argparse
import asyncio
import os
import random
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from tests.campaigns.soak import ledger, report
from tests.campaigns.soak.cases import STORES
from tests.campaigns.soak.deployment import WORKERS, Deployment
from tests.campaigns.soak.disturbances import disturbances_for
from tests.campaigns.soak.features import features_for
from tests.campaigns.soak.judge import KINDS, judge
from tests.campaigns.soak.soak import soak

PATIENCE_S = 240
"""Work whose workers died twice may wait a minute to run alone, and then be given back for another."""
PLANTED_SECONDS, PLANTED_PATIENCE_S = 20, 45


def main():
    parser = argparse.ArgumentParser(prog="make campaign NAME=soak ARGS=", description=__doc__)
    parser.add_argument("--store", nargs="+", choices=STORES, default=STORES)
    parser.add_argument("--seconds", type=float, help="of disturbances on each store (600)")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--patience", type=float, help=f"seconds for everything to end ({PATIENCE_S})")
    parser.add_argument(
        "--plant", action="store_true", help="plant each kind of violation; all must be found"
    )
    parser.add_argument("--keep", action="store_true", help="keep the folder of a run that passes, too")
    given = parser.parse_args()
    given.seconds = given.seconds or (PLANTED_SECONDS if given.plant else 600)
    given.patience = given.patience or (PLANTED_PATIENCE_S if given.plant else PATIENCE_S)
    for name in [name for name in os.environ if name.startswith("FF_")]:
        del os.environ[name]
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    failed = [store for store in given.store if not run(store, given)]
    print(f"seed {given.seed}: {'failed on ' + ', '.join(failed) if failed else 'passed'}")
    return int(bool(failed))


def run(store, given):
    """Soak one store, print the report, and return whether it passed."""
    folder = Path(tempfile.mkdtemp(prefix=f"flowfabric-soak-{store}-"))
    for name in ("ledger", "logs", "markers"):
        (folder / name).mkdir()
    os.environ.update({ledger.FOLDER_VARIABLE: str(folder), ledger.ROLE_VARIABLE: "soak"})
    print(f"{store}: {given.seconds:g} s with seed {given.seed} in {folder}", flush=True)
    deployment, passed = Deployment(store, given.seed, plant=given.plant), False
    try:
        options = {"seconds": given.seconds, "patience_s": given.patience, "plant": given.plant}
        asyncio.run(soak(deployment, seed=given.seed, **options))
        entries, features = ledger.Reader(folder).read_new(), features_for(store, plant=given.plant)
        violations = judge(entries, features, disturbances_for(store), WORKERS)
        (folder / "violations").write_text("".join("\t".join(one) + "\n" for one in violations))
        print(*report.counts(entries), *report.violations_by_kind(violations), sep="\n")
        passed = were_all_found(violations, features) if given.plant else not violations
    finally:
        deployment.remove(keep_store=given.keep or not passed)
    if passed and not given.keep:
        shutil.rmtree(folder, ignore_errors=True)  # Windows keeps this process's open ledger.
    print(
        f"{store}: {'passed' if passed else f'FAILED; the ledger and the logs are in {folder}'}", flush=True
    )
    return passed


def were_all_found(violations, features):
    """Each plant must be found in its own case. Crashes, damage and a missing disturbance have none."""
    found = {(one.kind, one.case.partition("-")[0]) for one in violations}
    planted = {(one.plants, "" if one.plants == "crash" else one.name) for one in features if one.plants}
    planted |= {("audit", ""), ("invalid", "")}
    assert {kind for kind, _ in planted} == set(KINDS)
    print(
        f"  planted {len(planted)}, found {len(planted & found)}, missed {sorted(planted - found) or 'none'}"
    )
    return planted <= found


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("interrupted; the run's folder is kept")
