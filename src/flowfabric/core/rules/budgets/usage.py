"""Reporting and releasing budget usage.

Invariants:

- A period's usage is the sum of its ledgers. Each report updates both in one commit.
- A report made before spending is refused if it would exceed a hard limit. A report of an amount already
  spent is always counted, since otherwise callers that learn the price only afterwards would never reach the
  limit. It still returns a breach.
- Usage during a rollback is counted beyond any limit and returns a soft breach, so the rollback continues.
- A release changes only the current period's ledger, so it never subtracts from a period that did not include
  the spending.
- The ledgers of deleted executions are merged, so a budget that is never reset does not accumulate one ledger
  per execution.

A report is remembered for a day, under its key or else its request id. In the budget's own record, concurrent
reports would evict each other's results before a retry arrives.
"""

from collections import Counter
from typing import Final

import msgspec

from flowfabric import errors
from flowfabric.contracts.budgets import (
    EnforcementMode,
    NothingToRelease,
    OnHardLimit,
    OnSoftLimit,
    ReleaseBudgetArgs,
    ReleaseBudgetResult,
    ReportUsageAdminArgs,
    ReportUsageArgs,
    ReportUsageResult,
    SpendReleased,
    UsageAlreadyApplied,
    UsageApplied,
    UsageHardBreach,
    UsageSoftBreach,
)
from flowfabric.contracts.limits import LEDGERS_JOINED_EVERY_MS, SAFE_INTEGER_MAX, USAGE_DEDUP_MS
from flowfabric.core.commands import (
    CorrectBudgetUsageArgs,
    ForgetLedgersArgs,
    Settled,
)
from flowfabric.core.digests import content_digest
from flowfabric.core.events import Event, Family
from flowfabric.core.records import (
    ADMIN,
    EXPIRED,
    FORGOTTEN,
    Budget,
    BudgetLedger,
    BudgetUsage,
    Dedup,
    Key,
    budget_identity,
    key_for,
    ledger_identity,
)
from flowfabric.core.registry import execution_subject, no_subject, rule
from flowfabric.core.rules.budgets.manage import (
    budget_of,
    budget_subject,
    close_budget,
    date_settled_usage,
    exhausted_dimension,
    get_budget,
    get_usage,
    open_or_close,
    require_dimensions,
    split_usage,
    stored_usage,
    usage_subject,
)
from flowfabric.core.rules.shared.fencing import check_lease, spends_for_rollback
from flowfabric.core.rules.shared.idempotency import recall, remember
from flowfabric.core.rules.shared.shares import count_in_share, read_total
lazy from flowfabric.core.work import Work

Deltas = dict[str, int]

APPLIED: Final = b"applied"


class Report(msgspec.Struct, frozen=True):
    """A usage report: the amounts that a spender has spent, or is about to spend, from a budget."""

    budget: Budget
    spender: str
    deltas: Deltas
    already_spent: bool = False


def _report_keys(args: ReportUsageArgs) -> tuple[Key, ...]:
    """Return the keys of the records that ``report_usage`` always reads."""
    return (*_admin_keys(args), execution_subject(args))


def _admin_keys(args: ReportUsageArgs | ReportUsageAdminArgs) -> tuple[Key, ...]:
    if not args.dedup_key:
        return (budget_subject(args),)
    return budget_subject(args), key_for(
        Dedup, "/".join(dedup_scope_and_key(args.budget_id, args.dedup_key, ""))
    )


def dedup_scope_and_key(budget_id: str, dedup_key: str | None, request_id: str) -> tuple[str, str]:
    """Return the scope and key of a usage report's deduplication record, in the budget's partition.

    A report without a ``dedup_key`` is deduplicated by its request id. The short list of recent requests on
    the usage record is not enough for this: a budget receives so many reports that a request may have dropped
    off the list by the time it is retried.
    """
    if dedup_key:
        return f"{budget_identity(budget_id)}/usage", dedup_key
    return f"{budget_identity(budget_id)}/request", request_id


@rule(ReportUsageArgs, subject=usage_subject, reads=_report_keys, idempotent=False)
def report_usage(work: Work, args: ReportUsageArgs) -> ReportUsageResult:
    """Count usage reported by the holder of an execution's lease.

    A report that races with the loss of the lease still counts, because the money was spent. The commit
    therefore does not check the execution's version, and a late report needs no current lease.

    Raises:
        ExecutionNotFound, ExecutionNotActive, LeaseRevoked, StaleLease: the caller does not hold the lease.
        BudgetNotFound: the budget does not exist.
        IdempotencyConflict: the deduplication key was used for a different report.
        InvalidInput: a total exceeds 2**53-1, or the budget has too many dimensions in this period.
    """
    execution = work.execution(args.execution_id, unchecked=True)
    if not args.is_late:
        check_lease(work, execution, args.fence, in_partition=False)
    budget, deltas = budget_of(work, execution, args.budget_id), summed(args.dimensions, args.deltas)
    if args.known_dimensions_only and not (deltas := known_amounts(budget, deltas)):
        return UsageApplied()
    is_exempt = spends_for_rollback(execution)
    report = Report(
        budget, args.execution_id, deltas, already_spent=args.already_spent or args.is_late or is_exempt
    )
    result = count_report(work, report, args.dedup_key)
    if is_exempt and isinstance(result, UsageHardBreach):
        return UsageSoftBreach(
            dimension=result.dimension, current_usage=result.current_usage, soft_limit=result.hard_limit
        )
    return result


@rule(ReportUsageAdminArgs, subject=usage_subject, reads=_admin_keys, idempotent=False)
def report_usage_admin(work: Work, args: ReportUsageAdminArgs) -> ReportUsageResult:
    """Count usage that does not belong to any execution.

    Raises:
        BudgetNotFound, IdempotencyConflict, InvalidInput: see ``report_usage``.
    """
    report = Report(get_budget(work, args.budget_id), ADMIN, summed(args.dimensions, args.deltas))
    return count_report(work, report, args.dedup_key)


def summed(dimensions: tuple[str, ...], deltas: tuple[int, ...]) -> Deltas:
    """Sum the deltas by dimension, so that a repeated dimension cannot bypass a limit."""
    total: Counter[str] = Counter()
    for dimension, delta in zip(dimensions, deltas, strict=True):
        total[dimension] += delta
    return dict(total)


def count_report(work: Work, report: Report, dedup_key: str | None) -> ReportUsageResult:
    """Check a usage report against the budget's limits, and add its amounts to the usage.

    If the amounts have already been spent, they are added even if they exceed a limit.
    """
    budget, deltas = report.budget, report.deltas
    scope, key = dedup_scope_and_key(budget.budget_id, dedup_key, work.envelope.request_id)
    digest = content_digest((report.spender, sorted(deltas.items())))
    # A report that is counted in a share does not write the usage record, which would store its result. Its
    # deduplication record names the request instead.
    applied_in_share = f"share/{work.envelope.request_id}".encode()
    if (earlier := recall(work, scope, key, digest)) is not None:
        return UsageApplied() if earlier == applied_in_share else _repeated(work, report)
    if share := count_in_share(work, stored_usage(work, budget), deltas):
        share.revision += 1
        charge(ledger_of(work, budget, report.spender), deltas)
        remember(work, scope, key, applied_in_share, USAGE_DEDUP_MS, digest=digest)
        return UsageApplied()
    usage = work.edit(get_usage(work, budget))
    after = added(usage.usage, deltas)
    if not report.already_spent and (over := _enforced_limit(report, after)):
        return refuse(work, report, usage, over)
    settled_before = settled_usage(usage)
    before, usage.usage = usage.usage, after
    usage.revision += 1
    charge(ledger_of(work, budget, report.spender), deltas)
    remember(work, scope, key, APPLIED, USAGE_DEDUP_MS, digest=digest)
    exhausted = exhausted_dimension(budget, after)
    if exhausted and budget.closed_at is None:
        close_budget(work, work.edit(budget), exhausted)
    split_usage(work, budget, usage, deltas)
    date_settled_usage(work, budget, usage)
    result = record_breaches(work, report, usage, before, after)
    warn_of_soft_limits(work, budget, report.spender, usage, settled_before)
    return result


def _repeated(work: Work, report: Report) -> ReportUsageResult:
    """Return the result of a report that has already been counted.

    The sender of an amount already spent may have crashed before it got the first result, so the breach is
    returned again if the budget is over its limit. A split budget never is, so its shares are not read.
    """
    if not report.already_spent:
        return UsageAlreadyApplied()
    used = stored_usage(work, report.budget).usage
    over = _enforced_limit(report, used)
    return _hard_breach(report, used, over) if over else UsageAlreadyApplied()


def _enforced_limit(report: Report, after: Deltas) -> str:
    """Return the dimension whose enforced hard limit forbids further spending, or "" if there is none.

    A report made before spending is checked only in its own dimensions. A report of an amount already spent
    is checked in all dimensions, because exceeding any limit stops all spending from the budget.
    """
    if report.budget.enforcement_mode is not EnforcementMode.STRICT:
        return ""
    checked = {**report.deltas, **after} if report.already_spent else report.deltas
    return _first_over(report.budget.hard, after, checked)


def ledger_of(work: Work, budget: Budget, spender: str) -> BudgetLedger:
    """Return an editable copy of a spender's ledger for the current period, creating it if necessary."""
    ledger = work.read(BudgetLedger, ledger_identity(budget.budget_id, budget.period, spender))
    if ledger is None:
        ledger = BudgetLedger(
            budget_id=budget.budget_id, namespace=budget.namespace, period=budget.period, spender=spender
        )
        work.add(ledger)
    ledger = work.edit(ledger)
    ledger.is_ranked = True
    return ledger


def charge(ledger: BudgetLedger, deltas: Deltas) -> None:
    """Add amounts to a ledger, which must be an editable copy."""
    ledger.spent = added(ledger.spent, deltas)


def known_amounts(budget: Budget, amounts: Deltas) -> Deltas:
    """Return only the amounts whose dimensions the budget defines."""
    return {name: amount for name, amount in amounts.items() if name in budget.hard_limits}


def negated(amounts: Deltas) -> Deltas:
    return {name: -amount for name, amount in amounts.items()}


def added(amounts: Deltas, deltas: Deltas) -> Deltas:
    """Add ``deltas`` to ``amounts``. Raise ``InvalidInput`` for too many dimensions or an overflow."""
    total = {**amounts, **{name: amounts.get(name, 0) + delta for name, delta in deltas.items()}}
    require_dimensions(total)
    for name in deltas:
        if total[name] > SAFE_INTEGER_MAX:
            raise errors.InvalidInput(field=f"deltas.{name}", value=deltas[name], rule="a sum up to 2**53-1")
    return total


def _first_over(limits: Deltas, usage: Deltas, deltas: Deltas) -> str:
    """Return the first dimension in ``deltas`` whose usage exceeds its limit, or "" if there is none."""
    over = (
        name
        for name, delta in deltas.items()
        if delta and name in limits and limits[name] < usage.get(name, 0)
    )
    return next(over, "")


def refuse(work: Work, report: Report, usage: BudgetUsage, dimension: str) -> UsageHardBreach:
    """Refuse a report that would exceed a hard limit, and apply the budget's ``on_hard_limit`` action.

    ``usage`` must be an editable copy.
    """
    budget = report.budget
    note_refusal(work, report, usage, dimension)
    if budget.on_hard_limit is not OnHardLimit.DENY and budget.closed_at is None:
        close_budget(work, work.edit(budget), dimension)
    _cancel_attached(work, budget)
    return _hard_breach(report, usage.usage, dimension)


def note_refusal(work: Work, report: Report, usage: BudgetUsage, dimension: str) -> None:
    """Record that the budget refused an amount: increment ``breach_count`` and publish a breach event.

    ``usage`` must be an editable copy.
    """
    usage.breach_count += 1
    usage.last_breach_at, usage.last_breach_dimension = work.now, dimension
    _publish(work, report, "hard_breach", dimension, report.budget.hard_limits[dimension])


def _cancel_attached(work: Work, budget: Budget) -> None:
    """Schedule the cancellation of a breached budget's executions, if ``on_hard_limit`` is ``CANCEL``."""
    if budget.on_hard_limit is OnHardLimit.CANCEL:
        breached = work.edit(budget)
        breached.cancelling_at = work.now
        breached.wake_count += 1


def _hard_breach(report: Report, usage: Deltas, dimension: str) -> UsageHardBreach:
    return UsageHardBreach(
        dimension=dimension,
        current_usage=usage.get(dimension, 0),
        hard_limit=report.budget.hard_limits[dimension],
        on_hard_limit=report.budget.on_hard_limit,
    )


def record_breaches(
    work: Work, report: Report, usage: BudgetUsage, before: Deltas, after: Deltas
) -> ReportUsageResult:
    """Record any limits that a usage report has exceeded, and return the report's result.

    The report must already have been added to the usage. Exceeding a hard limit that is not enforced is
    returned as a soft breach.
    """
    budget = report.budget
    hard = _first_over(budget.hard, after, report.deltas)
    if hard:
        usage.breach_count += 1
        usage.last_breach_at, usage.last_breach_dimension = work.now, hard
        _publish_breaches(work, report, "hard_breach", budget.hard, before=before, after=after)
    enforced = _enforced_limit(report, after)
    if enforced:
        _cancel_attached(work, budget)
        return _hard_breach(report, after, enforced)
    over = hard or _first_over(budget.soft, after, report.deltas)
    if not over:
        return UsageApplied()
    usage.soft_breach_count += 1
    limit = budget.hard_limits[over] if hard else budget.soft_limits[over]
    return UsageSoftBreach(dimension=over, current_usage=after[over], soft_limit=limit)


def settled_usage(usage: BudgetUsage) -> Deltas:
    """Return a budget's usage without its open reservations."""
    return {name: amount - usage.reserved.get(name, 0) for name, amount in usage.usage.items()}


def warn_of_soft_limits(work: Work, budget: Budget, spender: str, usage: BudgetUsage, before: Deltas) -> None:
    """Publish an event for each soft limit that the settled usage has crossed since it was ``before``."""
    if budget.on_soft_limit is OnSoftLimit.WARN:
        after = settled_usage(usage)
        report = Report(budget, spender, after)
        _publish_breaches(work, report, "soft_breach", budget.soft, before=before, after=after)


def _publish_breaches(
    work: Work, report: Report, name: str, limits: Deltas, *, before: Deltas, after: Deltas
) -> None:
    """Publish an event for each limit that this usage report has exceeded for the first time."""
    for dimension in report.deltas:
        limit = limits.get(dimension)
        if limit is not None and before.get(dimension, 0) <= limit < after[dimension]:
            _publish(work, report, name, dimension, limit)


def _publish(work: Work, report: Report, name: str, dimension: str, limit: int) -> None:
    budget = report.budget
    work.publish(
        Event(
            family=Family.BUDGET,
            name=name,
            namespace=budget.namespace,
            execution_id="" if report.spender == ADMIN else report.spender,
            at_ms=work.now,
            data={
                "budget_id": budget.budget_id,
                "budget_name": budget.name or None,
                "dimension": dimension,
                "limit": limit,
            },
        )
    )


# Releasing and correcting usage


@rule(ReleaseBudgetArgs, subject=usage_subject, reads=lambda args: (budget_subject(args),), idempotent=False)
def release_budget(work: Work, args: ReleaseBudgetArgs) -> ReleaseBudgetResult:
    """Subtract an execution's settled spending in the current period from the budget's usage.

    A budget with ``per`` releases nothing: its amounts were sent to a provider, and expire by themselves.
    """
    budget = get_budget(work, args.budget_id)
    ledger = work.read(BudgetLedger, ledger_identity(args.budget_id, budget.period, args.execution_id))
    if ledger is None or budget.per_ms:
        return NothingToRelease()
    usage = work.edit(get_usage(work, budget))
    released = added(ledger.spent, negated(ledger.reserved))
    usage.usage = {name: spent - released.get(name, 0) for name, spent in usage.usage.items()}
    usage.revision += 1
    # Keep the open reservations, because their calls have not been settled yet.
    if ledger.open_reservations:
        ledger = work.edit(ledger)
        ledger.spent, ledger.reservations = ledger.reserved, ledger.open_reservations
    else:
        work.remove(ledger)
    if budget.closed_at is not None or budget.largest_wanted or usage.has_waiters:
        open_or_close(work, work.edit(budget), usage)
    return SpendReleased(released=released)


@rule(
    CorrectBudgetUsageArgs, subject=no_subject, reads=lambda args: (budget_subject(args), usage_subject(args))
)
def correct_budget_usage(work: Work, args: CorrectBudgetUsageArgs) -> Settled:
    """Set a budget's usage to the sum of its ledgers, unless the usage changed after they were summed."""
    budget = get_budget(work, args.budget_id)
    usage = read_total(work, stored_usage(work, budget))
    if usage.revision != args.revision or budget.period != args.period:
        return Settled(action="busy")
    if without_zeros(usage.usage) == without_zeros(args.usage):
        return Settled(action="consistent")
    usage = work.edit(get_usage(work, budget))
    usage.usage = args.usage
    usage.revision += 1
    open_or_close(work, work.edit(budget), usage)
    date_settled_usage(work, budget, usage)
    return Settled(action="corrected")


def without_zeros(usage: Deltas) -> Deltas:
    """Drop the dimensions whose amount is zero."""
    return {name: amount for name, amount in usage.items() if amount}


@rule(ForgetLedgersArgs, subject=no_subject, reads=lambda args: (key_for(Budget, args.budget_identity),))
def forget_ledgers(work: Work, args: ForgetLedgersArgs) -> Settled:
    """Clean up a batch of a budget's ledgers.

    Ledgers from a past period are deleted. In the current period, the ledgers of deleted executions are
    merged into one.
    """
    budget = work.read(Budget, args.budget_identity)
    if budget is None or args.period > budget.period:
        return Settled(action="done")
    records = work.read_all(BudgetLedger, args.ledger_ids)
    ledgers = [record for record in records if record is not None and record.period == args.period]
    if args.period == budget.period:
        _merge_ledgers(work, budget, ledgers)
    else:
        for ledger in ledgers:
            work.remove(ledger)
    if args.last:
        budget = work.edit(budget)
        if args.period == budget.period:
            budget.joining_at = work.now + LEDGERS_JOINED_EVERY_MS
        elif args.period == budget.oldest_period:
            budget.oldest_period += 1
    return Settled(action="more" if budget.oldest_period < budget.period else "done")


def _merge_ledgers(work: Work, budget: Budget, ledgers: list[BudgetLedger]) -> None:
    """Merge the ledgers of deleted executions into one, so that the number of ledgers stays bounded."""
    for ledger in ledgers:
        if ledger.spender not in (ADMIN, FORGOTTEN, EXPIRED) and not ledger.open_reservations:
            merged = ledger_of(work, budget, FORGOTTEN)
            merged.spent = added(merged.spent, ledger.spent)
            work.remove(ledger)
