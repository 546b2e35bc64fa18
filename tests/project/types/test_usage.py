"""The public API is typed as its users see it."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.subprocess, pytest.mark.slow]

ROOT = Path(__file__).parents[3]


def run_mypy(*programs: Path) -> subprocess.CompletedProcess[str]:
    mypy = [sys.executable, "-m", "mypy", "--strict", "--follow-imports=silent", "--config-file="]
    return subprocess.run(
        [*mypy, f"--cache-dir=.mypy_cache/{programs[0].stem}", *map(str, programs)],
        cwd=ROOT,
        env={"MYPYPATH": "src"},
        capture_output=True,
        text=True,
        check=False,
    )


def test_strict_mypy_finds_exactly_the_planted_errors_in_user_code() -> None:
    checked = run_mypy(Path(__file__).with_name("usage.py"))
    assert checked.returncode == 0, checked.stdout + checked.stderr


def test_strict_mypy_refuses_exactly_the_inputs_that_are_marked_as_wrong() -> None:
    programs = [Path(__file__).with_name(name) for name in ("inputs.py", "declared.py")]
    wrong = {
        f"{program.name}:{number}"
        for program in programs
        for number, line in enumerate(program.read_text(encoding="utf-8").splitlines(), 1)
        if line.endswith("# wrong")
    }
    checked = run_mypy(*programs)
    refused = set(re.findall(r"(\w+\.py:\d+): error", checked.stdout))
    assert refused == wrong, checked.stdout + checked.stderr
