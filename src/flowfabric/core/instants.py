"""Human-readable formatting of timestamps and durations."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final

_UNITS: Final = ((86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s"))
_WORDS: Final = ((86_400_000, "day"), (3_600_000, "hour"), (60_000, "minute"), (1_000, "second"))
_CALENDAR_END_MS: Final = 253_402_300_799_999
"""The last millisecond of the year 9999."""


def moment_of(seconds: float, zone: tzinfo | None = UTC) -> datetime:
    """Return ``datetime.fromtimestamp``, also before 1970 and after 3001, where that fails on Windows."""
    try:
        return datetime.fromtimestamp(seconds, zone)
    except OSError:
        return (datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=seconds)).astimezone(zone)


def shown_time(at_ms: int | None) -> str:
    """Format a timestamp in UTC, or as a number of milliseconds if it is after the year 9999.

    >>> shown_time(1_760_000_000_123)
    '2025-10-09 08:53:20.123Z'
    """
    if at_ms is None:
        return ""
    if at_ms > _CALENDAR_END_MS:
        return f"{at_ms} ms"
    return moment_of(at_ms / 1_000).strftime("%Y-%m-%d %H:%M:%S.") + f"{at_ms % 1_000:03d}Z"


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


def duration_words(length_ms: int) -> str:
    """Format a duration for a sentence, rounded to the largest unit that fits into it about twice.

    >>> duration_words(14 * 86_400_000 - 5_000), duration_words(86_400_000), duration_words(1_000)
    ('14 days', '24 hours', '1 second')
    """
    size, unit = next((pair for pair in _WORDS if length_ms >= 1.9 * pair[0]), _WORDS[-1])
    count = round(length_ms / size)
    return f"{count:,} {unit}{'s' * (count > 1)}" if count > 0 else "less than a second"


def relative_words(at_ms: int, now_ms: int) -> str:
    """Format a time for a sentence, relative to ``now_ms``.

    >>> relative_words(90_000, 0), relative_words(0, 300_000)
    ('in 90 seconds', '5 minutes ago')
    """
    length = duration_words(abs(at_ms - now_ms))
    return f"in {length}" if at_ms > now_ms else f"{length} ago"
