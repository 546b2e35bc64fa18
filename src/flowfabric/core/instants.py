"""Human-readable formatting of timestamps and durations."""

from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final

_UNITS: Final = ((86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s"), (1, "ms"))
_WORDS: Final = {"d": "day", "h": "hour", "m": "minute", "s": "second"}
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


def shown_duration(length_ms: int, units: int = 2) -> str:
    """Format a duration, rounded to its largest ``units`` units. Five units are exact.

    A single unit is the largest that fits about twice. With more, a time below a minute has decimals.

    >>> shown_duration(3_725_000), shown_duration(4_200), shown_duration(90)
    ('1h 2m', '4.2s', '90ms')
    >>> shown_duration(90_400, 1), shown_duration(266_400_092, 5)
    ('90s', '3d 2h 92ms')
    """
    if length_ms < 1_000:  # noqa: PLR2004 - a second
        return f"{max(0, length_ms)}ms"
    if units == 1:
        size, unit = next((pair for pair in _UNITS[:3] if length_ms >= 1.9 * pair[0]), _UNITS[3])
        return f"{(length_ms + size // 2) // size}{unit}"
    if length_ms < 60_000:  # noqa: PLR2004 - a minute
        return f"{length_ms / 1_000:.{units + 1}g}s"
    step = [size for size, _ in _UNITS if size <= length_ms][:units][-1]
    rest, parts = (length_ms + step // 2) // step * step, []
    for size, unit in _UNITS:
        count, rest = divmod(rest, size)
        parts += [f"{count}{unit}"] if count else []
    return " ".join(parts)


def duration_words(length_ms: int) -> str:
    """Spell out a duration in a single unit, for a sentence.

    >>> duration_words(14 * 86_400_000 - 5_000), duration_words(86_400_000), duration_words(1_000)
    ('14 days', '24 hours', '1 second')
    """
    if round(length_ms / 1_000) < 1:
        return "less than a second"
    text = shown_duration(max(length_ms, 1_000), 1)
    count = int(text[:-1])
    return f"{count:,} {_WORDS[text[-1]]}{'s' * (count > 1)}"


def relative_words(at_ms: int, now_ms: int) -> str:
    """Format a time for a sentence, relative to ``now_ms``.

    >>> relative_words(90_000, 0), relative_words(0, 300_000)
    ('in 90 seconds', '5 minutes ago')
    """
    length = duration_words(abs(at_ms - now_ms))
    return f"in {length}" if at_ms > now_ms else f"{length} ago"
