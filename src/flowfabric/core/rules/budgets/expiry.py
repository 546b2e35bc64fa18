"""Time in budgets: scheduled resets, the expiry of amounts under ``per``, and holds.

With ``per``, an amount counts from its reservation until ``per`` after it is settled. A call reaches its
provider between those two, so the limit holds in every window that the provider may count.
"""

from collections import Counter
from typing import Final

from flowfabric import errors
from flowfabric.contracts.budgets import BudgetHeld, HoldBudgetArgs, OnHardLimit
from flowfabric.contracts.limits import BUDGET_HOLD_MS_MAX
from flowfabric.core.commands import RollBudgetArgs, Settled
from flowfabric.core.records import EXPIRED, Budget, BudgetUsage, key_for
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.budgets.manage import (
    begin_period,
    budget_of,
    budget_subject,
    date_settled_usage,
    get_budget,
    get_usage,
    log_budget_action,
    next_reset_at,
    open_or_close,
    schedule_wake,
    usage_keys,
)
from flowfabric.core.rules.budgets.pacing import begin_pacing, pacing_of
from flowfabric.core.rules.budgets.usage import added, charge, ledger_of, negated
lazy from flowfabric.core.work import Work

HELD_HOSTS_MAX: Final = 8
"""The number of hosts that a hold names. With more, it applies to all."""


@rule(
    RollBudgetArgs,
    subject=no_subject,
    reads=lambda args: (key_for(Budget, args.budget_identity), key_for(BudgetUsage, args.budget_identity)),
)
def roll_budget(work: Work, args: RollBudgetArgs) -> Settled:
    """Start a new period if the scheduled reset is due, or with ``per``, remove the expired amounts."""
    budget = work.read(Budget, args.budget_identity)
    if budget is None or budget.next_reset_at is None:
        return Settled(action="gone")
    if budget.next_reset_at > work.now:
        return Settled(action="kept")
    (_expire if budget.per_ms else begin_period)(work, work.edit(budget))
    return Settled(action="reset")


def _expire(work: Work, budget: Budget) -> None:
    """Remove the expired amounts through a ledger, so that the usage stays the sum of the ledgers."""
    usage = work.edit(get_usage(work, budget))
    date_settled_usage(work, budget, usage)
    expired = sum((Counter(amounts) for at, amounts in usage.expiring if at <= work.now), Counter[str]())
    usage.expiring = tuple(part for part in usage.expiring if part[0] > work.now)
    budget.next_reset_at = usage.expiring[0][0] if usage.expiring else next_reset_at(budget, work.now)
    if expired:
        usage.usage = added(usage.usage, negated(expired))
        usage.revision += 1
        charge(ledger_of(work, budget, EXPIRED), negated(expired))
        open_or_close(work, budget, usage)


@rule(HoldBudgetArgs, subject=budget_subject, reads=usage_keys, idempotent=False)
def hold_budget(work: Work, args: HoldBudgetArgs) -> BudgetHeld:
    """Grant no reservation for a time, and pace the calls after it.

    Only the start of a hold is logged, as every refused call extends it.

    Raises:
        BudgetNotFound: the budget does not exist.
        InvalidInput: the budget has no ``per``.
    """
    if args.execution_id is None:
        budget = get_budget(work, args.budget_id)
    else:
        budget = budget_of(work, work.execution(args.execution_id, unchecked=True), args.budget_id)
    is_unrelated = args.dimensions is not None and budget.hard_limits.keys().isdisjoint(args.dimensions)
    would_wait = budget.on_hard_limit is OnHardLimit.PAUSE and not is_unrelated
    if args.execution_id is not None and not (budget.per_ms and (args.is_requested or would_wait)):
        return BudgetHeld(held_until=0)
    if not budget.per_ms:
        rule_text = "a budget with per, because only that kind is held; to stop its runs, pause their lane"
        raise errors.InvalidInput(field="budget", value=budget.name or budget.budget_id, rule=rule_text)
    earlier, until = budget.hold_end(work.now), work.now + min(args.duration_ms, BUDGET_HOLD_MS_MAX)
    hosts = {args.host}
    if earlier or pacing_of(budget, get_usage(work, budget), work.now):
        hosts.update(budget.held_hosts or [""])
    held_hosts = () if "" in hosts or len(hosts) > HELD_HOSTS_MAX else tuple(sorted(hosts))
    if until > work.now and held_hosts != budget.held_hosts:
        budget = work.edit(budget)
        budget.held_hosts = held_hosts
    if until > (earlier or work.now):
        budget = work.edit(budget)
        budget.held_until = until
        usage = work.edit(get_usage(work, budget))
        if not is_unrelated:
            begin_pacing(budget, usage, work.now)
        schedule_wake(budget, min(until, budget.waking_at or until))
        if earlier is None:
            log_budget_action(work, budget, "budget_held", until=until, reason=args.reason)
    return BudgetHeld(held_until=max(until, earlier or 0), is_unrelated=is_unrelated)
