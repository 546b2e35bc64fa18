"""Finding, opening, closing, resetting and reading budgets.

While a budget is closed, no work that it is attached to is claimed. The commit that opens it also
schedules the unblocking of its waiters.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from flowfabric import errors
from flowfabric.contracts.budgets import (
    BudgetReset,
    BudgetStatus,
    EnforcementMode,
    GetBudgetStatusArgs,
    ResetBudgetArgs,
    ResetBudgetResult,
)
from flowfabric.contracts.limits import DIMENSIONS_MAX, LEDGERS_JOINED_EVERY_MS, SAFE_INTEGER_MAX
from flowfabric.core.commands import RollBudgetArgs, Settled
from flowfabric.core.projection import project
from flowfabric.core.records import Budget, BudgetUsage, Execution, Key, budget_identity, key_for
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.shared.operator_log import log_act, spelled

if TYPE_CHECKING:
    from flowfabric.core.work import Work


class NamesBudget(Protocol):
    """A command about one budget."""

    @property
    def budget_id(self) -> str:
        """Which one."""


def budget_subject(args: NamesBudget) -> Key:
    """The subject of commands about what a budget allows."""
    return key_for(Budget, budget_identity(args.budget_id))


def usage_subject(args: NamesBudget) -> Key:
    """The subject of commands about what was spent."""
    return key_for(BudgetUsage, budget_identity(args.budget_id))


def usage_keys(args: NamesBudget) -> tuple[Key, ...]:
    """The key of a budget's counters, for commands that read them."""
    return (usage_subject(args),)


def find_budget(work: Work, budget_id: str) -> Budget | None:
    """The budget, or None if there is none in the caller's namespace."""
    budget = work.read(Budget, budget_identity(budget_id))
    namespace = work.envelope.namespace
    return None if budget is None or namespace not in (None, budget.namespace) else budget


def the_budget(work: Work, budget_id: str) -> Budget:
    """The budget with this id, in the caller's namespace."""
    budget = find_budget(work, budget_id)
    if budget is None:
        raise errors.BudgetNotFound(budget_id=budget_id)
    return budget


def counts_for(budget: Budget, execution: Execution) -> bool:
    """Whether the budget is in the execution's namespace, or was attached to it from outside."""
    return budget.namespace == execution.namespace or budget.budget_id in execution.shared_budget_ids


def budget_of(work: Work, execution: Execution, budget_id: str) -> Budget:
    """The budget that an execution spends from, or ``BudgetNotFound``."""
    budget = work.read(Budget, budget_identity(budget_id))
    if budget is None or not (
        counts_for(budget, execution) or (budget.is_shareable and work.envelope.namespace is None)
    ):
        raise errors.BudgetNotFound(budget_id=budget_id)
    return budget


def the_usage(work: Work, budget: Budget) -> BudgetUsage:
    """The counters of a budget.

    Raises:
        StoreCorrupt: they are gone. Nothing may be taken for «nothing was spent».
    """
    usage = work.read(BudgetUsage, budget.identity)
    if usage is None:
        raise errors.StoreCorrupt(record=key_for(BudgetUsage, budget.identity))
    return usage


def require_dimensions(amounts: dict[str, int]) -> None:
    """Refuse more dimensions than a budget may have: every report reads and writes all of them."""
    if len(amounts) > DIMENSIONS_MAX:
        rule_text = f"at most {DIMENSIONS_MAX} in one budget"
        raise errors.InvalidInput(field="dimensions", value=next(reversed(amounts)), rule=rule_text)


# Open and closed


def exhausted_dimension(budget: Budget, usage: dict[str, int]) -> str:
    """A dimension whose hard limit is reached and enforced; empty if there is none."""
    if budget.enforcement_mode is not EnforcementMode.STRICT:
        return ""
    reached = (name for name, limit in budget.hard_limits.items() if limit and usage.get(name, 0) >= limit)
    return min(reached, default="")


def fits(budget: Budget, usage: dict[str, int], dimension: str, amount: int) -> bool:
    """Whether so much more passes no hard limit that is enforced."""
    limit = budget.hard_limits.get(dimension, 0) if budget.enforcement_mode is EnforcementMode.STRICT else 0
    return not limit or usage.get(dimension, 0) + amount <= limit


def fits_once_settled(budget: Budget, usage: BudgetUsage, dimension: str, amount: int) -> bool:
    """Whether so much more would fit if the open reservations cost nothing."""
    return fits(budget, usage.usage, dimension, amount - usage.reserved.get(dimension, 0))


def open_or_close(work: Work, budget: Budget, usage: BudgetUsage) -> None:
    """Let the budget follow its counters after they, or its limits, have changed for the better.

    ``budget`` is a copy that may be changed. One that a refused report has closed opens again.
    """
    exhausted = exhausted_dimension(budget, usage.usage)
    if exhausted:
        close_budget(work, budget, exhausted)
    elif budget.closed_at is not None or budget.largest_wanted:
        budget.closed_at, budget.closed_dimension = None, ""
        budget.waking_at = work.now
        budget.turn += 1


def close_budget(work: Work, budget: Budget, dimension: str) -> None:
    """Have nothing claimed that the budget is attached to. ``budget`` is a copy."""
    if budget.closed_at is None:
        budget.closed_at, budget.closed_dimension = work.now, dimension


# Resetting


@rule(ResetBudgetArgs, subject=budget_subject, reads=usage_keys, idempotent=False)
def reset_budget(work: Work, args: ResetBudgetArgs) -> ResetBudgetResult:
    """Begin a new period, because an operator wants it."""
    budget = work.edit(the_budget(work, args.budget_id))
    spent = the_usage(work, budget).usage
    _begin_period(work, budget)
    log_budget_act(work, budget, "budget_reset", old=spelled(spent), period=budget.period)
    return BudgetReset(next_reset_at=budget.next_reset_at or 0)


@rule(
    RollBudgetArgs,
    subject=no_subject,
    reads=lambda args: (key_for(Budget, args.budget_identity), key_for(BudgetUsage, args.budget_identity)),
)
def roll_budget(work: Work, args: RollBudgetArgs) -> Settled:
    """Begin a new period if it is time to."""
    budget = work.read(Budget, args.budget_identity)
    if budget is None or budget.next_reset_at is None:
        return Settled(action="gone")
    if budget.next_reset_at > work.now:
        return Settled(action="kept")
    _begin_period(work, work.edit(budget))
    return Settled(action="reset")


def log_budget_act(work: Work, budget: Budget, act: str, /, **details: Any) -> None:
    """Write an act on a budget to the operators' log."""
    log_act(work, act, namespace=budget.namespace, budget_id=budget.budget_id, name=budget.name, **details)


def _begin_period(work: Work, budget: Budget) -> None:
    """Set the usage to zero. ``budget`` is a copy that may be changed."""
    budget.period += 1
    budget.last_reset_at = budget.last_updated_at = work.now
    budget.next_reset_at = next_reset_at(budget, work.now)
    budget.joining_at = work.now + LEDGERS_JOINED_EVERY_MS
    usage = work.edit(the_usage(work, budget))
    usage.usage, usage.reserved = {}, {}
    usage.revision += 1
    usage.last_breach_at, usage.last_breach_dimension = None, ""
    open_or_close(work, budget, usage)


def next_reset_at(budget: Budget, now: int) -> int | None:
    """The next instant of the schedule, which counts from the creation and never drifts."""
    interval_ms = budget.reset_interval_ms
    if not interval_ms:
        return None
    periods = (now - budget.created_at) // interval_ms + 1
    return min(budget.created_at + periods * interval_ms, SAFE_INTEGER_MAX)


# Reading


@rule(GetBudgetStatusArgs, subject=budget_subject, reads=usage_keys, query=True)
def get_budget_status(work: Work, args: GetBudgetStatusArgs) -> BudgetStatus:
    """A budget with its counters."""
    budget = the_budget(work, args.budget_id)
    usage = the_usage(work, budget)
    return project(
        BudgetStatus,
        budget,
        usage=usage.usage,
        breach_count=usage.breach_count,
        soft_breach_count=usage.soft_breach_count,
        last_breach_at=usage.last_breach_at,
        last_breach_dim=usage.last_breach_dimension or None,
        reserved=usage.reserved,
    )
