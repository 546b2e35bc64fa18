"""The causes that keep a lane's executions waiting.

An explanation gives only an execution's first reason. Here each blocker counts, and so does a missing worker
behind it, so that no cause hides another. Sleeps, backoff and waits for other executions are no causes.
"""

from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.explaining import Explanation, WaitingCause, WaitingReason
from flowfabric.contracts.states import LifecyclePhase
from flowfabric.core.explain import explanation_of
from flowfabric.core.explain.facts import Facts, Reason
from flowfabric.core.records import Blocker, Execution
from flowfabric.core.vocabulary import BlockerKind
lazy from flowfabric.core.explain.blockers import explain_blocker, pause_ending
lazy from flowfabric.core.explain.slots import LONG_WAIT_MS, with_full_workers
lazy from flowfabric.core.explain.workers import (
    capable_workers,
    explain_active,
    explain_missing_worker,
    explain_place_in_queue,
)

NEEDS_OPERATOR: Final = frozenset(
    {
        WaitingReason.PAUSED_BY_OPERATOR,
        WaitingReason.LANE_NOT_OPEN,
        WaitingReason.BUDGET_EXHAUSTED,
        WaitingReason.NO_CAPABLE_WORKER,
    }
)
HELD_BACK: Final = "held_back"
"""The subject of the cause that stands for all of a lane's held-back executions."""
_OWN_WAITS: Final = frozenset({BlockerKind.TIME, BlockerKind.DEPENDENCIES, BlockerKind.CHILDREN})


def causes_of(facts: Facts) -> list[WaitingCause]:
    """Return every cause that keeps one execution waiting."""
    execution = facts.execution
    found = [cause for blocker in execution.blockers if (cause := _by_blocker(facts, blocker))]
    is_due = not any(one.kind in _OWN_WAITS or one.until_ms is not None for one in execution.blockers)
    if is_due and not capable_workers(facts):
        if execution.phase is LifecyclePhase.ACTIVE:
            found.insert(0, ("", explain_active(facts)))
        else:
            # The sentence says what the workers lack, which is the same for every handler if there is none.
            missing = explain_missing_worker(facts)
            found.insert(0, (missing.sentence, missing))
    elif facts.loads and (full := _by_slots(facts)):
        found.append(full)
    return [WaitingCause(subject=subject, example=explanation_of(reason, facts)) for subject, reason in found]


def needs_operator(cause: Explanation) -> bool:
    """Return whether a lane's cause is unlikely to end by itself."""
    if is_paced(cause):
        return False
    return cause.code in (*NEEDS_OPERATOR, WaitingReason.LEASE_LAPSED) or "slot_holders" in cause.details


def is_paced(explanation: Explanation) -> bool:
    """Return whether a run waits for a budget with ``per``, which is that budget's normal work."""
    return explanation.code == WaitingReason.BUDGET_EXHAUSTED and "per_ms" in explanation.details


def has_waited_long(execution: Execution, now: int) -> bool:
    """Return whether a wait that normally ends by itself is worth reporting."""
    return now - execution.last_transition_at >= LONG_WAIT_MS


def awaited_budget(execution: Execution) -> str:
    """Return the id of the budget that an execution waits for, or an empty string."""
    for blocker in execution.blockers:
        if blocker.kind is BlockerKind.BUDGET and blocker.waits_for:
            return blocker.waits_for
    return next((wait.budget_id for wait in execution.awaited_headroom), "")


def likeness(execution: Execution) -> object:
    """Return a value that is equal for executions of one lane that have the same causes."""
    return (
        execution.execution_kind,
        execution.phase,
        execution.required_capabilities,
        execution.worker_format,
        tuple((one.kind, one.until_ms is None, bool(one.waits_for)) for one in execution.blockers),
        awaited_budget(execution),
        execution.policy and execution.policy.quota_policy_id,
    )


def _by_blocker(facts: Facts, blocker: Blocker) -> tuple[str, Reason] | None:
    """Return the subject and the reason of a blocker that is a cause."""
    execution, kind = facts.execution, blocker.kind
    if kind is BlockerKind.OPERATOR:
        sentence = f"Some runs are paused by an operator{pause_ending(blocker)}"
        return "", Reason(WaitingReason.PAUSED_BY_OPERATOR, sentence, "Unpause them, or cancel them.")
    if kind is BlockerKind.ROUTE and blocker.until_ms is not None:
        return HELD_BACK, Reason(WaitingReason.NO_CAPABLE_WORKER, "Some runs are held back.", "")
    if kind in _OWN_WAITS or (kind is BlockerKind.ROUTE and not capable_workers(facts)):
        return None
    if kind in (BlockerKind.LOCK, BlockerKind.SIBLINGS) and not has_waited_long(execution, facts.now):
        return None
    if kind is BlockerKind.LOCK and execution.lock is not None:
        sentence, name = f"Some runs wait for a lock, such as {execution.lock.name!r}.", execution.lock.name
        return "", Reason(WaitingReason.LOCK_HELD, sentence, "Wait, or cancel its holder.", names=(name,))
    subject = awaited_budget(execution) if kind is BlockerKind.BUDGET else ""
    if kind is BlockerKind.QUOTA and blocker.waits_for and execution.policy is not None:
        subject = execution.policy.quota_policy_id or ""
    return subject, explain_blocker(facts, blocker)


def _by_slots(facts: Facts) -> tuple[str, Reason] | None:
    """Return the subject and the reason if no worker has a slot for a queued execution."""
    kind, queued = facts.execution.execution_kind, explain_place_in_queue(facts)
    if all(load.is_at_limit(kind) for load in facts.loads):
        return (kind, queued) if has_waited_long(facts.execution, facts.now) else None
    full = with_full_workers(queued, facts)
    if full is queued:
        return None
    workers = " ".join(load.worker.worker_instance_id for load in facts.loads)
    return workers, replace(full, sentence=f"Its workers are full. {full.details['slots_sentence']}")
