"""Interrupts, which end a handler run without a result. ``except Exception`` does not catch them."""

from dataclasses import dataclass


class Interrupt(BaseException):
    """The base class of interrupts: this run stops, and the execution continues later on any worker."""


class ExecutionSuspendedInterrupt(Interrupt):
    """The execution is waiting for a signal, an operator or a timer, and its lease was released."""


class HeldBackInterrupt(Interrupt):
    """This version of the code cannot continue with the stored state, but another version may.

    This is not a failure and uses no retry. The execution waits for a worker with different code.

    Attributes:
        reason: a human-readable description of the mismatch. It quotes no stored values, which may be secret.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class LeaseLostInterrupt(Interrupt):
    """The lease is lost, so another worker may be running the execution. No outcome may be reported."""


def is_interrupt(error: BaseException) -> bool:
    """Return whether an exception is an interrupt, or a group that holds nothing else."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_interrupt, error.exceptions))
    return isinstance(error, Interrupt)


@dataclass(slots=True)
class Unwinding:
    """The state of a handler run from its first interrupt on; see ``unwinding``.

    Attributes:
        first_tick: the value of ``next_tick`` at that interrupt.
        since: its monotonic time.
        is_handler_over: whether the handler function has unwound, so that its remaining tasks are to end.
        has_held_back_branch: whether a branch was held back, so that the handler function has a time limit.
        cleanup_calls_since: the monotonic time of the first call from a task that cleanup code has started.
    """

    first_tick: int
    since: float
    is_handler_over: bool = False
    has_held_back_branch: bool = False
    cleanup_calls_since: float | None = None
