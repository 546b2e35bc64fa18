"""Distinguishing outages from refusals, and logging each outage only once.

An *answer* is a rule's verdict on a command: invalid input, a missing record, a conflict, a wrong state or
an exceeded limit. Every other error, known or not, is an *outage* of the store, the network or a proxy.
"""

import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, Protocol

from flowfabric import errors
lazy from flowfabric.codec.errors import Unencodable

ANSWERS: Final = (
    errors.InvalidInput,
    errors.NotFound,
    errors.Conflict,
    errors.StateRefusal,
    errors.Contention,
    errors.LimitExceeded,
    errors.RunEnded,
)
"""The error families with which a rule refuses a command. Handlers see no other errors."""
OVERLOAD: Final = (errors.Contention, errors.ResourceExhausted, errors.RetryExhausted)
"""The error classes that only mean that the store or server is busy.

Their subclasses, in contrast, are genuine refusals of a command.
"""

OUTDATED: Final = (
    "The store was upgraded by a newer version of FlowFabric while this process had it open. Upgrade "
    "FlowFabric here too, and restart the process. If `flowfabric copy` has moved the store instead, restart "
    "the process with the new URL."
)

LOCKED_RETRY_S: Final = 0.1
"""How soon a command is repeated after an open transaction has blocked it. A rollback sends no notice."""
QUIET_S: Final = 60.0
"""How long repeats of the same kind of error are logged at DEBUG instead of WARNING."""


def is_outage(error: BaseException) -> bool:
    """Return whether an error is an outage, after which the command must be resent, rather than a refusal.

    >>> is_outage(errors.StoreUnusable()), is_outage(OSError()), is_outage(errors.BudgetExceeded())
    (True, True, False)
    """
    if isinstance(error, Unencodable):
        return False  # A codec refuses the command's value for good.
    return not isinstance(error, ANSWERS) or error.from_transport or type(error) in OVERLOAD


def may_pass(error: BaseException) -> bool:
    """Return whether the same command may succeed later, because the error is an outage or is retryable."""
    return is_outage(error) or getattr(error, "retryable", False)


def is_full_for_all(error: BaseException) -> bool:
    """Return whether the store has no room even for accepted work, as when its disk is full."""
    return isinstance(error, errors.StoreFull) and error.details.get("refused") != "new_work"


def is_locked(result: object) -> bool:
    """Return whether a command was refused because an application's open transaction holds its record."""
    return isinstance(result, errors.Contention) and "locked" in result.details


class FaultLog:
    """A rate-limited log for an engine's background tasks, which all hit the same outage repeatedly.

    Attributes:
        on_fault: a function that is called for every error.
        is_muted: whether errors are logged only at debug level, because their cause has been reported.
    """

    def __init__(self) -> None:
        self._logged_at: dict[str, float] = {}
        self.on_fault: Callable[[], None] = lambda: None
        self.is_muted = False

    def warn(self, log: logging.Logger, doing: str, error: BaseException) -> None:
        """Log an error as a warning, or at debug level if the same outage was logged recently.

        A corrupt record is always logged as a warning.
        """
        self.on_fault()
        level = logging.DEBUG if self.is_muted else logging.WARNING
        if isinstance(error, TimeoutError) or is_locked(error) or _affects_all_commands(error):
            kind, now = type(error).__name__, time.monotonic()
            if now - self._logged_at.get(kind, -math.inf) < QUIET_S:
                level = logging.DEBUG
            else:
                self._logged_at[kind] = now
        log.log(level, "%s: %s", doing, str(error) or type(error).__name__)


def _affects_all_commands(error: BaseException) -> bool:
    if isinstance(error, errors.StoreError):
        return not isinstance(error, (errors.StoreCorrupt, errors.StoreRejected))
    return isinstance(error, errors.FlowFabricError) and error.from_transport


class OutageGuard(Protocol):
    """Retries the engine calls that a running handler makes directly, until an outage is over."""

    @property
    def submitter_id(self) -> str:
        """The id of the execution whose handler makes the calls."""

    @property
    def has_earlier_rules(self) -> bool:
        """Whether that execution ends by the rules of an earlier release; see ``ClaimedWork``."""

    def covers(self, engine: object) -> bool:
        """Return whether calls to this engine are currently retried."""

    def repeat[R](self, send: Callable[[str], Awaitable[R]]) -> Awaitable[R]:
        """Call ``send``, and retry it with the same request id for as long as an outage lasts."""


current_guard: Final[ContextVar[OutageGuard | None]] = ContextVar("flowfabric_outage_guard", default=None)
needs_values: Final = ContextVar("flowfabric_needs_values", default=False)
"""Whether a codec's outage fails the current call, although no handler makes it; see ``engine.codecs``."""


@contextmanager
def reading_values() -> Iterator[None]:
    """Make the calls in the block raise ``CodecUnavailable`` if a codec's outage leaves a value coded."""
    token = needs_values.set(True)
    try:
        yield
    finally:
        needs_values.reset(token)
