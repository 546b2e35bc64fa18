"""What callers pass, checked where it comes in.

Each refusal names the argument, what it was, and what to write instead.
"""

from __future__ import annotations

import difflib
import math
from collections.abc import Collection, Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any

import msgspec

from flowfabric.errors import InvalidInput

SHOWN_CHARS = 64


def milliseconds(
    duration: timedelta | float | None, name: str = "duration", *, may_be_zero: bool = True
) -> int | None:
    """A duration in milliseconds; numbers are seconds.

    Raises:
        InvalidInput: it is none, or less than nothing.
    """
    if duration is None:
        return None
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    least_ms = 0 if may_be_zero else 1
    if type(seconds) in (int, float) and 0 <= seconds < math.inf and round(seconds * 1_000) >= least_ms:
        return round(seconds * 1_000)
    least = "0 or more" if may_be_zero else "above 0; a policy without one leaves it out"
    raise refusal(name, duration, f"seconds or a timedelta, {least}")


def delay_ms(duration: timedelta | float | None) -> int | None:
    """How long work is to wait, in milliseconds; what should have begun already begins now.

    Raises:
        InvalidInput: it is no duration.
    """
    found = seconds(duration, "delay")
    return None if found is None else milliseconds(max(found, 0.0), "delay")


def seconds(duration: timedelta | float | None, name: str) -> float | None:
    """A time to wait in seconds; what is less than nothing is over at once.

    Raises:
        InvalidInput: it is no time.
    """
    found = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if found is None or type(found) in (int, float):
        return found
    raise refusal(name, duration, "seconds or a timedelta")


def instant_ms(moment: datetime | None, name: str) -> int | None:
    """An instant in milliseconds.

    Raises:
        InvalidInput: it is none, or has no zone: then it would be another one on each host.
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


def names(given: Iterable[str] | None, name: str) -> tuple[str, ...]:
    """Several names. One text is a mistake: it would be taken for its letters.

    Raises:
        InvalidInput: it is no collection of texts.
    """
    if given is None:
        return ()
    if isinstance(given, (str, bytes)) or not isinstance(given, Iterable):
        example = given if isinstance(given, str) else "one"
        raise refusal(name, given, f"a list of names, such as [{example!r}]")
    found = tuple(given)
    for one in found:
        if not isinstance(one, str):
            raise refusal(name, one, "a list of names, each of them a str")
    return found


def require(value: Any, kind: Any, name: str, rule: str) -> None:
    """Refuse a value that is not of a type, whose limits count.

    Raises:
        InvalidInput: it is not.
    """
    try:
        msgspec.convert(value, kind)
    except msgspec.ValidationError:
        raise refusal(name, value, rule) from None


def amounts(given: Mapping[str, int] | None, name: str) -> dict[str, int]:
    """How much of which dimension.

    Raises:
        InvalidInput: it is something else, or an amount is no whole number.
    """
    if given is None:
        return {}
    if not isinstance(given, Mapping):
        raise refusal(name, given, 'amounts by their dimension, such as {"tokens": 1000}')
    for dimension, amount in given.items():
        if type(amount) is not int:
            raise refusal(f"{name}[{dimension!r}]", amount, "a whole number")
    return dict(given)


def require_known(options: Collection[str], known: Collection[str]) -> None:
    """Refuse options that there are not, which would be left out without a word.

    Raises:
        TypeError: there is one; the message has the nearest name that there is.
    """
    for name in options:
        if name not in known:
            near = difflib.get_close_matches(name, known, 1, 0.5)
            advice = f"did you mean {near[0]!r}?" if near else f"there are: {', '.join(sorted(known))}"
            raise TypeError(f"there is no option {name!r}; {advice}")


def refusal(name: str, value: Any, rule: str) -> InvalidInput:
    """The error for an argument that breaks a rule."""
    shown = repr(value)
    if len(shown) > SHOWN_CHARS:
        shown = shown[:SHOWN_CHARS] + "…"
    return InvalidInput(field=name, value=shown, rule=rule)
