"""Runs the tests on the oldest and newest Python, PostgreSQL, Valkey and libraries that the README claims.

The newest servers come from wheels. The interpreters and the oldest servers must be installed.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from flowfabric.stores.postgres import preflight as postgres_preflight
from flowfabric.stores.valkey import identity as valkey_identity
from tests.project import lower_bounds
from tests.project.tree import ROOT
from tests.support import postgres, valkey

PYTHONS = [
    name.rpartition(" ")[2]
    for name in lower_bounds.PROJECT["classifiers"]
    if re.fullmatch(r"Programming Language :: Python :: 3\.\d+", name)
]
OLDEST_POSTGRES, OLDEST_VALKEY = postgres_preflight.VERSION_MIN, valkey_identity.VERSION_MIN
SERVER_TESTS = [
    "tests/stores/postgres",
    "tests/stores/valkey",
    "tests/stores/test_protocol.py",
    "tests/system/conformance/test_postgres.py",
    "tests/system/conformance/test_valkey.py",
    "tests/client/transactions",
    "tests/campaigns/model",
    "tests/campaigns/races",
    "tests/campaigns/failover",
    "tests/system/hosted",
    "--ignore=tests/system/hosted/test_pgbouncer.py",
]
PARTS = ("oldest", "newest", "libraries")


def version_of(program, wanted, option):
    """Return a program's version, or exit if the program is missing or is not of the wanted series."""
    try:
        output = subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout
    except OSError, subprocess.CalledProcessError:
        sys.exit(f"{program} cannot be run. Install version {wanted}, or pass its path with {option}.")
    version = re.search(r"\d+(\.\d+)+", output)[0]
    if not f"{version}.".startswith(f"{wanted}."):
        sys.exit(f"{program} is version {version}. Install version {wanted}, or pass its path with {option}.")
    return version


def suite_passes(interpreter, tests, variables, jobs):
    """Run tests in a new environment with the pinned libraries."""
    with tempfile.TemporaryDirectory(prefix="flowfabric-versions-") as folder:
        python = Path(folder) / "bin" / "python"
        install = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-compile"]
        subprocess.run([interpreter, "-m", "venv", folder], check=True)
        subprocess.run([*install, "--require-hashes", "-r", "requirements/dev.txt"], cwd=ROOT, check=True)
        subprocess.run([*install, "--no-deps", "--no-build-isolation", "-e", "."], cwd=ROOT, check=True)
        pytest = [python, "-m", "pytest", "-q", "--tb=short", "-n", jobs, "--dist", "worksteal", *tests]
        return subprocess.run(pytest, cwd=ROOT, env=os.environ | variables, check=False).returncode == 0


def parse_arguments():
    parser = argparse.ArgumentParser(prog="make test-versions", description=__doc__)
    parser.add_argument("--only", action="append", choices=PARTS, help="run this part; may be repeated")
    parser.add_argument("--oldest-python", default=f"python{PYTHONS[0]}", metavar="PROGRAM")
    parser.add_argument("--newest-python", default=f"python{PYTHONS[-1]}", metavar="PROGRAM")
    debian_path = f"/usr/lib/postgresql/{OLDEST_POSTGRES}/bin/postgres"
    parser.add_argument("--oldest-postgres", default=debian_path, metavar="PROGRAM")
    parser.add_argument("--oldest-valkey", default="valkey-server", metavar="PROGRAM")
    parser.add_argument("--jobs", default="3", help="the number of test processes")
    return parser.parse_args()


def main():
    options = parse_arguments()
    parts = options.only or PARTS
    runs = {}  # every program is checked before the first run, which takes minutes
    if "oldest" in parts:
        label = (
            f"Python {version_of(options.oldest_python, PYTHONS[0], '--oldest-python')}, "
            f"PostgreSQL {version_of(options.oldest_postgres, OLDEST_POSTGRES, '--oldest-postgres')}, "
            f"Valkey {version_of(options.oldest_valkey, OLDEST_VALKEY, '--oldest-valkey')}"
        )
        programs = {
            postgres.PROGRAM_VARIABLE: str(Path(shutil.which(options.oldest_postgres)).absolute()),
            valkey.PROGRAM_VARIABLE: str(Path(shutil.which(options.oldest_valkey)).absolute()),
        }
        runs[label] = lambda: suite_passes(options.oldest_python, SERVER_TESTS, programs, options.jobs)
    if "newest" in parts:
        version = version_of(options.newest_python, PYTHONS[-1], "--newest-python")
        label = f"Python {version}, the servers of requirements/dev.txt"
        runs[label] = lambda: suite_passes(options.newest_python, [], {}, options.jobs)
    if "libraries" in parts:
        runs["the lowest versions of the libraries"] = lambda: not lower_bounds.main([])
    results = {label: run() for label, run in runs.items()}
    for label, has_passed in results.items():
        print(f"{'passed' if has_passed else 'FAILED'}: {label}")
    return not all(results.values())


if __name__ == "__main__":
    sys.exit(main())
