"""Defaults of the whole suite; the fixtures of a subject are in that subject's folder."""

import asyncio
import gc
import itertools
from functools import cache

import pytest
import starlette.routing
from _pytest.runner import runtestprotocol
from hypothesis import settings

from flowfabric.cli import parser
from flowfabric.reruns.lifetimes import thread_generators
from flowfabric.task.leases import grace
from flowfabric.util.user_warnings import WarningLog
from tests.support import clocks, schemas
from tests.support.simulations import ff, sim, sim_backend, sim_url, simulating  # noqa: F401 - fixtures

pytest_plugins = [
    "tests.support.collection_order",
    "tests.support.file_durations",
    "tests.support.needs",
    "tests.support.systems",
]

# The time limit of a test is pytest's; one example may be slow on a busy machine.
settings.register_profile("suite", deadline=None, max_examples=100, derandomize=True, print_blob=True)
settings.register_profile("long", settings.get_profile("suite"), max_examples=5_000, derandomize=False)
settings.load_profile("suite")

# Old versions of pytest-asyncio would otherwise create a default loop, which nothing closes.
asyncio.set_event_loop(None)

_folders = itertools.count()


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """What is collected lives to the end, and the garbage collector would walk over it again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000)
        gc.enable()


def _adapt_unshared_parser(built, project, adapt=parser.adapt_parser):
    """Take the parser out of the cache before a Django command changes it."""
    parser.build_parser.cache_clear()
    adapt(built, project)


def _caught_outside_templates(code, offset, caught_at=thread_generators.caught_at):
    """Skip the page's templates, which a sync handler makes Python disassemble at each ``yield``."""
    return () if code.co_filename.endswith(".html") else caught_at(code, offset)


def pytest_configure():
    """Shorten three functions that would take most of the time of thousands of tests, and the grace."""
    grace.GRACE_S = 0.1  # Many tests cancel a step that never ends.
    thread_generators.caught_at = _caught_outside_templates
    starlette.routing.compile_path = cache(starlette.routing.compile_path)
    parser.build_parser = cache(parser.build_parser)
    parser.adapt_parser = _adapt_unshared_parser


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item, nextitem):
    """Run a test in a process of xdist, and report its setup and teardown only if they fail or are slow.

    Sending all three reports of each test to the main process costs more than many tests do.
    """
    if not hasattr(item.config, "workerinput"):
        return None
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    for report in runtestprotocol(item, log=False, nextitem=nextitem):
        if report.when == "call" or not report.passed or report.duration >= item.config.option.durations_min:
            item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


def pytest_collection_finish():
    parser.build_parser.cache_clear()  # test modules keep that parser, so no command may change it


def pytest_runtest_logfinish():
    clocks.restore()
    schemas.release()


@pytest.fixture
def tmp_path(tmp_path_factory):
    """As pytest's, which finds a free name by listing the thousands of folders made before."""
    return tmp_path_factory.mktemp(f"test-{next(_folders)}", numbered=False)


@pytest.fixture(autouse=True)
def no_garbage(request):
    """Free earlier tests' futures before a test that reads the log: asyncio logs their unread errors."""
    if "caplog" in request.fixturenames:
        gc.collect()
        gc.freeze()  # The survivors are modules and caches, which the next collection need not visit.


def pytest_runtest_logstart():
    """Let no test depend on the warnings that an earlier one has logged outside an app."""
    WarningLog().make_default()


@pytest.fixture
def old_sqlite3(monkeypatch):
    """Make the standard library's SQLite report a version that is too old to share a file."""
    monkeypatch.setattr("sqlite3.sqlite_version", "3.40.1")
