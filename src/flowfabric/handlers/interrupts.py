"""How a handler leaves without an answer of its own. These pass through ``except Exception``."""

from __future__ import annotations

import sys
import threading


class Interrupt(BaseException):
    """The handler has stopped for now; its execution goes on later, elsewhere."""


class ExecutionSuspendedInterrupt(Interrupt):
    """The execution waits for a signal, an operator or a time, and its lease is released."""


class HeldBackInterrupt(Interrupt):
    """This version of the code cannot go on with what is stored; another one may.

    Nothing has failed and no retry is used: the execution waits for other code.

    Attributes:
        reason: what does not fit, for people. It names no stored value: those may be secret.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class LeaseLostInterrupt(Interrupt):
    """The lease is gone: another worker may run this execution now. Nothing may be reported."""


def freeze_thread() -> None:
    """Stop a thread of an abandoned handler for good, unless that would keep the process from ending."""
    thread = threading.current_thread()
    is_joined_at_exit = thread in getattr(sys.modules.get("concurrent.futures.thread"), "_threads_queues", ())
    if thread.daemon and not is_joined_at_exit:
        thread.name = "frozen by a simulated crash"
        threading.Event().wait()
