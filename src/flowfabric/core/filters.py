"""Matching executions against filters, and computing their search terms and failure groups for indexing."""

import hashlib
import re
from collections.abc import Mapping
from typing import Final

from flowfabric.contracts.executions import TRACE_TAGS
from flowfabric.contracts.failing import FailingTry
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.ids import quota_key_id_of
from flowfabric.contracts.states import AttemptType, LifecyclePhase, TerminalOutcome
from flowfabric.core.awaited_runs import with_first_cause
from flowfabric.core.journal.roles import step_title
from flowfabric.core.payloads.coded_payloads import describe
from flowfabric.core.payloads.payload_marks import split_labels
from flowfabric.core.projection import project
from flowfabric.core.state import is_paused, is_terminal, public_state
from flowfabric.core.vocabulary import Continuation
lazy from flowfabric.core.error_patterns import ELLIPSIS, pattern_of
lazy from flowfabric.core.records import Execution
lazy from flowfabric.util.answer_tokens import CANDIDATE
lazy from flowfabric.util.redaction import mask

FAILURES: Final = frozenset({TerminalOutcome.FAILED, TerminalOutcome.EXPIRED})
FAILING: Final = "failing"
RETRYING: Final = "retrying"
"""The search term under which executions that are being retried are indexed."""

OVERLAP: Final = "overlap"
"""The source of a cancellation by a newer submission."""
SUPERSEDED_BY: Final = "superseded by "
"""The start of such a cancellation's reason. The id of the newer execution follows."""

_CUT_TOKEN: Final = re.compile(rb"(?<=[:#])[\w-]{16,}\Z")


def matches(execution: Execution, criteria: ExecutionFilter) -> bool:
    """Return whether an execution matches a filter, apart from ``contains``, which needs its values.

    The filter's times must already have been resolved with ``ExecutionFilter.at``.
    """
    return (
        (criteria.kind is None or criteria.kind == execution.execution_kind)
        and (criteria.idempotency_key is None or criteria.idempotency_key == execution.idempotency_key)
        and (criteria.lane is None or criteria.lane == execution.lane_id)
        and (criteria.flow_id is None or criteria.flow_id == execution.flow_id)
        and (criteria.parent_id is None or criteria.parent_id == execution.parent_id)
        and (criteria.version is None or criteria.version == execution.version)
        and (criteria.state is None or criteria.state == public_state(execution))
        and not (criteria.open and is_terminal(execution))
        and (not criteria.retrying or is_retrying(execution))
        and (not criteria.held_back or execution.hold_back is not None)
        and (not (tags := criteria.required_tags) or _has_tags(execution, tags))
        and (criteria.since is None or ended_or_created_at(execution) >= int(criteria.since))
        and (criteria.until is None or ended_or_created_at(execution) < int(criteria.until))
        and (criteria.changed_after is None or execution.last_transition_at > int(criteria.changed_after))
        and (not criteria.failing or bool(execution.failing))
        and (criteria.budget is None or _waits_for_budget(execution, criteria.budget))
        and (criteria.quota is None or _waits_for_quota(execution, criteria.quota))
        and (criteria.reason is None or _has_reason(execution, criteria.reason))
        and (criteria.reason_id is None or criteria.reason_id == _group_of(execution, criteria))
    )


def _waits_for_budget(execution: Execution, budget_id: str) -> bool:
    return any(blocker.waits_for == budget_id for blocker in execution.blockers) or any(
        wait.budget_id == budget_id for wait in execution.awaited_headroom
    )


def _waits_for_quota(execution: Execution, policy_id: str) -> bool:
    own_id = quota_key_id_of(policy_id, execution.quota_key)
    return any(blocker.waits_for in (policy_id, own_id) for blocker in execution.blockers)


def _has_reason(execution: Execution, text: str) -> bool:
    reasons = {reason_of(execution), *(call.error for call in execution.failing)}
    return any(_contains(reason, text) for reason in reasons.union(map(with_first_cause, reasons)))


def _group_of(execution: Execution, criteria: ExecutionFilter) -> str:
    return execution.failing[0].reason_id if criteria.failing else reason_id_of(execution)


def _has_tags(execution: Execution, required: dict[str, str]) -> bool:
    """Return whether the execution has the tags, or one of the submissions that were merged into it."""
    if required.items() <= execution.tags.items():
        return True
    merged = () if execution.overlap is None else execution.overlap.merged_tags
    return any(required.items() <= (execution.tags | own).items() for own in merged)


def _contains(reason: str, text: str) -> bool:
    """Return whether ``reason`` contains a text, ignoring case. A ``…``, as in a group's label, is a gap."""
    parts = [part for part in text.casefold().split(ELLIPSIS) if part.strip()] or [text]
    return all(_contains_part(reason, part) for part in parts)


def _contains_part(reason: str, part: str) -> bool:
    """Return whether ``reason`` contains ``part`` outside any secrets that an earlier release has stored.

    Otherwise a caller could recover a secret one character at a time through repeated searches. Text that
    may be the token of an unknown key, such as a digest, matches only in full.
    """
    if part not in reason.casefold():
        return False

    def unless_sought(found: re.Match[str]) -> str:
        secret = found["signature"] or found[0]
        return found[0] if secret.casefold() in part else f"{found[0].removesuffix(secret)}*"

    return part in CANDIDATE.sub(unless_sought, mask(reason)).casefold()


def matching_since(execution: Execution, criteria: ExecutionFilter) -> int:
    """Return a time since which an execution has matched a filter that it matches now.

    It may have matched earlier too, if it has left its state and returned to it.
    """
    if is_terminal(execution):
        return ended_or_created_at(execution)
    changed_at, calls = execution.last_transition_at, execution.failing
    times = [(execution.due_at or changed_at) if execution.replay_count else execution.created_at]
    if criteria.state or criteria.budget or criteria.quota or criteria.changed_after is not None:
        times.append(changed_at)
    if criteria.version:
        times.append(execution.first_claimed_at or changed_at)
    if criteria.held_back:
        times.append(execution.held_back_since or changed_at)
    # A failing execution changes its state at each try, but goes on matching these conditions.
    if criteria.failing:
        times.append(min(call.since for call in calls))
    if criteria.retrying:
        is_first_retry = execution.retry_count == 1 and execution.phase is LifecyclePhase.RUNNABLE
        times.append(changed_at if is_first_retry else min((one.since for one in calls), default=changed_at))
    if criteria.failing and criteria.reason_id is not None:
        times.append(calls[0].error_since)
    if criteria.reason is not None:
        named = (call.error_since for call in calls if _contains(call.error, criteria.reason))
        times.append(min(named, default=changed_at))
    return max(times)


def ended_or_created_at(execution: Execution) -> int:
    """Return the execution's end time, or its creation time if it is unfinished.

    A filter's ``since`` and ``until`` are compared with this time.
    """
    return execution.completed_at or execution.created_at


def is_retrying(execution: Execution) -> bool:
    """Return whether the execution is waiting for a retry or running one."""
    if execution.phase is LifecyclePhase.ACTIVE:
        return execution.attempt is not None and execution.attempt.attempt_type is AttemptType.RETRY
    return execution.phase is LifecyclePhase.RUNNABLE and execution.continuation is Continuation.RETRY


def search_terms(tags: Mapping[str, str], *, retrying: bool) -> list[str]:
    """Return the search terms of an execution or filter.

    Trace tags are excluded, because indexing them would add a cost to every traced execution.
    """
    terms = [digest(key, value) for key, value in tags.items() if key not in TRACE_TAGS.values()]
    return [*terms, RETRYING] if retrying else terms


def key_term(idempotency_key: str) -> str:
    """Return the search term of an idempotency key. It cannot be a tag's, because no tag has an empty key."""
    return digest("", "key", idempotency_key)


def failed_child_term(parent_id: str) -> str:
    """Return the search term of an execution's failed and expired children."""
    return digest("", "failed child", parent_id)


def digest(*parts: str) -> str:
    """Return a short, fixed-length digest to store in an index in place of arbitrarily long strings."""
    return hashlib.sha256("\x00".join(parts).encode(errors="surrogatepass")).hexdigest()[:24]


def reason_of(execution: Execution) -> str:
    """Return why the execution failed, was cancelled or is being retried; ``""`` if none of these applies."""
    retried = execution.retry_reason if is_retrying(execution) else ""
    return execution.failure_reason or execution.cancellation_reason or retried


def failing_try_of(execution: Execution) -> FailingTry | None:
    """Return the public form of the call that has been failing longest, or None if none is failing."""
    if not execution.failing:
        return None
    call = execution.failing[0]
    return project(FailingTry, call, step=step_title(call.name), paused=is_paused(execution))


def successor_of(execution: Execution) -> str | None:
    """Return the id of the execution whose submission has cancelled this one, or None."""
    reason = execution.cancellation_reason
    is_superseded = execution.cancelled_by == OVERLAP and reason.startswith(SUPERSEDED_BY)
    return reason.removeprefix(SUPERSEDED_BY) if is_superseded else None


def failure_step_of(execution: Execution) -> str:
    """Return the name of the step whose failure ended the execution's latest attempt.

    Return an empty string if the attempt was not ended by a failing step.
    """
    attempt = execution.attempt
    return attempt.failure_step if attempt and attempt.generation == execution.replay_count else ""


def reason_id_of(execution: Execution) -> str:
    """Return the id of the group of similar failures that the execution belongs to.

    Return an empty string if the execution has neither failed nor expired.
    """
    if execution.outcome not in FAILURES:
        return ""
    return execution.reason_id or group_id(
        execution.execution_kind, execution.outcome, failure_step_of(execution), execution.failure_reason
    )


def group_id(kind: str, outcome: str, step: str, error: str) -> str:
    """Return the id of the group of an error. ``outcome`` is that of a failed execution, or ``FAILING``."""
    return digest(kind, outcome, pattern_of(step), pattern_of(with_first_cause(error)))


def text_prefix(data: bytes, size: int) -> str:
    """Decode the first ``size`` bytes as text. If the cut would split a secret token, omit the whole token.

    >>> text_prefix(b"see k1:" + b"a" * 64, 70), text_prefix(b"at 12:30", 7)
    ('see k1:', 'at 12:3')
    """
    if (description := describe(data)) is not None:
        return description
    data = split_labels(data)[0]
    return (data if len(data) <= size else _CUT_TOKEN.sub(b"", data[:size])).decode(errors="ignore")
