"""Enumerations that appear in stored records but not in the public contracts."""

from enum import StrEnum


class BlockerKind(StrEnum):
    """The reasons why a runnable execution may be blocked from being claimed, in order of precedence."""

    OPERATOR = "operator"
    LANE = "lane"
    DEPENDENCIES = "dependencies"
    CHILDREN = "children"
    TIME = "time"
    BUDGET = "budget"
    QUOTA = "quota"
    SIBLINGS = "siblings"
    ROUTE = "route"
    LOCK = "lock"


class LockPhase(StrEnum):
    """An execution's progress towards its lock, as its own record knows it."""

    NEW = "new"
    QUEUED = "queued"
    HELD = "held"


class LeaseState(StrEnum):
    """The state of a lease that has not yet been removed from its execution record."""

    HELD = "held"
    EXPIRED = "expired"
    REVOKED = "revoked"


class GrantKind(StrEnum):
    """The action that a ``Grant`` permits a worker to perform on an execution: claim, resume or reclaim."""

    CLAIM = "claim"
    RESUME = "resume"
    RECLAIM = "reclaim"


class ShareState(StrEnum):
    """One journal's state for a compensation that an execution shares with its forks.

    ``HELD`` means that no rollback of this journal has reached the compensation yet. ``LEFT`` means that the
    rollback skipped the compensation because another execution shares it. ``CLAIMED`` means that this
    journal's rollback runs the compensation.
    """

    HELD = "held"
    LEFT = "left"
    CLAIMED = "claimed"


class Continuation(StrEnum):
    """The kind of attempt that an execution's next claim starts or resumes."""

    FIRST = "first"
    RETRY = "retry"
    REPLAY = "replay"
    RESUME = "resume"
    NONE = "none"
