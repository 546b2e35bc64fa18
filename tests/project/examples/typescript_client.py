"""The TypeScript example, which needs npm and its registry: ``make test-typescript``."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.campaigns.fuzz.runs import TOKEN, served
from tests.project.examples.terminal import DEBUG_ALL
from tests.project.tree import ROOT

pytestmark = [
    pytest.mark.server,
    pytest.mark.subprocess,
    pytest.mark.slow,
    pytest.mark.realtime,
    pytest.mark.timeout(600),
]


def test_the_generated_client_passes_the_strict_compiler_and_runs(tmp_path):
    folder = tmp_path / "client"
    built = shutil.ignore_patterns("node_modules", "build", "api.*")
    shutil.copytree(ROOT / "examples/other_language/typescript", folder, ignore=built)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("FF_")}
    environment |= {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "FF_TOKEN": TOKEN,
    }

    def run(command, **variables):
        done = subprocess.run(
            command.split(),
            cwd=folder,
            env=environment | variables,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.splitlines()

    run("npm ci --ignore-scripts --no-audit --no-fund")
    run("npm run build")
    with served(tmp_path) as address:
        command = [sys.executable, "-m", "flowfabric", "worker", "app:ff", "--url", address]
        with subprocess.Popen(command, cwd=folder, env=environment) as worker:
            try:
                printed = run("node build/client.js", FLOWFABRIC_SERVER=address)
            finally:
                worker.terminate()
        debugging = [sys.executable, DEBUG_ALL, "app:ff"]
        subprocess.run(debugging, cwd=folder, env=environment | {"FF_URL": address}, check=True)
    assert printed == [
        'receipt: {"total":4000}',
        "Paid 4000 cents with card 17",
        "Ordered by acme",
        "Slowest step: price",
        "label is failed",
        "Send it to MAIN STREET 1, 10115",
        "3 categories",
    ]
