"""Checks that today's code keeps the last release's programs and every release's stores.

It prints a line for each break that the changelog does not name, and exits with 1 if there is one, or with 2
if it cannot judge.
"""

import argparse
import json
import multiprocessing
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from flowfabric.stores.formats import STORE_FORMAT
from tests.project.compat import changelog, programs, scenes, stored_types, surface_changes
from tests.project.compat.lock_out import lock_out
from tests.project.compat.releases import CannotJudge, check_out, releases, today
from tests.project.tree import ROOT
from tests.support import postgres, valkey
from tests.support.servers import CannotStart

PARTS = ("surface", "defaults", "stored-types", "programs", "upgrade", "lock-out")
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


def unnamed(breaks):
    """Leave out the breaks that the changelog names. Nothing excuses a failed scene."""
    steps = changelog.named_breaks(releases()[-1].version)
    lines = [line for line in breaks if not changelog.is_named(line, steps)]
    advice = f"Repair each, or name it in CHANGELOG.md: as code, in a first line under {changelog.HEADING!r}."
    return [*lines, advice] if lines else []


def check_surface(release):
    old = described(release, "surface", release.tree)
    withdrawn = ", ".join(old.pop("withdrawn"))
    lines = surface_changes.changes(old, described(today(), "surface", "-", given=old))
    return unnamed(lines + [f"flowfabric.contracts: no longer public: {withdrawn}"] * bool(withdrawn))


def check_defaults(release):
    old, new = (described(version, "defaults") for version in (release, today()))
    return unnamed(
        f"{name}: default {new[name]} instead of {old[name]}" for name in old if new[name] != old[name]
    )


def check_stored_types(release):
    return stored_types.unhandled(described(release, "stored_types"), described(today(), "stored_types"))


def check_programs(release, jobs):
    lines = unnamed(programs.check(release, jobs, LOGS))
    return [*lines, f"The logs are in {LOGS.relative_to(ROOT)}/programs.log."] if lines else []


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
            scene(url, folder, release, today())
        except scenes.Faults as faults:
            kept = shutil.copytree(folder, LOGS / f"{scene.__name__}-{release.number}-{store}")
            return [*faults.args, f"The logs are in {kept.relative_to(ROOT)}."]
    return []


def checks(versions, options):
    """Yield the part, the release, the store if there is one, and the function of each check.

    The programs are left out, because they take all the jobs for themselves.
    """
    last = versions[-1]
    yield "surface", last, None, partial(check_surface, last)
    yield "defaults", last, None, partial(check_defaults, last)
    yield "stored-types", last, None, partial(check_stored_types, last)
    older = versions[max(release.number for release in releases() if release.store_format < STORE_FORMAT) - 1]
    for store in options.store or STORES:
        yield "lock-out", older, store, partial(check_scene, lock_out, older, store)
    for release in reversed(versions):
        for store in options.store or (STORES if options.all or release is last else ["sqlite"]):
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
    parser.add_argument("--all", action="store_true", help="upgrade every release on every store")
    parser.add_argument("--only", action="append", choices=PARTS, help="run this part; may be repeated")
    parser.add_argument("--store", action="append", choices=STORES, help="use this store; may be repeated")
    parser.add_argument("--jobs", type=int, default=2, help="the number of checks that run at a time")
    return parser.parse_args()


def main():
    options = parse_arguments()
    parts = options.only or PARTS
    shutil.rmtree(LOGS, ignore_errors=True)
    with tempfile.TemporaryDirectory(prefix="flowfabric-releases-") as folder:
        versions = [check_out(release, Path(folder).resolve()) for release in releases()]
        # Only a forked process has this module's functions, since no other imports a package's `__main__`.
        with ProcessPoolExecutor(options.jobs, multiprocessing.get_context("fork")) as pool:
            verdicts = list(pool.map(judge, [one for one in checks(versions, options) if one[0] in parts]))
        if "programs" in parts:
            last = versions[-1]
            verdicts.append(judge(("programs", last, None, partial(check_programs, last, options.jobs))))
    return 0 if all(verdicts) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except CannotJudge as error:
        print(f"Compatibility cannot be judged: {error}.", file=sys.stderr)
        sys.exit(2)
