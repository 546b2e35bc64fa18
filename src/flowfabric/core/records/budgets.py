"""Records of budgets, their usage, and the spending of each execution."""

from functools import lru_cache
from typing import Final

import msgspec

from flowfabric.contracts.budgets import EnforcementMode, OnHardLimit, OnSoftLimit
from flowfabric.contracts.ids import DEFAULT_NAMESPACE, flow_partition
from flowfabric.contracts.overrides import Override
from flowfabric.contracts.partitions import (
    BUDGET_PARTITIONS,
)
from flowfabric.contracts.zero_limits import HARD, SOFT, stated_limits
from flowfabric.core.records.base import Record
from flowfabric.core.records.overrides import Settings
from flowfabric.core.records.shares import Sharing

PER: Final = "per_ms"
"""The name of the declared value that holds a budget's ``per``."""


class Budget(Record):
    """A budget's limits, and whether the executions that use the budget may currently be claimed.

    The usage counters are in a separate record, because every claim reads this record and must not conflict
    with usage reports.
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
    """Both have every dimension of the budget. 0 means no limit, unless ``zero_limits`` names the setting."""
    zero_limits: tuple[str, ...] = ()
    period: int = 0
    """The number of times the budget was reset. Usage and ledgers belong to one period."""
    last_reset_at: int | None = None
    next_reset_at: int | None = None
    oldest_period: int = 0
    """The oldest budget period for which ``BudgetLedger`` records may still exist."""
    joining_at: int | None = None
    """The time at which the ledgers of deleted executions will next be merged into one ledger."""
    closed_at: int | None = None
    """The time at which the budget closed. Executions that use a closed budget cannot be claimed."""
    closed_dimension: str = ""
    closing_amounts: dict[str, int] = {}
    """The reservation that last closed the budget. It sets the pace at which blocked executions are woken."""
    cancelling_at: int | None = None
    """The cutoff time for a pending cancellation of the budget's executions, or None if none is pending.

    Only executions that were created up to this time are cancelled.
    """
    waking_at: int | None = None
    """The time at which to unblock the executions that are waiting for headroom in this budget.

    None if no unblocking is pending.
    """
    largest_wanted: dict[str, int] = {}
    """For each dimension, the largest amount that an execution has ever had to wait for before reserving it.

    If the budget has room for all these amounts, no execution needs to keep waiting.
    """
    wake_count: int = msgspec.field(default=0, name="turn")
    """A counter incremented whenever the budget's waiting executions need to be processed again."""
    settings: Settings | None = None
    """The budget's declared values and operator overrides.

    None in a record from store format 1 or 2, until the budget is next declared or changed.
    """
    held_until: int | None = None
    """The end of the latest hold, which may have passed."""
    held_hosts: tuple[str, ...] = ()
    """Digests of the hosts to which that hold and its pacing apply. If empty, they apply to all."""

    @property
    def per_ms(self) -> int:
        """The time for which an amount counts after it is settled, or 0 if it counts until a reset.

        It is kept among the declared values. With it, ``next_reset_at`` is the time at which amounts next
        expire.
        """
        return 0 if self.settings is None else int(self.settings.declared.get(PER, 0))

    @property
    def hard(self) -> dict[str, int]:
        """The hard limits that are set, among which 0 allows nothing."""
        return stated_limits(self.hard_limits, HARD, self.zero_limits)

    @property
    def soft(self) -> dict[str, int]:
        """The same for soft limits."""
        return stated_limits(self.soft_limits, SOFT, self.zero_limits)

    def hold_end(self, now: int) -> int | None:
        """Return the end of the hold, or None if the budget is not on hold."""
        return self.held_until if self.per_ms and (self.held_until or 0) > now else None

    @property
    def is_shareable(self) -> bool:
        """Whether executions of any namespace may use this budget, if the caller is unrestricted.

        An unrestricted caller, such as a low-level client, is not bound to one namespace.
        """
        return self.namespace == DEFAULT_NAMESPACE and not self.name

    @property
    def overrides(self) -> tuple[Override, ...]:
        """The operator overrides of the budget's limits."""
        return () if self.settings is None else self.settings.overrides

    @property
    def identity(self) -> str:
        return budget_identity(self.budget_id)


@lru_cache(maxsize=4_096)
def budget_identity(budget_id: str) -> str:
    """Return a budget's identity, which is also the prefix of its related records' identities."""
    return f"{{b:{flow_partition(budget_id, BUDGET_PARTITIONS)}}}:{budget_id}"


class RoomPromise(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """Room in a budget that is kept for a waiting or woken execution, until it reserves that room."""

    execution_id: str = ""
    """Empty in a budget without ``per``, which keeps one promise for all that it has woken together."""
    amounts: dict[str, int]
    calls: int = 1
    """The number of reservations for which ``amounts`` are kept."""
    until: int
    is_waiting: bool = False
    """Whether the execution has yet to be woken, because the amounts did not fit."""
    yields_at: int | None = None
    """If the call needs room in a faster budget too, the time from which all others may use this room."""


class Pacing(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The spacing of a budget's calls after a hold. Gaps can be shorter than a millisecond."""

    until: int
    """The time at which the budget will have been idle for a window, unless executions wait for it."""
    turns_us: dict[str, int] = {}
    """For each dimension, the time of the next turn."""
    grants_us: dict[str, int] = {}
    """For each dimension, the earliest time of the next grant."""
    costs: dict[str, tuple[int, int]] = {}
    """For each dimension, the amounts that recent calls have spent and have reserved."""


class BudgetUsage(Record):
    """A budget's usage in the current period, which is the sum of that period's ledgers."""

    KIND = "budget_usage"

    budget_id: str
    namespace: str
    usage: dict[str, int] = {}
    reserved: dict[str, int] = {}
    """The part of ``usage`` that is reserved and not yet settled."""
    stalled: dict[str, int] = {}
    """The part of ``reserved`` that belongs to stalled reservations."""
    breach_count: int = 0
    soft_breach_count: int = 0
    last_breach_at: int | None = None
    last_breach_dimension: str = ""
    revision: int = 0
    """A counter incremented on every change to ``usage``."""
    sharing: Sharing | None = None
    """Set while shares hold part of ``usage``, ``reserved`` and ``revision``."""
    expiring: tuple[tuple[int, dict[str, int]], ...] = ()
    """With ``per``, the parts of the settled usage with their expiry times, earliest first."""
    promises: tuple[RoomPromise, ...] = ()
    """The room that is kept for executions, in the order of their turns. It is no part of ``usage``."""
    has_waiters: bool = False
    """Whether the latest attempt to wake executions left some waiting."""
    pacing: Pacing | None = None
    """Set by a hold, and removed by the first reservation after it has ended."""

    @property
    def identity(self) -> str:
        return budget_identity(self.budget_id)


class UsageReservation(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """Budget amounts that were reserved before a paid call whose actual cost is not yet reported."""

    reservation_id: str
    amounts: dict[str, int]
    lease_epoch: int
    known_dimensions_only: bool = False
    step: str = ""
    has_lapsed: bool = False
    """Whether the reservation was left unsettled when its lease or attempt ended.

    The reserved amounts are then reported as spent.
    """
    attempt_index: int | None = None
    """The index of the attempt that the reservation is tied to. It stays open until that attempt ends.

    None if the reservation stays open only as long as the lease under which it was made.
    """
    block_id: str = ""
    """The id of the handler's ``reserve`` block, which is the same in every re-run."""
    waiter_ids: tuple[str, ...] = ()
    """The reservations inside that block that wait for the budget. With any, this one is stalled."""
    settled: dict[str, int] = {}
    """The amounts that partial settlements have taken out of ``amounts``."""
    promise: RoomPromise | None = None
    """The promise that the execution gets back if it releases the reservation to wait for another budget."""

    @property
    def is_lasting(self) -> bool:
        """Whether the reservation outlives its lease, so that a re-run of the handler can settle it."""
        return self.attempt_index is not None


class ExecutionCost(Record):
    """The amounts that an execution has spent and reserved.

    They are stored apart from the execution record, so that updating them does not conflict with writes to
    the lease.
    """

    KIND = "cost"

    execution_id: str
    namespace: str
    parent_id: str | None = None
    limits: dict[str, int] = {}
    """A copy of the execution's spending limits.

    Because the limits and ``parent_id`` are copied here, a reservation has to read only one record for each
    ancestor.
    """
    own: dict[str, int] = {}
    tree: dict[str, int] = {}
    steps: dict[str, dict[str, int]] = {}
    reservations: tuple[UsageReservation, ...] = ()
    sharing: Sharing | None = None
    """Set while shares hold part of ``tree``."""

    @property
    def identity(self) -> str:
        return self.execution_id


class BudgetLedger(Record):
    """The amounts that one spender, usually an execution, has charged to a budget in one period."""

    KIND = "budget_ledger"

    budget_id: str
    namespace: str
    period: int
    spender: str
    """The spender: an execution id, ``ADMIN``, ``FORGOTTEN`` or ``EXPIRED``."""
    spent: dict[str, int] = {}
    """The amounts spent by dimension, including open reservations."""
    reservations: tuple[UsageReservation, ...] = ()
    lease_expires_at: int = 0
    """The time at which to check whether the spender still holds the lease that its reservations need."""
    is_ranked: bool = False
    """Whether the ledger is listed in the ``spenders`` index, which ranks ledgers by amount spent.

    False for ledgers written by earlier releases.
    """

    @property
    def open_reservations(self) -> tuple[UsageReservation, ...]:
        """The reservations whose calls may still be running."""
        return tuple(reservation for reservation in self.reservations if not reservation.has_lapsed)

    @property
    def reserved(self) -> dict[str, int]:
        """The sum of the open reservations."""
        total: dict[str, int] = {}
        for held in self.open_reservations:
            for name, amount in held.amounts.items():
                if amount:
                    total[name] = total.get(name, 0) + amount
        return total

    @property
    def settled(self) -> dict[str, int]:
        """The amounts spent, without the open reservations."""
        reserved = self.reserved
        return {name: max(0, amount - reserved.get(name, 0)) for name, amount in self.spent.items()}

    @property
    def identity(self) -> str:
        return ledger_identity(self.budget_id, self.period, self.spender)


ADMIN: Final = "admin"
"""The spender name for usage reported outside any execution."""

FORGOTTEN: Final = "forgotten"
"""The spender name for the merged usage of deleted executions."""

EXPIRED: Final = "expired"
"""The spender name for the amounts that have expired in a budget with ``per``. They are negative."""


def ledger_identity(budget_id: str, period: int, spender: str) -> str:
    """Return the identity of one spender's ledger in one budget period."""
    return f"{budget_identity(budget_id)}/{period}/{spender}"
