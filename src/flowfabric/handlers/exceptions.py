"""Exceptions with which a handler controls whether and when it is retried."""

from datetime import datetime, timedelta

from flowfabric.util import arguments

_FINAL = "_flowfabric_final"
_REPORTED = "_flowfabric_reported"
_LOGGED = "_flowfabric_logged_traceback"


class Fatal(Exception):
    """Raise this for a permanent failure, which is never retried, regardless of the retry policy."""

    # Journals store the class's module name, so use a name that every release can resolve.
    __module__ = "flowfabric"


def mark_final(error: BaseException) -> None:
    """Mark a library's exception as permanent, so that neither the step nor the execution is retried.

    The exception is modified in place instead of being wrapped in ``Fatal``.
    """
    vars(error)[_FINAL] = True


def is_marked_final(error: BaseException) -> bool:
    """Return whether ``mark_final`` was called for an exception, or for all members of a group."""
    if isinstance(error, BaseExceptionGroup) and all(map(is_marked_final, error.exceptions)):
        return True
    return _FINAL in vars(error)


def mark_reported(error: BaseException, category: str) -> None:
    """Mark an exception that another framework has handled, with one of the categories that start no hook."""
    vars(error)[_REPORTED] = category


def reported_category(error: BaseException) -> str | None:
    """Return the category given to ``mark_reported``, or None."""
    return vars(error).get(_REPORTED)


def mark_logged(error: BaseException, traceback: str) -> None:
    """Mark an exception that another framework has logged, with the traceback to store for it."""
    vars(error)[_LOGGED] = traceback


def logged_traceback(error: BaseException) -> str | None:
    """Return the traceback given to ``mark_logged``, or None."""
    return vars(error).get(_LOGGED)


class Retry(Exception):
    """Raise this for a transient failure, which is retried if the policy has a retry left.

    Args:
        message: a description of the failure.
        category: the failure category, which is matched against the policy's retryable categories.
        after: when to retry, overriding the backoff: seconds, a timedelta or a timezone-aware datetime. The
            delay is capped at 30 days.

    Raises:
        InvalidInput: ``after`` is not a number, a timedelta or a timezone-aware datetime.
    """

    # Journals store the class's module name, so use a name that every release can resolve.
    __module__ = "flowfabric"

    after: datetime | timedelta | float | None = None
    # These fields hold `after` as plain numbers, which survive a round trip through the journal.
    delay_ms: int | None = None
    instant_ms: int | None = None

    def __init__(
        self,
        message: str = "",
        *,
        category: str = "transient",
        after: datetime | timedelta | float | None = None,
    ) -> None:
        super().__init__(message)
        self.category = category
        if isinstance(after, datetime):
            self.after, self.instant_ms = after, arguments.instant_ms(after, "after")
        elif (seconds := arguments.seconds(after, "after")) is not None:
            self.after, self.delay_ms = after, arguments.milliseconds(max(seconds, 0.0), "after")
