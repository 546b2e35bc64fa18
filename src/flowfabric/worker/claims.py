"""The state of a worker's claim loop, which the health probes read from other threads."""

import time
from dataclasses import dataclass
from typing import Final, NamedTuple

STUCK: Final = "every slot is held by the code of stopped runs"
EMPTY_S: Final = 0.1
"""How long ``EmptyQueues`` trusts that no notice of new work was lost."""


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


class EmptyQueues(NamedTuple):
    """A claim that has found nothing while a pool was full.

    Each claim that fills a pool is followed by one for the other handlers, which seldom have work.

    Attributes:
        kinds: its kinds.
        wakes: the number of the worker's notifications before it.
        asked_at: the monotonic time at which it was sent.
    """

    kinds: frozenset[str] = frozenset()
    wakes: int = 0
    asked_at: float = 0.0

    def answers(self, kinds: frozenset[str], wakes: int) -> bool:
        """Return whether a claim for these kinds would find nothing either."""
        return wakes == self.wakes and kinds == self.kinds and time.monotonic() - self.asked_at < EMPTY_S
