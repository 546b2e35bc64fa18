"""The parser for numbers that people type: plain notation with a decimal point, and nothing else."""

import math
import re
from decimal import Decimal
from typing import Final

from flowfabric.contracts.limits import SAFE_INTEGER_MAX

_NUMBER: Final = re.compile(r"(?:\+|(-))?(?=\.?\d)(\d*)((?:\.\d+)?(?:[eE][-+]?\d{1,4})?)", re.ASCII)
_AMBIGUOUS: Final = re.compile(r"[-+]?0*[1-9]\d{0,2}\.\d{3}", re.ASCII)
"""A point that may separate thousands. Leading zeros say nothing: the field may have shown a 0."""


def parse_number(text: str, *, is_whole: bool = False) -> str:
    """Return the JSON text of a typed number, with all its digits.

    >>> parse_number("+04.50"), parse_number("-.5"), parse_number("1000000", is_whole=True)
    ('4.50', '-0.5', '1000000')

    Raises:
        ValueError: the text is ambiguous or no such number. The message says how to write it.
    """
    match = _NUMBER.fullmatch(text := text.strip())
    if is_whole and (match is None or match[3]):
        raise ValueError("expected a whole number without separators, such as 1250")
    if match is None:
        raise ValueError("expected a number with a decimal point and no other separator, such as 1250.50")
    require_unambiguous(text)
    sign, whole, rest = match.groups("")
    if not math.isfinite(float(text)):
        raise ValueError("expected a number with at most 308 digits before the decimal point")
    return f"{sign}{whole.lstrip('0') or '0'}{rest}"


def parse_limit(text: str) -> int:
    """Return a typed limit of a budget or a quota.

    Raises:
        ValueError: see ``parse_number``; or the number is negative or too large.
    """
    limit = int(parse_number(text, is_whole=True))
    if not 0 <= limit <= SAFE_INTEGER_MAX:
        raise ValueError(f"expected a whole number from 0 to {SAFE_INTEGER_MAX}")
    return limit


def require_unambiguous(text: str) -> None:
    """Raise ``ValueError`` for a number such as 1.250, which means 1250 in much of the world."""
    if _AMBIGUOUS.fullmatch(text):
        number = Decimal(text)
        # Any other count of decimals has only one reading.
        decimal = f"{number.normalize():f}" if text.endswith("0") else f"{number}0"
        raise ValueError(
            f"{text} is ambiguous: write {int(number * 1_000)} if the separator marks thousands, "
            f"or {decimal} if it marks decimals"
        )
