"""Budgets: spending limits in named dimensions, and the action taken when a limit is reached.

A budget counts usage per dimension for the current period. A usage report that would exceed a hard
limit is rejected and only increments the breach count, unless the report sets ``already_spent``.
A limit of 0 means unlimited, unless ``zero_limits`` names it.
"""

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.ids import (
    Amount,
    BudgetId,
    DurationMs,
    ExecutionId,
    IdempotencyKey,
    LeaseFence,
    Name,
    Namespace,
    OptionalName,
    Text,
    TimestampMs,
)
from flowfabric.contracts.limits import BUDGET_PERIOD_MS_MIN, DIMENSIONS_MAX
from flowfabric.contracts.overrides import Declared, Declarer, Override, OverridesRemoved, SettingNames
from flowfabric.contracts.words import Word
from flowfabric.errors import InvalidInput

Dimensions: TypeAlias = Annotated[tuple[Name, ...], Meta(max_length=DIMENSIONS_MAX)]
Amounts: TypeAlias = Annotated[tuple[Amount, ...], Meta(max_length=DIMENSIONS_MAX)]
_LimitChanges: TypeAlias = Annotated[tuple[Amount | None, ...], Meta(max_length=DIMENSIONS_MAX)]
AmountByDimension: TypeAlias = Annotated[dict[Name, Amount], Meta(max_length=DIMENSIONS_MAX)]


class EnforcementMode(Word):
    """Whether hard limits are enforced."""

    STRICT = "strict"
    """Reject a usage report that would exceed a hard limit."""
    ADVISORY = "advisory"
    """Count all usage and report breaches, but never reject a usage report."""


class OnHardLimit(Word):
    """The action applied to a budget's runs when a usage report exceeds a hard limit.

    Whichever action is chosen, workers do not claim the budget's runs while its usage is at a hard limit.
    """

    DENY = "deny"
    """Reject the usage report. The budget's other running executions continue."""
    FAIL = "fail"
    """A synonym of ``deny``, for clients that fail the execution when a report is rejected."""
    PAUSE = "pause"
    """Pause the execution that reported the usage.

    Workers claim none of the budget's executions until the budget has headroom again.
    """
    CANCEL = "cancel"
    """Cancel all executions that the budget is attached to."""


class OnSoftLimit(Word):
    """The action taken when usage exceeds a soft limit.

    Whichever action is chosen, the result of the usage report indicates the breach.
    """

    WARN = "warn"
    """Publish an event each time a dimension's usage rises above its soft limit."""
    IGNORE = "ignore"


class BudgetCreated(Outcome, tag="Created"):
    """The budget was created."""

    budget_id: BudgetId


class BudgetExists(Outcome, tag="AlreadySatisfied"):
    """An identical budget already exists."""

    budget_id: BudgetId


CreateBudgetResult: TypeAlias = BudgetCreated | BudgetExists


class CreateBudgetArgs(Command[CreateBudgetResult]):
    """Create a budget. ``dimensions``, ``hard_limits`` and ``soft_limits`` are parallel lists.

    A named budget must use the id ``budget_id_of(namespace, name)``.
    """

    budget_id: BudgetId
    scope_type: OptionalName
    scope_id: OptionalName
    enforcement_mode: EnforcementMode
    on_hard_limit: OnHardLimit
    on_soft_limit: OnSoftLimit
    reset_interval_ms: DurationMs
    """The length of a budget period, at least one second. 0 disables automatic resets."""
    dimensions: Dimensions
    hard_limits: Amounts
    soft_limits: Amounts
    namespace: Namespace | None = None
    """The budget's namespace.

    Defaults to the caller's namespace, or to ``default`` if the caller is not bound to a namespace.
    """
    name: OptionalName = ""
    now: TimestampMs | None = None
    existing_only: bool = False
    """If true, create nothing, and only check that an identical budget exists.

    The server sets this flag if the caller's API token is not permitted to create budgets.
    """
    per_ms: DurationMs = 0
    """The time for which an amount counts after it is settled, at least one second. 0 means until a reset.

    It excludes ``reset_interval_ms``, and the ``on_hard_limit`` action ``cancel``.
    """
    zero_limits: SettingNames = ()
    """The limits, such as ``hard.cents``, whose 0 allows nothing, instead of being no limit."""

    def validate(self) -> None:
        """Check that the lists have equal lengths, dimensions are unique and the period is valid."""
        require_parallel(self.dimensions, hard_limits=self.hard_limits, soft_limits=self.soft_limits)
        require_distinct(self.dimensions)
        if 0 < self.reset_interval_ms < BUDGET_PERIOD_MS_MIN:
            raise InvalidInput(
                field="reset_interval_ms",
                value=self.reset_interval_ms,
                rule=f"0, or {BUDGET_PERIOD_MS_MIN} or more",
                rule_is="condition",
            )
        if not self.per_ms:
            return
        if self.per_ms < BUDGET_PERIOD_MS_MIN:
            rule = "at least one second"
            raise InvalidInput(field="per", value=f"{self.per_ms} ms", rule=rule, rule_is="condition")
        if self.reset_interval_ms:
            rule = "given without reset_every, because amounts either expire one by one or are reset together"
            raise InvalidInput(field="per", value=f"{self.per_ms} ms", rule=rule, rule_is="condition")
        if self.on_hard_limit is OnHardLimit.CANCEL:
            rule = "pause or deny in a budget with per, which is often full and soon has room again"
            raise InvalidInput(field="on_hard_limit", value="cancel", rule=rule, rule_is="condition")


class DeclareBudgetArgs(Command[Declared]):
    """Create a budget or update its declared values. Operator overrides stay in force."""

    budget: CreateBudgetArgs
    declarer: Declarer = Declarer()

    def validate(self) -> None:
        """Validate the nested budget definition."""
        self.budget.validate()


class BudgetLimitsChanged(Outcome, tag="Changed"):
    """The budget's limits were changed. The fields give the new limits."""

    hard_limits: dict[str, Amount]
    soft_limits: dict[str, Amount]
    zero_limits: SettingNames = ()
    """The limits, such as ``hard.cents``, whose 0 allows nothing, instead of being no limit."""


class ChangeBudgetLimitsArgs(Command[BudgetLimitsChanged]):
    """Override a budget's limits for the given dimensions. Other limits and the usage are unchanged."""

    budget_id: BudgetId
    dimensions: Dimensions
    hard_limits: _LimitChanges
    """The new hard limit of each dimension, or None to leave it unchanged."""
    soft_limits: _LimitChanges
    """The new soft limit of each dimension, or None to leave it unchanged."""
    reason: Text = ""
    """The reason for the change, recorded in the operator log."""
    zero_limits: SettingNames = ()
    """The limits, such as ``hard.cents``, whose 0 allows nothing, instead of being no limit."""

    def validate(self) -> None:
        """Check that the lists have equal lengths and that the dimensions are unique."""
        require_parallel(self.dimensions, hard_limits=self.hard_limits, soft_limits=self.soft_limits)
        require_distinct(self.dimensions)


class RemoveBudgetOverridesArgs(Command[OverridesRemoved]):
    """Remove operator overrides from a budget, restoring its declared limits."""

    budget_id: BudgetId
    settings: SettingNames = ()
    """The overrides to remove, such as ``hard.tokens`` or ``soft.tokens``. If empty, all are removed."""
    reason: Text = ""


class BudgetReset(Outcome, tag="Reset"):
    """The budget was reset and a new period has started."""

    next_reset_at: TimestampMs
    """The time of the next automatic reset, or 0 if the budget does not reset automatically."""


ResetBudgetResult: TypeAlias = BudgetReset


class ResetBudgetArgs(Command[ResetBudgetResult]):
    """Reset a budget's usage to zero and start a new period. Scheduled resets are unaffected."""

    budget_id: BudgetId
    now: TimestampMs | None = None


class BudgetHeld(Outcome, tag="Held"):
    """The budget grants no reservation before ``held_until``."""

    held_until: TimestampMs
    """The end of the hold, or 0 if the budget was left alone."""
    is_unrelated: bool = False
    """Whether the budget has none of the refused request's ``dimensions``."""


class HoldBudgetArgs(Command[BudgetHeld]):
    """Grant no reservation of a budget with ``per`` for a time. A longer hold stays in force."""

    budget_id: BudgetId
    duration_ms: DurationMs
    """The length of the hold. More than five minutes count as five minutes."""
    reason: Text = ""
    execution_id: ExecutionId | None = None
    """The execution whose request was refused. It may hold a budget that another namespace shares with it.

    A budget without ``per`` is then left alone instead of refusing the command.
    """
    is_requested: bool = True
    """Whether the provider has asked for the pause. Otherwise only a budget whose calls wait is held."""
    dimensions: Annotated[tuple[Name, ...], Meta(max_length=DIMENSIONS_MAX + 2)] | None = None
    """The dimensions in which the refused request counts, if they are known.

    A budget that has none of them is held only for a requested pause, and is not paced.
    """
    host: OptionalName = ""
    """A digest of the host that has refused the request. Reservations for other hosts then pass the hold."""


class BudgetStatus(Value):
    """A budget's limits, usage and breach history."""

    budget_id: str
    scope_type: str
    scope_id: str
    enforcement_mode: str
    usage: dict[str, Amount]
    hard_limits: dict[str, Amount]
    soft_limits: dict[str, Amount]
    breach_count: Amount
    soft_breach_count: Amount
    last_breach_at: TimestampMs | None = None
    last_breach_dim: str | None = None
    next_reset_at: TimestampMs | None = None
    created_at: TimestampMs | None = None
    name: str = ""
    on_hard_limit: str = ""
    on_soft_limit: str = ""
    closed_at: TimestampMs | None = None
    """The time at which the budget was closed because it reached a hard limit, or None if it is open.

    Workers do not claim the executions of a closed budget.
    """
    reserved: dict[str, Amount] = msgspec.field(default_factory=dict)
    """The part of ``usage`` that is reserved for paid calls in progress and not yet settled."""
    overrides: tuple[Override, ...] = ()
    per_ms: DurationMs = 0
    """The time for which an amount counts after it is settled, or 0 if it counts until a reset."""
    held_until: TimestampMs | None = None
    """The end of the hold, if the budget is on hold."""
    zero_limits: SettingNames = ()
    """The limits, such as ``hard.cents``, whose 0 allows nothing, instead of being no limit."""


class GetBudgetStatusArgs(Command[BudgetStatus]):
    """Read a budget's limits, usage and breach history."""

    budget_id: BudgetId


class UsageApplied(Outcome, tag="Ok"):
    """The usage was counted and no limit is exceeded."""


class UsageSoftBreach(Outcome, tag="SoftBreach"):
    """The usage was counted and a soft limit is exceeded."""

    dimension: str
    current_usage: Amount
    """The dimension's usage, including this report."""
    soft_limit: Amount


class UsageHardBreach(Outcome, tag="HardBreach"):
    """A hard limit is exceeded. The usage was not counted, unless the report set ``already_spent``."""

    dimension: str
    current_usage: Amount
    """The dimension's current usage. It excludes this report if the report was rejected."""
    hard_limit: Amount
    on_hard_limit: OnHardLimit = OnHardLimit.DENY
    """The action that the budget takes for this breach."""


class UsageAlreadyApplied(Outcome, tag="AlreadyApplied"):
    """A usage report with this deduplication key was already counted."""


ReportUsageResult: TypeAlias = UsageApplied | UsageSoftBreach | UsageHardBreach | UsageAlreadyApplied


class ReportUsageArgs(Command[ReportUsageResult]):
    """Report a lease holder's usage to a budget. Amounts for a repeated dimension are summed first."""

    budget_id: BudgetId
    execution_id: ExecutionId
    fence: LeaseFence
    dimensions: Dimensions
    deltas: Amounts
    now: TimestampMs | None = None
    dedup_key: IdempotencyKey | None = None
    """A deduplication key. Within 24 hours, a report with the same key and content is not counted again."""
    already_spent: bool = False
    """Whether the amounts have already been spent, and must be counted even if they exceed a hard limit.

    The result still indicates the breach. If the same report is sent again, its result also indicates the
    breach, provided that the limit is still exceeded.
    """
    known_dimensions_only: bool = False
    """If true, ignore dimensions that the budget does not define."""
    is_late: bool = False
    """Whether the amounts were spent under a lease that may have ended since. They count in any case."""

    def validate(self) -> None:
        """Check that ``dimensions`` and ``deltas`` have the same length."""
        require_parallel(self.dimensions, deltas=self.deltas)


class ReportUsageAdminArgs(Command[ReportUsageResult]):
    """Charge a budget for usage that occurred outside any run."""

    budget_id: BudgetId
    dimensions: Dimensions
    deltas: Amounts
    dedup_key: IdempotencyKey | None = None
    now: TimestampMs | None = None

    def validate(self) -> None:
        """Check that ``dimensions`` and ``deltas`` have the same length."""
        require_parallel(self.dimensions, deltas=self.deltas)


class SpendReleased(Outcome, tag="Released"):
    """The run's spending in the current period was returned to the budget."""

    released: dict[str, Amount]


class NothingToRelease(Outcome, tag="Noop"):
    """There was nothing to refund, because the run has spent nothing in the current budget period."""


ReleaseBudgetResult: TypeAlias = SpendReleased | NothingToRelease


class ReleaseBudgetArgs(Command[ReleaseBudgetResult]):
    """Refund a run's spending in the current budget period. Earlier periods are unchanged."""

    budget_id: BudgetId
    execution_id: ExecutionId


class BudgetReconciled(Outcome, tag="Reconciled"):
    """The result of checking a budget's usage counters against its recorded spending.

    ``action`` is ``consistent`` if the counters were right, ``corrected`` if they were wrong, or ``busy`` if
    the usage changed during the check.
    """

    action: str
    usage: dict[str, Amount]


class ReconcileBudgetCountersArgs(Command[BudgetReconciled]):
    """Recompute a budget's usage for the current period, and correct its usage counters if they are wrong.

    The usage is summed from the budget's ledgers, which record how much each spender has spent.
    """

    budget_id: BudgetId


def require_parallel(dimensions: tuple[str, ...], **lists: tuple[int | None, ...]) -> None:
    """Raise ``InvalidInput`` if any list's length differs from that of ``dimensions``."""
    for field, amounts in lists.items():
        if len(amounts) != len(dimensions):
            raise InvalidInput(
                field=field,
                value=f"{len(amounts)} values",
                rule=f"one for each of {len(dimensions)} dimensions",
            )


def require_distinct(dimensions: tuple[str, ...]) -> None:
    """Raise ``InvalidInput`` if a dimension appears twice, since only one of its limits could apply."""
    for index, dimension in enumerate(dimensions):
        if dimension in dimensions[:index]:
            raise InvalidInput(field="dimensions", value=repr(dimension), rule="each dimension once")
