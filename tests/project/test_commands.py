"""The commands a contributor types are there, and the documents name them all."""

import os
import platform
import re
import sys

import pytest
import yaml

from flowfabric.reruns.loop.hook_checks import NEWEST_TESTED
from tests.project import versions
from tests.project.tree import ROOT

DAILY = ["check", "test", "docs", "bench", "demo"]
MAKEFILE = (ROOT / "Makefile").read_text()
TARGETS = re.findall(r"^([a-z-]+):", MAKEFILE, re.MULTILINE)


def missing_commands(text: str) -> list[str]:
    return [name for name in DAILY if not re.search(rf"\bmake {name}\b", text)]


def test_the_five_commands_exist() -> None:
    assert set(DAILY) <= set(TARGETS)


def test_every_target_is_phony_and_explained() -> None:
    (phony,) = re.findall(r"^\.PHONY: (.*)$", MAKEFILE, re.MULTILINE)
    explained = re.findall(r"^([a-z-]+):.*## \w+", MAKEFILE, re.MULTILINE)
    assert sorted(phony.split()) == sorted(TARGETS) == sorted(explained)


def test_the_contributors_page_names_the_daily_commands() -> None:
    assert missing_commands((ROOT / "CONTRIBUTING.md").read_text()) == []


def test_the_readme_gives_two_commands_before_its_first_section() -> None:
    opening = (ROOT / "README.md").read_text().partition("\n## ")[0]
    assert re.findall(r"`make ([a-z-]+)`", opening) == ["demo", "test"]


def test_each_campaign_has_a_long_form_and_a_row_in_the_readme():
    campaigns = ROOT / "tests" / "campaigns"
    folders = {path.parent.name for path in campaigns.glob("*/test_*.py")}
    section = (ROOT / "tests" / "README.md").read_text().partition("## Campaigns")[2].partition("\n#")[0]
    assert folders == {path.parent.name for path in campaigns.glob("*/__main__.py")}
    assert folders == set(re.findall(r"(?m)^\| `([a-z_]+)`", section))


def test_a_missing_command_is_seen() -> None:
    assert missing_commands("`make check`, `make tests`, `make docs`, `make bench`, `make demo`") == ["test"]


@pytest.mark.parametrize("name", [".ci/run", "requirements/install", "requirements/lock"])
def test_a_script_can_be_run(name: str) -> None:
    assert os.access(ROOT / name, os.X_OK)
    assert (ROOT / name).read_text().startswith("#!")


def test_the_workflow_calls_the_targets_of_ci_on_every_python_that_is_claimed():
    jobs = yaml.safe_load((ROOT / ".github" / "workflows" / "ci.yml").read_text())["jobs"]
    commands = [step.get("run", "") for job in jobs.values() for step in job["steps"]]
    called = {command.split()[-1] for command in commands if command.startswith("make ")}
    local = set(re.findall(r"(?m)^ *make ([a-z-]+)", (ROOT / ".ci" / "run").read_text()))
    assert {"check", "test"} <= local <= called <= set(TARGETS)
    assert jobs["test"]["strategy"]["matrix"]["python"] == versions.PYTHONS


def test_workers_do_not_warn_of_a_python_that_is_claimed():
    assert ".".join(map(str, NEWEST_TESTED)) == versions.PYTHONS[-1]


@pytest.mark.subprocess
def test_a_program_of_another_version_is_not_tested_in_place_of_the_claimed_one():
    major, minor = sys.version_info[:2]
    assert versions.version_of(sys.executable, f"{major}.{minor}", "--python") == platform.python_version()
    with pytest.raises(SystemExit, match=r"is version 3\.\d+.*Install version 3\.1, .* --python"):
        versions.version_of(sys.executable, "3.1", "--python")
    with pytest.raises(SystemExit, match="no-such-program cannot be run"):
        versions.version_of("no-such-program", 8, "--valkey")
