"""A schedule's jitter, which is derived from its identity so that every process computes the same.

A time that is waiting out its jitter is dropped by a pause, and queued at once by a change of the schedule.
"""

import hashlib
from bisect import bisect_right
from collections.abc import Sequence

lazy from flowfabric.core.records import Schedule


def count_due(schedule: Schedule, times: Sequence[int], instant: int) -> int:
    """Return how many of the sorted ``times`` are due by ``instant``, once jitter is added to each.

    Counting stops at the first time that is not due.
    """
    count = bisect_right(times, instant - schedule.timing.jitter_ms)
    while count < len(times) and with_jitter(schedule, times[count]) <= instant:
        count += 1
    return count


def with_jitter(schedule: Schedule, at: int) -> int:
    """Return the instant at which a scheduled time is due."""
    return at + int(time_digest(schedule, at), 16) % (schedule.timing.jitter_ms + 1)


def time_digest(schedule: Schedule, at: int, salt: str = "") -> str:
    """Return the digest from which a scheduled time's jitter and execution id derive."""
    return hashlib.sha256(f"{schedule.identity}/{at}/{salt}".encode()).hexdigest()
