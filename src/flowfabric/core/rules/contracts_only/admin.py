"""Rules that report usage, read a budget and rotate the signing key."""

from msgspec.structs import asdict

from flowfabric import errors
from flowfabric.contracts.budgets import (
    BudgetUsageAndLimits,
    GetBudgetStatusArgs,
    ReadBudgetUsageAndLimitsArgs,
    RecordSpendArgs,
    ReportUsageResult,
)
from flowfabric.contracts.keyring import (
    RotateWaitpointHmacSecretAllArgs,
    RotateWaitpointHmacSecretAllEntry,
    RotateWaitpointHmacSecretAllResult,
    RotateWaitpointHmacSecretArgs,
    RotateWaitpointHmacSecretOutcome,
)
from flowfabric.core.records import Key
from flowfabric.core.registry import execution_subject, rule
from flowfabric.core.rules.budgets.manage import budget_of, budget_subject, get_budget_status, usage_subject
from flowfabric.core.rules.budgets.usage import Report, count_report, dedup_keys
from flowfabric.core.rules.keyring import keyring_subject, rotate_secret
from flowfabric.core.work import Work


def _spend_keys(args: RecordSpendArgs) -> tuple[Key, ...]:
    keys = dedup_keys(args.budget_id, args.idempotency_key)
    return (budget_subject(args), execution_subject(args), *keys)


@rule(RecordSpendArgs, subject=usage_subject, reads=_spend_keys, idempotent=False)
def record_spend(work: Work, args: RecordSpendArgs) -> ReportUsageResult:
    """Count usage for an execution, whether or not it is still running.

    Raises:
        ExecutionNotFound, BudgetNotFound, IdempotencyConflict, InvalidInput: see ``report_usage``.
    """
    execution = work.execution(args.execution_id, unchecked=True)
    report = Report(budget_of(work, execution, args.budget_id), args.execution_id, args.deltas)
    return count_report(work, report, args.idempotency_key)


@rule(
    ReadBudgetUsageAndLimitsArgs,
    subject=budget_subject,
    reads=lambda args: (usage_subject(args),),
    query=True,
)
def read_budget_usage_and_limits(work: Work, args: ReadBudgetUsageAndLimitsArgs) -> BudgetUsageAndLimits:
    """Return the fields of ``get_budget_status`` that are relevant to admission."""
    status = get_budget_status(work, GetBudgetStatusArgs(budget_id=args.budget_id))
    return BudgetUsageAndLimits(
        usage=status.usage, hard_limits=status.hard_limits, has_headroom=status.closed_at is None
    )


@rule(RotateWaitpointHmacSecretAllArgs, subject=keyring_subject)
def rotate_secret_everywhere(
    work: Work, args: RotateWaitpointHmacSecretAllArgs
) -> RotateWaitpointHmacSecretAllResult:
    """Rotate the signing key of every key ring, and return a result with one entry per ring.

    A store has only one key ring. A ``RotationConflict`` is reported in the entry instead of being raised.
    """
    result: RotateWaitpointHmacSecretOutcome | None = None
    error_code = None
    try:
        result = rotate_secret(work, RotateWaitpointHmacSecretArgs(**asdict(args)))
    except errors.RotationConflict as refusal:
        error_code = refusal.code
    entry = RotateWaitpointHmacSecretAllEntry(partition=0, result=result, error_code=error_code)
    return RotateWaitpointHmacSecretAllResult(entries=(entry,))
