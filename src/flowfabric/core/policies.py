"""Applying execution policies: retry decisions, backoff, and merging execution and handler policies."""

import math
from typing import Final

from msgspec.structs import asdict, replace

from flowfabric.contracts.ids import budget_id_of, quota_policy_id_of
from flowfabric.contracts.limits import (
    BUDGETS_PER_EXECUTION_MAX,
    DIMENSIONS_MAX,
    IDEMPOTENCY_WINDOW_MS,
    SAFE_INTEGER_MAX,
)
from flowfabric.contracts.policy import (
    Backoff,
    ExecutionPolicy,
    ExponentialBackoff,
    FixedBackoff,
    RetryPolicy,
)
lazy from flowfabric.core.records import Execution

TRANSIENT: Final = "transient"
"""The category of a ``Retry`` that states none."""
SELF_REPORTED: Final = "self_reported"
"""The category of a failure that its handler has reported already, and which starts no failure hook."""
EXPECTED_ERROR: Final = "expected_error"
"""The same for a failure that the application expects, which metrics do not count as failed."""
REPORTED: Final = frozenset({SELF_REPORTED, EXPECTED_ERROR})
NEVER_RETRIED: Final = frozenset(
    {
        *REPORTED,
        "permanent",
        "cancelled",
        "fatal",
        "journal_mismatch",
        "extractor_payload_decode",
        "extractor_missing_state",
        "runtime_no_handler",
    }
)
"""The failure categories that are never retried, because another attempt would not help."""

SUBMISSION_TIME_FIELDS: Final = (
    "routing_requirements",
    "signal_schemas",
    "timeout_policy",
    "budget_ids",
    "quota_policy_id",
    "on_failure",
)
"""The fields of a handler's policy that take effect at submission, before the first claim."""


def idempotency_window_ms(policy: ExecutionPolicy | None) -> int:
    """Return how long an idempotency key still deduplicates submissions after its execution has ended."""
    if policy is None or policy.dedup_window_ms is None:
        return IDEMPOTENCY_WINDOW_MS
    return policy.dedup_window_ms


def may_retry(policy: RetryPolicy | None, category: str, retry_count: int) -> bool:
    """Return whether a failure of this category should be retried."""
    if policy is None or category in NEVER_RETRIED or retry_count >= policy.max_retries:
        return False
    return not policy.retryable_categories or category in policy.retryable_categories


def retry_delay_ms(backoff: Backoff, retry_count: int, random: float) -> int:
    """Return the delay before the next attempt.

    Args:
        backoff: the retry policy's backoff strategy.
        retry_count: the number of retries already made; 0 gives the first delay.
        random: a number in [0, 1) for jitter. Jitter at most doubles the delay, and never takes it above the
            backoff's maximum delay.
    """
    if isinstance(backoff, FixedBackoff):
        return backoff.delay_ms
    delay = _exponential_ms(backoff, retry_count)
    if backoff.jitter:
        delay += random * delay
    return max(min(round(delay), backoff.max_delay_ms), min(backoff.initial_delay_ms, backoff.max_delay_ms))


def _exponential_ms(backoff: ExponentialBackoff, retry_count: int) -> float:
    """Return the exponential delay without jitter, computed so that large retry counts cannot overflow."""
    if backoff.initial_delay_ms == 0:
        return 0.0
    ratio = max(backoff.max_delay_ms / backoff.initial_delay_ms, 1.0)
    if retry_count * math.log(backoff.multiplier) >= math.log(ratio):
        return float(backoff.max_delay_ms)
    return float(backoff.initial_delay_ms) * backoff.multiplier**retry_count


def merge_policies(own: ExecutionPolicy | None, handler: ExecutionPolicy | None) -> ExecutionPolicy | None:
    """Return the execution's policy, with its unset fields filled in from the handler's policy."""
    if own is None or handler is None:
        return own if handler is None else handler
    absent = {name: getattr(handler, name) for name, part in asdict(own).items() if part is None}
    return replace(own, **absent)


def merged_limits(own: dict[str, int], handler: ExecutionPolicy | None) -> dict[str, int]:
    """Return an execution's cost limits, with its handler's in the other dimensions."""
    inherited = {} if handler is None else handler.limits or {}
    limits = [*own.items(), *(item for item in inherited.items() if item[0] not in own)]
    return dict(limits[:DIMENSIONS_MAX])


def with_early_parts(own: ExecutionPolicy | None, handler: ExecutionPolicy | None) -> ExecutionPolicy | None:
    """Return a submission's policy, with some unset fields filled in from the handler's policy.

    Only the fields that take effect before the first claim (``SUBMISSION_TIME_FIELDS``) are filled in.
    """
    if handler is None:
        return own
    base = own or ExecutionPolicy()
    candidates = {
        name: getattr(handler, name) for name in SUBMISSION_TIME_FIELDS if getattr(base, name) is None
    }
    inherited = {name: part for name, part in candidates.items() if part is not None}
    return replace(base, **inherited) if inherited else own


def resolve_names(policy: ExecutionPolicy | None, namespace: str) -> ExecutionPolicy | None:
    """Return the policy with budget and quota policy names replaced by their ids."""
    if policy is None or not (policy.budget_ids or policy.quota_policy_id):
        return policy
    budgets, quota = policy.budget_ids, policy.quota_policy_id
    return replace(
        policy,
        budget_ids=None
        if budgets is None
        else tuple(dict.fromkeys(budget_id_of(namespace, name) for name in budgets)),
        quota_policy_id=None if quota is None else quota_policy_id_of(namespace, quota),
    )


def renewed_deadline(execution: Execution, now: int) -> int | None:
    """Return the deadline for a replay or fork that starts now.

    The new deadline allows as much time as the original execution had. A deadline that was given as an
    instant is returned unchanged while it is in the future.
    """
    if execution.submitted_deadline_ms is not None:
        return min(now + execution.submitted_deadline_ms, SAFE_INTEGER_MAX)
    timeouts = None if execution.policy is None else execution.policy.timeout_policy
    allowed_ms = None if timeouts is None else timeouts.execution_deadline_ms
    instant = execution.submitted_deadline_at
    if instant is None and allowed_ms is None:
        # Records from store format 2 have no `submitted_deadline_at`, so use their current deadline.
        instant = execution.deadline_at
    if instant is not None:
        if instant > now:
            return instant
        allowed_ms = instant - execution.created_at if instant > execution.created_at else allowed_ms
    return None if allowed_ms is None else min(now + allowed_ms, SAFE_INTEGER_MAX)


def adopt_policy(execution: Execution, handler: ExecutionPolicy | None) -> None:
    """Fill in the unset fields of an execution's policy from its handler's policy.

    An inherited deadline counts from the execution's creation or latest replay, like a deadline given at
    creation.
    """
    had_timeouts = execution.policy is not None and execution.policy.timeout_policy is not None
    adopted = resolve_names(_raise_limits_to_usage(execution, handler), execution.namespace)
    execution.policy = merge_policies(execution.policy, adopted)
    if execution.adopts_budgets and execution.policy is not None and adopted is not None:
        budget_ids = tuple(dict.fromkeys((*(execution.policy.budget_ids or ()), *(adopted.budget_ids or ()))))
        execution.policy = replace(execution.policy, budget_ids=budget_ids[:BUDGETS_PER_EXECUTION_MAX])
        execution.adopts_budgets = False
    if execution.adopts_limits and execution.policy is not None and adopted is not None:
        execution.policy = replace(execution.policy, limits=merged_limits(execution.limits, adopted))
        execution.adopts_limits = False
    timeouts = None if execution.policy is None else execution.policy.timeout_policy
    if had_timeouts or timeouts is None or timeouts.execution_deadline_ms is None:
        return
    if execution.deadline_at is None and execution.rollback is None:
        since = execution.last_transition_at if execution.replay_count else execution.created_at
        execution.deadline_at = min(since + timeouts.execution_deadline_ms, SAFE_INTEGER_MAX)


def _raise_limits_to_usage(execution: Execution, handler: ExecutionPolicy | None) -> ExecutionPolicy | None:
    """Return the handler's policy with its retry, reclaim and replay limits adjusted to the execution.

    If the execution has already exceeded a limit before adopting the policy, that limit is increased to the
    execution's current count. The stored counts then stay within the stored limits, and no additional retry,
    reclaim or replay is allowed.
    """
    if handler is None:
        return None
    retries, reclaims = handler.retry_policy, handler.max_reclaim_count
    if retries is not None and retries.max_retries < execution.retry_count:
        retries = replace(retries, max_retries=execution.retry_count)
    return replace(
        handler,
        retry_policy=retries,
        max_reclaim_count=None if reclaims is None else max(reclaims, execution.reclaim_count),
        max_replay_count=max(handler.max_replay_count, execution.replay_count),
    )
