"""Charging a handler's usage to budgets and to the execution's own cost, and enforcing their limits."""

import asyncio
import functools
import hashlib
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.base import Command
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
from flowfabric.contracts.limits import NAME_CHARS_MAX
from flowfabric.contracts.spending import OverLimit, RecordCostArgs, RecordCostResult
from flowfabric.core.journal.roles import Role
from flowfabric.reruns.branches import current_cancel_scopes, current_tries, is_inside_step
from flowfabric.reruns.interrupts import Interrupt
from flowfabric.task.calls.reservations import current_step, exceeded
from flowfabric.task.calls.steps import run_step
from flowfabric.task.journal.entries import attachment_key
from flowfabric.task.journal.reserved_blocks import reservations_around
from flowfabric.task.leases.lease import Phase, Stop
from flowfabric.task.matching.fingerprints import digest_of
from flowfabric.task.runtime import Runtime


async def report_usage(
    runtime: Runtime, budgets: tuple[str, ...], amounts: dict[str, int]
) -> UsageApplied | UsageSoftBreach | UsageAlreadyApplied:
    """Implement ``Task.report_usage``."""
    journal = runtime.journal
    journal_key = journal.next_key(
        f"usage {' '.join(budgets)}",
        alike=str(sorted(amounts.items())),
        fingerprint=None if is_inside_step() else digest_of,
        arguments=amounts,
        survives_stop=True,
    )
    try:
        return await _report(runtime, budgets, amounts, journal_key)
    except Interrupt, asyncio.CancelledError:
        if _is_last_chance(runtime, journal_key):
            with suppress(errors.FlowFabricError):
                await asyncio.shield(
                    _count(runtime, budgets, amounts, journal_key, is_again=is_inside_step(), is_late=True)
                )
        raise


def _is_last_chance(runtime: Runtime, journal_key: tuple[str, int]) -> bool:
    """Return whether an interrupted report is about spending that no other run is sure to report."""
    journal, lease = runtime.journal, runtime.leased.lease
    if lease.stop_reason is Stop.CRASH or journal.compensations.replaying():
        return False
    if lease.phase is Phase.SUSPENDED:
        # The thread of a try that was given up goes on, and no re-run comes back to that try.
        return is_inside_step() and any(scope.is_stopped for scope in current_cancel_scopes())
    if is_inside_step():
        return True
    marker = attachment_key(journal_key, Role.USAGE_CHARGED, 0)
    is_counted = journal_key in journal.recorded or marker in journal.recorded
    return lease.is_interrupted and not (lease.is_continued_later or is_counted)


async def _report(
    runtime: Runtime, budgets: tuple[str, ...], amounts: dict[str, int], journal_key: tuple[str, int]
) -> UsageApplied | UsageSoftBreach | UsageAlreadyApplied:
    journal = runtime.journal
    if is_inside_step():
        async with journal.unjournalled("usage"):
            # A try that a hand-over cuts short has spent its usage, and no re-run will report that.
            if runtime.leased.lease.phase is not Phase.HANDING_OVER:
                await runtime.begin()
            runtime.spending.note_payment()
            return await _report_spent(runtime, budgets, amounts, journal_key, is_again=True)
    is_new = journal_key not in journal.recorded
    if is_new and (replay := journal.compensations.replaying()):
        async with journal.addable(journal_key, is_report=True) as call:
            await call.raise_stored_failure(_report_once)
            await journal.pass_over(replay)
        return UsageApplied()
    counted: UsageApplied | UsageSoftBreach | UsageAlreadyApplied = await run_step(
        runtime,
        journal_key,
        functools.partial(_report_once, runtime, budgets, amounts, journal_key),
        role=Role.USAGE,
        call=journal.addable(journal_key, is_report=True),
    )
    if is_new and runtime.spending.is_paused and not reservations_around():
        async with journal.unjournalled("pause"):
            await runtime.begin()
            await runtime.spending.until_open()
    return counted


async def _report_once(
    runtime: Runtime, budgets: tuple[str, ...], amounts: dict[str, int], journal_key: tuple[str, int]
) -> UsageApplied | UsageSoftBreach | UsageAlreadyApplied:
    """Report usage from outside a step, so that the usage is charged only once.

    If the report has already raised ``BudgetExceeded``, a retry or a fork checks the limits again but charges
    nothing.
    """
    journal, marker = runtime.journal, attachment_key(journal_key, Role.USAGE_CHARGED, 0)
    if marker in journal.recorded:
        return await _report_spent(runtime, budgets, dict.fromkeys(amounts, 0), journal_key, is_again=False)
    try:
        return await _report_spent(runtime, budgets, amounts, journal_key, is_again=False)
    except errors.BudgetExceeded:
        await journal.record_marker(marker, Role.USAGE_CHARGED)
        raise


async def _report_spent(
    runtime: Runtime,
    budgets: tuple[str, ...],
    amounts: dict[str, int],
    journal_key: tuple[str, int],
    *,
    is_again: bool,
) -> UsageApplied | UsageSoftBreach | UsageAlreadyApplied:
    """Charge the usage to all budgets, then enforce their limits.

    If ``is_again`` is true, the usage is charged again in every run instead of being deduplicated.
    """
    results, own_cost = await _count(runtime, budgets, amounts, journal_key, is_again=is_again)
    if isinstance(own_cost, OverLimit):
        raise exceeded(own_cost, amounts.get(own_cost.dimension, 0), is_own=True)
    pausing: dict[str, UsageHardBreach] = {}
    for budget, answer in zip(budgets or runtime.budget_ids, results, strict=True):
        if not isinstance(answer, UsageHardBreach):
            continue
        budget_id = budget_id_of(runtime.leased.namespace, budget)
        is_attached = budget_id in runtime.budget_ids
        if answer.on_hard_limit is not OnHardLimit.PAUSE or not is_attached:
            # Allow a retry of the execution only under two conditions: the retry will wait for headroom in
            # the budget, and it will not repeat a step that has already made its paid call.
            may_retry = is_attached and (not is_again or answer.on_hard_limit is OnHardLimit.CANCEL)
            finality: dict[str, Any] = {} if may_retry else {"is_final": True}
            raise errors.BudgetExceeded(
                name=budget,
                dimension=answer.dimension,
                current_usage=answer.current_usage,
                hard_limit=answer.hard_limit,
                **finality,
            )
        pausing[budget_id] = answer
    # A rollback is never paused by a budget.
    if pausing and runtime.leased.lease.claim.rollback is None:
        async with runtime.journal.unjournalled("pause"):
            await runtime.spending.pause(pausing.keys())
        breach = next(iter(pausing.values()))
        return UsageSoftBreach(
            dimension=breach.dimension, current_usage=breach.current_usage, soft_limit=breach.hard_limit
        )
    counted = [answer for answer in results if not isinstance(answer, UsageHardBreach)] or [UsageApplied()]
    return next((answer for answer in counted if isinstance(answer, UsageSoftBreach)), counted[0])


async def _count(
    runtime: Runtime,
    budgets: tuple[str, ...],
    amounts: dict[str, int],
    journal_key: tuple[str, int],
    *,
    is_again: bool,
    is_late: bool = False,
) -> tuple[list[ReportUsageResult], RecordCostResult]:
    """Charge the usage to each budget, and to the execution's own cost.

    A late report has the deduplication key of the interrupted one, so it adds only what is still missing.
    """
    leased, fence = runtime.leased, runtime.claim.fence
    key_in_lease = _usage_key(runtime, journal_key, fence.lease_epoch)
    dedup_key = key_in_lease if is_again else _usage_key(runtime, journal_key, None)

    async def send[R](command: Command[R], *, is_finished_work: bool) -> R:
        if is_late:
            return await leased.persist(
                lambda request_id: leased.engine.execute(
                    command, request_id=request_id, namespace=leased.namespace
                )
            )
        return await leased.execute(command, is_finished_work=is_finished_work)

    results = []
    for budget in budgets or runtime.budget_ids:
        report = ReportUsageArgs(
            budget_id=budget_id_of(leased.namespace, budget),
            execution_id=runtime.execution_id,
            fence=fence,
            dimensions=tuple(amounts),
            deltas=tuple(amounts.values()),
            dedup_key=dedup_key,
            already_spent=True,
            known_dimensions_only=not budgets,
            is_late=is_late,
        )
        try:
            results.append(await send(report, is_finished_work=is_again))
        except errors.IdempotencyConflict:
            if is_again:
                raise
            # An earlier run reported a different amount in this same call, so charge this report separately.
            results.append(await send(replace(report, dedup_key=key_in_lease), is_finished_work=True))
    cost = RecordCostArgs(
        execution_id=runtime.execution_id,
        fence=fence,
        amounts=amounts,
        dedup_key=dedup_key,
        step=current_step(),
        is_late=is_late,
    )
    return results, await send(cost, is_finished_work=is_again)


def _usage_key(runtime: Runtime, journal_key: tuple[str, int], lease_epoch: int | None) -> str:
    """Return the deduplication key for a usage report.

    By default the key is the same in every run. With ``lease_epoch``, the key is specific to that lease and
    to the current try of each enclosing step.
    """
    tries = (enclosing.index for enclosing in current_tries())
    key = "/".join(map(str, journal_key if lease_epoch is None else (*journal_key, lease_epoch, *tries)))
    room = NAME_CHARS_MAX - len(runtime.idempotency_key) - 1
    if len(key) > room:
        key = hashlib.sha256(key.encode()).hexdigest()
    return f"{runtime.idempotency_key}/{key}"
