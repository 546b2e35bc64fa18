"""Checks that today's code keeps the programs and the stores of the last release, and works beside it.

It prints a line for each break, and exits with 1 if there is one, or with 2 if it cannot judge.
"""

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import product
from pathlib import Path

from tests.project.compat import released_tests, scenes, stored_types, surface_changes
from tests.project.compat.releases import CannotJudge, check_out, releases, today
from tests.project.tree import ROOT
from tests.support import postgres, valkey
from tests.support.servers import CannotStart

PARTS = ("surface", "stored-types", "upgrade", "side-by-side", "tests")
STORES = ("sqlite", "postgres", "valkey")
LOGS = ROOT / "build" / "compat"


def described(version, module, *arguments, given=None):
    """Run a module of this folder with a version's source, and return the JSON that it prints."""
    command = [sys.executable, "-m", f"tests.project.compat.{module}", *arguments]
    done = subprocess.run(
        command,
        cwd=ROOT,
        env=scenes.environment(version),
        input=json.dumps(given),
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise scenes.Faults(f"{version.name} cannot be described: {done.stderr.strip()[-1_500:]}")
    return json.loads(done.stdout)


def check_surface(release):
    old = described(release, "surface", release.tree)
    changes = surface_changes.changes(old, described(today(), "surface", "-", given=old))
    return surface_changes.unexcused(changes, release.tree, ROOT)


def check_stored_types(release):
    changes = stored_types.changes(described(release, "stored_types"), described(today(), "stored_types"))
    return surface_changes.unexcused(changes, release.tree, ROOT)


def start_server(store, stack):
    """Start a server until the stack closes, and return its URL."""
    try:
        # The first release takes no `durability` for PostgreSQL, so that server must flush its commits.
        server = postgres.Server({}) if store == "postgres" else valkey.Server()
    except CannotStart as error:
        raise CannotJudge(str(error)) from None
    stack.callback(server.remove)
    return server.url() if store == "postgres" else server.url(durability="D1")


def check_scene(scene, release, store):
    """Play a scene on a new store. If it fails, its ledgers and logs are kept."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="flowfabric-scene-")))
        if store == "sqlite":
            url = f"sqlite:///{folder}/store.db?synchronous=NORMAL"
        else:
            url = start_server(store, stack)
        try:
            with scenes.staged(url, folder, release) as stage:
                scene(stage, release, today())
        except scenes.Faults as faults:
            kept = shutil.copytree(folder, LOGS / f"{scene.__name__}-{release.name}-{store}")
            return [*faults.args, f"the logs are in {kept.relative_to(ROOT)}"]
    return []


def check_tests(release, arguments):
    return released_tests.check(release, described(release, "surface", release.tree), arguments)


def checks(versions, stores):
    """Yield the part, the release, the store if there is one, and the function of each short check."""
    last = versions[-1]
    yield "stored-types", last, None, partial(check_stored_types, last)
    for release in reversed(versions):
        yield "surface", release, None, partial(check_surface, release)
    for store in stores:
        yield "side-by-side", last, store, partial(check_scene, scenes.side_by_side, last, store)
    for release, store in product(reversed(versions), stores):
        yield "upgrade", release, store, partial(check_scene, scenes.upgrade, release, store)


def judge(check):
    """Run a check and print its verdict. Return whether compatibility is kept."""
    part, release, store, function = check
    began = time.monotonic()
    try:
        faults = function()
    except scenes.Faults as error:
        faults = error.args
    subject = f"{part} of {release.name}" + (f" on {store}" if store else "")
    heading = f"{subject}: {'BROKEN' if faults else 'kept'} ({time.monotonic() - began:.0f} s)"
    print("\n  ".join([heading, *faults]), flush=True)
    return not faults


def parse_arguments():
    parser = argparse.ArgumentParser(prog="make compat", description=__doc__)
    parser.add_argument(
        "--all", action="store_true", help="add the earlier releases, and the last one's tests"
    )
    parser.add_argument("--only", action="append", choices=PARTS, help="run this part; may be repeated")
    parser.add_argument("--store", action="append", choices=STORES, help="use this store; may be repeated")
    parser.add_argument("--jobs", type=int, default=2, help="the number of checks that run at a time")
    parser.add_argument(
        "pytest", nargs="*", help="after --, arguments for the release's tests, such as paths"
    )
    return parser.parse_args()


def main():
    options = parse_arguments()
    parts = options.only or [part for part in PARTS if options.all or part != "tests"]
    shutil.rmtree(LOGS, ignore_errors=True)
    with tempfile.TemporaryDirectory(prefix="flowfabric-releases-") as folder:
        wanted = releases() if options.all else releases()[-1:]
        versions = [check_out(release, Path(folder).resolve()) for release in wanted]
        with ProcessPoolExecutor(options.jobs) as pool:
            chosen = [check for check in checks(versions, options.store or STORES) if check[0] in parts]
            verdicts = list(pool.map(judge, chosen))
        if "tests" in parts:
            verdicts.append(
                judge(("tests", versions[-1], None, partial(check_tests, versions[-1], options.pytest)))
            )
    return 0 if all(verdicts) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except CannotJudge as error:
        print(f"Compatibility cannot be judged: {error}.", file=sys.stderr)
        sys.exit(2)
