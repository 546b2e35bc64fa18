"""Parsing of typed durations, such as ``1h30m``, and of typed times, such as ``2026-12-26``.

Every interface uses these functions. Text that has two plausible readings is refused.
"""

import math
import re
from datetime import UTC, datetime, tzinfo
from typing import Final

UNITS_MS: Final = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000, "w": 604_800_000}
GROUPED_NUMBER: Final = re.compile(r"0*[1-9]\d{0,2}\.\d{3}")
"""A number such as ``1.500``, whose point separates the thousands in many languages."""

_PART: Final = re.compile(r"(\d+(?:\.\d+)?)(ms|[smhdw])", re.IGNORECASE | re.ASCII)
_SHOWN_ZONE: Final = re.compile(r"(?<=:\d\d|\.\d\d|\d\d\d) ?UTC(?:([+-])(\d\d?)(?::(\d\d))?)?\Z", re.ASCII)
"""A zone as the web page writes it after a time: ``UTC``, ``UTC+1`` or ``UTC+5:30``."""
_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d", re.ASCII)


def parse_duration_ms(text: str) -> int:
    """Parse a duration and return it in milliseconds. Units may be in upper case.

    Raises:
        ValueError: the text is not a duration, or is ambiguous. The message says what to write instead.

    >>> parse_duration_ms("1h30m"), parse_duration_ms("250ms"), parse_duration_ms("0.5s")
    (5400000, 250, 500)
    """
    parts = _PART.findall(text)
    total_ms = sum(float(number) * UNITS_MS[unit.lower()] for number, unit in parts)
    if not parts or "".join(number + unit for number, unit in parts) != text or math.isinf(total_ms):
        raise ValueError(
            f"{text!r} is not a duration; use a number and a unit, as in 500ms, 30s, 5m, 2h, 1d, 1w or 1h30m"
        )
    follows_hours = False
    for number, unit in parts:
        if unit == "M" and not follows_hours:
            raise ValueError(
                f"{text!r} could mean minutes or months; write {number}m for minutes, or use days, as in 30d"
            )
        # Three decimals of a second are milliseconds, which is how programs print them.
        if unit.lower() != "s" and GROUPED_NUMBER.fullmatch(number):
            raise ValueError(
                f"{text!r} has an ambiguous point; "
                f"write {number.replace('.', '')}{unit}, or {number}0{unit} for the decimal fraction"
            )
        follows_hours = unit.lower() == "h"
    return round(total_ms)


def parse_time(text: str, zone: tzinfo = UTC) -> datetime:
    """Parse an ISO 8601 time with a UTC offset, or a date, which means the start of that day in ``zone``.

    Raises:
        ValueError: the text is neither. The message says what to write instead.

    >>> parse_time("2026-12-26").isoformat(), parse_time("2026-12-26 08:00Z").hour
    ('2026-12-26T00:00:00+00:00', 8)
    """
    try:
        moment = datetime.fromisoformat(_SHOWN_ZONE.sub(_offset_of, text.upper()))
    except ValueError:
        moment = None
    if moment is not None and _DATE.fullmatch(text):
        return moment.replace(tzinfo=zone)
    if moment is None or moment.tzinfo is None:
        raise ValueError(
            f"{text!r} is not a date such as 2026-12-26, "
            "or a time with a UTC offset such as 2026-12-26T08:00+01:00 or 2026-12-26T07:00Z"
        )
    return moment


def _offset_of(zone: re.Match[str]) -> str:
    sign, hours, minutes = zone.groups("0")
    return f"{'-' if sign == '-' else '+'}{hours:0>2}:{minutes:0>2}"
