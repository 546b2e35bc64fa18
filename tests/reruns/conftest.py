"""These tests run on a distant store."""

from tests.reruns.endings import ending  # noqa: F401 - a fixture
from tests.worker.fixtures import app, did, sim_backend  # noqa: F401 - fixtures
