"""The two parts of the suite hold every test once, and an undeclared need fails its test."""

import os
import re
import subprocess
import sys

import pytest

from tests.project.tree import ROOT

pytestmark = [pytest.mark.subprocess, pytest.mark.slow]

DECLARED = """
import subprocess
import pytest
from hypothesis import given, strategies

def test_plain(): pass

@given(strategies.booleans())
def test_property(value): pass

@pytest.mark.subprocess
def test_process(): subprocess.run(["true"])

@pytest.mark.parametrize("store", ["postgres", "valkey cluster", "valkey://host", "memory"])
def test_store(store): pass

@pytest.mark.essential
@pytest.mark.parametrize("store", ["valkey", "memory"])
def test_protocol(store): pass

@pytest.mark.parametrize("cost", [
    pytest.param(name, marks=getattr(pytest.mark, name)) for name in ("slow", "realtime", "library")
])
def test_cost(cost): pass

class TestBase:
    def test_method(self): pass

class TestHeir(TestBase): pass
"""
WHOLE_MODULE = """
import pathlib
import pytest

pytestmark = [pytest.mark.filterwarnings("error"), pytest.mark.server]
pathlib.Path("imported").touch()

def test_module(): pass

@getattr(pytest.mark, "essential")  # as a hook or a base class adds it, unseen in this file's text
def test_inherited(): pass
"""
SLOW_MODULE = """
import pytest

pytestmark = pytest.mark.slow

@pytest.mark.realtime
def test_not_only_slow(): pass

@pytest.mark.parametrize("store", ["valkey", "memory", "sqlite"])
def test_first(store): pass

def test_second(): pass
def test_third(): pass
def test_fourth(): pass

@pytest.mark.central
@pytest.mark.parametrize("case", ["valkey", "one", "two"])
def test_rule(case): pass
"""
SLOW_TESTS = """
import pytest

@pytest.mark.slow
def test_alone(): pass
"""
UNDECLARED = """
import asyncio, contextlib, multiprocessing, os, socket, subprocess
from tests.support.servers import shared

def test_run(): subprocess.run(["true"])
def test_asyncio(): asyncio.run(asyncio.create_subprocess_exec("true"))
def test_pool(): multiprocessing.get_context("spawn").Process(target=int).start()
def test_fork(): os.fork() or os._exit(0)
def test_database(): shared(object)()

def test_socket():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))

def test_caught():
    with contextlib.suppress(BaseException):
        subprocess.run(["true"])
"""
QUICK = {
    "test_plain",
    "test_store[valkey://host]",
    "test_protocol[valkey]",
    "test_protocol[memory]",
    "TestBase::test_method",
    "TestHeir::test_method",
    "test_first[memory]",
    "test_second",
    "test_third",
    "test_alone",
    "test_rule[one]",
    "test_rule[two]",
}
REST = {
    "test_process",
    "test_property",
    "test_store[postgres]",
    "test_store[valkey cluster]",
    "test_store[memory]",
    "test_cost[slow]",
    "test_cost[realtime]",
    "test_cost[library]",
    "test_module",
    "test_inherited",
    "test_not_only_slow",
    "test_first[valkey]",
    "test_first[sqlite]",
    "test_fourth",
    "test_rule[valkey]",
}


@pytest.fixture
def run_pytest(tmp_path):
    """Return a function that runs pytest on small files, and returns each test's outcome and message."""
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests" / "test_declared.py").write_text(DECLARED)
    (tmp_path / "tests" / "test_module.py").write_text(WHOLE_MODULE)
    (tmp_path / "tests" / "test_slow_module.py").write_text(SLOW_MODULE)
    (tmp_path / "tests" / "test_slow_tests.py").write_text(SLOW_TESTS)
    (tmp_path / "pytest.ini").write_text("[pytest]\ntestpaths = tests\n")

    def run(*arguments):
        options = ["--disable-plugin-autoload", "-p", "tests.support.needs", "-rpf", "--tb=line"]
        output = subprocess.run(
            [sys.executable, "-m", "pytest", *options, *arguments],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": str(ROOT), "COLUMNS": "300"},
            capture_output=True,
            text=True,
            check=False,
        ).stdout
        lines = re.findall(r"(?m)^(PASSED|FAILED) \S+?::(.+?)(?: - (.*))?$", output)
        return {name: message or outcome for outcome, name, message in lines}

    return run


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], QUICK | REST),
        (["--part", "quick"], QUICK),
        (["--part", "rest"], REST),
        (["--part", "quick", "-p", "randomly", "--randomly-seed=1"], QUICK),
        (["--part", "rest", "-p", "randomly", "--randomly-seed=2"], REST),
        (["--part", "quick", "tests"], QUICK | REST),
    ],
    ids=["all", "quick", "rest", "quick, shuffled", "rest, shuffled", "named folder"],
)
def test_a_part_runs_the_tests_with_its_needs(run_pytest, tmp_path, arguments, expected):
    assert run_pytest(*arguments) == dict.fromkeys(expected, "PASSED")
    assert (tmp_path / "imported").exists() == ("test_module" in expected)


def test_an_undeclared_need_fails_with_the_marker_to_add(run_pytest, tmp_path):
    (tmp_path / "tests" / "test_undeclared.py").write_text(UNDECLARED)
    outcomes = run_pytest("tests/test_undeclared.py")
    assert {name: message.partition("Add @pytest.mark.")[2] for name, message in outcomes.items()} == {
        **dict.fromkeys(["test_run", "test_asyncio", "test_pool", "test_fork", "test_caught"], "subprocess."),
        **dict.fromkeys(["test_database", "test_socket"], "server."),
    }
