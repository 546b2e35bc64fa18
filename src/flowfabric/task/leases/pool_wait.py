"""The time that a run waits for a pool process, a rehearsal or the store, which no timeout counts."""

import time
from collections.abc import Iterator
from contextlib import contextmanager


class PoolWait:
    """A stopwatch that runs while a call of the run waits for a process, and none of its calls has one.

    Attributes:
        sent_ms: the time in the latest renewal that was sent.
        stored_ms: the time in the latest renewal that has succeeded.
    """

    def __init__(self) -> None:
        self.sent_ms = self.stored_ms = 0
        self._waiting = self._running = 0
        # The total and the start of the current wait are one value, since the watchdog's thread reads them.
        self._reading: tuple[float, float | None] = 0.0, None

    @property
    def total_ms(self) -> int:
        """The time waited so far, including the current wait."""
        total_s, since = self._reading
        return int(1_000 * (total_s if since is None else total_s + time.monotonic() - since))

    @property
    def is_waiting(self) -> bool:
        """Whether the stopwatch is running."""
        return self._reading[1] is not None

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count one more call as waiting during the block."""
        self.count(waiting=1, running=0)
        try:
            yield
        finally:
            self.count(waiting=-1, running=0)

    def count(self, waiting: int, running: int) -> None:
        """Add to the numbers of the run's calls that wait for a process, and that have one."""
        self._waiting += waiting
        self._running += running
        (total_s, since), now = self._reading, time.monotonic()
        if since is not None:
            total_s += now - since
        self._reading = total_s, now if self._waiting and not self._running else None
