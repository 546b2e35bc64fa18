"""How long to wait before the next try, where an error asks for a time."""

from __future__ import annotations

import math
from contextlib import suppress
from datetime import UTC
from typing import Final

from flowfabric.handlers.exceptions import Retry
from flowfabric.task.failures import leaves

HINT_MS_MAX: Final = 30 * 24 * 3_600_000
"""The longest wait that an error may ask for."""


def timed_retry(error: BaseException) -> Retry | None:
    """The ``Retry`` that names a time, in an exception or a group of them."""
    return next((one for one in leaves(error) if isinstance(one, Retry) and one.after is not None), None)


def wait_ms_of(retry: Retry, now: int) -> int:
    """How long a ``Retry`` asks to wait."""
    return _bounded(retry.delay_ms or 0 if retry.instant_ms is None else retry.instant_ms - now)


def hint_ms(error: BaseException, now: int) -> int | None:
    """How long an error, or the one that it was raised from, asks to wait; None if neither says."""
    if retry := timed_retry(error):
        return wait_ms_of(retry, now)
    for source in (error, error.__cause__):
        # Neither the exception nor the header is ours. What cannot be read is no hint.
        with suppress(Exception):
            headers = source.response.headers  # type: ignore[union-attr]
            text = str(next(value for name, value in headers.items() if name.lower() == "retry-after"))
            return _retry_after_ms(text, now)
    return None


def _retry_after_ms(text: str, now: int) -> int | None:
    """Read a ``Retry-After`` header, which has seconds or an HTTP date."""
    try:
        seconds = float(text)
    except ValueError:
        from email.utils import parsedate_to_datetime  # noqa: PLC0415 - slow to load, rarely needed

        moment = parsedate_to_datetime(text)
        return _bounded(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1_000 - now)
    return _bounded(seconds * 1_000) if 0 <= seconds < math.inf else None


def _bounded(wait_ms: float) -> int:
    return round(min(max(wait_ms, 0), HINT_MS_MAX))
