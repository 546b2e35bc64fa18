"""Commands that reserve usage before a paid call, settle it afterwards, and read spending.

A reservation with a ``budget_id`` is charged to that budget. A reservation without a budget id is charged to
the cost totals of the execution and of its ancestors, and each of these executions enforces its own spending
limits.
"""

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.budgets import AmountByDimension, OnHardLimit
from flowfabric.contracts.filters import ExecutionFilter, refuse_contains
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
    TagKey,
    TimestampMs,
)
from flowfabric.contracts.limits import RESERVATIONS_MAX
from flowfabric.contracts.overrides import Override, SettingNames

BlockIds: TypeAlias = Annotated[tuple[Name, ...], Meta(max_length=RESERVATIONS_MAX)]


class UsageCounted(Outcome, tag="Counted"):
    """The amounts were counted and no hard limit is exceeded."""


class WantedAmount(Value):
    """A refused reservation's amount in one dimension."""

    dimension: Name
    amount: Amount


class OverLimit(Outcome, tag="OverLimit"):
    """A hard limit is exceeded, or would be exceeded by the request."""

    name: str
    """The budget or execution whose limit is exceeded."""
    dimension: str
    current_usage: Amount
    hard_limit: Amount
    on_hard_limit: OnHardLimit = OnHardLimit.DENY
    """The action taken for this breach. ``pause`` means that the caller should wait for headroom."""
    held: Amount = 0
    """The reserved amount that the caller must not wait for, because its blocks may be waiting too."""
    other_amounts: tuple[WantedAmount, ...] = ()
    """The ``HeadroomWait.other_amounts`` with which to wait."""
    is_nested: bool = False
    """The ``HeadroomWait.is_nested`` with which to wait."""
    retry_at: TimestampMs | None = None
    """In a budget with ``per``, the time at which a caller that still waits on its worker asks again."""
    held_until: TimestampMs | None = None
    """The end of the budget's hold, if it is on hold."""
    per_ms: DurationMs = 0
    """The budget's ``per``, or 0."""


ReserveUsageResult: TypeAlias = UsageCounted | OverLimit


class ReserveUsageArgs(Command[ReserveUsageResult]):
    """Reserve amounts before they are spent, unless they would exceed a hard limit."""

    execution_id: ExecutionId
    fence: LeaseFence
    reservation_id: Name
    amounts: AmountByDimension
    budget_id: BudgetId | None = None
    known_dimensions_only: bool = False
    """If true, ignore dimensions that the budget does not define."""
    step: OptionalName = ""
    is_lasting: bool = False
    """Whether the reservation stays open while the execution is suspended.

    A later re-run of the handler then settles the reservation.
    """
    is_forced: bool = False
    """If true, reserve the amounts even if they exceed a hard limit."""
    own_amounts: AmountByDimension = msgspec.field(default_factory=dict)
    """The amounts that the caller has already reserved in the reservation blocks that enclose this one.

    These amounts cannot be released while the caller waits, so they count as spent when the engine decides
    whether waiting for headroom could help.
    """
    block_id: OptionalName = ""
    """The id of the handler's ``reserve`` block, which is the same in every re-run."""
    enclosing_block_ids: BlockIds = ()
    """The ids of the handler's blocks that enclose this one."""
    keeps_worker: bool = False
    """Whether the caller waits on its worker, where it is in no queue. The budget then keeps room for it."""
    if_limited: AmountByDimension = msgspec.field(default_factory=dict)
    """Without a budget, further amounts that count only if the execution or an ancestor limits them."""
    host: OptionalName = ""
    """A digest of the host that the call goes to, if it is known; see ``HoldBudgetArgs``."""


class UsageSettled(Outcome, tag="Settled"):
    """The reservation is settled, either by this request or by an earlier request."""

    has_window: bool = False
    """After a partial settlement, whether the budget has ``per``."""
    settled: AmountByDimension = msgspec.field(default_factory=dict)
    """After a partial settlement, all that is missing from the reservation, if that is still open."""


SettleUsageResult: TypeAlias = UsageSettled


class SettleUsageArgs(Command[SettleUsageResult]):
    """Replace a reservation with the amounts actually spent.

    The request needs no lease: knowing the reservation id is sufficient.
    """

    execution_id: ExecutionId
    reservation_id: Name
    spent: AmountByDimension
    budget_id: BudgetId | None = None
    if_limited: AmountByDimension = msgspec.field(default_factory=dict)
    """See ``ReserveUsageArgs``."""
    is_partial: bool = False
    """With a budget, settle reserved amounts up to the running total ``spent``. The rest stays open."""
    joins: OptionalName = ""
    """With a budget, settle nothing, but move the amounts to the open reservation with this id, if any.

    They replace amounts that it has settled in part, and so count again when it is settled.
    """


RecordCostResult: TypeAlias = UsageCounted | OverLimit


class RecordCostArgs(Command[RecordCostResult]):
    """Add spending that was not reserved in advance to a run's costs, even if this exceeds a limit."""

    execution_id: ExecutionId
    fence: LeaseFence
    amounts: AmountByDimension
    dedup_key: IdempotencyKey
    """A deduplication key. Within 24 hours, a request with the same key and amounts is not counted again."""
    step: OptionalName = ""
    is_late: bool = False
    """Whether the amounts were spent under a lease that may have ended since. They count in any case."""


class Cost(Value):
    """The amounts that a run has spent or reserved, across all its attempts and replays."""

    own: dict[str, Amount] = msgspec.field(default_factory=dict)
    tree: dict[str, Amount] = msgspec.field(default_factory=dict)
    """The combined amounts of the execution and its descendants."""
    limits: dict[str, Amount] = msgspec.field(default_factory=dict)
    steps: dict[str, dict[str, Amount]] = msgspec.field(default_factory=dict)
    """The amounts per step, keyed by ``name[ordinal]``, for the first 200 steps with any spending."""


class ReadCostArgs(Command[Cost]):
    """Read the amounts that a run has spent or reserved."""

    execution_id: ExecutionId


class CostsPage(Value):
    """The costs of up to 3,000 selected runs."""

    costs: dict[str, dict[str, Amount]]
    """The amounts by tag value and dimension. The empty string stands for executions without the tag."""
    next_cursor: str | None = None
    """The cursor for the remaining executions, or None if there are none."""


class SumCostsArgs(Command[CostsPage]):
    """Add up the amounts that the runs matching a filter have spent or reserved, by a tag's value.

    The costs of descendants count once, under the topmost selected run. If the result has a cursor, the sums
    are partial. Repeat the command with each returned cursor, and add up the amounts.
    """

    by: TagKey
    filter: ExecutionFilter = msgspec.field(default_factory=ExecutionFilter)
    cursor: OptionalName | None = None

    def validate(self) -> None:
        """Reject a filter with ``contains``."""
        refuse_contains(self.filter)


class BudgetSummary(Value):
    """A summary of a budget, as shown in lists."""

    budget_id: BudgetId
    name: str
    namespace: str
    usage: dict[str, Amount]
    """The amounts spent or reserved, by dimension."""
    reserved: dict[str, Amount]
    hard_limits: dict[str, Amount]
    soft_limits: dict[str, Amount]
    on_hard_limit: OnHardLimit
    closed_at: TimestampMs | None = None
    next_reset_at: TimestampMs | None = None
    waiting: Amount = 0
    """The number of executions waiting for headroom, capped at 1,000."""
    overrides: tuple[Override, ...] = ()
    per_ms: DurationMs = 0
    """See ``BudgetStatus``."""
    held_until: TimestampMs | None = None
    zero_limits: SettingNames = ()


class BudgetsPage(Value):
    """A page of budget summaries."""

    budgets: tuple[BudgetSummary, ...] = ()
    next_after: BudgetId | None = None


class ListBudgetsArgs(Command[BudgetsPage]):
    """List the budgets of one namespace, or of all namespaces that the caller can access."""

    namespace: Namespace | None = None
    after: BudgetId | None = None
    limit: Annotated[int, Meta(ge=1, le=500)] = 100


class Spender(Value):
    """The amounts that one spender has charged to a budget."""

    spender: str
    """An execution id, ``admin`` for usage outside any execution, or ``forgotten`` for deleted executions."""
    execution_kind: str = ""
    spent: dict[str, Amount]


class TopSpenders(Value):
    """A budget's largest spenders in one dimension, largest first."""

    dimension: str = ""
    spenders: tuple[Spender, ...] = ()


class ListTopSpendersArgs(Command[TopSpenders]):
    """List a budget's largest spenders since its last reset. With ``per``, expired amounts count too."""

    budget_id: BudgetId
    dimension: Name | None = None
    """The dimension to rank by. Defaults to the dimension closest to its hard limit."""
    limit: Annotated[int, Meta(ge=1, le=100)] = 10
