"""Enumerations that appear in stored records but not in the public contracts."""

from __future__ import annotations

from enum import StrEnum


class BlockerKind(StrEnum):
    """The cause of a blocker, listed in order of precedence."""

    OPERATOR = "operator"
    LANE = "lane"
    DEPENDENCIES = "dependencies"
    CHILDREN = "children"
    TIME = "time"
    BUDGET = "budget"
    QUOTA = "quota"
    SIBLINGS = "siblings"
    ROUTE = "route"


class LeaseState(StrEnum):
    """The state of a lease that is still stored in its execution."""

    HELD = "held"
    EXPIRED = "expired"
    REVOKED = "revoked"


class GrantKind(StrEnum):
    """The operation that a grant permits."""

    CLAIM = "claim"
    RESUME = "resume"
    RECLAIM = "reclaim"


class ShareState(StrEnum):
    """Whether a rollback still holds a compensation shared with forks, has skipped it or has claimed it."""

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
