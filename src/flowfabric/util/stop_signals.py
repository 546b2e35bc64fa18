"""Counting the signals that stop a process.

A SIGTERM within a second of the first SIGTERM is ignored. One request to stop often arrives twice: a
supervisor signals every process of a service, and a launcher such as ``uv run`` forwards its own signal.
"""

import asyncio
import signal
from collections import deque
from collections.abc import Callable
from time import monotonic
from types import FrameType
from typing import Final

from flowfabric.util import platform

DUPLICATE_S: Final = 1.0


class StopSignals:
    """The requests to stop that a process has received.

    Attributes:
        received: the signals that have counted, in order.
    """

    def __init__(self) -> None:
        self.received: list[signal.Signals] = []
        self._first_sigterm_at: float | None = None

    def count(self, number: int) -> int:
        """Count a signal that arrives now. Return its position from 1, or 0 if it is ignored."""
        if number == signal.SIGTERM:
            now = monotonic()
            if self._first_sigterm_at is None:
                self._first_sigterm_at = now
            elif now - self._first_sigterm_at < DUPLICATE_S:
                return 0
        self.received.append(signal.Signals(number))
        return len(self.received)


def handle_stop_signals(
    in_loop: Callable[[signal.Signals, int], None], on_arrival: Callable[[int], None] | None = None
) -> list[signal.Signals]:
    """Install the running loop's handlers for SIGTERM and SIGINT, and return the list of signals that count.

    Signals are counted on arrival, because a blocked loop would distort the time between them.

    Args:
        in_loop: called by the event loop with each signal that counts, and its position from 1.
        on_arrival: called with that position in the signal handler, even while the loop is blocked.
    """
    loop, signals = asyncio.get_running_loop(), StopSignals()

    def install(number: signal.Signals) -> None:
        positions: deque[int] = deque()

        def arrive(_: int, frame: FrameType | None) -> None:
            positions.append(position := signals.count(number))
            if position and on_arrival is not None:
                on_arrival(position)
            if callable(of_loop):
                of_loop(number, frame)

        def deliver() -> None:
            # Python merges the signals that arrive during one call into C, and a library may have replaced
            # the handler. The loop still gets each. A merged SIGTERM has no time of its own, and is ignored.
            if not positions and (number == signal.SIGINT or signal.getsignal(number) is not arrive):
                positions.append(signals.count(number))
            if positions and (position := positions.popleft()):
                in_loop(number, position)

        platform.add_signal_handler(loop, number, deliver)
        of_loop = signal.getsignal(number)
        # Unlike the event loop's handler, this one interrupts system calls, or it would wait for a blocking
        # read. Python resumes the call afterwards.
        signal.signal(number, arrive)

    for number in platform.STOP_SIGNALS:
        install(number)
    return signals.received
