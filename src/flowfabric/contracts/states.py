"""State enumerations, and the state vector that combines the seven dimensions of an execution's state."""

from typing import Final, Self

from flowfabric.contracts.base import Value
from flowfabric.contracts.words import Word

_STATE_WORDS: Final = {
    "active": "running",
    "rate_limited": "rate limited",
    "waiting_children": "waiting for others",
}
"""The words that people read for the public states whose stored names are not plain."""


def state_word(state: str) -> str:
    """Return the word that people read for a public state. ``PublicState`` accepts that word too."""
    return _STATE_WORDS.get(state, str(state))


def normal_word(text: str) -> str:
    """Return a typed word in lower case, with underscores in place of spaces and hyphens."""
    return "_".join(str(text).lower().replace("-", " ").split())


class LifecyclePhase(Word):
    """The phase of a run's lifecycle."""

    SUBMITTED = "submitted"
    RUNNABLE = "runnable"
    ACTIVE = "active"
    SUSPENDED = "suspended"
    TERMINAL = "terminal"


class OwnershipState(Word):
    """Whether a run is leased to a worker, and the state of that lease."""

    UNOWNED = "unowned"
    LEASED = "leased"
    LEASE_EXPIRED_RECLAIMABLE = "lease_expired_reclaimable"
    LEASE_REVOKED = "lease_revoked"


class EligibilityState(Word):
    """Whether a worker may claim the run now."""

    ELIGIBLE_NOW = "eligible_now"
    NOT_ELIGIBLE_UNTIL_TIME = "not_eligible_until_time"
    BLOCKED_BY_DEPENDENCIES = "blocked_by_dependencies"
    BLOCKED_BY_BUDGET = "blocked_by_budget"
    BLOCKED_BY_QUOTA = "blocked_by_quota"
    BLOCKED_BY_ROUTE = "blocked_by_route"
    BLOCKED_BY_LANE_STATE = "blocked_by_lane_state"
    BLOCKED_BY_OPERATOR = "blocked_by_operator"
    NOT_APPLICABLE = "not_applicable"
    BLOCKED_BY_LOCK = "blocked_by_lock"


class BlockingReason(Word):
    """The reason why a run is waiting."""

    NONE = "none"
    WAITING_FOR_WORKER = "waiting_for_worker"
    WAITING_FOR_RETRY_BACKOFF = "waiting_for_retry_backoff"
    WAITING_FOR_RESUME_DELAY = "waiting_for_resume_delay"
    WAITING_FOR_DELAY = "waiting_for_delay"
    WAITING_FOR_SIGNAL = "waiting_for_signal"
    WAITING_FOR_APPROVAL = "waiting_for_approval"
    WAITING_FOR_CALLBACK = "waiting_for_callback"
    WAITING_FOR_TOOL_RESULT = "waiting_for_tool_result"
    WAITING_FOR_CHILDREN = "waiting_for_children"
    WAITING_FOR_BUDGET = "waiting_for_budget"
    WAITING_FOR_QUOTA = "waiting_for_quota"
    WAITING_FOR_CAPABLE_WORKER = "waiting_for_capable_worker"
    WAITING_FOR_LOCALITY_MATCH = "waiting_for_locality_match"
    PAUSED_BY_OPERATOR = "paused_by_operator"
    PAUSED_BY_POLICY = "paused_by_policy"
    PAUSED_BY_FLOW_CANCEL = "paused_by_flow_cancel"
    WAITING_FOR_LOCK = "waiting_for_lock"


class TerminalOutcome(Word):
    """How a run ended."""

    NONE = "none"
    SUCCESS = "success"
    FAILED = "failed"
    CANCELLED = "cancelled"
    EXPIRED = "expired"
    SKIPPED = "skipped"


class AttemptState(Word):
    """The state of a run's current attempt, or the kind of attempt that its next claim starts."""

    NONE = "none"
    PENDING_FIRST_ATTEMPT = "pending_first_attempt"
    RUNNING_ATTEMPT = "running_attempt"
    ATTEMPT_INTERRUPTED = "attempt_interrupted"
    PENDING_RETRY_ATTEMPT = "pending_retry_attempt"
    PENDING_REPLAY_ATTEMPT = "pending_replay_attempt"
    ATTEMPT_TERMINAL = "attempt_terminal"


class AttemptLifecycle(Word):
    """The lifecycle state of one attempt. The ``ended_*`` and ``interrupted_reclaimed`` states are final."""

    CREATED = "created"
    STARTED = "started"
    SUSPENDED = "suspended"
    ENDED_SUCCESS = "ended_success"
    ENDED_FAILURE = "ended_failure"
    ENDED_CANCELLED = "ended_cancelled"
    INTERRUPTED_RECLAIMED = "interrupted_reclaimed"


class AttemptType(Word):
    """The reason why an attempt was started."""

    INITIAL = "initial"
    RETRY = "retry"
    RECLAIM = "reclaim"
    REPLAY = "replay"
    FALLBACK = "fallback"


class PublicState(Word):
    """The state of a run as shown to users, which is derived from the other fields of ``StateVector``."""

    WAITING = "waiting"
    DELAYED = "delayed"
    RATE_LIMITED = "rate_limited"
    WAITING_CHILDREN = "waiting_children"
    ACTIVE = "active"
    SUSPENDED = "suspended"
    RESUMABLE = "resumable"
    COMPLETED = "completed"
    FAILED = "failed"
    CANCELLED = "cancelled"
    EXPIRED = "expired"
    SKIPPED = "skipped"

    @classmethod
    def _missing_(cls, value: object) -> Self | None:
        """Accept a state as people read it, in any case."""
        typed = normal_word(value) if isinstance(value, str) else None
        named = (state for state in cls if typed in (state, normal_word(state_word(state))))
        return super()._missing_(value) or next(named, None)


class LaneState(Word):
    """The state of a lane, which controls whether it accepts submissions and gives work to workers."""

    ACTIVE = "active"
    PAUSED = "paused"
    DRAINING = "draining"
    DISABLED = "disabled"


class WaitpointState(Word):
    """The lifecycle state of a waitpoint."""

    PENDING = "pending"
    ACTIVE = "active"
    CLOSED = "closed"


class StateVector(Value):
    """The complete state of a run at one moment, as seven separate components."""

    lifecycle_phase: LifecyclePhase
    ownership_state: OwnershipState
    eligibility_state: EligibilityState
    blocking_reason: BlockingReason
    terminal_outcome: TerminalOutcome
    attempt_state: AttemptState
    public_state: PublicState
