"""The parser for numbers that people type. A text that has two readings is refused, never guessed.

The server does not know the person's locale, and the browser's language does not tell it either. So both the
point and the comma are decimal separators, except where they may as well separate thousands.
"""

from __future__ import annotations

import math
import re
from decimal import Decimal
from typing import Final

from flowfabric.contracts.limits import SAFE_INTEGER_MAX

_AMBIGUOUS: Final = re.compile(r"([-+\u2212]?)0*([1-9]\d*)([.,])(\d{3})", re.ASCII)
"""One separator before exactly three digits. Leading zeros say nothing: the field may have shown a 0."""
_GROUP_DIGITS: Final = 3
_UNGROUPED: Final = re.compile(
    r"(?P<whole>\d*)(?:[.,](?P<fraction>\d+)|(?<=\d))(?P<exponent>[eE][-+]?\d{1,4})?", re.ASCII
)
_GROUPED: Final = re.compile(
    r"(?P<whole>[1-9]\d{0,2}(?P<mark>[.,' \u00a0\u2019\u202f])\d{3}(?:(?P=mark)\d{3})*)"
    r"(?:(?!(?P=mark))[.,](?P<fraction>\d+))?(?P<exponent>)",
    re.ASCII,
)


def parse_number(text: str, *, is_whole: bool = False) -> str:
    """Return the JSON text of a typed number, with all its digits.

    >>> parse_number("4,50"), parse_number("1.250,00"), parse_number("1,000,000", is_whole=True)
    ('4.50', '1250.00', '1000000')

    Raises:
        ValueError: the text is ambiguous or no such number. The message says how to write it.
    """
    text = text.strip()
    require_unambiguous(text, is_whole=is_whole)
    sign = "-" if text.startswith(("-", "\u2212")) else ""
    digits = text[1:] if sign else text.removeprefix("+")
    expected = "expected a whole number, such as 1250" if is_whole else "expected a number, such as 1250.50"
    parts = _UNGROUPED.fullmatch(digits) or _GROUPED.fullmatch(digits)
    if parts is None:
        raise ValueError(expected)
    whole = re.sub(r"\D", "", parts["whole"]).lstrip("0") or "0"
    fraction = f".{parts['fraction']}" if parts["fraction"] else ""
    number = f"{sign}{whole}{fraction}{parts['exponent'] or ''}"
    if not math.isfinite(float(number)):
        raise ValueError("expected a number with at most 308 digits before the decimal separator")
    if not is_whole:
        return number
    if (integer := int(Decimal(number))) != Decimal(number):
        raise ValueError(expected)
    return str(integer)


def parse_limit(text: str) -> int:
    """Return a typed limit of a budget or a quota.

    Raises:
        ValueError: see ``parse_number``; or the number is negative or too large.
    """
    limit = int(parse_number(text, is_whole=True))
    if not 0 <= limit <= SAFE_INTEGER_MAX:
        raise ValueError(f"expected a whole number from 0 to {SAFE_INTEGER_MAX}")
    return limit


def require_unambiguous(text: str, *, is_whole: bool = False) -> None:
    """Raise ``ValueError`` if a text is a number whose separator may mark decimals as well as thousands."""
    if (match := _AMBIGUOUS.fullmatch(text)) is None:
        return
    sign, whole, mark, rest = "" if match[1] in ("", "+") else "-", *match.group(2, 3, 4)
    if is_whole:
        raise ValueError(
            f"{text} is ambiguous: write a whole number without a separator, as {sign}{whole}{rest}"
        )
    # 1234.567 is plain notation, whereas 1000,000 may be a million.
    if mark == "." and len(whole) > _GROUP_DIGITS:
        return
    # Any other count of decimals has only one reading.
    decimal = f"{whole}.{rest}".rstrip("0").rstrip(".") if rest.endswith("0") else f"{whole}.{rest}0"
    raise ValueError(
        f"{text} is ambiguous: write {sign}{whole}{rest} if the separator marks thousands, "
        f"or {sign}{decimal} if it marks decimals"
    )
