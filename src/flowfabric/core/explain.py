"""Explanations of why an execution is not running, and of the change that would let it proceed.

If several reasons apply, only the first is reported. The functions in this module are pure: they use only the
facts that ``engine.operations.explain`` collects.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from flowfabric.contracts.conditions import OperatorOnly, TimeoutOnly
from flowfabric.contracts.explaining import Detail, Explanation, WaitingReason
from flowfabric.contracts.flows import EdgeSnapshot
from flowfabric.contracts.overlap import OverlapAction
from flowfabric.contracts.policy import missing_capabilities
from flowfabric.contracts.quotas import QuotaPolicyLimits
from flowfabric.contracts.states import LifecyclePhase
from flowfabric.core import questions
from flowfabric.core.conditions import unmet_nodes
from flowfabric.core.instants import shown_duration, shown_time
from flowfabric.core.journal_formats import can_read, registered_formats
from flowfabric.core.records import (
    Blocker,
    ChildGroup,
    CompensatingChildren,
    Execution,
    Flow,
    JournalRecord,
    Lane,
    Lock,
    Question,
    Suspension,
    Waitpoint,
    WorkerRegistration,
    child_id,
    execution_of_ticket,
)
from flowfabric.core.rules.flows.graph import cancels
from flowfabric.core.rules.lanes import GIVES_NO_WORK
from flowfabric.core.rules.replays import replay_cap
from flowfabric.core.rules.shared.mailbox import unread_names
from flowfabric.core.rules.shared.mailbox_pages import count_by_name
from flowfabric.core.rules.shared.transitions import SUSPECT_LOSSES
from flowfabric.core.rules.suspensions.resume import resume_condition
from flowfabric.core.state import first_blocker, is_terminal, public_state
from flowfabric.core.vocabulary import BlockerKind, LeaseState

if TYPE_CHECKING:
    from collections.abc import Callable

    from flowfabric.core.conditions import Unmet

NAMES_SHOWN_MAX: Final = 20
"""The maximum number of upstream executions, workers or capabilities that an explanation lists."""


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """An execution and the related records that are needed to explain its state."""

    execution: Execution
    now: int
    flow: Flow | None = None
    lane: Lane | None = None
    open_edges: tuple[EdgeSnapshot, ...] = ()
    """The incoming flow edges whose upstream execution has not ended."""
    cause: Execution | None = None
    """The failed or cancelled execution that caused this execution to be skipped, if any."""
    child_groups: tuple[ChildGroup, ...] = ()
    """The child groups that the execution waits for."""
    compensating_children: CompensatingChildren | None = None
    """The children that must roll back before the execution's own rollback can start."""
    suspension: Suspension | None = None
    mailbox: Waitpoint | None = None
    """The waitpoint that buffers incoming signals until a wait consumes them."""
    waitpoints: tuple[Waitpoint, ...] = ()
    """The execution's open waitpoints."""
    next_try: JournalRecord | None = None
    """The journal entry of a step's failed try, if the execution is waiting to retry that step."""
    workers: tuple[WorkerRegistration, ...] = ()
    """The live registered workers that claim from the execution's lane, up to a limit."""
    quota: QuotaPolicyLimits | None = None
    """The limits and usage of the execution's quota key, if it is waiting for that quota."""
    lock: Lock | None = None
    deadlock: tuple[str, ...] = ()
    """The ids of the executions through which this execution waits for itself."""
    ahead: int = 0
    """The number of executions ahead of this execution in its lane, up to a limit."""
    ahead_is_all: bool = True
    """Whether ``ahead`` is the exact count rather than a lower bound."""


class Reason(msgspec.Struct, frozen=True):
    """A reason code with its human-readable explanation."""

    code: WaitingReason
    sentence: str
    would_change_it: str
    details: dict[str, Detail] = {}


def explain(facts: Facts) -> Explanation:
    """Return the primary reason for an execution's current state."""
    execution = facts.execution
    reason = _PHASES[execution.phase](facts)
    if facts.next_try is not None:
        reason = _with_next_try(reason, facts.next_try)
    if execution.rollback is not None:
        reason = _with_rollback(reason, execution)
    if execution.lock is not None:
        reason = _with_lock(reason, facts)
    if execution.overlap is not None and execution.overlap.newest_id:
        reason = _with_overlap(reason, execution)
    if execution.hook_ids or execution.hook_of:
        reason = _with_hook(reason, execution)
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
    why = "as the provider requested" if failed.is_hinted else "after its backoff"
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


def _with_lock(reason: Reason, facts: Facts) -> Reason:
    execution, lock = facts.execution, facts.lock
    assert execution.lock is not None
    holder = execution_of_ticket(lock.holder) if lock is not None and lock.holder else None
    sentence, change, waiting = reason.sentence, reason.would_change_it, 0 if lock is None else lock.waiting
    details: dict[str, Detail] = {"lock": execution.lock.name, "lock_holder": holder, "lock_waiting": waiting}
    if lock is not None and lock.holder == execution.ticket:
        sentence += (
            f" It holds the lock {lock.name!r}{f', for which {waiting} more wait' if waiting else ''}."
        )
    if facts.deadlock:
        chain = ", which waits for ".join(facts.deadlock)
        sentence += f" This is a deadlock: it waits for {chain}, which waits for this execution."
        change, details["deadlock"] = (
            "One of these executions is cancelled or reaches its deadline.",
            facts.deadlock,
        )
    return Reason(reason.code, sentence, change, {**reason.details, **details})


def _with_overlap(reason: Reason, execution: Execution) -> Reason:
    use = execution.overlap
    assert use is not None
    policy, sentence, change = use.policy, reason.sentence, reason.would_change_it
    summary = str(policy.action)
    if policy.action is OverlapAction.BATCH:
        summary = f"batch with {use.items} of {policy.size} items"
    elif policy.action is OverlapAction.DEBOUNCE:
        summary = f"debounce of {use.submissions} submission{'s' * (use.submissions > 1)}"
    if reason.code == WaitingReason.NOT_DUE and not execution.lease_epoch:
        if use.items < policy.size:
            sentence += f" It is a {summary}."
            change = f"{change} It is due earlier if {policy.size - use.items} more arrive."
        elif policy.action is OverlapAction.DEBOUNCE:
            sentence += f" It is a {summary}; another one replaces the input and restarts the wait."
    if execution.has_unfit_input and use.items and use.submissions > 1 and not is_terminal(execution):
        change = (
            f"{change} The input has the items of {use.submissions} submissions, so keep the right ones. "
            "ReadRunArgs(execution_id=..., with_input=True) reads it, also under a codec."
        )
    return Reason(reason.code, sentence, change, {**reason.details, "overlap": summary})


def _with_hook(reason: Reason, execution: Execution) -> Reason:
    if execution.hook_of:
        name, other, sentence = "hook_of", execution.hook_of, "It handles the failure of {}."
    else:
        name, other, sentence = "failure_hook", execution.hook_ids[-1], "Its latest failure hook is {}."
    sentence = f"{reason.sentence} {sentence.format(other)}"
    return Reason(reason.code, sentence, reason.would_change_it, {**reason.details, name: other})


def _with_rollback(reason: Reason, execution: Execution) -> Reason:
    rollback = execution.rollback
    assert rollback is not None
    progress, change = f"{rollback.done} of {execution.compensations} done", reason.would_change_it
    if rollback.left:
        progress += f", {rollback.left} left to its forks or its original"
    if execution.phase is LifecyclePhase.TERMINAL:
        sentence = f"{reason.sentence} It was rolled back: {progress}."
        if not rollback.is_finished and execution.replay_count < replay_cap(execution):
            change = "Replay it with --keep-journal to continue the rollback."
    else:
        sentence = (
            f"It is rolling back: {progress}. It will then end as {rollback.outcome}. {reason.sentence}"
        )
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
        change = "Nothing: it has reached its replay limit."
    if cause is not None:
        reason = cause.failure_reason or cause.cancellation_reason
        upstream = f"{cause.execution_kind!r} ({cause.execution_id})"
        why = f"it depends on {upstream}, which is {public_state(cause)}: {reason}"
        change = "Replay the execution that it depends on."
    unread = unread_names(facts.mailbox)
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


# Explanations for active executions: those that are running, or whose lease has expired or was revoked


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
        sentence = (
            f"It is running on {lease.worker_instance_id}, whose lease ends at {ends} unless it is renewed."
        )
        if steps := execution.running_steps:
            details |= {"running_step": steps[0].name, "running_step_since": steps[0].started_at}
            listed = "; ".join(f"{step.name!r} since {shown_time(step.started_at)}" for step in steps)
            sentence += f" It is in the {'step' if len(steps) == 1 else 'steps'} {listed}."
        return Reason(WaitingReason.RUNNING, sentence, "", details)
    fate = f"expired at {shown_time(lease.expires_at)}"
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
    sentence = (
        f"The lease of {lease.worker_instance_id} {fate}. The execution is waiting for another worker to "
        "reclaim it."
    )
    if facts.execution.pause_reason is not None:
        change = "An operator unpauses it; it cannot be reclaimed while it is paused."
    elif _lane_gives_no_work(facts):
        change = f"Its lane {facts.execution.lane_id!r} is resumed; until then workers cannot claim from it."
    elif lease.reclaimable_at is not None and facts.execution.lost_leases > SUSPECT_LOSSES:
        sentence += f" Consecutive workers lost while running it: {facts.execution.lost_leases}."
        change = (
            f"At {shown_time(lease.reclaimable_at)} a worker may reclaim it, and will then run it in "
            "isolation."
        )
    elif lease.reclaimable_at is not None and lease.reclaimable_at > facts.now:
        change = f"Its grace period ends at {shown_time(lease.reclaimable_at)}; then a worker may reclaim it."
    elif _capable_workers(facts):
        change = "The next free worker reclaims it."
    else:
        change = _start_worker_advice(facts)
    return Reason(WaitingReason.LEASE_LAPSED, sentence, change, details)


def _lane_gives_no_work(facts: Facts) -> bool:
    return facts.lane is not None and facts.lane.state in GIVES_NO_WORK


# Suspended


def _suspended(facts: Facts) -> Reason:
    suspension = facts.suspension
    if suspension is None:
        sentence = "It is suspended."
        return Reason(WaitingReason.SUSPENDED, sentence, "An operator resumes it.", {})
    condition = resume_condition(suspension)
    unmet = tuple(unmet_nodes(condition, suspension.satisfiers))
    open_questions = [
        question for waitpoint in facts.waitpoints if (question := questions.open_question(waitpoint))
    ]
    details: dict[str, Detail] = {
        "suspension_id": suspension.suspension_id,
        "reason_code": suspension.reason_code,
        "waitpoints": suspension.waitpoint_keys,
        "waitpoint_ids": suspension.waitpoint_ids,
    }
    if open_questions:
        return _awaiting_answers(facts, open_questions, details)
    if isinstance(condition, TimeoutOnly):
        awaited_text = "its deadline"
    elif isinstance(condition, OperatorOnly) or not unmet:
        awaited_text = "an operator"
    else:
        awaited_text = " and ".join(map(_describe_unmet, unmet[:NAMES_SHOWN_MAX]))
    if facts.child_groups:
        awaited_text += f", or for {_open_children(facts)[0]}"
    if awaited := facts.execution.awaited_executions:
        awaited_text += f", or for the end of {_first_ids(awaited)}"
        details["executions"] = awaited[:NAMES_SHOWN_MAX]
    buffered = tuple(count_by_name(facts.mailbox).elements())
    others = ", ".join(map(repr, dict.fromkeys(buffered[:NAMES_SHOWN_MAX])))
    unawaited = f" Signals received that it is not waiting for: {others}." if others else ""
    deadline = suspension.timeout_at
    resumer = "The signals that are missing, or an operator" if unmet else "An operator"
    on_timeout = "" if deadline is None else f" At {shown_time(deadline)}: {suspension.timeout_behavior}."
    return Reason(
        WaitingReason.SUSPENDED,
        f"It is suspended ({suspension.reason_code}) and waits for {awaited_text}.{unawaited}{on_timeout}",
        f"{resumer} who resumes it{'' if deadline is None else ', or its deadline'}.",
        {
            **details,
            "missing": tuple(map(_describe_unmet, unmet[:NAMES_SHOWN_MAX])),
            "kept_signals": buffered[:NAMES_SHOWN_MAX],
            "timeout_at": deadline,
            "timeout_behavior": suspension.timeout_behavior,
        },
    )


def _awaiting_answers(facts: Facts, open_questions: list[Question], details: dict[str, Detail]) -> Reason:
    """Explain why an execution is waiting for people to answer.

    The suspension's own timeout is left out of the explanation, because it may only trigger a reminder.
    """
    missing = [questions.in_words(question, facts.now) for question in open_questions]
    for waitpoint in facts.waitpoints:
        if waitpoint.question is None:
            missing += [f"the signal {name!r}" for name in waitpoint.required_signal_names]
    if awaited := facts.execution.awaited_executions:
        missing.append(f"the end of {_first_ids(awaited)}")
    deadline = min(
        (question.deadline for question in open_questions if question.deadline is not None), default=None
    )
    ends = "" if deadline is None else f" It times out at {shown_time(deadline)}."
    return Reason(
        WaitingReason.SUSPENDED,
        f"It waits for {'; and for '.join(missing[:NAMES_SHOWN_MAX])}.{ends}",
        "An answer: in the inbox, by a link, or with `flowfabric approve`, `refuse` or `signal`.",
        {**details, "missing": tuple(missing[:NAMES_SHOWN_MAX]), "timeout_at": deadline},
    )


def _describe_unmet(node: Unmet) -> str:
    return f"{node.in_words()} at {', '.join(map(repr, node.waitpoint_keys))}"


# Runnable


def _runnable(facts: Facts) -> Reason:
    execution, flow = facts.execution, facts.flow
    if flow is not None and flow.cancelled_at is not None and cancels(flow, execution):
        sentence = (
            f"Its flow was cancelled at {shown_time(flow.cancelled_at)}, so workers no longer claim it."
        )
        return Reason(
            WaitingReason.FLOW_CANCELLED,
            sentence,
            "Nothing: it will be cancelled shortly.",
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
            f"It is reserved until {ends} for {grant.worker_instance_id}, which has not claimed it yet.",
            "That worker claims it, or the grant expires.",
            {"worker_instance_id": grant.worker_instance_id, "grant_expires_at": grant.expires_at},
        )
    if not _capable_workers(facts):
        return _no_capable_worker(facts)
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
            "Workers finish the executions ahead of it, more workers start, or its priority is raised.",
            details,
        )
    sentence = f"It is next in line in lane {facts.execution.lane_id!r}."
    return Reason(WaitingReason.CLAIMABLE, sentence, "The next free worker of the lane claims it.", details)


def _no_capable_worker(facts: Facts) -> Reason:
    execution = facts.execution
    if not facts.workers:
        sentence = f"No live registered worker claims from lane {execution.lane_id!r}."
    elif not _workers_with_handler(facts):
        sentence = f"No live worker of lane {execution.lane_id!r} has {_describe_handler(execution)}."
    elif not _readers(facts):
        sentence = (
            f"No live worker of lane {execution.lane_id!r} with its handler reads journal format "
            f"{execution.journal_format}: a newer FlowFabric version began the execution."
        )
    else:
        lacking = ", ".join(_fewest_missing(facts))
        sentence = (
            f"No live worker of lane {execution.lane_id!r} offers all the required capabilities; "
            f"missing: {lacking}."
        )
    return Reason(
        WaitingReason.NO_CAPABLE_WORKER, sentence, _start_worker_advice(facts), _worker_details(facts)
    )


def _start_worker_advice(facts: Facts) -> str:
    execution = facts.execution
    offer = f", and offers {', '.join(execution.capabilities)}" if execution.capabilities else ""
    is_too_old = _workers_with_handler(facts) and not _readers(facts)
    worker = "a worker of the current FlowFabric version" if is_too_old else "a worker"
    return (
        f"Start {worker} that claims from lane {execution.lane_id!r} and has "
        f"{_describe_handler(execution)}{offer}."
    )


def _workers_with_handler(facts: Facts) -> list[WorkerRegistration]:
    kind, version = facts.execution.execution_kind, facts.execution.version
    return [
        worker
        for worker in facts.workers
        if not worker.kinds or (kind in worker.kinds and worker.versions.get(kind, 1) >= version)
    ]


def _readers(facts: Facts) -> list[WorkerRegistration]:
    """Return the workers that have the execution's handler and read the format of its journal."""
    return [
        worker
        for worker in _workers_with_handler(facts)
        if can_read(registered_formats(worker.journal_formats), facts.execution)
    ]


def _describe_handler(execution: Execution) -> str:
    version = f" of version {execution.version} or later" if execution.version > 1 else ""
    return f"a handler for kind {execution.execution_kind!r}{version}"


def _capable_workers(facts: Facts) -> list[WorkerRegistration]:
    required = facts.execution.capabilities
    return [worker for worker in _readers(facts) if not missing_capabilities(required, worker.capabilities)]


def _fewest_missing(facts: Facts) -> tuple[str, ...]:
    """Return the required capabilities that the best-matching worker does not offer."""
    required = facts.execution.capabilities
    workers = _readers(facts) or _workers_with_handler(facts)
    lacking = [missing_capabilities(required, worker.capabilities) for worker in workers]
    return min(lacking, key=len, default=required)


def _worker_details(facts: Facts) -> dict[str, Detail]:
    offered = {capability for worker in facts.workers for capability in worker.capabilities}
    return {
        "lane_id": facts.execution.lane_id,
        "execution_kind": facts.execution.execution_kind,
        "workers_with_handler": len(_workers_with_handler(facts)),
        "required_capabilities": facts.execution.capabilities,
        "missing_capabilities": () if _capable_workers(facts) else _fewest_missing(facts),
        "offered_capabilities": tuple(sorted(offered)[:NAMES_SHOWN_MAX]),
        "live_workers": len(facts.workers),
        "capable_workers": len(_capable_workers(facts)),
    }


# Blocked

_WINDOWS: Final = {1: "a second", 60: "a minute", 3_600: "an hour", 86_400: "a day"}

UNBLOCK_IT: Final = "An operator unblocks it."
"""The remedy that an explanation suggests for an execution that was blocked manually."""


def _blocked(facts: Facts, blocker: Blocker) -> Reason:
    execution, until = facts.execution, blocker.until_ms
    detail_text, change = f": {blocker.detail}" if blocker.detail else "", UNBLOCK_IT
    details: dict[str, Detail] = {
        "detail": blocker.detail or None,
        "since": execution.last_transition_at,
        "all_blockers": tuple(str(other.kind) for other in execution.blockers),
    }
    match blocker.kind:
        case BlockerKind.OPERATOR:
            code, sentence = WaitingReason.PAUSED_BY_OPERATOR, f"An operator has paused it{detail_text}."
        case BlockerKind.LANE:
            code, details = WaitingReason.LANE_NOT_OPEN, {"lane_id": execution.lane_id, **details}
            sentence = f"Its lane {execution.lane_id!r} is not giving work to workers{detail_text}."
            change = "The lane is resumed." if _lane_gives_no_work(facts) else UNBLOCK_IT
        case BlockerKind.DEPENDENCIES:
            return _by_dependencies(facts)
        case BlockerKind.CHILDREN:
            return _by_other_executions(facts, blocker, details)
        case BlockerKind.SIBLINGS:
            code, sentence = WaitingReason.SIBLINGS_FIRST, f"It waits for its turn: {blocker.detail}."
            change, details["parent_id"] = "The child executions ahead of it finish.", execution.parent_id
        case BlockerKind.TIME:
            until = until or 0
            code, details = WaitingReason.NOT_DUE, {"until_ms": until, **details}
            sentence = f"It is not due before {shown_time(until)} ({blocker.reason.replace('_', ' ')})."
            overdue = "A worker or a server processes the expired delay. Make sure that one is running."
            change = overdue if until <= facts.now else f"Time passes; it is due at {shown_time(until)}."
        case BlockerKind.BUDGET:
            code = WaitingReason.BUDGET_EXHAUSTED
            sentence = f"A budget that it counts against is used up{detail_text}."
            if blocker.waits_for or execution.awaited_headroom:
                change = "The budget is raised or reset."
        case BlockerKind.QUOTA:
            if quota := facts.quota:
                detail_text = f" ({quota.name or quota.quota_policy_id}): {_key_usage(execution, quota)}"
            code, sentence = (
                WaitingReason.QUOTA_EXHAUSTED,
                f"A quota's limit has been reached{detail_text}.",
            )
            change = "The rate window frees up, or running work ends." if blocker.waits_for else UNBLOCK_IT
        case BlockerKind.ROUTE | BlockerKind.LOCK:
            is_lock = blocker.kind is BlockerKind.LOCK
            return _by_lock(facts, details) if is_lock else _by_route(facts, blocker, details)
    return Reason(code, sentence, change, details)


def _by_lock(facts: Facts, details: dict[str, Detail]) -> Reason:
    execution, lock = facts.execution, facts.lock
    assert execution.lock is not None
    name = execution.lock.name
    if lock is None or lock.holder in ("", execution.ticket):
        change = "A worker or a server grants the lock within a second. Make sure that one is running."
        return Reason(WaitingReason.LOCK_HELD, f"It is about to get the lock {name!r}.", change, details)
    return Reason(
        WaitingReason.LOCK_HELD,
        f"It waits for the lock {name!r}, which {execution_of_ticket(lock.holder)} holds; {lock.waiting} in "
        "the queue.",
        "The holder ends and its handler stops, and so do the executions ahead in the queue.",
        details,
    )


def _by_dependencies(facts: Facts) -> Reason:
    upstreams = tuple(dict.fromkeys(edge.upstream_execution_id for edge in facts.open_edges))
    needed = facts.execution.unresolved_dependencies
    shown = _first_ids(upstreams)
    return Reason(
        WaitingReason.UPSTREAMS_OPEN,
        f"It is waiting for {needed} of its {len(upstreams)} unfinished upstreams to succeed: {shown}.",
        "Those upstreams succeed. If too many of them fail, it is skipped.",
        {
            "flow_id": facts.execution.flow_id,
            "needed": needed,
            "open_upstreams": len(upstreams),
            "upstreams": upstreams[:NAMES_SHOWN_MAX],
        },
    )


def _by_other_executions(facts: Facts, blocker: Blocker, details: dict[str, Detail]) -> Reason:
    """Explain why an execution is waiting for its children, their rollback, or other executions."""
    code, waits, until = WaitingReason.CHILDREN_OPEN, [], blocker.until_ms
    if awaited := facts.execution.awaited_executions:
        code, details["executions"] = WaitingReason.EXECUTIONS_OPEN, awaited[:NAMES_SHOWN_MAX]
        waits.append(f"the end of {_first_ids(awaited)}")
    if facts.child_groups:
        children_text, details["children"] = _open_children(facts)
        waits.append(children_text)
    if facts.compensating_children is not None:
        parent, numbers = facts.execution, islice(facts.compensating_children.numbers(), NAMES_SHOWN_MAX)
        children = tuple(child_id(parent.execution_id, parent.created_at, number) for number in numbers)
        details["children"] = children
        waits.append(f"the rollback of its children: {_first_ids(children)}")
    instant = "" if until is None else f" It resumes at {shown_time(until)} in any case."
    change = f"Those executions end; explain one of them to see why it has not ended yet.{instant}"
    return Reason(code, f"It waits for {', or for '.join(waits)}.", change, details)


def _first_ids(execution_ids: tuple[str, ...]) -> str:
    return ", ".join(execution_ids[:3]) + (" and others" if execution_ids[3:] else "")


def _open_children(facts: Facts) -> tuple[str, tuple[str, ...]]:
    """Return a description of the unfinished children, and the ids of the first few."""
    groups = facts.child_groups
    total, ended = sum(group.size for group in groups), sum(group.ended_count for group in groups)
    ids = (
        group.child_id(position)
        for group in groups
        for position in range(group.submitted)
        if not group.has_ended(position)
    )
    children = tuple(islice(ids, NAMES_SHOWN_MAX))
    return f"{total - ended} of {total} children: {_first_ids(children)}", children


def _key_usage(execution: Execution, quota: QuotaPolicyLimits) -> str:
    key, limit, seconds = execution.quota_key, quota.max_requests_per_window, quota.window_seconds
    if (next_at := quota.window_full_until) is not None and execution.counts_in_window:
        window = _WINDOWS.get(seconds) or f"in {shown_duration(seconds * 1_000)}"
        return f"{limit} of {limit} {window} for {key!r} are used; next at {shown_time(next_at)}"
    if 0 < quota.max_concurrent <= quota.active:
        return f"{quota.active} of {quota.max_concurrent} concurrent slots for {key!r} are in use"
    return f"earlier work for {key!r} comes first"


def _by_route(facts: Facts, blocker: Blocker, details: dict[str, Detail]) -> Reason:
    if (at := blocker.until_ms) is not None:
        # The cause may also be an outage of a codec or of a dependency, which only the detail tells.
        remedy = "If the cause is the code, a worker with compatible code continues it earlier"
        if facts.execution.has_unfit_input:
            remedy += ", and so does a replay with a corrected input (flowfabric replay ID --input)"
        return Reason(
            WaitingReason.NO_CAPABLE_WORKER,
            f"It is held back, because a worker could not continue it: {blocker.detail}.",
            f"It is tried again at {shown_time(at)}. {remedy}.",
            {"until_ms": at, "times": facts.execution.held_back_count, **details},
        )
    if _capable_workers(facts):
        sentence = "It was blocked because no worker could run it; a capable worker is now available."
        change = UNBLOCK_IT if blocker.check_at is None else "It is unblocked within seconds."
    else:
        sentence, change = _no_capable_worker(facts).sentence, _start_worker_advice(facts)
    return Reason(WaitingReason.NO_CAPABLE_WORKER, sentence, change, {**_worker_details(facts), **details})


_PHASES: Final[dict[LifecyclePhase, Callable[[Facts], Reason]]] = {
    LifecyclePhase.RUNNABLE: _runnable,
    LifecyclePhase.ACTIVE: _active,
    LifecyclePhase.SUSPENDED: _suspended,
    LifecyclePhase.TERMINAL: _ended,
}
