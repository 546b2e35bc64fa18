"""CSV rows that a spreadsheet opens without evaluating or altering their text.

CSV has no types, so a spreadsheet guesses them. An apostrophe before a cell makes it text. It stays visible,
but the alternative, ``="text"``, is itself a formula.
"""

import re
from collections.abc import Iterable
from typing import Final

CELL_UNITS_MAX: Final = 32_000
"""The length of a cell in UTF-16 units. Excel continues a cell of more than 32,767 in a new row."""
NUMBER_DIGITS_MAX: Final = 15
"""The number of significant digits that a spreadsheet keeps."""

_FORMULA: Final = re.compile(r"[\t\r\n]|\s*[-=+@\uff0d\uff1d\uff0b\uff20]")
_INNER_FORMULA: Final = re.compile(
    r'(?<=;)(?=[" ]*[-=+@])|(?<=[\r\n])(?=[" ]*[-=+@][^;\r\n]*[(|!])',
)
"""A formula inside a cell. Where the list separator is the semicolon, Excel ignores the quotes of a comma-
separated file, and starts a cell after each semicolon and line break. A line counts only if it could call
something, so that lists with dashes stay as they are."""
_MONTH: Final = "(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)(?:r?uary|ch|il|[ey]|ust|t|t?ember|ober)?"
_CONVERTED: Final = re.compile(
    r"""\s*(?: true | false
    | [($€£]?\ ?[.,]?\d (?: [-+\d.,:/%)$€£\ eTZ] | [ap]m )*+
    | \d++ [-/.\ ]? MONTH [-/.,\d\ ]*+
    | MONTH [-/.\ ]* \d [-/.,\d\ ]*+
    )\s*""".replace("MONTH", _MONTH),
    re.IGNORECASE | re.VERBOSE,
)
"""Text that a spreadsheet may convert to a number, a date, a time or a truth value."""
_SHORT_INTEGER: Final = re.compile(r"0|[1-9]\d{0,10}", re.ASCII)
"""The integers that a spreadsheet shows as they are. Longer ones get an exponent."""
_JSON_NUMBER: Final = re.compile(r"-?([\d.]+)(?:[eE][-+]?(\d+))?", re.ASCII)
_EXPONENT_DIGITS_MAX: Final = 2
_NEEDS_QUOTES: Final = re.compile(r'[",;\t\r\n]')
"""Besides the comma, LibreOffice proposes the semicolon and the tab as separators."""


def text_cell(text: str) -> str:
    """Return the cell for a text.

    >>> [text_cell(text) for text in ("4711", "007", "1-2", "=A1", "order 7")]
    ['4711', "'007", "'1-2", "'=A1", 'order 7']
    """
    text = text[: CELL_UNITS_MAX + 1]
    is_converted = _CONVERTED.fullmatch(text) and not _SHORT_INTEGER.fullmatch(text)
    return _shortened(("'" if is_converted or _FORMULA.match(text) else "") + _INNER_FORMULA.sub("'", text))


def json_cell(text: str) -> str:
    """Return the cell for a JSON text. A number stays a number if a spreadsheet can hold all its digits.

    >>> json_cell("-4.50"), json_cell("1234567890123456789")
    ('-4.50', "'1234567890123456789")
    """
    if (number := _JSON_NUMBER.fullmatch(text)) is None:
        return text if text in ("true", "false") else text_cell(text)
    digits, exponent = number[1].replace(".", "").lstrip("0"), number[2] or ""
    fits = len(digits) <= NUMBER_DIGITS_MAX and len(exponent) <= _EXPONENT_DIGITS_MAX
    return _shortened(text if fits else f"'{text}")


def row(cells: Iterable[str]) -> bytes:
    """Join cells into one line of CSV."""
    quoted = (
        '"{}"'.format(cell.replace('"', '""')) if _NEEDS_QUOTES.search(cell) else cell for cell in cells
    )
    return (",".join(quoted) + "\r\n").encode()


def _shortened(text: str) -> str:
    start = text[:CELL_UNITS_MAX].encode("utf-16-le")[: 2 * CELL_UNITS_MAX].decode("utf-16-le", "ignore")
    return text if len(start) == len(text) else f"{start}… (shortened; the format jsonl has the whole value)"
