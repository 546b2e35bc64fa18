"""The fixtures of the pytest plugin.

pytest loads this module into every test run, so each fixture imports its own dependencies.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
import pytest_asyncio

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from flowfabric import sync
    from flowfabric.app import FlowFabric
    from flowfabric.testing.simulation.runner import Simulation, SyncSimulation

# ruff: noqa: PLC0415 - see the module's docstring


@pytest.fixture
def ff_store_url() -> str:
    """Return the URL of the store under test. Override this fixture to test on another store."""
    return "memory://"


@pytest.fixture
def ff_app() -> FlowFabric:
    """Return the app under test, which by default has no handlers. Override this fixture to use your app."""
    from flowfabric.app import FlowFabric

    return FlowFabric("memory://")


@pytest_asyncio.fixture
async def ff_sim(
    ff_app: FlowFabric | sync.FlowFabric, ff_store_url: str
) -> AsyncIterator[Simulation | SyncSimulation]:
    """Yield a running simulation of ``ff_app`` on the store under test."""
    from flowfabric import sync
    from flowfabric.testing.simulation.runner import simulate

    if isinstance(ff_app, sync.FlowFabric):
        with simulate(ff_app, url=ff_store_url) as blocking:
            yield blocking
    else:
        async with simulate(ff_app, url=ff_store_url) as simulation:
            yield simulation
