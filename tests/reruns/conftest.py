"""These tests run on a distant store."""

from tests.worker.fixtures import app, did, sim_backend  # noqa: F401 - fixtures
