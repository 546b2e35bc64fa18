"""Explanations of executions that no worker may claim yet."""

from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.blocking import DEFAULT_PAUSE_REASON
from flowfabric.contracts.explaining import Detail, WaitingReason
from flowfabric.contracts.quotas import QuotaPolicyLimits
from flowfabric.contracts.states import BlockingReason
from flowfabric.contracts.tenants import TENANT_TAG
from flowfabric.core.explain.budgets import explain_budget
from flowfabric.core.explain.commands import api_request, worker_command
from flowfabric.core.explain.endings import reason_words
from flowfabric.core.explain.facts import Facts, Reason, counted, ending
from flowfabric.core.explain.held_back import explain_held_back, with_hold_back
from flowfabric.core.explain.waits import explain_other_executions, explain_upstreams
from flowfabric.core.explain.workers import (
    capable_workers,
    explain_missing_worker,
    lane_gives_no_work,
    worker_details,
)
from flowfabric.core.instants import duration_words
from flowfabric.core.records import Blocker, execution_of_ticket
from flowfabric.core.vocabulary import BlockerKind, Continuation

UNBLOCK_IT: Final = "Unblock the run through the API, or cancel it."
"""The advice for an execution that was blocked manually."""
_WAIT: Final = "Wait, or cancel the run."
_RUN_A_PROCESS: Final = "Make sure that a worker or a server is running."
_WINDOWS: Final = {1: "a second", 60: "a minute", 3_600: "an hour", 86_400: "a day"}


def explain_blocked(facts: Facts, blocker: Blocker) -> Reason:
    """Explain an execution by its first blocker."""
    reason = explain_blocker(facts, blocker)
    return reason if "held_back" in reason.details else with_hold_back(reason, facts.execution)


def explain_blocker(facts: Facts, blocker: Blocker) -> Reason:
    """Explain one of an execution's blockers."""
    execution = facts.execution
    details: dict[str, Detail] = {
        "detail": blocker.detail or None,
        "since": execution.last_transition_at,
        "all_blockers": tuple(str(other.kind) for other in execution.blockers),
    }
    match blocker.kind:
        case BlockerKind.OPERATOR:
            sentence = f"Paused by an operator{pause_ending(blocker)}"
            reason = Reason(WaitingReason.PAUSED_BY_OPERATOR, sentence, "Unpause the run, or cancel it.")
        case BlockerKind.LANE:
            reason = _by_lane(facts, blocker)
        case BlockerKind.DEPENDENCIES:
            return explain_upstreams(facts)
        case BlockerKind.CHILDREN:
            return explain_other_executions(facts, blocker, details)
        case BlockerKind.SIBLINGS if execution.parent_id is None and execution.schedule is not None:
            sentence = f"Waiting for other runs of the schedule {execution.schedule!r} to end."
            reason = Reason(WaitingReason.SIBLINGS_FIRST, sentence, _WAIT)
        case BlockerKind.SIBLINGS:
            reason = Reason(
                WaitingReason.SIBLINGS_FIRST,
                f"Waiting for earlier children of its parent to end{ending(blocker.detail)}",
                "Wait, or cancel the parent.",
                {"parent_id": execution.parent_id},
            )
        case BlockerKind.TIME:
            reason = _by_time(facts, blocker)
        case BlockerKind.BUDGET:
            reason = _by_budget(facts, blocker)
        case BlockerKind.QUOTA:
            reason = _by_quota(facts, blocker)
        case BlockerKind.ROUTE:
            reason = _by_route(facts, blocker)
        case BlockerKind.LOCK:
            reason = _by_lock(facts)
    commands = {
        UNBLOCK_IT: api_request("unblock_execution", execution),
        _RUN_A_PROCESS: worker_command(execution),
    }
    return replace(
        reason, details=reason.details | details, command=commands.get(reason.advice, reason.command)
    )


def pause_ending(blocker: Blocker) -> str:
    """Return the end of a sentence about a pause, with its reason unless that is the default."""
    return ending("" if blocker.detail == DEFAULT_PAUSE_REASON else blocker.detail)


def _by_lane(facts: Facts, blocker: Blocker) -> Reason:
    name, lane = facts.execution.lane_id, facts.lane
    sentence, advice = f"Blocked in the lane {name!r}{ending(blocker.detail)}", UNBLOCK_IT
    if lane is not None and lane_gives_no_work(facts):
        sentence = f"Waiting for the lane {name!r}, which is {lane.state}{ending(lane.reason or '')}"
        advice = "Resume the lane."
    return Reason(WaitingReason.LANE_NOT_OPEN, sentence, advice, {"lane_id": name}, (name,))


def _by_time(facts: Facts, blocker: Blocker) -> Reason:
    execution, until = facts.execution, blocker.until_ms or 0
    is_ahead, attempt = until > facts.now, execution.attempt
    names: tuple[str, ...] = ()
    subject, verb, cause = "Sleeping. The run", "continue", ""
    if facts.next_try is not None and (failed := facts.next_try.failed_try) is not None:
        names = (facts.retried_step,)
        subject, verb = f"Waiting to retry the step {facts.retried_step!r}. Try {failed.number + 1}", "start"
        hint = ", as the provider asked" if failed.is_hinted else ""
        cause = f"{hint}. Try {failed.number} failed{ending(failed.error)}"
    elif blocker.reason is BlockingReason.WAITING_FOR_RETRY_BACKOFF:
        subject, verb = f"Waiting to retry. Attempt {execution.attempt_count + 1}", "start"
        failure = reason_words(attempt.failure_reason if attempt else execution.retry_reason)
        cause = f". Attempt {execution.attempt_count} failed{ending(failure)}"
    elif execution.continuation is not Continuation.RESUME:
        subject, verb = "Waiting for its start time. The run", "start"
    sentence = (
        f"{subject} {f'{verb}s' if is_ahead else f'was due to {verb}'} {facts.when(until)}{cause or '.'}"
    )
    advice = ("Wait, run it now, or cancel the run." if cause else _WAIT) if is_ahead else _RUN_A_PROCESS
    return Reason(WaitingReason.NOT_DUE, sentence, advice, {"until_ms": until}, names)


def _by_budget(facts: Facts, blocker: Blocker) -> Reason:
    reason = explain_budget(facts, blocker)
    is_manual = not (blocker.waits_for or facts.execution.awaited_headroom)
    return replace(reason, advice=UNBLOCK_IT) if is_manual else reason


def _by_quota(facts: Facts, blocker: Blocker) -> Reason:
    advice = "Wait, or raise the quota's limits." if blocker.waits_for else UNBLOCK_IT
    if (quota := facts.quota) is None:
        aside = f" ({blocker.detail})" if blocker.detail else ""
        return Reason(WaitingReason.QUOTA_EXHAUSTED, f"Waiting for a quota{aside}.", advice)
    name = quota.name or quota.quota_policy_id
    sentence = f"Waiting for the quota {name!r}. {_key_usage(facts, quota)}"
    return Reason(WaitingReason.QUOTA_EXHAUSTED, sentence, advice, {}, (name, facts.execution.quota_key))


def _key_usage(facts: Facts, quota: QuotaPolicyLimits) -> str:
    key, seconds = f"The key {facts.execution.quota_key!r}", quota.window_seconds
    if quota.zero_limits:
        return "It has a limit of 0, which allows no run."
    if (next_at := quota.window_full_until) is not None and facts.execution.counts_in_window:
        window = _WINDOWS.get(seconds) or f"in {duration_words(seconds * 1_000)}"
        limit = counted(quota.max_requests_per_window or 0, "start")
        return f"{key} has used its {limit} {window}. The next is free {facts.soon(next_at)}."
    if quota.max_concurrent and quota.max_concurrent <= quota.active:
        return f"{key} has {counted(quota.active, 'run')} in progress, and may have {quota.max_concurrent:,}."
    return f"{key} has earlier runs, which come first."


def _by_route(facts: Facts, blocker: Blocker) -> Reason:
    if blocker.until_ms is not None:
        return explain_held_back(facts, blocker.detail, blocker.until_ms)
    if not capable_workers(facts):
        return explain_missing_worker(facts)
    sentence, advice = "Blocked because no worker could run it. A capable worker is now available", UNBLOCK_IT
    if blocker.check_at is not None:
        sentence, advice = f"{sentence}, and takes it within seconds", _WAIT
    return Reason(WaitingReason.NO_CAPABLE_WORKER, f"{sentence}.", advice, worker_details(facts))


def _by_lock(facts: Facts) -> Reason:
    execution, lock = facts.execution, facts.lock
    assert execution.lock is not None
    name, ticket, places = execution.lock.name, execution.ticket, execution.places or 1
    if (
        lock is None
        or not lock.holder
        or lock.holding(ticket)
        or (lock.has_room(places) and lock.first in ("", ticket))
    ):
        sentence = f"About to get the lock {name!r}."
        return Reason(WaitingReason.LOCK_HELD, sentence, _RUN_A_PROCESS, {}, (name,))
    if lock.fewest_places == 1:
        cause = "That run must hold it alone. " if places > 1 else ""
        advice = "Wait for the holder to end, or cancel it."
    elif places < lock.fewest_places and not lock.has_room(places):
        limit = "must hold it alone" if places == 1 else f"allows only {places:,} holders, itself included"
        cause = f"The lock has {lock.fewest_places:,} places, but this run {limit}. "
        advice = "Wait for holders to end, or cancel them."
    elif not lock.has_room():
        cause = f"Its {lock.fewest_places:,} places are taken. "
        advice = "Wait for a holder to end, or cancel one."
    elif lock.holders[-1].granting_at is not None:
        # The confirmation of this grant admits further waiters, so the first may yet enter.
        cause, advice = "A place is free, but earlier runs come first. ", _RUN_A_PROCESS
    else:
        first = facts.run(execution_of_ticket(lock.first))
        cause = f"A place is free, but {first} comes first, and allows fewer holders. "
        advice = "Wait for holders to end, or cancel the first run in the queue."
    holder_ids = lock.holder_ids
    # The queue's length would count the executions of other tenants.
    length = "" if TENANT_TAG in execution.tags else f"The lock's queue has {counted(lock.waiting, 'run')}."
    sentence = (
        f"Waiting for the lock {name!r}, which {facts.runs(holder_ids)} hold{'s' * (len(holder_ids) == 1)}. "
        f"{cause}{length}"
    ).rstrip()
    return Reason(WaitingReason.LOCK_HELD, sentence, advice, {}, (name,))
