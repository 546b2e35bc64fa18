"""What a handler may raise to say how its failure is to be treated."""

from __future__ import annotations

from datetime import datetime, timedelta

from flowfabric.util import arguments

_FINAL = "_flowfabric_final"


class Fatal(Exception):
    """This failure is final: no retry, whatever the policy says."""

    __module__ = "flowfabric"  # journals store this name, and every release can resolve it


def mark_final(error: BaseException) -> None:
    """Have neither the step nor the execution retried for a library's exception, which keeps its class."""
    vars(error)[_FINAL] = True


def is_marked_final(error: BaseException) -> bool:
    """Whether ``mark_final`` was called for an exception, or for all members of a group."""
    if isinstance(error, BaseExceptionGroup) and all(map(is_marked_final, error.exceptions)):
        return True
    return _FINAL in vars(error)


class Retry(Exception):
    """This failure may pass: retry if the policy has a retry left.

    Args:
        message: what went wrong.
        category: matched against the policy's retryable categories.
        after: when to try again, in place of the backoff: seconds, a timedelta, or a datetime with a
            zone. More than 30 days count as 30 days.

    Raises:
        InvalidInput: ``after`` is none of these.
    """

    __module__ = "flowfabric"  # as for `Fatal`

    after: datetime | timedelta | float | None = None
    # The same as numbers, which come back from the journal as they went in.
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
