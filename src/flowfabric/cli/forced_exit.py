"""Ending a worker's process when its shutdown overruns the deadline.

Timeouts in the event loop cannot end a handler that blocks the loop, a task that ignores its cancellation or
a thread that the interpreter waits for. So a thread watches the deadline.
"""

import logging
import os
import sys
import threading
import time
from contextlib import suppress
from typing import Final, NoReturn

from flowfabric.cli.exits import TIMED_OUT
from flowfabric.engine.event_loop import STOP_S
lazy from flowfabric.worker.deadline import ShutdownDeadline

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
        """Start the thread."""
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
