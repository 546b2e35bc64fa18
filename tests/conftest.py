"""Defaults of the whole suite; what a subject needs stands in that subject's folder."""

import gc
import itertools

import pytest
from hypothesis import settings

from tests import schemas
from tests.simulations import ff, sim, sim_backend, sim_url, simulating  # noqa: F401 - fixtures

pytest_plugins = ["tests.needs"]

# The time limit of a test is pytest's; one example may be slow on a busy machine.
settings.register_profile("suite", deadline=None, max_examples=100, derandomize=True, print_blob=True)
settings.register_profile("long", settings.get_profile("suite"), max_examples=5_000, derandomize=False)
settings.load_profile("suite")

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


def pytest_runtest_logfinish():
    schemas.release()


@pytest.fixture
def tmp_path(tmp_path_factory):
    """As pytest's, which finds a free name by listing the thousands of folders made before."""
    return tmp_path_factory.mktemp(f"test-{next(_folders)}", numbered=False)


@pytest.fixture
def old_sqlite3(monkeypatch):
    """Make the standard library's SQLite report a version that is too old to share a file."""
    monkeypatch.setattr("sqlite3.sqlite_version", "3.40.1")
