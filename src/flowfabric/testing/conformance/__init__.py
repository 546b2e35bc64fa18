"""The conformance suite that every store must pass.

To test a store, subclass ``StoreConformance`` and implement ``make_store``::

    class TestMyStore(StoreConformance):
        def make_store(self, path):
            return MyStore(path / "work.db")

The suite needs pytest and pytest-asyncio. It drives the store with a manual clock, compares the stored data
with the memory store's after the same commands, and checks the invariants after every test.
"""

import pytest

from flowfabric.util.discovery import submodule_names

pytest.register_assert_rewrite(*(f"{__name__}.{name}" for name in submodule_names(__name__)))

from flowfabric.testing.conformance.budgets import BudgetConformance  # noqa: E402
from flowfabric.testing.conformance.commands import CommandConformance  # noqa: E402
from flowfabric.testing.conformance.declarations import DeclarationConformance  # noqa: E402
from flowfabric.testing.conformance.demand import DemandConformance  # noqa: E402
from flowfabric.testing.conformance.events import FeedConformance  # noqa: E402
from flowfabric.testing.conformance.failing import FailingConformance  # noqa: E402
from flowfabric.testing.conformance.fences import FenceConformance  # noqa: E402
from flowfabric.testing.conformance.flows import FlowConformance  # noqa: E402
from flowfabric.testing.conformance.held_back import HeldBackConformance  # noqa: E402
from flowfabric.testing.conformance.lanes import LaneConformance  # noqa: E402
from flowfabric.testing.conformance.locks import LockConformance  # noqa: E402
from flowfabric.testing.conformance.model import ModelConformance  # noqa: E402
from flowfabric.testing.conformance.outbox import FlowNewsConformance  # noqa: E402
from flowfabric.testing.conformance.overrides import OverrideConformance  # noqa: E402
from flowfabric.testing.conformance.protocol import ProtocolConformance  # noqa: E402
from flowfabric.testing.conformance.quota_keys import QuotaKeyConformance  # noqa: E402
from flowfabric.testing.conformance.quotas import AdmissionConformance  # noqa: E402
from flowfabric.testing.conformance.retention import RetentionConformance  # noqa: E402
from flowfabric.testing.conformance.retention_periods import StoredPeriodsConformance  # noqa: E402
from flowfabric.testing.conformance.route_blockers import RouteBlockerConformance  # noqa: E402
from flowfabric.testing.conformance.scenarios import ScenarioConformance  # noqa: E402
from flowfabric.testing.conformance.schedules import ScheduleConformance  # noqa: E402
from flowfabric.testing.conformance.stopped_handlers import StoppingConformance  # noqa: E402
from flowfabric.testing.conformance.waiters import WaiterConformance  # noqa: E402
from flowfabric.testing.conformance.workers import DeathConformance, WorkerConformance  # noqa: E402

__all__ = [
    "AdmissionConformance",
    "BudgetConformance",
    "CommandConformance",
    "DeathConformance",
    "DeclarationConformance",
    "DemandConformance",
    "FailingConformance",
    "FeedConformance",
    "FenceConformance",
    "FlowConformance",
    "FlowNewsConformance",
    "HeldBackConformance",
    "LaneConformance",
    "LockConformance",
    "ModelConformance",
    "OverrideConformance",
    "ProtocolConformance",
    "QuotaKeyConformance",
    "RetentionConformance",
    "RouteBlockerConformance",
    "ScenarioConformance",
    "ScheduleConformance",
    "StoppingConformance",
    "StoreConformance",
    "StoredPeriodsConformance",
    "WaiterConformance",
    "WorkerConformance",
]


class StoreConformance(
    ProtocolConformance,
    CommandConformance,
    FenceConformance,
    ScenarioConformance,
    FlowConformance,
    BudgetConformance,
    AdmissionConformance,
    QuotaKeyConformance,
    StoppingConformance,
    RetentionConformance,
    StoredPeriodsConformance,
    RouteBlockerConformance,
    DemandConformance,
    FailingConformance,
    HeldBackConformance,
    LaneConformance,
    LockConformance,
    FeedConformance,
    FlowNewsConformance,
    ScheduleConformance,
    OverrideConformance,
    WaiterConformance,
    WorkerConformance,
    DeathConformance,
    DeclarationConformance,
    ModelConformance,
):
    """The complete conformance suite. To test a store, subclass this class and implement ``make_store``."""
