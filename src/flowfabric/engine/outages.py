"""Telling an outage from an answer, and logging an outage once.

An *answer* is what a rule says about a command: invalid input, a missing record, a conflict, a state or a
limit. Every other error, known or not, is an *outage* of the store, the network or a proxy.
"""

from __future__ import annotations

import logging
import math
import time
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, Protocol, TypeVar

from flowfabric import errors

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

R = TypeVar("R")

ANSWERS: Final = (
    errors.InvalidInput,
    errors.NotFound,
    errors.Conflict,
    errors.StateRefusal,
    errors.Contention,
    errors.LimitExceeded,
    errors.RunEnded,
)
"""The only families of errors that a handler may see."""
OVERLOAD: Final = (errors.Contention, errors.ResourceExhausted, errors.RetryExhausted)
"""Classes of those families that only say that the store or server is busy. Their subclasses are answers."""

QUIET_S: Final = 60.0
"""For how long further faults of the same kind are logged at level DEBUG."""


def is_outage(error: BaseException) -> bool:
    """Whether an error says nothing about the command, so that the command has to be sent again.

    >>> is_outage(errors.StoreUnusable()), is_outage(OSError()), is_outage(errors.BudgetExceeded())
    (True, True, False)
    """
    return not isinstance(error, ANSWERS) or error.from_transport or type(error) in OVERLOAD


def may_pass(error: BaseException) -> bool:
    """Whether the same command may succeed later: after an outage, or an answer that says so."""
    return is_outage(error) or getattr(error, "retryable", False)


class FaultLog:
    """Logs the faults of an engine's background work, which all meet the same outage again and again."""

    def __init__(self) -> None:
        self._logged_at: dict[str, float] = {}

    def warn(self, log: logging.Logger, doing: str, error: BaseException) -> None:
        """Log a warning, or a debug line if this outage has had one. A damaged record always gets one."""
        level = logging.WARNING
        if isinstance(error, TimeoutError) or _concerns_all(error):
            kind, now = type(error).__name__, time.monotonic()
            if now - self._logged_at.get(kind, -math.inf) < QUIET_S:
                level = logging.DEBUG
            else:
                self._logged_at[kind] = now
        log.log(level, "%s: %s", doing, str(error) or type(error).__name__)


def _concerns_all(error: BaseException) -> bool:
    if isinstance(error, errors.StoreError):
        return not isinstance(error, (errors.StoreCorrupt, errors.StoreRejected))
    return isinstance(error, errors.FlowFabricError) and error.from_transport


class OutageGuard(Protocol):
    """Repeats the calls that a running handler's code makes directly, until the outage is over."""

    def covers(self, engine: object) -> bool:
        """Whether calls of this engine are repeated now."""

    def repeat(self, send: Callable[[str], Awaitable[R]]) -> Awaitable[R]:
        """Call ``send`` with one request id until it has an answer."""


current_guard: Final[ContextVar[OutageGuard | None]] = ContextVar("flowfabric_outage_guard", default=None)
