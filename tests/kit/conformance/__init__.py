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

from tests.kit.conformance.budgets import BudgetConformance  # noqa: E402
from tests.kit.conformance.commands import CommandConformance  # noqa: E402
from tests.kit.conformance.declarations import DeclarationConformance  # noqa: E402
from tests.kit.conformance.demand import DemandConformance  # noqa: E402
from tests.kit.conformance.editions import EditionConformance  # noqa: E402
from tests.kit.conformance.events import FeedConformance  # noqa: E402
from tests.kit.conformance.failing import FailingConformance  # noqa: E402
from tests.kit.conformance.fences import FenceConformance  # noqa: E402
from tests.kit.conformance.flows import FlowConformance  # noqa: E402
from tests.kit.conformance.held_back import HeldBackConformance  # noqa: E402
from tests.kit.conformance.lanes import LaneConformance  # noqa: E402
from tests.kit.conformance.locks import LockConformance  # noqa: E402
from tests.kit.conformance.model import ModelConformance  # noqa: E402
from tests.kit.conformance.outbox import FlowNewsConformance  # noqa: E402
from tests.kit.conformance.overrides import OverrideConformance  # noqa: E402
from tests.kit.conformance.protocol import ProtocolConformance  # noqa: E402
from tests.kit.conformance.quota_keys import QuotaKeyConformance  # noqa: E402
from tests.kit.conformance.quotas import AdmissionConformance  # noqa: E402
from tests.kit.conformance.rate_limits import RateLimitConformance  # noqa: E402
from tests.kit.conformance.retention import RetentionConformance  # noqa: E402
from tests.kit.conformance.retention_periods import StoredPeriodsConformance  # noqa: E402
from tests.kit.conformance.route_blockers import RouteBlockerConformance  # noqa: E402
from tests.kit.conformance.scenarios import ScenarioConformance  # noqa: E402
from tests.kit.conformance.schedules import ScheduleConformance  # noqa: E402
from tests.kit.conformance.stopped_handlers import StoppingConformance  # noqa: E402
from tests.kit.conformance.tenants import TenantConformance  # noqa: E402
from tests.kit.conformance.waiters import WaiterConformance  # noqa: E402
from tests.kit.conformance.workers import DeathConformance, WorkerConformance  # noqa: E402

__all__ = [
    "AdmissionConformance",
    "BudgetConformance",
    "CommandConformance",
    "DeathConformance",
    "DeclarationConformance",
    "DemandConformance",
    "EditionConformance",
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
    "RateLimitConformance",
    "RetentionConformance",
    "RouteBlockerConformance",
    "ScenarioConformance",
    "ScheduleConformance",
    "StoppingConformance",
    "StoreConformance",
    "StoredPeriodsConformance",
    "TenantConformance",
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
    RateLimitConformance,
    AdmissionConformance,
    QuotaKeyConformance,
    TenantConformance,
    StoppingConformance,
    RetentionConformance,
    StoredPeriodsConformance,
    RouteBlockerConformance,
    DemandConformance,
    FailingConformance,
    HeldBackConformance,
    EditionConformance,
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
