"""Counting what a handler has spent, in budgets and in the execution's own cost, and obeying their limits."""

from __future__ import annotations

import functools

from flowfabric import errors
from flowfabric.branching.branches import current_branch, is_inside_step
from flowfabric.contracts.budgets import (
    OnHardLimit,
    ReportUsageArgs,
    ReportUsageResult,
    UsageAlreadyApplied,
    UsageApplied,
    UsageHardBreach,
    UsageSoftBreach,
)
from flowfabric.contracts.ids import budget_id_of
from flowfabric.contracts.spending import OverLimit, RecordCostArgs
from flowfabric.task.claimed import Claimed
from flowfabric.task.reservations import current_step, exceeded
from flowfabric.task.step_options import NO_OPTIONS
from flowfabric.task.steps import run_step


async def report_usage(
    task: Claimed, budgets: tuple[str, ...], amounts: dict[str, int]
) -> UsageApplied | UsageSoftBreach | UsageAlreadyApplied:
    """See ``Task.report_usage``."""
    journal = task._journal
    place = journal.next_place(f"usage {' '.join(budgets)}", alike=str(sorted(amounts.items())))
    if is_inside_step():
        async with journal.unjournalled("usage"):
            await task._begin()
            return await _report_spent(task, budgets, amounts, place, is_again=True)
    counted: UsageApplied | UsageSoftBreach | UsageAlreadyApplied = await run_step(
        task._with(NO_OPTIONS),
        place,
        functools.partial(_report_spent, task, budgets, amounts, place, is_again=False),
        call=journal.call(place, is_optional=True),
    )
    if task._pausing:
        async with journal.unjournalled("pause"):
            await task._begin()
    return counted


async def _report_spent(
    task: Claimed,
    budgets: tuple[str, ...],
    amounts: dict[str, int],
    place: tuple[str, int],
    *,
    is_again: bool,
) -> UsageApplied | UsageSoftBreach | UsageAlreadyApplied:
    """Count it in all budgets, then obey them. ``is_again`` says that each run of the place counts."""
    is_named, budgets = bool(budgets), budgets or task._budget_ids
    told = [
        await _count_spent(task, budget, amounts, place, is_again=is_again, is_named=is_named)
        for budget in budgets
    ]
    own = await task._leased.execute(
        RecordCostArgs(
            execution_id=task.execution_id,
            fence=task._fence,
            amounts=amounts,
            dedup_key=task._usage_key(place, task._fence.lease_epoch if is_again else None),
            step=current_step(),
        )
    )
    if isinstance(own, OverLimit):
        raise exceeded(own, is_own=True)
    pausing: UsageHardBreach | None = None
    for budget, answer in zip(budgets, told, strict=True):
        if not isinstance(answer, UsageHardBreach):
            continue
        budget_id = budget_id_of(task._leased.namespace, budget)
        if answer.on_hard_limit is not OnHardLimit.PAUSE or budget_id not in task._budget_ids:
            raise errors.BudgetExceeded(
                name=budget,
                dimension=answer.dimension,
                current_usage=answer.current_usage,
                hard_limit=answer.hard_limit,
            )
        pausing = pausing or answer
    if pausing is not None and task._leased.lease.claim.rollback is None:  # no budget holds a rollback back
        return await _pause_behind_step(task, pausing)
    counted = [answer for answer in told if not isinstance(answer, UsageHardBreach)] or [UsageApplied()]
    return next((answer for answer in counted if isinstance(answer, UsageSoftBreach)), counted[0])


async def _count_spent(
    task: Claimed,
    budget: str,
    amounts: dict[str, int],
    place: tuple[str, int],
    *,
    is_again: bool,
    is_named: bool,
) -> ReportUsageResult:
    report = ReportUsageArgs(
        budget_id=budget_id_of(task._leased.namespace, budget),
        execution_id=task.execution_id,
        fence=task._fence,
        dimensions=tuple(amounts),
        deltas=tuple(amounts.values()),
        dedup_key=task._usage_key(place, task._fence.lease_epoch if is_again else None),
        already_spent=True,
        known_dimensions_only=not is_named,
    )
    try:
        return await task._leased.execute(report)
    except errors.IdempotencyConflict:
        if is_again:
            raise
        # An earlier run has spent another amount here, so this is not the same money.
        return await _count_spent(task, budget, amounts, place, is_again=True, is_named=is_named)


async def _pause_behind_step(task: Claimed, breach: UsageHardBreach) -> UsageSoftBreach:
    """Put the execution aside, but let a step end that is paid for: it would spend it again."""
    branch = current_branch()
    step = branch.path if branch is not None and branch.is_in_step else ""
    if not step or step in task._pausing:
        async with task._journal.unjournalled("pause"):
            await task._give_back()
    task._pausing.add(step)
    return UsageSoftBreach(
        dimension=breach.dimension, current_usage=breach.current_usage, soft_limit=breach.hard_limit
    )
