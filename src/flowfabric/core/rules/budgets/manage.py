"""Looking up, opening, closing, resetting and reading budgets.

While a budget is closed, the executions attached to it cannot be claimed. The commit that reopens a budget
also schedules the unblocking of the executions that wait for it.
"""

from collections import Counter
from typing import Any, Final, Protocol

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.budgets import (
    BudgetReset,
    BudgetStatus,
    EnforcementMode,
    GetBudgetStatusArgs,
    OnHardLimit,
    ResetBudgetArgs,
    ResetBudgetResult,
)
from flowfabric.contracts.limits import DIMENSIONS_MAX, LEDGERS_JOINED_EVERY_MS, SAFE_INTEGER_MAX
from flowfabric.contracts.zero_limits import HARD, setting_numbers, stated_limit, stated_limits
from flowfabric.core.projection import project
from flowfabric.core.records import Budget, BudgetUsage, Execution, Key, budget_identity, key_for
from flowfabric.core.registry import rule
from flowfabric.core.rules.shared.operator_log import format_amounts, log_action
from flowfabric.core.rules.shared.shares import gather, read_total, should_split, split
lazy from flowfabric.core.work import Work

SLICES: Final = 30
"""The number of parts in which a budget with ``per`` keeps a window's usage. More would free room sooner."""


class BudgetCommand(Protocol):
    """A command that has a ``budget_id``."""

    @property
    def budget_id(self) -> str:
        """The id of the target budget."""


def budget_subject(args: BudgetCommand) -> Key:
    """Return the key of the budget record, which is the target of commands that change its settings."""
    return key_for(Budget, budget_identity(args.budget_id))


def usage_subject(args: BudgetCommand) -> Key:
    """Return the key of the budget's usage record, which is the target of commands that report spending."""
    return key_for(BudgetUsage, budget_identity(args.budget_id))


def usage_keys(args: BudgetCommand) -> tuple[Key, ...]:
    """Return the key of the budget's usage record as a tuple, for a rule's ``reads``."""
    return (usage_subject(args),)


def find_budget(work: Work, budget_id: str) -> Budget | None:
    """Return the budget, or None if it does not exist in the caller's namespace."""
    budget = work.read(Budget, budget_identity(budget_id))
    namespace = work.envelope.namespace
    return None if budget is None or namespace not in (None, budget.namespace) else budget


def get_budget(work: Work, budget_id: str) -> Budget:
    """Return the budget with this id in the caller's namespace, or raise ``BudgetNotFound``."""
    budget = find_budget(work, budget_id)
    if budget is None:
        raise errors.BudgetNotFound(budget_id=budget_id)
    return budget


def applies_to(budget: Budget, execution: Execution) -> bool:
    """Return whether the budget is in the execution's namespace, or is attached as a shared budget."""
    return budget.namespace == execution.namespace or budget.budget_id in execution.shared_budget_ids


def budget_of(work: Work, execution: Execution, budget_id: str) -> Budget:
    """Return a budget that the execution is allowed to spend from, or raise ``BudgetNotFound``."""
    budget = work.read(Budget, budget_identity(budget_id))
    if budget is None or not (
        applies_to(budget, execution) or (budget.is_shareable and work.envelope.namespace is None)
    ):
        raise errors.BudgetNotFound(budget_id=budget_id)
    return budget


def get_usage(work: Work, budget: Budget) -> BudgetUsage:
    """Return a budget's usage record with exact amounts, gathering its shares if it is split."""
    return gather(work, stored_usage(work, budget))


def stored_usage(work: Work, budget: Budget) -> BudgetUsage:
    """Return a budget's usage record as it is stored, without the amounts in its shares.

    Raises:
        StoreCorrupt: the usage record is missing. This must never be treated as zero usage.
    """
    usage = work.read(BudgetUsage, budget.identity)
    if usage is None:
        raise errors.StoreCorrupt(record=key_for(BudgetUsage, budget.identity))
    return usage


def require_dimensions(amounts: dict[str, int]) -> None:
    """Raise ``InvalidInput`` if a budget would have too many dimensions.

    The number is limited because every usage report reads and writes all the dimensions.
    """
    if len(amounts) > DIMENSIONS_MAX:
        rule_text = f"at most {DIMENSIONS_MAX} in one budget"
        raise errors.InvalidInput(field="dimensions", value=next(reversed(amounts)), rule=rule_text)


# Shares


def quiet_room(budget: Budget, usage: BudgetUsage) -> dict[str, int]:
    """Return how much each dimension can grow before the budget warns, closes or keeps an execution waiting.

    The amount is negative for a dimension that is past that point.
    """
    room, hard, soft = {}, budget.hard, budget.soft
    for name in {**usage.usage, **budget.hard_limits}:
        ceiling = soft.get(name, SAFE_INTEGER_MAX)
        if name in hard:
            ceiling = min(ceiling, hard[name] - max(1, budget.largest_wanted.get(name, 0)))
        room[name] = ceiling - usage.usage.get(name, 0)
    return room


def split_usage(work: Work, budget: Budget, usage: BudgetUsage, typical: dict[str, int]) -> None:
    """Split a budget's usage if it is contended and far from its limits. ``usage`` must be editable."""
    is_queued = usage.stalled or usage.has_waiters or (budget.per_ms and (usage.promises or usage.pacing))
    if should_split(work, usage) and budget.closed_at is None and not is_queued:
        split(work, usage, quiet_room(budget, usage), typical, in_use=usage.usage)


# Expiry


def slice_ms(budget: Budget) -> int:
    """Return the time within which settled amounts share one expiry, that of the latest."""
    return budget.per_ms // SLICES


def date_settled_usage(work: Work, budget: Budget, usage: BudgetUsage) -> None:
    """Give an expiry time to the amounts that were settled in a budget with ``per`` and have none yet.

    ``usage`` must be an editable copy. Amounts in shares are dated when they are gathered, which is later
    than their settlement and therefore safe.
    """
    if not budget.per_ms:
        return
    undated = Counter(usage.usage) - Counter(usage.reserved)
    parts: list[tuple[int, dict[str, int]]] = []
    # Usage that an operator has corrected downwards is taken from the earliest parts.
    for expires_at, amounts in reversed(usage.expiring):
        if part := Counter(amounts) & undated:
            undated -= part
            parts.insert(0, (expires_at, dict(part)))
    if undated:
        expires_at = min(work.now + budget.per_ms, SAFE_INTEGER_MAX)
        if parts and parts[-1][0] // slice_ms(budget) >= expires_at // slice_ms(budget):
            undated.update(parts[-1][1])
            expires_at = max(expires_at, parts.pop()[0])
        parts.append((expires_at, dict(undated)))
    usage.expiring = tuple(parts)
    due = [at for at, _ in parts[:1]] + ([] if usage.sharing is None else [work.now + slice_ms(budget)])
    if due and (budget.next_reset_at is None or min(due) < budget.next_reset_at):
        work.edit(budget).next_reset_at = min(due)


# Opening and closing


def exhausted_dimension(budget: Budget, usage: dict[str, int]) -> str:
    """Return a dimension that has reached a hard limit that closes the budget, or "" if there is none."""
    if budget.enforcement_mode is not EnforcementMode.STRICT or budget.per_ms:
        return ""
    reached = (name for name, limit in budget.hard.items() if usage.get(name, 0) >= limit)
    return min(reached, default="")


def fits(budget: Budget, usage: dict[str, int], dimension: str, amount: int) -> bool:
    """Return whether ``amount`` can be added to the usage without exceeding an enforced hard limit."""
    if budget.enforcement_mode is not EnforcementMode.STRICT:
        return True
    limit = stated_limit(budget.hard_limits.get(dimension), HARD + dimension, budget.zero_limits)
    return limit is None or usage.get(dimension, 0) + amount <= limit


def fits_once_settled(budget: Budget, usage: BudgetUsage, dimension: str, amount: int) -> bool:
    """Return whether ``amount`` would fit within the hard limit if open reservations were not counted."""
    return fits(budget, usage.usage, dimension, amount - usage.reserved.get(dimension, 0))


def can_ever_fit(budget: Budget, dimension: str, amount: int) -> bool:
    """Return whether ``amount`` is within the hard limit, or may wait for an override to be removed."""
    return fits(without_lowering(budget), {}, dimension, amount)


def without_lowering(budget: Budget) -> Budget:
    """Return a budget that pauses with the declared value of each hard limit that an override has lowered."""
    if budget.on_hard_limit is not OnHardLimit.PAUSE or budget.settings is None or not budget.overrides:
        return budget
    numbers, zero_limits = setting_numbers(budget.settings.declared)
    declared = stated_limits(numbers, "", zero_limits)
    limits = {
        name: max(limit, declared[HARD + name])
        for name, limit in budget.hard.items()
        if HARD + name in declared
    }
    zero_limits = tuple(HARD + name for name, limit in limits.items() if not limit)
    return replace(budget, hard_limits=dict.fromkeys(budget.hard_limits, 0) | limits, zero_limits=zero_limits)


def denies(budget: Budget, execution: Execution, dimension: str, amount: int) -> bool:
    """Return whether an amount that does not fit is answered at once, instead of waiting or cancelling."""
    is_denying = budget.on_hard_limit in (OnHardLimit.DENY, OnHardLimit.FAIL)
    return (is_denying and not only_delays(budget, execution)) or not can_ever_fit(budget, dimension, amount)


def only_delays(budget: Budget, execution: Execution) -> bool:
    """Return whether an execution is cleaning up, which a budget with ``per`` delays but never refuses."""
    return bool(budget.per_ms) and execution.is_undoing


def open_or_close(work: Work, budget: Budget, usage: BudgetUsage) -> None:
    """Open or close a budget to match its usage, after the usage has dropped or the limits have changed.

    A budget that was closed because it refused a usage report is reopened too, unless it has reached a hard
    limit. ``budget`` must be an editable copy.
    """
    exhausted = exhausted_dimension(budget, usage.usage)
    if exhausted:
        close_budget(work, budget, exhausted)
    elif budget.closed_at is not None or budget.largest_wanted or usage.has_waiters or budget.per_ms:
        budget.closed_at, budget.closed_dimension = None, ""
        schedule_wake(budget, work.now)


def schedule_wake(budget: Budget, at: int) -> None:
    """Have the budget's waiting executions checked at a time. ``budget`` must be an editable copy."""
    budget.waking_at = at
    budget.wake_count += 1


def close_budget(work: Work, budget: Budget, dimension: str) -> None:
    """Close a budget, so that its executions cannot be claimed. ``budget`` must be an editable copy.

    A budget with ``per`` limits calls instead of executions, and stays open.
    """
    if budget.closed_at is None and not budget.per_ms:
        budget.closed_at, budget.closed_dimension = work.now, dimension


# Resetting budgets


@rule(ResetBudgetArgs, subject=budget_subject, reads=usage_keys, idempotent=False)
def reset_budget(work: Work, args: ResetBudgetArgs) -> ResetBudgetResult:
    """Reset a budget at an operator's request, starting a new period."""
    budget = work.edit(get_budget(work, args.budget_id))
    spent = get_usage(work, budget).usage
    begin_period(work, budget)
    log_budget_action(work, budget, "budget_reset", old=format_amounts(spent), period=budget.period)
    return BudgetReset(next_reset_at=shown_times(budget, work.now)["next_reset_at"] or 0)


def log_budget_action(work: Work, budget: Budget, act: str, /, **details: Any) -> None:
    """Write an action on a budget to the operator log."""
    log_action(work, act, namespace=budget.namespace, budget_id=budget.budget_id, name=budget.name, **details)


def begin_period(work: Work, budget: Budget) -> None:
    """Start a new period with zero usage. ``budget`` must be an editable copy."""
    budget.period += 1
    budget.last_reset_at = budget.last_updated_at = work.now
    budget.next_reset_at = next_reset_at(budget, work.now)
    budget.joining_at = work.now + LEDGERS_JOINED_EVERY_MS
    usage = work.edit(get_usage(work, budget))
    usage.usage, usage.reserved, usage.stalled, usage.expiring = {}, {}, {}, ()
    usage.pacing = None
    usage.revision += 1
    usage.last_breach_at, usage.last_breach_dimension = None, ""
    open_or_close(work, budget, usage)


def next_reset_at(budget: Budget, now: int) -> int | None:
    """Return the time of the budget's next reset, or None if it is never reset.

    Reset times are computed from the budget's creation time, so they never drift. A budget with ``per`` is
    due at these times too, so that a settlement seldom has to write the budget to bring that time forward.
    """
    interval_ms = budget.reset_interval_ms
    if not interval_ms:
        return None
    periods = (now - budget.created_at) // interval_ms + 1
    return min(budget.created_at + periods * interval_ms, SAFE_INTEGER_MAX)


# Reading budgets


@rule(GetBudgetStatusArgs, subject=budget_subject, reads=usage_keys, query=True)
def get_budget_status(work: Work, args: GetBudgetStatusArgs) -> BudgetStatus:
    """Return a budget's settings and current usage."""
    budget = get_budget(work, args.budget_id)
    usage = read_total(work, stored_usage(work, budget))
    return project(
        BudgetStatus,
        budget,
        usage=usage.usage,
        breach_count=usage.breach_count,
        soft_breach_count=usage.soft_breach_count,
        last_breach_at=usage.last_breach_at,
        last_breach_dim=usage.last_breach_dimension or None,
        reserved=usage.reserved,
        **shown_times(budget, work.now),
    )


def shown_times(budget: Budget, now: int) -> dict[str, Any]:
    """Return the times of a budget as its status and its summary show them."""
    next_reset = None if budget.per_ms else budget.next_reset_at
    return {"next_reset_at": next_reset, "per_ms": budget.per_ms, "held_until": budget.hold_end(now)}
