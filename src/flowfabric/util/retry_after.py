"""The parser for the ``Retry-After`` header."""

from __future__ import annotations

import math
from contextlib import suppress
from datetime import UTC


def retry_after_ms(text: str, now_ms: float) -> float | None:
    """Return the delay that seconds or an HTTP date stand for, or None for any other text."""
    with suppress(ValueError):
        return seconds * 1_000 if 0 <= (seconds := float(text)) < math.inf else None
    # `email.utils` is imported here because it is slow to import and rarely needed.
    from email.utils import parsedate_to_datetime  # noqa: PLC0415

    with suppress(ValueError, OverflowError):
        moment = parsedate_to_datetime(text)
        return max(0, moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1_000 - now_ms)
    return None
