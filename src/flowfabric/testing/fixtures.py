"""The fixtures that the pytest plugin offers."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

import pytest
import pytest_asyncio

from flowfabric import sync
from flowfabric.app import FlowFabric
from flowfabric.engine.engine import Engine
from flowfabric.stores.urls import store_for
from flowfabric.testing.clock import ClockedStore, ManualClock
from flowfabric.testing.simulation.runner import Simulation, SyncSimulation, simulate

if TYPE_CHECKING:
    from collections.abc import AsyncIterator


@pytest.fixture
def ff_store_url() -> str:
    """The store under test. Override it to run the same tests on another one."""
    return "memory://"


@pytest.fixture
def ff_app() -> FlowFabric:
    """The app under test: one without handlers. Override it to return yours."""
    return FlowFabric("memory://")


@pytest_asyncio.fixture
async def ff_sim(
    ff_app: FlowFabric | sync.FlowFabric, ff_store_url: str
) -> AsyncIterator[Simulation | SyncSimulation]:
    """A running simulation of ``ff_app``, on the store under test."""
    if isinstance(ff_app, sync.FlowFabric):
        with simulate(ff_app, url=ff_store_url) as blocking:
            yield blocking
    else:
        async with simulate(ff_app, url=ff_store_url) as simulation:
            yield simulation


@pytest.fixture
def ff_clock() -> ManualClock:
    """A clock that stands still until the test advances it."""
    return ManualClock()


@pytest_asyncio.fixture
async def ff_engine(ff_store_url: str, ff_clock: ManualClock) -> AsyncIterator[Engine]:
    """A running engine over the store under test, living by ``ff_clock``."""
    store = cast("ClockedStore", store_for(ff_store_url))
    ff_clock.attach(store)
    async with Engine(store, namespace="default") as engine:
        yield engine
