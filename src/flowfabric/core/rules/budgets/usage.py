"""Counting what is spent, and taking it back.

The rules this module keeps:

- The usage of a period is the sum of its ledgers: each report changes both, in one commit.
- A report is checked before it counts, and one that would pass a hard limit is refused: its sender
  asks before it spends. What was spent already counts in any case, or the limit would never be
  reached by those who know the price only afterwards; it is told as a breach all the same.
- What a rollback spends counts beyond any limit, and is told as a soft breach, so that it goes on.
- A release touches the ledger of the current period only, so it never takes from a period that
  did not hold the spend.
- The ledgers of executions that are gone are joined into one, so a budget that is never reset does
  not keep one for each of them.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final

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
from flowfabric.core.events import Event, Family
from flowfabric.core.records import (
    ADMIN,
    FORGOTTEN,
    Budget,
    BudgetLedger,
    BudgetUsage,
    Dedup,
    budget_identity,
    key_for,
    ledger_identity,
)
from flowfabric.core.registry import execution_subject, no_subject, rule
from flowfabric.core.rules.budgets.manage import (
    budget_of,
    budget_subject,
    close_budget,
    exhausted_dimension,
    open_or_close,
    require_dimensions,
    the_budget,
    the_usage,
    usage_subject,
)
from flowfabric.core.rules.shared.fencing import check_lease, spends_for_rollback
from flowfabric.core.rules.shared.idempotency import content_digest, recall, remember

if TYPE_CHECKING:
    from flowfabric.core.records import Key
    from flowfabric.core.work import Work

Deltas = dict[str, int]

APPLIED: Final = b"applied"


class Report(msgspec.Struct, frozen=True):
    """Who has spent how much of what, or is about to."""

    budget: Budget
    spender: str
    deltas: Deltas
    already_spent: bool = False


def _report_keys(args: ReportUsageArgs) -> tuple[Key, ...]:
    """What a report is sure to read."""
    return (*_admin_keys(args), execution_subject(args))


def _admin_keys(args: ReportUsageArgs | ReportUsageAdminArgs) -> tuple[Key, ...]:
    return (budget_subject(args), *dedup_keys(args.budget_id, args.dedup_key))


def dedup_keys(budget_id: str, dedup_key: str | None) -> tuple[Key, ...]:
    """The record that remembers a report with this key."""
    return (key_for(Dedup, "/".join(remembered_as(budget_id, dedup_key, ""))),) if dedup_key else ()


def remembered_as(budget_id: str, dedup_key: str | None, request_id: str) -> tuple[str, str]:
    """The scope and the key under which a report is remembered, in the partition of the budget.

    A report without a key has its request id for one: so many report at once that a lost answer
    may be asked for when the record has forgotten it.
    """
    if dedup_key:
        return f"{budget_identity(budget_id)}/usage", dedup_key
    return f"{budget_identity(budget_id)}/request", request_id


@rule(ReportUsageArgs, subject=usage_subject, reads=_report_keys, idempotent=False)
def report_usage(work: Work, args: ReportUsageArgs) -> ReportUsageResult:
    """Count what the holder of a lease has spent.

    A report that races the loss of the lease counts, because the money was spent: the commit does
    not rest on the lease.

    Raises:
        ExecutionNotFound, ExecutionNotActive, LeaseRevoked, StaleLease: the caller
            does not hold the lease.
        BudgetNotFound: there is no such budget.
        IdempotencyConflict: the key was used for another report.
        InvalidInput: a sum is above 2**53-1, or the budget has too many dimensions in this period.
    """
    execution = work.execution(args.execution_id, unchecked=True)
    check_lease(work, execution, args.fence)
    budget, deltas = budget_of(work, execution, args.budget_id), summed(args.dimensions, args.deltas)
    if args.known_dimensions_only and not (deltas := known_amounts(budget, deltas)):
        return UsageApplied()
    is_exempt = spends_for_rollback(execution)
    report = Report(budget, args.execution_id, deltas, already_spent=args.already_spent or is_exempt)
    answer = count_report(work, report, args.dedup_key)
    if is_exempt and isinstance(answer, UsageHardBreach):
        return UsageSoftBreach(
            dimension=answer.dimension, current_usage=answer.current_usage, soft_limit=answer.hard_limit
        )
    return answer


@rule(ReportUsageAdminArgs, subject=usage_subject, reads=_admin_keys, idempotent=False)
def report_usage_admin(work: Work, args: ReportUsageAdminArgs) -> ReportUsageResult:
    """Count what was spent outside of any execution.

    Raises:
        BudgetNotFound, IdempotencyConflict, InvalidInput: see ``report_usage``.
    """
    report = Report(the_budget(work, args.budget_id), ADMIN, summed(args.dimensions, args.deltas))
    return count_report(work, report, args.dedup_key)


def summed(dimensions: tuple[str, ...], deltas: tuple[int, ...]) -> Deltas:
    """One number for each dimension, so that one that is named twice cannot slip past a limit."""
    total: Counter[str] = Counter()
    for dimension, delta in zip(dimensions, deltas, strict=True):
        total[dimension] += delta
    return dict(total)


def count_report(work: Work, report: Report, dedup_key: str | None) -> ReportUsageResult:
    """Check a report against the limits, then count it. What was spent already counts beyond them, too."""
    budget, deltas = report.budget, report.deltas
    scope, key = remembered_as(budget.budget_id, dedup_key, work.envelope.request_id)
    digest = content_digest((report.spender, sorted(deltas.items())))
    was_counted = recall(work, scope, key, digest) is not None
    if was_counted and not report.already_spent:
        return UsageAlreadyApplied()
    usage = the_usage(work, budget)
    after = usage.usage if was_counted else added(usage.usage, deltas)
    over = _enforced_limit(report, after)
    if was_counted:
        # Its sender may have died before it knew, and must not go on while the limit is passed.
        return _hard_breach(report, after, over) if over else UsageAlreadyApplied()
    usage = work.edit(usage)
    if over and not report.already_spent:
        return refuse(work, report, usage, over)
    before, usage.usage = usage.usage, after
    usage.revision += 1
    ledger = ledger_of(work, budget, report.spender)
    ledger.spent = added(ledger.spent, deltas)
    remember(work, scope, key, APPLIED, USAGE_DEDUP_MS, digest=digest)
    exhausted = exhausted_dimension(budget, after)
    if exhausted and budget.closed_at is None:
        close_budget(work, work.edit(budget), exhausted)
    return judge(work, report, usage, before, after)


def _enforced_limit(report: Report, after: Deltas) -> str:
    """The dimension whose hard limit forbids to go on; empty if none does.

    A report that asks is judged by what it names. Once money is spent beyond any limit of a budget,
    nothing more of it may be spent, in whatever dimension.
    """
    if report.budget.enforcement_mode is not EnforcementMode.STRICT:
        return ""
    looked_at = {**report.deltas, **after} if report.already_spent else report.deltas
    return _first_over(report.budget.hard_limits, after, looked_at)


def ledger_of(work: Work, budget: Budget, spender: str) -> BudgetLedger:
    """A copy of a spender's ledger in the current period, or a new one. It may be changed."""
    ledger = work.read(BudgetLedger, ledger_identity(budget.budget_id, budget.period, spender))
    if ledger is None:
        ledger = BudgetLedger(
            budget_id=budget.budget_id, namespace=budget.namespace, period=budget.period, spender=spender
        )
        work.add(ledger)
    ledger = work.edit(ledger)
    ledger.is_ranked = True
    return ledger


def known_amounts(budget: Budget, amounts: Deltas) -> Deltas:
    """The amounts of those dimensions that the budget names."""
    return {name: amount for name, amount in amounts.items() if name in budget.hard_limits}


def negated(amounts: Deltas) -> Deltas:
    """What takes these amounts back."""
    return {name: -amount for name, amount in amounts.items()}


def added(amounts: Deltas, deltas: Deltas) -> Deltas:
    """The sums by dimension. Too many or too large ones are ``InvalidInput``."""
    total = {**amounts, **{name: amounts.get(name, 0) + delta for name, delta in deltas.items()}}
    require_dimensions(total)
    for name in deltas:
        if total[name] > SAFE_INTEGER_MAX:
            raise errors.InvalidInput(field=f"deltas.{name}", value=deltas[name], rule="a sum up to 2**53-1")
    return total


def _first_over(limits: Deltas, usage: Deltas, deltas: Deltas) -> str:
    """The first dimension of a report that is above its limit; empty if there is none."""
    over = (name for name, delta in deltas.items() if delta and 0 < limits.get(name, 0) < usage.get(name, 0))
    return next(over, "")


def refuse(work: Work, report: Report, usage: BudgetUsage, dimension: str) -> UsageHardBreach:
    """Note a report that would have passed a hard limit. ``usage`` is a copy that may be changed."""
    budget = report.budget
    note_refusal(work, report, usage, dimension)
    if budget.on_hard_limit is not OnHardLimit.DENY and budget.closed_at is None:
        close_budget(work, work.edit(budget), dimension)
    _cancel_attached(work, budget)
    return _hard_breach(report, usage.usage, dimension)


def note_refusal(work: Work, report: Report, usage: BudgetUsage, dimension: str) -> None:
    """Count and publish a breach that was prevented. ``usage`` is a copy that may be changed."""
    usage.breach_count += 1
    usage.last_breach_at, usage.last_breach_dimension = work.now, dimension
    _publish(work, report, "hard_breach", dimension, report.budget.hard_limits[dimension])


def _cancel_attached(work: Work, budget: Budget) -> None:
    """Have all work cancelled that the breached budget is attached to, if that is what it says."""
    if budget.on_hard_limit is OnHardLimit.CANCEL:
        breached = work.edit(budget)
        breached.cancelling_at = work.now
        breached.turn += 1


def _hard_breach(report: Report, usage: Deltas, dimension: str) -> UsageHardBreach:
    return UsageHardBreach(
        dimension=dimension,
        current_usage=usage.get(dimension, 0),
        hard_limit=report.budget.hard_limits[dimension],
        on_hard_limit=report.budget.on_hard_limit,
    )


def judge(work: Work, report: Report, usage: BudgetUsage, before: Deltas, after: Deltas) -> ReportUsageResult:
    """Note and say which limit is passed. A hard one that is not enforced is no more than a soft one."""
    budget = report.budget
    hard = _first_over(budget.hard_limits, after, report.deltas)
    if hard:
        usage.breach_count += 1
        usage.last_breach_at, usage.last_breach_dimension = work.now, hard
        _publish_breaches(work, report, "hard_breach", budget.hard_limits, before=before, after=after)
    if budget.on_soft_limit is OnSoftLimit.WARN:
        _publish_breaches(work, report, "soft_breach", budget.soft_limits, before=before, after=after)
    enforced = _enforced_limit(report, after)
    if enforced:
        _cancel_attached(work, budget)
        return _hard_breach(report, after, enforced)
    over = hard or _first_over(budget.soft_limits, after, report.deltas)
    if not over:
        return UsageApplied()
    usage.soft_breach_count += 1
    limit = budget.hard_limits[over] if hard else budget.soft_limits[over]
    return UsageSoftBreach(dimension=over, current_usage=after[over], soft_limit=limit)


def _publish_breaches(
    work: Work, report: Report, name: str, limits: Deltas, *, before: Deltas, after: Deltas
) -> None:
    """Publish an event for each limit that this very report has passed."""
    for dimension in report.deltas:
        limit = limits.get(dimension, 0)
        if limit and before.get(dimension, 0) <= limit < after[dimension]:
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


# Taking back


@rule(ReleaseBudgetArgs, subject=usage_subject, reads=lambda args: (budget_subject(args),), idempotent=False)
def release_budget(work: Work, args: ReleaseBudgetArgs) -> ReleaseBudgetResult:
    """Take back what an execution has spent in the current period."""
    budget = the_budget(work, args.budget_id)
    ledger = work.read(BudgetLedger, ledger_identity(args.budget_id, budget.period, args.execution_id))
    if ledger is None:
        return NothingToRelease()
    usage = work.edit(the_usage(work, budget))
    released = added(ledger.spent, negated(ledger.reserved))
    usage.usage = {name: spent - released.get(name, 0) for name, spent in usage.usage.items()}
    usage.revision += 1
    if ledger.open_reservations:  # these calls are still to be paid
        ledger = work.edit(ledger)
        ledger.spent, ledger.reservations = ledger.reserved, ledger.open_reservations
    else:
        work.remove(ledger)
    if budget.closed_at is not None or budget.largest_wanted:
        open_or_close(work, work.edit(budget), usage)
    return SpendReleased(released=released)


@rule(
    CorrectBudgetUsageArgs, subject=no_subject, reads=lambda args: (budget_subject(args), usage_subject(args))
)
def correct_budget_usage(work: Work, args: CorrectBudgetUsageArgs) -> Settled:
    """Set the usage to the sum of the ledgers, unless either has changed since they were added up."""
    budget = the_budget(work, args.budget_id)
    usage = the_usage(work, budget)
    if usage.revision != args.revision or budget.period != args.period:
        return Settled(action="busy")
    if without_zeros(usage.usage) == without_zeros(args.usage):
        return Settled(action="consistent")
    usage = work.edit(usage)
    usage.usage = args.usage
    usage.revision += 1
    open_or_close(work, work.edit(budget), usage)
    return Settled(action="corrected")


def without_zeros(usage: Deltas) -> Deltas:
    """The dimensions of which anything is used."""
    return {name: amount for name, amount in usage.items() if amount}


@rule(ForgetLedgersArgs, subject=no_subject, reads=lambda args: (key_for(Budget, args.budget_identity),))
def forget_ledgers(work: Work, args: ForgetLedgersArgs) -> Settled:
    """Remove ledgers of a past period, which nothing refers to any more; join those of the current one."""
    budget = work.read(Budget, args.budget_identity)
    if budget is None or args.period > budget.period:
        return Settled(action="done")
    found = work.read_all(BudgetLedger, args.ledger_ids)
    ledgers = [one for one in found if one is not None and one.period == args.period]
    if args.period == budget.period:
        _join(work, budget, ledgers)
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


def _join(work: Work, budget: Budget, ledgers: list[BudgetLedger]) -> None:
    """Keep what executions that are gone have spent in one ledger, so that their number never grows."""
    for ledger in ledgers:
        if ledger.spender not in (ADMIN, FORGOTTEN) and not ledger.open_reservations:
            joined = ledger_of(work, budget, FORGOTTEN)
            joined.spent = added(joined.spent, ledger.spent)
            work.remove(ledger)
