"""The execution state machine: its legal states, and the public state derived from a record.

- An execution's *situation* is one row of ``SITUATIONS``. A record that matches no row is corrupt.
- The seven dimensions of the state vector are computed from the record. They are never stored, so they
  cannot become stale.
- A *blocker* is a reason why a runnable execution may not be claimed. The first blocker in ``BLOCKER_ORDER``
  determines the reported state, and all blockers must be removed before a claim.
- ``TRANSITIONS`` lists every legal transition. The diagram in the documentation is generated from it.
"""

from enum import StrEnum
from functools import partial
from typing import Final

import msgspec

from flowfabric.contracts.states import (
    AttemptState,
    BlockingReason,
    EligibilityState,
    LifecyclePhase,
    OwnershipState,
    PublicState,
    StateVector,
    TerminalOutcome,
)
from flowfabric.core.instants import shown_time
from flowfabric.core.vocabulary import BlockerKind, Continuation, LeaseState
lazy from flowfabric.core.records import Blocker, Execution

BLOCKER_ORDER: Final = {kind: rank for rank, kind in enumerate(BlockerKind)}

ELIGIBILITY_OF_BLOCKER: Final = {
    BlockerKind.OPERATOR: EligibilityState.BLOCKED_BY_OPERATOR,
    BlockerKind.LANE: EligibilityState.BLOCKED_BY_LANE_STATE,
    BlockerKind.DEPENDENCIES: EligibilityState.BLOCKED_BY_DEPENDENCIES,
    BlockerKind.CHILDREN: EligibilityState.BLOCKED_BY_DEPENDENCIES,
    BlockerKind.TIME: EligibilityState.NOT_ELIGIBLE_UNTIL_TIME,
    BlockerKind.BUDGET: EligibilityState.BLOCKED_BY_BUDGET,
    BlockerKind.QUOTA: EligibilityState.BLOCKED_BY_QUOTA,
    BlockerKind.SIBLINGS: EligibilityState.BLOCKED_BY_QUOTA,
    BlockerKind.ROUTE: EligibilityState.BLOCKED_BY_ROUTE,
    BlockerKind.LOCK: EligibilityState.BLOCKED_BY_LOCK,
}

PUBLIC_OF_OUTCOME: Final = {
    TerminalOutcome.SUCCESS: PublicState.COMPLETED,
    TerminalOutcome.FAILED: PublicState.FAILED,
    TerminalOutcome.CANCELLED: PublicState.CANCELLED,
    TerminalOutcome.EXPIRED: PublicState.EXPIRED,
    TerminalOutcome.SKIPPED: PublicState.SKIPPED,
}

PUBLIC_OF_ELIGIBILITY: Final = {
    EligibilityState.ELIGIBLE_NOW: PublicState.WAITING,
    EligibilityState.NOT_ELIGIBLE_UNTIL_TIME: PublicState.DELAYED,
    EligibilityState.BLOCKED_BY_DEPENDENCIES: PublicState.WAITING_CHILDREN,
    EligibilityState.BLOCKED_BY_BUDGET: PublicState.RATE_LIMITED,
    EligibilityState.BLOCKED_BY_QUOTA: PublicState.RATE_LIMITED,
    EligibilityState.BLOCKED_BY_ROUTE: PublicState.WAITING,
    EligibilityState.BLOCKED_BY_LANE_STATE: PublicState.WAITING,
    EligibilityState.BLOCKED_BY_OPERATOR: PublicState.WAITING,
    EligibilityState.BLOCKED_BY_LOCK: PublicState.WAITING,
}

OWNERSHIP_OF_LEASE: Final = {
    LeaseState.HELD: OwnershipState.LEASED,
    LeaseState.EXPIRED: OwnershipState.LEASE_EXPIRED_RECLAIMABLE,
    LeaseState.REVOKED: OwnershipState.LEASE_REVOKED,
}

ATTEMPT_STATE_OF_CONTINUATION: Final = {
    Continuation.FIRST: AttemptState.PENDING_FIRST_ATTEMPT,
    Continuation.RETRY: AttemptState.PENDING_RETRY_ATTEMPT,
    Continuation.REPLAY: AttemptState.PENDING_REPLAY_ATTEMPT,
    Continuation.RESUME: AttemptState.ATTEMPT_INTERRUPTED,
    Continuation.NONE: AttemptState.NONE,
}


def first_blocker(execution: Execution) -> Blocker | None:
    """Return the highest-ranking reason why the execution cannot be claimed, or None if it is not blocked."""
    if not execution.blockers:
        return None
    return min(execution.blockers, key=lambda blocker: BLOCKER_ORDER[blocker.kind])


def is_terminal(execution: Execution) -> bool:
    """Return whether the execution has ended."""
    return execution.phase is LifecyclePhase.TERMINAL


def is_paused(execution: Execution) -> bool:
    """Return whether an operator has paused the execution, even if that applies only once it is runnable."""
    if is_terminal(execution):
        return False
    is_blocked = any(blocker.kind is BlockerKind.OPERATOR for blocker in execution.blockers)
    return is_blocked or execution.pause_reason is not None


def is_eligible(execution: Execution) -> bool:
    """Return whether the execution is runnable and nothing blocks it from being claimed."""
    return execution.phase is LifecyclePhase.RUNNABLE and not execution.blockers


def ownership_state(execution: Execution) -> OwnershipState:
    """Return the ownership state that follows from the execution's lease."""
    if execution.lease is None:
        return OwnershipState.UNOWNED
    return OWNERSHIP_OF_LEASE[execution.lease.state]


def eligibility_state(execution: Execution) -> EligibilityState:
    """Return whether the execution can be claimed now and, if not, which kind of obstacle blocks it."""
    if execution.phase is not LifecyclePhase.RUNNABLE:
        return EligibilityState.NOT_APPLICABLE
    blocker = first_blocker(execution)
    return EligibilityState.ELIGIBLE_NOW if blocker is None else ELIGIBILITY_OF_BLOCKER[blocker.kind]


def blocking_reason(execution: Execution) -> BlockingReason:
    """Return the reason why the execution is waiting."""
    if execution.phase is LifecyclePhase.SUSPENDED:
        return execution.suspended_reason
    if execution.phase is LifecyclePhase.RUNNABLE:
        blocker = first_blocker(execution)
        return BlockingReason.WAITING_FOR_WORKER if blocker is None else blocker.reason
    if execution.lease is not None and execution.lease.state is not LeaseState.HELD:
        return BlockingReason.WAITING_FOR_WORKER
    return BlockingReason.NONE


def blocking_detail(execution: Execution) -> str:
    """Return a human-readable description of why the execution is blocked, or ``""`` if it is not."""
    if execution.phase is LifecyclePhase.RUNNABLE:
        blocker = first_blocker(execution)
        if blocker is not None and blocker.kind is BlockerKind.TIME and blocker.until_ms is not None:
            # The stored detail has the time in milliseconds.
            return f"delayed until {shown_time(blocker.until_ms)}"
        return "" if blocker is None else with_reason_code(blocker.detail, blocker.code)
    lease = execution.lease
    if lease is not None and lease.state is LeaseState.EXPIRED:
        return "lease expired, awaiting reclaim"
    if lease is not None and lease.state is LeaseState.REVOKED:
        return f"lease revoked: {lease.revoke_reason}"
    return ""


def with_reason_code(detail: str, code: str) -> str:
    """Append the caller's reason code, if any, to the text that describes why an execution is blocked."""
    return f"{detail} ({code})".lstrip() if code else detail


def attempt_state(execution: Execution) -> AttemptState:
    """Return the state of the current attempt, or the kind of attempt that the next claim starts."""
    if execution.phase is LifecyclePhase.TERMINAL:
        if execution.attempt is not None:
            return AttemptState.ATTEMPT_TERMINAL
        return ATTEMPT_STATE_OF_CONTINUATION[execution.continuation]
    if execution.lease is not None and execution.lease.state is LeaseState.HELD:
        return AttemptState.RUNNING_ATTEMPT
    if execution.lease is not None:
        return AttemptState.ATTEMPT_INTERRUPTED
    return ATTEMPT_STATE_OF_CONTINUATION[execution.continuation]


def public_state(execution: Execution) -> PublicState:
    """Return the execution state that is shown to users."""
    if execution.phase is LifecyclePhase.TERMINAL:
        return PUBLIC_OF_OUTCOME[execution.outcome]
    if execution.phase is LifecyclePhase.SUSPENDED:
        return PublicState.SUSPENDED
    if execution.phase is LifecyclePhase.ACTIVE:
        return PublicState.ACTIVE
    return PUBLIC_OF_ELIGIBILITY[eligibility_state(execution)]


def state_vector(execution: Execution) -> StateVector:
    """Return all seven dimensions of the execution's state."""
    return StateVector(
        lifecycle_phase=execution.phase,
        ownership_state=ownership_state(execution),
        eligibility_state=eligibility_state(execution),
        blocking_reason=blocking_reason(execution),
        terminal_outcome=execution.outcome,
        attempt_state=attempt_state(execution),
        public_state=public_state(execution),
    )


class Situation(StrEnum):
    """The names of an execution's legal states."""

    ELIGIBLE = "eligible"
    DELAYED = "delayed"
    BLOCKED = "blocked"
    RUNNING = "running"
    LEASE_EXPIRED = "lease_expired"
    LEASE_REVOKED = "lease_revoked"
    SUSPENDED = "suspended"
    COMPLETED = "completed"
    FAILED = "failed"
    CANCELLED = "cancelled"
    EXPIRED = "expired"
    SKIPPED = "skipped"


class AllowedDimensions(msgspec.Struct, frozen=True):
    """The values that each dimension of the state vector may have in one legal state (``Situation``)."""

    phase: LifecyclePhase
    attempt: frozenset[AttemptState]
    ownership: OwnershipState = OwnershipState.UNOWNED
    eligibility: frozenset[EligibilityState] = frozenset({EligibilityState.NOT_APPLICABLE})
    outcome: TerminalOutcome = TerminalOutcome.NONE


_PENDING: Final = frozenset(
    {
        AttemptState.PENDING_FIRST_ATTEMPT,
        AttemptState.PENDING_RETRY_ATTEMPT,
        AttemptState.PENDING_REPLAY_ATTEMPT,
        AttemptState.ATTEMPT_INTERRUPTED,
    }
)
_BLOCKED: Final = frozenset(ELIGIBILITY_OF_BLOCKER.values()) - {EligibilityState.NOT_ELIGIBLE_UNTIL_TIME}
_INTERRUPTED: Final = frozenset({AttemptState.ATTEMPT_INTERRUPTED})


_ENDED: Final = frozenset({AttemptState.ATTEMPT_TERMINAL})
_ENDED_OR_NEVER_RUN: Final = _ENDED | {
    AttemptState.PENDING_FIRST_ATTEMPT,
    AttemptState.PENDING_REPLAY_ATTEMPT,
}

_runnable = partial(AllowedDimensions, LifecyclePhase.RUNNABLE, _PENDING)
_active = partial(AllowedDimensions, LifecyclePhase.ACTIVE)
_terminal = partial(AllowedDimensions, LifecyclePhase.TERMINAL)

SITUATIONS: Final[dict[Situation, AllowedDimensions]] = {
    Situation.ELIGIBLE: _runnable(eligibility=frozenset({EligibilityState.ELIGIBLE_NOW})),
    Situation.DELAYED: _runnable(eligibility=frozenset({EligibilityState.NOT_ELIGIBLE_UNTIL_TIME})),
    Situation.BLOCKED: _runnable(eligibility=_BLOCKED),
    Situation.RUNNING: _active(frozenset({AttemptState.RUNNING_ATTEMPT}), OwnershipState.LEASED),
    Situation.LEASE_EXPIRED: _active(_INTERRUPTED, OwnershipState.LEASE_EXPIRED_RECLAIMABLE),
    Situation.LEASE_REVOKED: _active(_INTERRUPTED, OwnershipState.LEASE_REVOKED),
    Situation.SUSPENDED: AllowedDimensions(LifecyclePhase.SUSPENDED, _INTERRUPTED),
    Situation.COMPLETED: _terminal(_ENDED, outcome=TerminalOutcome.SUCCESS),
    # A fork or a replay fails before its attempt if its lock's state has changed while it waited.
    Situation.FAILED: _terminal(_ENDED_OR_NEVER_RUN, outcome=TerminalOutcome.FAILED),
    Situation.CANCELLED: _terminal(_ENDED_OR_NEVER_RUN, outcome=TerminalOutcome.CANCELLED),
    Situation.EXPIRED: _terminal(_ENDED_OR_NEVER_RUN, outcome=TerminalOutcome.EXPIRED),
    Situation.SKIPPED: _terminal(_ENDED | {AttemptState.NONE}, outcome=TerminalOutcome.SKIPPED),
}

_ENDINGS: Final = (Situation.CANCELLED, Situation.EXPIRED)
_RUNNABLE: Final = (Situation.ELIGIBLE, Situation.DELAYED, Situation.BLOCKED)
_REPLAYED: Final = (Situation.ELIGIBLE, Situation.BLOCKED)
_HOLDER_TARGETS: Final = (
    *_RUNNABLE,
    Situation.SUSPENDED,
    Situation.COMPLETED,
    Situation.FAILED,
    Situation.SKIPPED,
    *_ENDINGS,
)
"""The states that a lease holder can move its execution to, even after the lease has expired."""
_LEASE_LOST: Final = (Situation.LEASE_EXPIRED, Situation.LEASE_REVOKED)

TRANSITIONS: Final[dict[Situation, tuple[Situation, ...]]] = {
    Situation.ELIGIBLE: (Situation.RUNNING, Situation.BLOCKED, Situation.SKIPPED, *_ENDINGS),
    Situation.DELAYED: (Situation.ELIGIBLE, Situation.BLOCKED, Situation.SKIPPED, *_ENDINGS),
    Situation.BLOCKED: (
        Situation.ELIGIBLE,
        Situation.DELAYED,
        Situation.FAILED,
        Situation.SKIPPED,
        *_ENDINGS,
    ),
    Situation.RUNNING: (*_HOLDER_TARGETS, *_LEASE_LOST),
    Situation.LEASE_EXPIRED: (Situation.RUNNING, *_HOLDER_TARGETS),
    Situation.LEASE_REVOKED: (
        Situation.ELIGIBLE,
        Situation.BLOCKED,
        Situation.RUNNING,
        Situation.FAILED,
        Situation.SKIPPED,
        *_ENDINGS,
    ),
    Situation.SUSPENDED: (*_RUNNABLE, Situation.FAILED, Situation.SKIPPED, *_ENDINGS),
    Situation.COMPLETED: _REPLAYED,
    Situation.FAILED: _REPLAYED,
    Situation.CANCELLED: _REPLAYED,
    Situation.EXPIRED: _REPLAYED,
    Situation.SKIPPED: _REPLAYED,
}
"""The legal transitions: a mapping from each state to the states that a single command can lead to."""


def situation_of(execution: Execution) -> Situation | None:
    """Return the row of ``SITUATIONS`` that the execution matches, or None if its record is corrupt."""
    vector = state_vector_or_none(execution)
    if vector is None:
        return None
    for situation, legal in SITUATIONS.items():
        if (
            vector.lifecycle_phase is legal.phase
            and vector.ownership_state is legal.ownership
            and vector.eligibility_state in legal.eligibility
            and vector.attempt_state in legal.attempt
            and vector.terminal_outcome is legal.outcome
        ):
            return situation
    return None


def state_vector_or_none(execution: Execution) -> StateVector | None:
    """Return the state vector, or None for a terminal record without an outcome."""
    if is_terminal(execution) and execution.outcome is TerminalOutcome.NONE:
        return None
    return state_vector(execution)
