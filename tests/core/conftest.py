"""Fixtures for the tests of the rules."""

import pytest

from tests.core.harness import Rulebook


@pytest.fixture
def book() -> Rulebook:
    """Rules over an empty dictionary of records."""
    return Rulebook()


def pytest_itemcollected(item):
    """Keep every case of a pure rule in ``make test``: it takes only milliseconds."""
    if not item.get_closest_marker("slow"):
        item.add_marker("central")
