"""The pytest plugin that divides the suite into ``make test`` and ``make test-rest``.

``make test`` runs each test's first case without a marker of ``REST``, all ``central`` cases without a need,
and all ``essential`` cases.
``slow`` alone never removes a whole file: its first three tests stay quick.
A parameter that names a database server implies the marker ``server``, and Hypothesis implies ``exhaustive``.
A test without a declared need fails if it starts a process, binds a socket or asks for a database server.
"""

import multiprocessing.process
import os
import re
import socket
import subprocess
from functools import cache

import pytest
from hypothesis import is_hypothesis_test

from tests.support import servers

NEEDS = ("server", "subprocess", "other_backend", "exhaustive")
ALWAYS_REST = (*NEEDS, "library", "realtime")
REST = (*ALWAYS_REST, "slow")
"""The markers are described in ``pyproject.toml``."""
SLOW_TESTS_KEPT = 3
NAMES_A_SERVER = re.compile(r"([a-z]+ )?(postgres|valkey|cluster|asyncpg|psycopg)( [a-z]+)*")
"""Matches the name of a store or a driver, such as ``valkey cluster``, and no URL."""
MODULE_MARKER = re.compile(
    rf"^pytestmark = (\[[^\]]*)?pytest\.mark\.({'|'.join(ALWAYS_REST)})\b", re.MULTILINE
)
GUARDED = [
    (subprocess.Popen, "__init__", "subprocess"),
    (multiprocessing.process.BaseProcess, "start", "subprocess"),
    *((os, name, "subprocess") for name in ("fork", "posix_spawn", "system") if hasattr(os, name)),
    *([] if os.name == "nt" else [(socket.socket, "bind", "server")]),  # There, every event loop binds one.
    (servers, "start_once", "server"),
]
"""These are replaced while a test without needs runs. An audit hook would slow down every call of ``id``."""

REFUSALS = pytest.StashKey[list]()
CASES_BY_FILE = pytest.StashKey[dict]()
"""Each file's cases in the order of their definition, from before they are shuffled or deselected."""


def pytest_addoption(parser):
    parser.addoption(
        "--part",
        choices=("quick", "rest"),
        help="run the tests of make test, or the others; a file or folder that you name runs in full",
    )


def pytest_ignore_collect(collection_path, config):
    """Skip the import of a module or folder whose tests are all in the rest: some take seconds."""
    if _part(config) != "quick":
        return None
    modules = [collection_path] if collection_path.match("test_*.py") else collection_path.rglob("test_*.py")
    if all(map(_is_rest_module, modules)):
        return True
    return None  # False would override pytest's other reasons to ignore a path


@pytest.hookimpl(trylast=True)  # after the hooks that add markers
def pytest_itemcollected(item):
    if hasattr(item, "callspec") and any(map(NAMES_A_SERVER.fullmatch, item.callspec.id.split("-"))):
        item.add_marker("server")
    if is_hypothesis_test(item.obj):
        item.add_marker("exhaustive")
    item.config.stash.setdefault(CASES_BY_FILE, {}).setdefault(item.path, []).append(item)


def pytest_collection_modifyitems(config, items):
    if part := _part(config):
        quick = set().union(*map(_quick_cases, config.stash.get(CASES_BY_FILE, {}).values()))
        items[:] = [item for item in items if (item in quick) == (part == "quick")]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    item.stash[REFUSALS] = refusals = []
    with pytest.MonkeyPatch.context() as patch:
        if not _has_marker(item, NEEDS):
            for owner, name, need in GUARDED:
                patch.setattr(owner, name, _refusing(f"{owner.__name__}.{name}", need, refusals))
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Report a refusal also if the test has caught it, or if it was raised in another thread or task."""
    report = yield
    if refusals := item.stash[REFUSALS]:
        if report.failed:
            report.sections.append(("undeclared need", refusals[0]))
        else:
            report.outcome, report.longrepr = "failed", refusals[0]
        refusals.clear()
    return report


def _part(config):
    return config.getoption("part") if config.args_source is config.ArgsSource.TESTPATHS else None


def _has_marker(item, names):
    return any(marker.name in names for marker in item.iter_markers())


@cache
def _is_rest_module(path):
    text = path.read_text("utf-8")
    return MODULE_MARKER.search(text) is not None and not re.search(r"mark\.(central|essential)", text)


def _quick_cases(cases):
    """Return those of one file's cases that ``make test`` runs."""
    # The quick part never sees such a module, so the rest must run all of it, whatever markers hooks add.
    if _is_rest_module(cases[0].path):
        return []
    essential = [case for case in cases if case.get_closest_marker("essential")]
    central = [case for case in cases if case.get_closest_marker("central") and not _has_marker(case, NEEDS)]
    first = _first_cases(cases, REST) or _first_cases(cases, ALWAYS_REST)[:SLOW_TESTS_KEPT]
    return essential + central + first


def _first_cases(cases, markers):
    """Return each test's first case that has none of the markers."""
    first = {}
    for case in cases:
        test = case.parent, case.originalname
        if test not in first and not _has_marker(case, markers):
            first[test] = case
    return list(first.values())


def _refusing(function, need, refusals):
    def refuse(*_arguments, **_options):
        __tracebackhide__ = True
        refusals.append(f"This test calls {function}, but declares no need. Add @pytest.mark.{need}.")
        pytest.fail(refusals[-1])

    return refuse
