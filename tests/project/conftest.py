"""The fixture with which today's pages and those of the last release are run."""

from tests.project.docs.running import run_page  # noqa: F401 - a fixture
