"""A cluster with replicas, which the tests of a module share."""

import pytest

from tests.support.valkey import Cluster


@pytest.fixture(scope="module")
def shared():
    made = Cluster(replicas=1)
    yield made
    made.remove()


@pytest.fixture
def cluster(shared):
    """A cluster in which every primary has a replica, whole again after each test."""
    yield shared
    shared.heal()
