"""Runs the programs in the last release's manual and examples with today's source.

They run in a copy of today's tree that has the release's pages and examples in place of its own. A page
states its results itself. The release's drivers start the other programs, and know what those must print.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from xml.etree import ElementTree as ET

from tests.project.compat.releases import CannotJudge
from tests.project.tree import ROOT

OF_TODAY = ("src", "tests", "pyproject.toml", "CHANGELOG.md", "LICENSE")
OF_THE_RELEASE = ("README.md", "docs", "examples", "deploy")
PAGES = "tests/project/compat/released_pages.py"
DRIVERS = ("docs/test_contract.py", "docs/test_typed.py", "examples/test_*.py")
"""The release's tests in ``tests/project`` that do nothing but run its programs."""
PROGRAMS = {
    r"\[(docs/\S+\.md|examples/\S+\.md|README\.md)\]": r"\1",
    r"\[(\S+\.md)\]": r"docs/\1",
    r"\[(\S+\.py)-": r"examples/\1",
    r"test_typing_the_readmes": "README.md",
    r"test_the_tutorial": "docs/tutorial.md",
    r"test_the_curl": "docs/reference/signals.md",
    r"test_contract": "docs/contract.md",
    r"test_the_import_streams": "examples/progress",
    r"test_the_chat_without": "examples/chat",
    r"examples\.test_(\w+)": r"examples/\1",
}
"""The program that a test runs, by the first pattern that its name matches."""


def check(release, jobs, logs):
    """Return a line for each program that fails. If there is one, pytest's output is kept in ``logs``."""
    with tempfile.TemporaryDirectory(prefix="flowfabric-programs-") as folder:
        tree = Path(folder).resolve()
        drivers = [
            path.relative_to(release.tree)
            for pattern in DRIVERS
            for path in sorted((release.tree / "tests/project").glob(pattern))
        ]
        for origin, names in ((ROOT, OF_TODAY), (release.tree, (*OF_THE_RELEASE, *drivers))):
            for name in names:
                (shutil.copytree if (origin / name).is_dir() else shutil.copy)(origin / name, tree / name)
        shutil.rmtree(tree / "docs/contributing")
        options = (
            f"-n{jobs} --dist=worksteal -pno:randomly --continue-on-collection-errors --junitxml=junit.xml"
        )
        done = subprocess.run(
            [sys.executable, "-m", "pytest", *options.split(), PAGES, *drivers],
            cwd=tree,
            env=os.environ | {"PYTHONPATH": str(tree / "src")},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        report = tree / "junit.xml"
        lines = (
            failures(report.read_text(encoding="utf-8"))
            if done.returncode in {0, 1} and report.exists()
            else []
        )
    if lines or done.returncode:
        logs.mkdir(parents=True, exist_ok=True)
        (logs / "programs.log").write_text(done.stdout, encoding="utf-8")
        if not lines:
            raise CannotJudge(f"pytest has ended with {done.returncode}: {done.stdout.strip()[-1_500:]}")
    return lines


def failures(report):
    """Return a line for each failure in pytest's XML report, with the page's line if the traceback has it."""
    lines = set()
    for test in ET.fromstring(report).iter("testcase"):  # noqa: S314 - written by our own pytest
        name = f"{test.get('classname')}.{test.get('name')}"
        found = ((re.search(pattern, name), program) for pattern, program in PROGRAMS.items())
        program = next((match.expand(program) for match, program in found if match), name)
        for problem in (*test.iter("failure"), *test.iter("error"), *test.iter("skipped")):
            places = re.findall(rf"{re.escape(program)}:(\d+)", problem.text or "")
            message = " ".join(problem.get("message").split())[:200]
            lines.add(f"{program}: " + "".join(f"line {number}, " for number in places[-1:]) + message)
    return sorted(lines)
