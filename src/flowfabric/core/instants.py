"""Human-readable formatting of timestamps and durations."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

_UNITS: Final = ((86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s"))
_CALENDAR_END_MS: Final = 253_402_300_799_999
"""The last millisecond of the year 9999."""


def shown_time(at_ms: int | None) -> str:
    """Format a timestamp in UTC, or as a number of milliseconds if it is after the year 9999.

    >>> shown_time(1_760_000_000_123)
    '2025-10-09 08:53:20.123Z'
    """
    if at_ms is None:
        return ""
    if at_ms > _CALENDAR_END_MS:
        return f"{at_ms} ms"
    return datetime.fromtimestamp(at_ms / 1_000, UTC).strftime("%Y-%m-%d %H:%M:%S.") + f"{at_ms % 1_000:03d}Z"


def shown_duration(length_ms: int) -> str:
    """Format a duration using its two largest units.

    >>> shown_duration(3_725_000), shown_duration(4_200), shown_duration(90)
    ('1h 2m', '4s', '90ms')
    """
    rest, parts = length_ms, []
    for size, unit in _UNITS:
        if rest >= size:
            parts.append(f"{rest // size}{unit}")
            rest %= size
    return " ".join(parts[:2]) or f"{length_ms}ms"
