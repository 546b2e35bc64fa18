"""Ending a worker's process when its shutdown overruns the deadline.

Timeouts in the event loop cannot end a handler that blocks the loop, a task that ignores its cancellation or
a thread that the interpreter waits for. So a thread watches the deadline.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NoReturn

from flowfabric.cli.exits import TIMED_OUT
from flowfabric.engine.event_loop import STOP_S
from flowfabric.worker.shutdown import SIGNALS

if TYPE_CHECKING:
    from types import FrameType

    from flowfabric.worker.deadline import ShutdownDeadline

POLL_S: Final = 0.25
FLUSH_S: Final = 1.0

log = logging.getLogger("flowfabric.cli")


class ForcedExit:
    """A thread that ends the process once the worker and then its engine have used up their time to stop.

    Attributes:
        code: the exit code to use.
    """

    def __init__(self) -> None:
        self.code = TIMED_OUT
        self._cancelled = threading.Event()

    def watch(self, deadline: ShutdownDeadline) -> None:
        """Start the thread. Call this after the event loop's signal handlers have been installed."""
        of_loop = {number: signal.getsignal(number) for number in SIGNALS}
        received: list[int] = []

        def on_signal(number: int, frame: FrameType | None) -> None:
            # Unlike the event loop's callbacks, this runs even while a handler blocks the loop.
            deadline.begin(at_once=bool(received))
            received.append(number)
            if callable(handler := of_loop[signal.Signals(number)]):
                handler(number, frame)

        # Unlike the event loop's handlers, these interrupt system calls, or they would wait for a blocking
        # read. Python resumes the call afterwards.
        for number in SIGNALS:
            signal.signal(number, on_signal)
        threading.Thread(target=self._wait, args=(deadline,), name="flowfabric exit", daemon=True).start()

    def cancel(self) -> None:
        self._cancelled.set()

    def _wait(self, deadline: ShutdownDeadline) -> None:
        while not self._cancelled.wait(POLL_S):
            if time.monotonic() > deadline.ends_at + STOP_S:
                exit_now(self.code, "exiting because the shutdown has passed its deadline")


def exit_now(code: int, reason: str) -> NoReturn:
    """Log the reason and end the process, without waiting for its threads."""

    def report() -> None:
        log.warning("%s", reason)
        logging.shutdown()
        with suppress(OSError, ValueError):
            sys.stdout.flush()

    # The code that hangs may hold the lock of a log handler or of an output stream.
    reporting = threading.Thread(target=report, daemon=True)
    try:
        reporting.start()
        reporting.join(FLUSH_S)
    finally:
        os._exit(code)
