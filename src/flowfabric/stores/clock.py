"""The store's clock, which is the only clock used for expiry, delays, deadlines and time windows.

A store keeps a high-water *mark*: the latest time that any commit has seen. The clock never reads earlier
than the mark, so an event cannot precede its cause when the host's clock is set back slightly.

If the mark is more than ``STEP_BACK_MS_MAX`` ahead of the host's clock, the host's clock is assumed to have
briefly jumped forward. Waiting for it to reach the mark would stop everything from expiring, so the store
follows the host's clock again and reports the backward jump.
"""

import logging
import math
import time
from collections.abc import Callable
from typing import Final

import msgspec

STEP_BACK_MS_MAX: Final = 60_000
SERVER_TIME_MS_MAX: Final = 100
"""How long the server's time is extrapolated with the local clock before the server is queried again."""

_logger = logging.getLogger("flowfabric.stores")


class ClockStep(msgspec.Struct, frozen=True, kw_only=True):
    """A backward jump of the clock by more than ``STEP_BACK_MS_MAX``."""

    mark_ms: int
    """The latest time that the store had seen before the jump."""
    clock_ms: int
    """The clock's reading after the jump, which becomes the store's time."""


def host_clock_ms() -> int:
    """Return this host's wall-clock time in milliseconds."""
    return time.time_ns() // 1_000_000


class ServerTime:
    """A short-lived cache of the database server's time.

    The server's replies include its time, so a separate query is rarely needed. The time is extrapolated from
    the arrival of a reply: it is never ahead of the server's clock, and lags by that reply's latency. A
    commit's reply also waits for the disk, so a recent reply that was quicker is preferred.
    """

    def __init__(self) -> None:
        self._mark_ms = 0
        self._offset_ms = 0
        self._server_ms = 0
        self._read_at = self._updated_at = -math.inf

    def update(self, mark_ms: int, offset_ms: int, server_ms: int) -> None:
        """Cache the clock values from a server's reply.

        The values are the latest time seen by any commit, the offset set by tests, and the server's own time.
        """
        self._mark_ms, self._offset_ms, self._updated_at = mark_ms, offset_ms, time.monotonic()
        elapsed_ms = (self._updated_at - self._read_at) * 1_000
        if not 0 <= server_ms - self._server_ms < elapsed_ms <= SERVER_TIME_MS_MAX:
            self._server_ms, self._read_at = server_ms, self._updated_at

    def forget(self) -> None:
        """Invalidate the cached time, so that the next read queries the server."""
        self._read_at = self._updated_at = -math.inf

    def now(self, clock: StoreClock) -> int | None:
        """Return the store's time, or None if the cached server time has expired."""
        now = time.monotonic()
        if (now - self._updated_at) * 1_000 > SERVER_TIME_MS_MAX:
            return None
        server_ms = self._server_ms + int((now - self._read_at) * 1_000)
        return clock.read(self._mark_ms, self._offset_ms, server_ms=server_ms)


class StoreClock:
    """The store's clock, which does not follow small backward jumps of the underlying clock.

    It also adds an offset that only tests set.

    Args:
        host_clock: a function that returns the time in milliseconds. Defaults to the database server's
            clock, or to this host's clock for a store without a server.
        on_step: called once for each backward jump larger than ``STEP_BACK_MS_MAX``.
    """

    def __init__(
        self,
        host_clock: Callable[[], int] | None = None,
        on_step: Callable[[ClockStep], None] | None = None,
    ) -> None:
        self._host_clock = host_clock
        self._on_step = on_step
        self._reported_mark_ms = 0
        self.steps = 0
        """The number of backward clock jumps reported since the store was opened."""

    def read(self, mark_ms: int, offset_ms: int = 0, *, server_ms: int | None = None) -> int:
        """Return the store's current time.

        ``mark_ms`` is the latest time that any commit has seen. The result is not earlier than that, unless
        the clock has jumped back by more than ``STEP_BACK_MS_MAX``. ``server_ms`` is the database server's
        time, if there is a server.
        """
        clock_ms = self._read_clock(server_ms) + offset_ms
        if clock_ms >= mark_ms:
            return clock_ms
        if mark_ms - clock_ms <= STEP_BACK_MS_MAX:
            return mark_ms
        self._report(ClockStep(mark_ms=mark_ms, clock_ms=clock_ms))
        return clock_ms

    def injected_ms(self) -> int | None:
        """Return the time of the injected ``host_clock``, or None if the default clock is used."""
        return None if self._host_clock is None else self._host_clock()

    def _read_clock(self, server_ms: int | None) -> int:
        injected_ms = self.injected_ms()
        if injected_ms is not None:
            return injected_ms
        return host_clock_ms() if server_ms is None else server_ms

    def _report(self, step: ClockStep) -> None:
        if step.mark_ms == self._reported_mark_ms:
            return
        self._reported_mark_ms = step.mark_ms
        self.steps += 1
        _logger.warning(
            "the clock went back by %d ms, from %d to %d; the store now uses the new time. Check the "
            "host's time synchronisation.",
            step.mark_ms - step.clock_ms,
            step.mark_ms,
            step.clock_ms,
        )
        if self._on_step is not None:
            self._on_step(step)
