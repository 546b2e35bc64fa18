"""The state of a worker's claim loop, which the health probes read from other threads."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

STUCK: Final = "every slot is held by the code of stopped runs"


@dataclass
class ClaimState:
    """The progress of one worker's claims."""

    asked_at: float | None = None
    """When the claim in flight was sent, on the monotonic clock, or None if there is none."""
    has_succeeded: bool = False
    """Whether any claim has succeeded, even one that returned no work."""
    claimed: int = 0
    """The number of runs that all claims have returned."""
    is_failing: bool = False
    """Whether the latest claim has failed."""
    stuck_since: float | None = None
    """Since when the code of stopped runs has held every slot, on the monotonic clock, or None."""
    has_ended: bool = False
    """Whether the worker was told to stop."""
