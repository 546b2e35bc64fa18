"""Helpers for cron expressions, which expand syntax that cronsim lacks and warn about misleading steps."""

import re
from typing import Final

_MACROS: Final = {
    "@HOURLY": "0 * * * *",
    "@DAILY": "0 0 * * *",
    "@MIDNIGHT": "0 0 * * *",
    "@WEEKLY": "0 0 * * 0",
    "@MONTHLY": "0 0 1 * *",
    "@YEARLY": "0 0 1 1 *",
    "@ANNUALLY": "0 0 1 1 *",
}
_FIELD_SIZES: Final = {"minute": 60, "hour": 24, "day of month": 31, "month": 12, "day of week": 7}
_WEEKDAYS: Final = {name: day for day, name in enumerate(("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"))}
_DAY_NUMBERS: Final = _WEEKDAYS | {str(day): day for day in range(8)}
_RANGE: Final = re.compile(r"(\w+)-(\w+)(?:/([1-9][0-9]*))?")
_STEP: Final = re.compile(r"/([0-9]+)")


def cron_fields(expression: str) -> list[str]:
    """Split a cron expression into fields, expanding macros and weekday ranges that wrap past Sunday.

    >>> cron_fields("@daily"), cron_fields("0 8 * * sat-sun,WED")[-1]
    (['0', '0', '*', '*', '*'], '6,0,WED')
    """
    fields = _MACROS.get(expression.strip().upper(), expression).upper().split()
    if len(fields) == len(_FIELD_SIZES):
        fields[-1] = ",".join(map(_expand_wrapping_range, fields[-1].split(",")))
    return fields


def cron_warning(expression: str) -> str:
    """Return a warning if a step exceeds its field's range, as in ``*/90`` for minutes.

    Return an empty string if there is no such step.
    """
    for (name, size), field in zip(_FIELD_SIZES.items(), cron_fields(expression), strict=False):
        if any(int(step) > size for step in _STEP.findall(field)):
            return (
                f"In {expression!r} the step of {field!r} is larger than the {size} values of the {name} "
                "field, so only the first value matches. To run at a fixed interval, use Every or --every."
            )
    return ""


def _expand_wrapping_range(term: str) -> str:
    match = _RANGE.fullmatch(term)
    if match is None or not {match[1], match[2]} <= _DAY_NUMBERS.keys():
        return term
    first, last = _DAY_NUMBERS[match[1]], _DAY_NUMBERS[match[2]]
    if first <= last:
        return term
    return ",".join(str(day % 7) for day in range(first, last + 8, int(match[3] or 1)))
