"""Detecting when the code behind a gate is quiescent: it has no pending callback and no running thread."""

from collections.abc import Callable
from contextvars import Context
from typing import Final
lazy import asyncio

lazy from flowfabric.reruns.ordering.code import GatedCode

ITERATIONS_MAX: Final = 1_000
"""The number of loop iterations after which code that keeps yielding to the loop is treated as quiescent."""
SPINNING_ITERATIONS_MAX: Final = 8
"""The limit that applies instead once ``ITERATIONS_MAX`` has been reached, until the code really rests."""
POLL_S: Final = 0.005


class Quiescence:
    """Has a gate's code checked in the event loop's next iteration, again and again until it rests.

    Args:
        code: the code to watch.
        check: the function to call in that iteration. It begins with ``is_reached``.

    Attributes:
        is_scheduled: whether a check is pending.
        rested_at: the code's ``moves`` when it was last found quiescent.
    """

    is_scheduled = _polls_for_thread = False
    rested_at = _seen_moves = _iterations = 0
    _iterations_max = ITERATIONS_MAX
    _poll: asyncio.TimerHandle | None = None

    def __init__(self, code: GatedCode, check: Callable[[], None]) -> None:
        self._code, self._context = code, Context()
        self._check: Callable[[], None] | None = check

    def schedule(self) -> None:
        """Schedule a check, unless one is pending."""
        if not self.is_scheduled and self._check is not None:
            self.is_scheduled, self._seen_moves = True, self._code.moves
            self._code.run.loop.call_soon(self._check, context=self._context)

    def schedule_later(self) -> None:
        """Schedule a check after a short time, for a change that causes no callback."""
        self.pause()
        self._polls_for_thread = False
        self._poll = self._code.run.loop.call_later(POLL_S, self.schedule, context=self._context)

    def is_reached(self) -> bool:
        """Return whether the code has rested since the check was scheduled. If not, schedule another."""
        self.is_scheduled = False
        if self._code.moves == self._seen_moves:
            self._iterations_max = ITERATIONS_MAX
        elif self._iterations < self._iterations_max:
            self._iterations += 1
            self.schedule()
            return False
        else:
            self._iterations_max = SPINNING_ITERATIONS_MAX
        self._iterations = 0
        if self._code.has_running_thread:
            self.schedule_later()
            self._polls_for_thread = True
            return False
        if self._polls_for_thread:
            self.pause()  # Its check would make the gate busy, which can keep a handler from being paused.
        self.rested_at = self._code.moves
        return True

    def pause(self) -> None:
        """Cancel the check that ``schedule_later`` has scheduled."""
        if self._poll is not None:
            self._poll.cancel()

    def close(self) -> None:
        """Schedule no more checks."""
        self.pause()
        self._check = None
