"""Validation of the arguments that users pass to the API.

Each error names the argument, its value, and the values that are accepted.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any

import msgspec

from flowfabric.errors import InvalidInput, RuleForm
from flowfabric.util.spelling import similar_names

USE_BIND = "To pass several or named arguments to a handler, submit handler.bind(1, b=2)."
SHOWN_CHARS = 64


def milliseconds(
    duration: timedelta | float | None, name: str = "duration", *, may_be_zero: bool = True
) -> int | None:
    """Convert a timedelta or a number of seconds to milliseconds.

    Raises:
        InvalidInput: the value is not a duration, is negative, or is zero where that is not allowed.
    """
    if duration is None:
        return None
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    least_ms = 0 if may_be_zero else 1
    if type(seconds) in (int, float) and 0 <= seconds < math.inf and round(seconds * 1_000) >= least_ms:
        return round(seconds * 1_000)
    least = "0 or more" if may_be_zero else "above 0; omit the option to have none"
    raise refusal(name, duration, f"seconds or a timedelta, {least}")


def delay_ms(duration: timedelta | float | None) -> int | None:
    """Convert a delay to milliseconds, treating a negative delay as zero.

    Raises:
        InvalidInput: the value is not a duration.
    """
    delay_s = seconds(duration, "delay")
    return None if delay_s is None else milliseconds(max(delay_s, 0.0), "delay")


def seconds(duration: timedelta | float | None, name: str) -> float | None:
    """Convert a timeout to seconds. A negative value is allowed and means that the time is already up.

    Raises:
        InvalidInput: the value is not a duration.
    """
    value = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if value is None or type(value) in (int, float):
        return value
    raise refusal(name, duration, "seconds or a timedelta")


def instant_ms(moment: datetime | None, name: str) -> int | None:
    """Convert a datetime to milliseconds since the epoch.

    Raises:
        InvalidInput: the value is not a datetime, or is naive and would mean a different time on each host.
    """
    if moment is None:
        return None
    if not isinstance(moment, datetime):
        raise refusal(name, moment, "a datetime with a zone, such as datetime.now(UTC) + timedelta(hours=1)")
    if moment.utcoffset() is None:
        raise refusal(
            name, moment, "a datetime with a zone, such as datetime.now(UTC) or moment.replace(tzinfo=UTC)"
        )
    return round(moment.timestamp() * 1_000)


def names(values: Iterable[str] | None, name: str) -> tuple[str, ...]:
    """Validate a collection of names. A single string is rejected, as it would be split into characters.

    Raises:
        InvalidInput: the value is not a collection of strings.
    """
    if values is None:
        return ()
    if isinstance(values, (str, bytes)) or not isinstance(values, Iterable):
        example = values if isinstance(values, str) else "one"
        raise refusal(name, values, f"a list of names, such as [{example!r}]")
    items = tuple(values)
    for item in items:
        if not isinstance(item, str):
            raise refusal(name, item, "a list of names, each of them a str")
    return items


def require(value: Any, kind: Any, name: str, rule: str) -> None:
    """Validate a value against a type, including the type's constraints.

    Raises:
        InvalidInput: the value does not match.
    """
    try:
        msgspec.convert(value, kind)
    except msgspec.ValidationError:
        raise refusal(name, value, rule) from None


def amounts(values: Mapping[str, int] | None, name: str) -> dict[str, int]:
    """Validate a mapping of budget dimensions to amounts.

    Raises:
        InvalidInput: the value is not a mapping, or an amount is not an integer.
    """
    if values is None:
        return {}
    if not isinstance(values, Mapping):
        raise refusal(name, values, 'amounts by their dimension, such as {"tokens": 1000}')
    for dimension, amount in values.items():
        if type(amount) is not int:
            raise refusal(f"{name}[{dimension!r}]", amount, "a whole number")
    return dict(values)


def require_one_input(extra: tuple[object, ...]) -> None:
    """Reject the positional arguments that follow the input of a submission."""
    if extra:
        raise TypeError(f"A submission takes one input, but got {len(extra) + 1}. {USE_BIND}")


def require_known(options: Collection[str], known: Collection[str], remedy: str = "") -> None:
    """Reject unknown options, which would otherwise be ignored silently.

    Args:
        options: the names that were given.
        known: the valid names.
        remedy: a sentence to add to the message, if the name may not have been meant as an option.

    Raises:
        TypeError: an option is unknown. The message suggests the closest valid name.
    """
    for name in options:
        if name not in known:
            near = similar_names(name, known, 0.5)
            advice = f"did you mean {near[0]!r}?" if near else f"there are: {', '.join(sorted(known))}."
            raise TypeError(f"there is no option {name!r}; {advice}{remedy and ' ' + remedy}")


def refusal(name: str, value: Any, rule: str, *, rule_is: RuleForm = "expectation") -> InvalidInput:
    """Build the ``InvalidInput`` error for an argument that breaks a rule."""
    shown = repr(value)
    if len(shown) > SHOWN_CHARS:
        shown = shown[:SHOWN_CHARS] + "…"
    return InvalidInput(field=name, value=shown, rule=rule, rule_is=rule_is)
