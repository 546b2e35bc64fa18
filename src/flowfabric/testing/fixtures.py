"""The fixtures of the pytest plugin.

pytest loads this module into every test run, so its imports are lazy. It also evaluates the fixtures'
annotations, which are therefore quoted.
"""

# ruff: noqa: UP037

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

lazy from flowfabric import sync
lazy from flowfabric.app import FlowFabric
lazy from flowfabric.testing.simulation.runner import Simulation, SyncSimulation, simulate


def __dir__() -> list[str]:
    """List only the fixtures. pytest reads every listed name, which would carry out the lazy imports."""
    return ["ff_app", "ff_sim", "ff_store_url"]


@pytest.fixture
def ff_store_url() -> str:
    """Return the URL of the store under test. Override this fixture to test on another store."""
    return "memory://"


@pytest.fixture
def ff_app() -> "FlowFabric":
    """Return the app under test, which by default has no handlers. Override this fixture to use your app."""
    return FlowFabric("memory://")


@pytest_asyncio.fixture
async def ff_sim(
    ff_app: "FlowFabric | sync.FlowFabric", ff_store_url: str
) -> "AsyncIterator[Simulation | SyncSimulation]":
    """Yield a running simulation of ``ff_app`` on the store under test."""
    if isinstance(ff_app, sync.FlowFabric):
        with simulate(ff_app, url=ff_store_url) as blocking:
            yield blocking
    else:
        async with simulate(ff_app, url=ff_store_url) as simulation:
            yield simulation
