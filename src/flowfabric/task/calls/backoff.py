"""Retry delays that an error requests, through ``Retry(after=...)`` or a ``Retry-After`` header."""

import math
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Final

from flowfabric.handlers.exceptions import Retry
from flowfabric.task.journal.failures import leaves
from flowfabric.util.retry_after import retry_after_ms

HINT_MS_MAX: Final = 30 * 24 * 3_600_000
"""The longest retry delay that an error may request."""


def timed_retry(error: BaseException) -> Retry | None:
    """Return the first ``Retry`` with an ``after`` value in an exception or exception group, if any."""
    return next((leaf for leaf in leaves(error) if isinstance(leaf, Retry) and leaf.after is not None), None)


def wait_ms_of(retry: Retry, now: int) -> int:
    """Return the delay that a ``Retry`` requests, in milliseconds."""
    # A subclass may set `after` itself. The plain numbers serve if the journal has changed its type.
    match retry.after:
        case datetime() as moment:
            return _bounded(moment.timestamp() * 1_000 - now)
        case timedelta() as span:
            return _bounded(span.total_seconds() * 1_000)
        case int() | float() as seconds if not math.isnan(seconds):
            return _bounded(seconds * 1_000)
    return _bounded(retry.delay_ms or 0 if retry.instant_ms is None else retry.instant_ms - now)


def hint_ms(error: BaseException, now: int) -> int | None:
    """Return the retry delay that an error or its direct cause requests, or None if there is none."""
    if retry := timed_retry(error):
        return wait_ms_of(retry, now)
    for source in (error, error.__cause__):
        # The exception and its headers come from third-party code, so ignore any error in reading them.
        with suppress(Exception):
            headers = source.response.headers  # type: ignore[union-attr]
            text = str(next(value for name, value in headers.items() if name.lower() == "retry-after"))
            if (delay_ms := retry_after_ms(text, now)) is not None:
                return _bounded(delay_ms)
    return None


def _bounded(wait_ms: float) -> int:
    return round(min(max(wait_ms, 0), HINT_MS_MAX))
