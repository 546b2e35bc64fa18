"""Budgets, their usage, and what each execution has spent."""

from __future__ import annotations

from collections import Counter
from typing import Final

import msgspec

from flowfabric.contracts.budgets import EnforcementMode, OnHardLimit, OnSoftLimit
from flowfabric.contracts.ids import DEFAULT_NAMESPACE, flow_partition
from flowfabric.contracts.overrides import Override
from flowfabric.contracts.partitions import (
    BUDGET_PARTITIONS,
)
from flowfabric.core.records.base import Record
from flowfabric.core.records.overrides import Settings


class Budget(Record):
    """What a budget allows, and whether what it is attached to may be claimed.

    The counters are kept apart: a claim rests on this record, and must not collide with each
    report of usage.
    """

    KIND = "budget"

    budget_id: str
    namespace: str
    created_at: int
    last_updated_at: int
    name: str = ""
    scope_type: str = ""
    scope_id: str = ""
    enforcement_mode: EnforcementMode = EnforcementMode.STRICT
    on_hard_limit: OnHardLimit = OnHardLimit.DENY
    on_soft_limit: OnSoftLimit = OnSoftLimit.WARN
    reset_interval_ms: int = 0
    hard_limits: dict[str, int] = {}
    soft_limits: dict[str, int] = {}
    period: int = 0
    """How often the budget was reset. Usage and ledgers belong to one period."""
    last_reset_at: int | None = None
    next_reset_at: int | None = None
    oldest_period: int = 0
    """The first period of which ledgers may be left."""
    joining_at: int | None = None
    """When the ledgers of executions that are gone are next joined into one."""
    closed_at: int | None = None
    """Since when nothing that the budget is attached to is claimed."""
    closed_dimension: str = ""
    cancelling_at: int | None = None
    """Executions created up to then are still to be cancelled."""
    waking_at: int | None = None
    """Set while executions that wait for headroom are still to be unblocked."""
    largest_wanted: dict[str, int] = {}
    """The largest reservations that ever had to wait. While they fit, nobody can be waiting."""
    turn: int = 0
    """Counts how often there was something to do for those that wait."""
    settings: Settings | None = None
    """None in a record of format 1 or 2, until it is declared or changed."""

    @property
    def is_shareable(self) -> bool:
        """Whether unrestricted callers may use it in any namespace, as clients of the contracts do."""
        return self.namespace == DEFAULT_NAMESPACE and not self.name

    @property
    def overrides(self) -> tuple[Override, ...]:
        """The operators' overrides."""
        return () if self.settings is None else self.settings.overrides

    @property
    def identity(self) -> str:
        return budget_identity(self.budget_id)


def budget_identity(budget_id: str) -> str:
    """The identity of a budget, which that of everything about it begins with."""
    return f"{{b:{flow_partition(budget_id, BUDGET_PARTITIONS)}}}:{budget_id}"


class BudgetUsage(Record):
    """What was spent in the current period: the sum of its ledgers."""

    KIND = "budget_usage"

    budget_id: str
    namespace: str
    usage: dict[str, int] = {}
    reserved: dict[str, int] = {}
    """The part of the usage that is not settled yet."""
    breach_count: int = 0
    soft_breach_count: int = 0
    last_breach_at: int | None = None
    last_breach_dimension: str = ""
    revision: int = 0
    """Counts the changes of the usage."""

    @property
    def identity(self) -> str:
        return budget_identity(self.budget_id)


class UsageReservation(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """Amounts that are counted for a paid call and not settled yet."""

    reservation_id: str
    amounts: dict[str, int]
    lease_epoch: int
    known_dimensions_only: bool = False
    step: str = ""
    has_lapsed: bool = False
    """Whether its lease has ended, so that it is shown as spent."""
    attempt_index: int | None = None
    """Set if it outlasts its lease: it is open until this attempt ends."""

    @property
    def is_lasting(self) -> bool:
        """Whether a later run of the handler may settle it."""
        return self.attempt_index is not None


class ExecutionCost(Record):
    """What an execution has spent or reserved. It is kept apart, so spending never collides with a lease."""

    KIND = "cost"

    execution_id: str
    namespace: str
    parent_id: str | None = None
    limits: dict[str, int] = {}
    """Like the parent a copy from the execution, so that a reservation reads one record for each ancestor."""
    own: dict[str, int] = {}
    tree: dict[str, int] = {}
    steps: dict[str, dict[str, int]] = {}
    reservations: tuple[UsageReservation, ...] = ()

    @property
    def identity(self) -> str:
        return self.execution_id


class BudgetLedger(Record):
    """What one spender has spent of a budget in one period."""

    KIND = "budget_ledger"

    budget_id: str
    namespace: str
    period: int
    spender: str
    """An execution id, or ``ADMIN``, or ``FORGOTTEN``."""
    spent: dict[str, int] = {}
    """With what is reserved."""
    reservations: tuple[UsageReservation, ...] = ()
    lease_expires_at: int = 0
    """When to look whether the spender still holds the lease of its open reservations."""
    is_ranked: bool = False
    """Whether it stands in the index of spenders; what earlier releases have written does not."""

    @property
    def open_reservations(self) -> tuple[UsageReservation, ...]:
        """Those whose calls may still run."""
        return tuple(one for one in self.reservations if not one.has_lapsed)

    @property
    def reserved(self) -> dict[str, int]:
        """The sum of the open reservations."""
        return dict(sum((Counter(one.amounts) for one in self.open_reservations), Counter[str]()))

    @property
    def identity(self) -> str:
        return ledger_identity(self.budget_id, self.period, self.spender)


ADMIN: Final = "admin"
"""The spender of what is reported outside of any execution."""

FORGOTTEN: Final = "forgotten"
"""The spender of what was spent by executions that are gone."""


def ledger_identity(budget_id: str, period: int, spender: str) -> str:
    """The identity of one spender's ledger in one period."""
    return f"{budget_identity(budget_id)}/{period}/{spender}"
