"""The deadline of a worker's shutdown, which covers all its phases."""

import asyncio
import logging
import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from contextvars import Context
from typing import Final

log = logging.getLogger("flowfabric.worker")

GRACE_S: Final = 15.0
"""The time after the drain in which a worker hands its work over, deregisters and closes its dependencies."""
CLAIM_S: Final = 3.0
"""The part of that time for which a claim may still be answered, so that its executions can be returned."""


class ShutdownDeadline:
    """The times by which the phases of a worker's shutdown end, all counted from the request to stop.

    Attributes:
        drained_at: the end of the drain on the monotonic clock, or infinity until the shutdown begins.
        is_handing_over: whether the worker has begun to return its unfinished runs to the queue.
    """

    def __init__(self, drain_timeout_s: float) -> None:
        self.drained_at = math.inf
        self.is_handing_over = False
        self._drain_timeout_s = drain_timeout_s
        self._is_at_once = False
        self._timeouts: dict[asyncio.Timeout, Callable[[], float]] = {}

    @property
    def claims_end_at(self) -> float:
        return self.drained_at + CLAIM_S

    @property
    def ends_at(self) -> float:
        return self.drained_at + GRACE_S

    def begin(self, *, at_once: bool = False) -> None:
        """Set the deadline, or bring it forward. This is safe in any thread, and in a signal handler."""
        self._is_at_once |= at_once
        self.drained_at = min(self.drained_at, time.monotonic() + (0 if at_once else self._drain_timeout_s))

    def postpone(self) -> None:
        """Restart the drain timeout, if it is running. Call this in the event loop."""
        if time.monotonic() < self.drained_at < math.inf:
            self.drained_at = time.monotonic() + self._drain_timeout_s
            self.begin(at_once=self._is_at_once)  # A second signal may have arrived meanwhile.
            self.apply()

    def apply(self) -> None:
        """Move the timeouts of the open ``limit`` blocks to the deadline. Call this in the event loop."""
        for timeout, ends_at in self._timeouts.items():
            if ends_at() < math.inf and not timeout.expired():
                when = asyncio.get_running_loop().time() + ends_at() - time.monotonic()
                # If a handler has stopped the worker, the timer must not become one of that handler's.
                Context().run(timeout.reschedule, when)

    @asynccontextmanager
    async def limit(self, ends_at: Callable[[], float], doing: str) -> AsyncIterator[None]:
        """Cancel the block at the given time of the shutdown, log that, and continue after the block."""
        timeout = asyncio.timeout(None)
        try:
            async with timeout:
                self._timeouts[timeout] = ends_at
                self.apply()
                yield
        except TimeoutError:
            if not timeout.expired():
                raise
            log.warning("the shutdown has passed its deadline for %s, and continues without that", doing)
        finally:
            self._timeouts.pop(timeout, None)
