"""Why an execution does not run: the first reason that applies, and what would change it.

Everything here is a pure function of facts that ``engine.operations.explain`` gathers.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from flowfabric.contracts.conditions import OperatorOnly, TimeoutOnly
from flowfabric.contracts.explaining import Detail, Explanation, WaitingReason
from flowfabric.contracts.flows import EdgeSnapshot
from flowfabric.contracts.policy import missing_capabilities
from flowfabric.contracts.quotas import QuotaPolicyLimits
from flowfabric.contracts.states import LifecyclePhase
from flowfabric.core import questions
from flowfabric.core.conditions import unmet_nodes
from flowfabric.core.instants import shown_duration, shown_time
from flowfabric.core.records import (
    Blocker,
    ChildGroup,
    CompensatingChildren,
    Execution,
    Flow,
    JournalRecord,
    Lane,
    Question,
    Suspension,
    Waitpoint,
    WorkerRegistration,
    child_id,
)
from flowfabric.core.rules.flows.graph import cancels
from flowfabric.core.rules.lanes import GIVES_NO_WORK
from flowfabric.core.rules.replays import replay_cap
from flowfabric.core.rules.shared.mailbox import names_of
from flowfabric.core.rules.shared.transitions import SUSPECT_LOSSES
from flowfabric.core.rules.suspensions.resume import resume_condition
from flowfabric.core.state import first_blocker, public_state
from flowfabric.core.vocabulary import BlockerKind, LeaseState

if TYPE_CHECKING:
    from collections.abc import Callable

    from flowfabric.core.conditions import Unmet

NAMES_SHOWN_MAX: Final = 20
"""How many upstreams, workers or capabilities an explanation names."""


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """What an explanation is made of, besides the execution itself."""

    execution: Execution
    now: int
    flow: Flow | None = None
    lane: Lane | None = None
    open_edges: tuple[EdgeSnapshot, ...] = ()
    """Those incoming edges whose upstream has not ended."""
    cause: Execution | None = None
    """Of a skipped execution: what failed, or was cancelled, so that it could not run any more."""
    child_groups: tuple[ChildGroup, ...] = ()
    """Those that it waits for."""
    compensating_children: CompensatingChildren | None = None
    """Those whose rollback its own waits for."""
    suspension: Suspension | None = None
    mailbox: Waitpoint | None = None
    """Signals that have come and that nothing has waited for."""
    waitpoints: tuple[Waitpoint, ...] = ()
    """Those that are open."""
    next_try: JournalRecord | None = None
    """The failed try of a step whose next one it waits for."""
    workers: tuple[WorkerRegistration, ...] = ()
    """Those on record that are alive and claim from the execution's lane, up to a bound."""
    quota: QuotaPolicyLimits | None = None
    """How the execution's quota key stands, if it waits for that."""
    ahead: int = 0
    """How many executions of the lane are claimed first, up to a bound."""
    ahead_is_all: bool = True
    """False if there may be more than were counted."""


class Reason(msgspec.Struct, frozen=True):
    """One reason in words."""

    code: WaitingReason
    sentence: str
    would_change_it: str
    details: dict[str, Detail] = {}


def explain(facts: Facts) -> Explanation:
    """The one reason why an execution stands where it stands."""
    execution = facts.execution
    reason = _PHASES[execution.phase](facts)
    if facts.next_try is not None:
        reason = _with_next_try(reason, facts.next_try)
    if execution.rollback is not None:
        reason = _with_rollback(reason, execution)
    return Explanation(
        execution_id=execution.execution_id,
        public_state=public_state(execution),
        code=reason.code,
        sentence=reason.sentence,
        would_change_it=reason.would_change_it,
        details=reason.details,
    )


def _with_next_try(reason: Reason, entry: JournalRecord) -> Reason:
    failed = entry.failed_try
    assert failed is not None
    why = "because the provider said so" if failed.is_hinted else "after its backoff"
    sentence = (
        f"It waits for another try of {failed.step!r} at {shown_time(entry.wake_at)}, {why}. "
        f"Try {failed.number} failed with {failed.error}"
    )
    return replace(
        reason,
        sentence=sentence if reason.code is WaitingReason.NOT_DUE else f"{reason.sentence} {sentence}",
        details={
            **reason.details,
            "step": failed.step,
            "failed_tries": failed.number,
            "next_try_at": entry.wake_at,
        },
    )


def _with_rollback(reason: Reason, execution: Execution) -> Reason:
    rollback = execution.rollback
    assert rollback is not None
    progress, change = f"{rollback.done} of {execution.compensations} done", reason.would_change_it
    if rollback.left:
        progress += f", {rollback.left} left to its forks or its original"
    if execution.phase is LifecyclePhase.TERMINAL:
        sentence = f"{reason.sentence} It was rolled back: {progress}."
        if not rollback.is_finished and execution.replay_count < replay_cap(execution):
            change = "Replay it with --keep-journal to go on rolling back."
    else:
        sentence = f"It is rolling back: {progress}, and then ends as {rollback.outcome}. {reason.sentence}"
        change = f"{change} To end it without undoing the rest, cancel it with --no-rollback.".lstrip()
    details = {**reason.details, "rollback_done": rollback.done, "rollback_total": execution.compensations}
    return Reason(reason.code, sentence, change, details)


# Ended


def _ended(facts: Facts) -> Reason:
    execution, cause = facts.execution, facts.cause
    why = execution.failure_reason or execution.cancellation_reason
    by = f" by {execution.cancelled_by}" if execution.cancelled_by else ""
    left = replay_cap(execution) - execution.replay_count
    change = "Replay it to run it again."
    if left <= 0:
        change = "Nothing: it has been replayed as often as it may be."
    if cause is not None:
        reason = cause.failure_reason or cause.cancellation_reason
        upstream = f"{cause.execution_kind!r} ({cause.execution_id})"
        why = f"it depends on {upstream}, which is {public_state(cause)}: {reason}"
        change = "Replay what it depends on."
    unread = () if facts.mailbox is None else names_of(facts.mailbox.buffered)
    left_over = (
        f" Signals that it accepted were never read: {', '.join(map(repr, unread))}." if unread else ""
    )
    return Reason(
        WaitingReason.ENDED,
        f"It has ended: {public_state(execution)}{by}{f': {why}' if why else ''}.{left_over}",
        change,
        {
            "outcome": execution.outcome,
            "failure_reason": execution.failure_reason or None,
            "failure_category": execution.failure_category or None,
            "cancelled_by": execution.cancelled_by or None,
            "caused_by": None if cause is None else cause.execution_id,
            "ended_at": execution.completed_at,
            "replays_left": max(0, left),
            **({"unread_signals": unread} if unread else {}),
        },
    )


# Running, or thought to be


def _active(facts: Facts) -> Reason:
    execution, lease = facts.execution, facts.execution.lease
    assert lease is not None
    if lease.state is LeaseState.HELD and lease.expires_at > facts.now:
        ends = shown_time(lease.expires_at)
        details: dict[str, Detail] = {
            "worker_instance_id": lease.worker_instance_id,
            "lease_expires_at": lease.expires_at,
            "attempt_index": execution.attempt_count - 1,
        }
        sentence = f"It runs on {lease.worker_instance_id}, whose lease ends at {ends} unless it is renewed."
        return Reason(WaitingReason.RUNNING, sentence, "", details)
    fate = f"ran out at {shown_time(lease.expires_at)}"
    if lease.state is LeaseState.REVOKED:
        fate = f"was revoked: {lease.revoke_reason or 'no reason was given'}"
    details = {
        "lease_state": lease.state,
        "worker_instance_id": lease.worker_instance_id,
        "lease_expired_at": lease.expires_at,
        "reclaimable_at": lease.reclaimable_at,
        "lost_leases": facts.execution.lost_leases,
        **_worker_details(facts),
    }
    sentence = f"The lease of {lease.worker_instance_id} {fate}. It waits for another worker to reclaim it."
    if facts.execution.pause_reason is not None:
        change = "An operator ends the pause, which keeps it from being reclaimed."
    elif _lane_is_shut(facts):
        change = f"Its lane {facts.execution.lane_id!r} is opened again; until then it gives nothing out."
    elif lease.reclaimable_at is not None and facts.execution.lost_leases > SUSPECT_LOSSES:
        sentence += f" So many in a row have fallen silent: {facts.execution.lost_leases}."
        change = f"At {shown_time(lease.reclaimable_at)} a worker may reclaim it, and runs it alone."
    elif lease.reclaimable_at is not None and lease.reclaimable_at > facts.now:
        change = f"Its grace ends at {shown_time(lease.reclaimable_at)}; then a worker may reclaim it."
    elif _capable(facts):
        change = "The next free worker reclaims it."
    else:
        change = _wanted_worker(facts)
    return Reason(WaitingReason.LEASE_LAPSED, sentence, change, details)


def _lane_is_shut(facts: Facts) -> bool:
    return facts.lane is not None and facts.lane.state in GIVES_NO_WORK


# Suspended


def _suspended(facts: Facts) -> Reason:
    suspension = facts.suspension
    if suspension is None:
        words = "It is suspended."
        return Reason(WaitingReason.SUSPENDED, words, "An operator resumes it.", {})
    condition = resume_condition(suspension)
    unmet = tuple(unmet_nodes(condition, suspension.satisfiers))
    asked = [question for one in facts.waitpoints if (question := questions.open_question(one))]
    details: dict[str, Detail] = {
        "suspension_id": suspension.suspension_id,
        "reason_code": suspension.reason_code,
        "waitpoints": suspension.waitpoint_keys,
        "waitpoint_ids": suspension.waitpoint_ids,
    }
    if asked:
        return _asking(facts, asked, details)
    if isinstance(condition, TimeoutOnly):
        wanted = "its deadline"
    elif isinstance(condition, OperatorOnly) or not unmet:
        wanted = "an operator"
    else:
        wanted = " and ".join(map(_unmet_words, unmet[:NAMES_SHOWN_MAX]))
    if facts.child_groups:
        wanted += f", or for {_open_children(facts)[0]}"
    if awaited := facts.execution.awaited_executions:
        wanted += f", or for the end of {_first_ids(awaited)}"
        details["executions"] = awaited[:NAMES_SHOWN_MAX]
    kept = () if facts.mailbox is None else tuple(signal.signal_name for signal in facts.mailbox.buffered)
    others = ", ".join(map(repr, dict.fromkeys(kept[:NAMES_SHOWN_MAX])))
    came = f" What has come is not waited for: {others}." if others else ""
    deadline = suspension.timeout_at
    who = "The signals that are missing, or an operator" if unmet else "An operator"
    strikes = "" if deadline is None else f" At {shown_time(deadline)}: {suspension.timeout_behavior}."
    return Reason(
        WaitingReason.SUSPENDED,
        f"It is suspended ({suspension.reason_code}) and waits for {wanted}.{came}{strikes}",
        f"{who} who resumes it{'' if deadline is None else ', or its deadline'}.",
        {
            **details,
            "missing": tuple(map(_unmet_words, unmet[:NAMES_SHOWN_MAX])),
            "kept_signals": kept[:NAMES_SHOWN_MAX],
            "timeout_at": deadline,
            "timeout_behavior": suspension.timeout_behavior,
        },
    )


def _asking(facts: Facts, asked: list[Question], details: dict[str, Detail]) -> Reason:
    """A wait for people. The timeout of its suspension may be a mere reminder, so it is not shown."""
    missing = [questions.in_words(question, facts.now) for question in asked]
    for waitpoint in facts.waitpoints:
        if waitpoint.question is None:
            missing += [f"the signal {name!r}" for name in waitpoint.required_signal_names]
    if awaited := facts.execution.awaited_executions:
        missing.append(f"the end of {_first_ids(awaited)}")
    deadline = min((one.deadline for one in asked if one.deadline is not None), default=None)
    ends = "" if deadline is None else f" Time is up at {shown_time(deadline)}."
    return Reason(
        WaitingReason.SUSPENDED,
        f"It waits for {'; and for '.join(missing[:NAMES_SHOWN_MAX])}.{ends}",
        "An answer: in the inbox, by a link, or with `flowfabric approve`, `refuse` or `signal`.",
        {**details, "missing": tuple(missing[:NAMES_SHOWN_MAX]), "timeout_at": deadline},
    )


def _unmet_words(node: Unmet) -> str:
    return f"{node.in_words()} at {', '.join(map(repr, node.waitpoint_keys))}"


# Runnable


def _runnable(facts: Facts) -> Reason:
    execution, flow = facts.execution, facts.flow
    if flow is not None and flow.cancelled_at is not None and cancels(flow, execution):
        sentence = f"Its flow was cancelled at {shown_time(flow.cancelled_at)}; it is not given out any more."
        return Reason(
            WaitingReason.FLOW_CANCELLED,
            sentence,
            "Nothing: it is cancelled in a moment.",
            {"flow_id": flow.flow_id, "cancelled_at": flow.cancelled_at, "reason": flow.cancel_reason},
        )
    blocker = first_blocker(execution)
    if blocker is not None:
        return _blocked(facts, blocker)
    grant = execution.grant
    if grant is not None and grant.expires_at > facts.now:
        ends = shown_time(grant.expires_at)
        return Reason(
            WaitingReason.GRANTED,
            f"It is reserved for {grant.worker_instance_id} until {ends}, which has not claimed it yet.",
            "That worker claims it, or the grant runs out.",
            {"worker_instance_id": grant.worker_instance_id, "grant_expires_at": grant.expires_at},
        )
    if not _capable(facts):
        return _unserved(facts)
    details: dict[str, Detail] = {
        "ahead": facts.ahead,
        "ahead_is_all": facts.ahead_is_all,
        **_worker_details(facts),
    }
    if facts.ahead:
        count = f"{facts.ahead}" if facts.ahead_is_all else f"{facts.ahead} or more"
        return Reason(
            WaitingReason.WAITING_ITS_TURN,
            f"It waits its turn in lane {facts.execution.lane_id!r}: {count} executions come before it.",
            "Workers get through them, more workers come, or its priority is raised.",
            details,
        )
    sentence = f"It is the next in lane {facts.execution.lane_id!r}."
    return Reason(WaitingReason.CLAIMABLE, sentence, "The next free worker of the lane claims it.", details)


def _unserved(facts: Facts) -> Reason:
    execution = facts.execution
    if not facts.workers:
        sentence = f"No live worker on record claims from lane {execution.lane_id!r}."
    elif not _with_handler(facts):
        sentence = f"No live worker of lane {execution.lane_id!r} has {_wanted_handler(execution)}."
    else:
        lacking = ", ".join(_best_missing(facts))
        sentence = f"No live worker of lane {execution.lane_id!r} offers all it requires; missing: {lacking}."
    return Reason(WaitingReason.NO_CAPABLE_WORKER, sentence, _wanted_worker(facts), _worker_details(facts))


def _wanted_worker(facts: Facts) -> str:
    execution = facts.execution
    offer = f", and offers {', '.join(execution.capabilities)}" if execution.capabilities else ""
    return (
        f"Start a worker that claims from lane {execution.lane_id!r} and has "
        f"{_wanted_handler(execution)}{offer}."
    )


def _with_handler(facts: Facts) -> list[WorkerRegistration]:
    kind, version = facts.execution.execution_kind, facts.execution.version
    return [
        worker
        for worker in facts.workers
        if not worker.kinds or (kind in worker.kinds and worker.versions.get(kind, 1) >= version)
    ]


def _wanted_handler(execution: Execution) -> str:
    version = f" of version {execution.version} or later" if execution.version > 1 else ""
    return f"a handler for kind {execution.execution_kind!r}{version}"


def _capable(facts: Facts) -> list[WorkerRegistration]:
    required = facts.execution.capabilities
    return [
        worker for worker in _with_handler(facts) if not missing_capabilities(required, worker.capabilities)
    ]


def _best_missing(facts: Facts) -> tuple[str, ...]:
    """What the worker lacks that lacks least."""
    required = facts.execution.capabilities
    lacking = [missing_capabilities(required, worker.capabilities) for worker in _with_handler(facts)]
    return min(lacking, key=len, default=required)


def _worker_details(facts: Facts) -> dict[str, Detail]:
    offered = {capability for worker in facts.workers for capability in worker.capabilities}
    return {
        "lane_id": facts.execution.lane_id,
        "execution_kind": facts.execution.execution_kind,
        "workers_with_handler": len(_with_handler(facts)),
        "required_capabilities": facts.execution.capabilities,
        "missing_capabilities": () if _capable(facts) else _best_missing(facts),
        "offered_capabilities": tuple(sorted(offered)[:NAMES_SHOWN_MAX]),
        "live_workers": len(facts.workers),
        "capable_workers": len(_capable(facts)),
    }


# Blocked

_WINDOWS: Final = {1: "a second", 60: "a minute", 3_600: "an hour", 86_400: "a day"}

UNBLOCK_IT: Final = "An operator unblocks it."
"""What takes a reason away that was set by hand."""


def _blocked(facts: Facts, blocker: Blocker) -> Reason:
    execution, until = facts.execution, blocker.until_ms
    said, change = f": {blocker.detail}" if blocker.detail else "", UNBLOCK_IT
    details: dict[str, Detail] = {
        "detail": blocker.detail or None,
        "since": execution.last_transition_at,
        "all_blockers": tuple(str(other.kind) for other in execution.blockers),
    }
    match blocker.kind:
        case BlockerKind.OPERATOR:
            code, sentence = WaitingReason.PAUSED_BY_OPERATOR, f"An operator has paused it{said}."
        case BlockerKind.LANE:
            code, details = WaitingReason.LANE_NOT_OPEN, {"lane_id": execution.lane_id, **details}
            sentence = f"Its lane {execution.lane_id!r} gives nothing out{said}."
            change = "The lane is opened again." if _lane_is_shut(facts) else UNBLOCK_IT
        case BlockerKind.DEPENDENCIES:
            return _by_dependencies(facts)
        case BlockerKind.CHILDREN:
            return _by_other_executions(facts, blocker, details)
        case BlockerKind.SIBLINGS:
            code, sentence = WaitingReason.SIBLINGS_FIRST, f"It waits for its turn: {blocker.detail}."
            change, details["parent_id"] = "The children before it end.", execution.parent_id
        case BlockerKind.TIME:
            until = until or 0
            code, details = WaitingReason.NOT_DUE, {"until_ms": until, **details}
            sentence = f"It is not due before {shown_time(until)} ({blocker.reason.replace('_', ' ')})."
            overdue = "The background duty that ends delays runs; make sure that a worker or a server is up."
            change = overdue if until <= facts.now else f"Time passes; it is due at {shown_time(until)}."
        case BlockerKind.BUDGET:
            code = WaitingReason.BUDGET_EXHAUSTED
            sentence = f"A budget that it counts against is used up{said}."
            if blocker.waits_for or execution.awaited_headroom:
                change = "The budget is raised or reset."
        case BlockerKind.QUOTA:
            if quota := facts.quota:
                said = f" ({quota.name or quota.quota_policy_id}): {_key_usage(execution, quota)}"
            code, sentence = WaitingReason.QUOTA_EXHAUSTED, f"A quota lets no more through for now{said}."
            change = "The window moves on, or running work ends." if blocker.waits_for else UNBLOCK_IT
        case BlockerKind.ROUTE:
            return _by_route(facts, blocker, details)
    return Reason(code, sentence, change, details)


def _by_dependencies(facts: Facts) -> Reason:
    upstreams = tuple(dict.fromkeys(edge.upstream_execution_id for edge in facts.open_edges))
    needed = facts.execution.unresolved_dependencies
    shown = _first_ids(upstreams)
    return Reason(
        WaitingReason.UPSTREAMS_OPEN,
        f"It waits for {needed} of {len(upstreams)} upstreams that have not ended to succeed: {shown}.",
        "They succeed. If too many of them fail, it is skipped.",
        {
            "flow_id": facts.execution.flow_id,
            "needed": needed,
            "open_upstreams": len(upstreams),
            "upstreams": upstreams[:NAMES_SHOWN_MAX],
        },
    )


def _by_other_executions(facts: Facts, blocker: Blocker, details: dict[str, Detail]) -> Reason:
    """A wait for children, for their rollback, or for the end of other executions."""
    code, wanted, until = WaitingReason.CHILDREN_OPEN, [], blocker.until_ms
    if awaited := facts.execution.awaited_executions:
        code, details["executions"] = WaitingReason.EXECUTIONS_OPEN, awaited[:NAMES_SHOWN_MAX]
        wanted.append(f"the end of {_first_ids(awaited)}")
    if facts.child_groups:
        words, details["children"] = _open_children(facts)
        wanted.append(words)
    if facts.compensating_children is not None:
        parent, numbers = facts.execution, islice(facts.compensating_children.numbers(), NAMES_SHOWN_MAX)
        children = tuple(child_id(parent.execution_id, parent.created_at, number) for number in numbers)
        details["children"] = children
        wanted.append(f"the rollback of its children: {_first_ids(children)}")
    instant = "" if until is None else f" It goes on at {shown_time(until)} in any case."
    change = f"They end; have one of them explained to see what holds it up.{instant}"
    return Reason(code, f"It waits for {', or for '.join(wanted)}.", change, details)


def _first_ids(execution_ids: tuple[str, ...]) -> str:
    return ", ".join(execution_ids[:3]) + (" and others" if execution_ids[3:] else "")


def _open_children(facts: Facts) -> tuple[str, tuple[str, ...]]:
    """The children that are waited for in words, and the ids of the first ones."""
    groups = facts.child_groups
    total, ended = sum(group.size for group in groups), sum(group.ended_count for group in groups)
    ids = (one.child_id(at) for one in groups for at in range(one.submitted) if not one.has_ended(at))
    children = tuple(islice(ids, NAMES_SHOWN_MAX))
    return f"{total - ended} of {total} children: {_first_ids(children)}", children


def _key_usage(execution: Execution, quota: QuotaPolicyLimits) -> str:
    key, most, seconds = execution.quota_key, quota.max_requests_per_window, quota.window_seconds
    if (next_at := quota.window_full_until) is not None and execution.counts_in_window:
        window = _WINDOWS.get(seconds) or f"in {shown_duration(seconds * 1_000)}"
        return f"{most} of {most} {window} for {key!r} are used; next at {shown_time(next_at)}"
    if 0 < quota.max_concurrent <= quota.active:
        return f"{quota.active} of {quota.max_concurrent} at once for {key!r} are running"
    return f"earlier work for {key!r} comes first"


def _by_route(facts: Facts, blocker: Blocker, details: dict[str, Detail]) -> Reason:
    if (at := blocker.until_ms) is not None:
        return Reason(
            WaitingReason.NO_CAPABLE_WORKER,
            f"It is held back, because the worker's code cannot go on with it: {blocker.detail}.",
            f"A worker with other code continues it. Otherwise it is tried again at {shown_time(at)}.",
            {"until_ms": at, "times": facts.execution.held_back_count, **details},
        )
    if _capable(facts):
        sentence = "It was put aside because no worker could run it; one can by now."
        change = UNBLOCK_IT if blocker.check_at is None else "It is unblocked within seconds."
    else:
        sentence, change = _unserved(facts).sentence, _wanted_worker(facts)
    return Reason(WaitingReason.NO_CAPABLE_WORKER, sentence, change, {**_worker_details(facts), **details})


_PHASES: Final[dict[LifecyclePhase, Callable[[Facts], Reason]]] = {
    LifecyclePhase.RUNNABLE: _runnable,
    LifecyclePhase.ACTIVE: _active,
    LifecyclePhase.SUSPENDED: _suspended,
    LifecyclePhase.TERMINAL: _ended,
}
