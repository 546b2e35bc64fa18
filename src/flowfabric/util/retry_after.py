"""The parser for the ``Retry-After`` header."""

import math
from contextlib import suppress
from datetime import UTC
lazy from email.utils import parsedate_to_datetime


def retry_after_ms(text: str, now_ms: float) -> float | None:
    """Return the delay that seconds or an HTTP date stand for, or None for any other text."""
    with suppress(ValueError):
        return seconds * 1_000 if 0 <= (seconds := float(text)) < math.inf else None
    with suppress(ValueError, OverflowError):
        moment = parsedate_to_datetime(text)
        return max(0, moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1_000 - now_ms)
    return None
