"""The commands a contributor types are there, and the documents name them all."""

import os
import platform
import re
import subprocess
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


@pytest.mark.parametrize("name", [".ci/run", ".ci/all", "requirements/install", "requirements/lock"])
def test_a_script_can_be_run(name: str) -> None:
    assert os.access(ROOT / name, os.X_OK)
    assert (ROOT / name).read_text().startswith("#!")


def stages_of(script):
    return set(re.findall(r"(?m)^stage \w+ make ([a-z-]+)", (ROOT / ".ci" / script).read_text()))


def test_the_workflow_runs_the_gate_on_every_python_that_is_claimed_and_all_tests_nightly():
    jobs = yaml.safe_load((ROOT / ".github" / "workflows" / "ci.yml").read_text())["jobs"]
    commands = {name: [step.get("run") for step in job["steps"]] for name, job in jobs.items()}
    assert ".ci/run" in commands["gate"]
    assert jobs["gate"]["strategy"]["matrix"]["python"] == versions.PYTHONS
    assert "make test-all" in commands["all"]


def test_test_all_has_the_stages_of_the_gate_and_every_target_that_tests():
    testing = {name for name in TARGETS if name.startswith("test")} - {"test-all", "test-versions"}
    assert {"check", "site", "test", "compat"} <= stages_of("run") <= stages_of("all")
    assert testing <= stages_of("all") <= set(TARGETS)


def test_the_lists_of_the_gate_name_tests_that_exist():
    inherited = "".join(path.read_text(encoding="utf-8") for path in ROOT.glob("tests/kit/conformance/*.py"))
    for listing in (ROOT / "tests" / "gate").iterdir():
        assert f"@tests/gate/{listing.name}" in (ROOT / ".ci" / "run").read_text()
        for line in listing.read_text().splitlines():
            file, *names = line.removeprefix("--deselect=").partition("[")[0].split("::")
            source = (ROOT / file).read_text(encoding="utf-8")
            source += inherited if "tests.kit.conformance" in source else ""
            assert all(re.search(rf"(def|class) {name}\b", source) for name in names), line


def test_the_gate_has_further_tests_of_every_package():
    listed = {line.split("/")[1] for line in (ROOT / "tests/gate/packages.txt").read_text().splitlines()}
    tested = {path.parent.name for path in (ROOT / "tests").glob("*/test_*.py")}
    assert tested <= listed


@pytest.mark.posix("bash")
@pytest.mark.subprocess
@pytest.mark.parametrize(("first", "code", "outcome"), [("true", 0, "passed"), ("false", 1, "FAILED")])
def test_a_failed_stage_fails_the_run_and_every_stage_is_timed(first, code, outcome):
    command = ["bash", "-c", f"source .ci/stages.sh; stage one {first}; stage two true; finish"]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.returncode == code
    assert re.findall(r"\d s  (.*)", ended.stdout) == [f"{outcome}  one", "passed  two", "in all"]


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
