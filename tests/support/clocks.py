"""Moving this process's clocks, so that a time limit passes when the test is ready for it.

A short limit can pass before the test is ready, or hit a later call that should succeed. So a test sets
``LIMIT_S``, waits until the code under the limit has begun, and calls ``skip_time``.
"""

import time

import pytest

from flowfabric.engine import ids

LIMIT_S = 10
"""Longer than a stall of a busy machine, and well within the default lease and the patience of ``until``."""

_patches = pytest.MonkeyPatch()


def skip_time(seconds=LIMIT_S):
    """Move the monotonic clock and the wall clock forward for the rest of the test.

    Timers of asyncio and stores in this process follow. Other processes, a ``ManualClock``, ``datetime.now``
    and the timeouts of ``threading`` do not. An event loop in another thread notices when it next wakes.
    """
    monotonic, wall, wall_ns = time.monotonic, time.time, time.time_ns
    _patches.setattr(time, "monotonic", lambda: monotonic() + seconds)
    _patches.setattr(time, "time", lambda: wall() + seconds)
    _patches.setattr(time, "time_ns", lambda: wall_ns() + round(seconds * 1e9))
    _patches.setattr(ids, "_last_time", ids._last_time)  # Otherwise later tests would get ids of the future.


def restore():
    """Put the clocks back. This follows a test's teardown, or its fixtures' timers would be late."""
    _patches.undo()
