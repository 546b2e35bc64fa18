"""Reserving before a paid call, settling after it, and reading what was spent.

A reservation is made in one *account*: a budget, or without a ``budget_id`` the costs of the execution and
its ancestors, which their own limits bound.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.budgets import AmountByDimension, OnHardLimit
from flowfabric.contracts.ids import (
    Amount,
    BudgetId,
    ExecutionId,
    IdempotencyKey,
    LeaseFence,
    Name,
    Namespace,
    OptionalName,
    TimestampMs,
)
from flowfabric.contracts.overrides import Override


class UsageCounted(Outcome, tag="Counted"):
    """The amounts count, and no hard limit is passed."""


class OverLimit(Outcome, tag="OverLimit"):
    """A hard limit is passed, or would be."""

    name: str
    """The budget, or the execution whose limit it is."""
    dimension: str
    current_usage: Amount
    hard_limit: Amount
    on_hard_limit: OnHardLimit = OnHardLimit.DENY
    """The action for this refusal. ``pause`` means that the caller should wait for headroom."""


ReserveUsageResult: TypeAlias = UsageCounted | OverLimit


class ReserveUsageArgs(Command[ReserveUsageResult]):
    """Count amounts before they are spent, unless they would pass a hard limit."""

    execution_id: ExecutionId
    fence: LeaseFence
    reservation_id: Name
    amounts: AmountByDimension
    budget_id: BudgetId | None = None
    known_dimensions_only: bool = False
    """Leave out the dimensions that the budget does not name."""
    step: OptionalName = ""
    is_lasting: bool = False
    """It stays open while the attempt waits without a worker, and a later run of the handler settles it."""
    is_forced: bool = False
    """Count the amounts even if they do not fit."""
    own_amounts: AmountByDimension = msgspec.field(default_factory=dict)
    """What the caller holds of this budget in enclosing blocks. Waiting cannot free that."""


class UsageSettled(Outcome, tag="Settled"):
    """The reservation is over, or was before."""


SettleUsageResult: TypeAlias = UsageSettled


class SettleUsageArgs(Command[SettleUsageResult]):
    """Count what was spent in place of what was reserved. Knowing the reservation's id gives the right."""

    execution_id: ExecutionId
    reservation_id: Name
    spent: AmountByDimension
    budget_id: BudgetId | None = None


RecordCostResult: TypeAlias = UsageCounted | OverLimit


class RecordCostArgs(Command[RecordCostResult]):
    """Add what was spent without a reservation to the costs of an execution, also past a limit."""

    execution_id: ExecutionId
    fence: LeaseFence
    amounts: AmountByDimension
    dedup_key: IdempotencyKey
    """The same amounts count once in 24 hours under one key."""
    step: OptionalName = ""


class Cost(Value):
    """What an execution has spent or holds reserved, in all its attempts and replays."""

    own: dict[str, Amount] = msgspec.field(default_factory=dict)
    tree: dict[str, Amount] = msgspec.field(default_factory=dict)
    """Together with its descendants."""
    limits: dict[str, Amount] = msgspec.field(default_factory=dict)
    steps: dict[str, dict[str, Amount]] = msgspec.field(default_factory=dict)
    """By ``name[ordinal]``, for the first 200 steps that have spent something."""


class ReadCostArgs(Command[Cost]):
    """Read what an execution has cost."""

    execution_id: ExecutionId


class BudgetSummary(Value):
    """One budget in a list."""

    budget_id: BudgetId
    name: str
    namespace: str
    usage: dict[str, Amount]
    """What is spent or reserved."""
    reserved: dict[str, Amount]
    hard_limits: dict[str, Amount]
    soft_limits: dict[str, Amount]
    on_hard_limit: OnHardLimit
    closed_at: TimestampMs | None = None
    next_reset_at: TimestampMs | None = None
    waiting: Amount = 0
    """How many executions wait for headroom, up to 1,000."""
    overrides: tuple[Override, ...] = ()


class BudgetsPage(Value):
    """Some budgets."""

    budgets: tuple[BudgetSummary, ...] = ()
    next_after: BudgetId | None = None


class ListBudgetsArgs(Command[BudgetsPage]):
    """List the budgets of a namespace, or of all that the caller may see."""

    namespace: Namespace | None = None
    after: BudgetId | None = None
    limit: Annotated[int, Meta(ge=1, le=500)] = 100


class Spender(Value):
    """Who has spent how much of a budget."""

    spender: str
    """An execution; ``admin`` for reports from outside, ``forgotten`` for executions that are gone."""
    execution_kind: str = ""
    spent: dict[str, Amount]


class TopSpenders(Value):
    """Those who have spent most of one dimension, in that order."""

    dimension: str = ""
    spenders: tuple[Spender, ...] = ()


class ListTopSpendersArgs(Command[TopSpenders]):
    """List who has spent most of a budget in its current period."""

    budget_id: BudgetId
    dimension: Name | None = None
    """When absent, the one that is nearest to its hard limit."""
    limit: Annotated[int, Meta(ge=1, le=100)] = 10
