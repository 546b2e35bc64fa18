"""These tests use an app over the memory store."""

from tests.app.fixtures import app  # noqa: F401 - a fixture
