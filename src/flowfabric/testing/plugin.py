"""The pytest plugin: fixtures for testing programs that use FlowFabric.

``ff_sim`` is a simulation of ``ff_app``, which you override in ``conftest.py`` to return your app.
``ff_store_url`` is the store's URL: an in-memory store, unless a test module overrides the fixture.

The fixtures need pytest-asyncio. The summary of FlowFabric's warnings does not.
"""

from importlib.util import find_spec

import pytest

from flowfabric.testing.warning_summary import WarningSummary
from flowfabric.util.user_warnings import listeners
lazy from flowfabric.testing import fixtures


def pytest_configure(config: pytest.Config) -> None:
    """Register the summary of warnings, and the fixtures if they work."""
    if not (
        config.getoption("disable_warnings", default=False)
        or config.pluginmanager.has_plugin("flowfabric.warnings")
    ):
        config.pluginmanager.register(summary := WarningSummary(), "flowfabric.warnings")
        listeners.add(summary)
    if find_spec("pytest_asyncio") is not None and not config.pluginmanager.has_plugin("flowfabric.fixtures"):
        config.pluginmanager.register(fixtures, "flowfabric.fixtures")
