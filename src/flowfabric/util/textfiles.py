"""Text files as people save them: with or without a byte-order mark, by editors, shells and spreadsheets.

Every file that a person writes for us is read here: settings, tokens, payloads. What a file says of its
own encoding is believed. Nothing else is guessed: the message names the file, the line, and what to do.
"""

from __future__ import annotations

import codecs
import re
import tomllib
from pathlib import Path
from typing import Any, Final

from flowfabric.errors import InvalidInput

TOML_BYTES_MAX: Final = 1_024 * 1_024
_DEEP_KEY: Final = re.compile(
    r"""^[ \t\[]*(?:(?:[\w-]+|"[^"\n]*"|'[^'\n]*')[ \t]*\.[ \t]*){32}""", re.MULTILINE
)
"""The parser's time and memory grow with the square of the parts of a dotted key."""
_TOO_DEEP: Final = "is nested too deeply. Write plain values, and lists of them"

_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # before the mark of UTF-16, with which it begins
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


def read_text(path: str | Path) -> str:
    """The text in a file.

    Raises:
        InvalidInput: it cannot be read, or is no text that says its encoding.
    """
    return decode_text(read_bytes(path), path)


def read_bytes(path: str | Path, size: int = -1) -> bytes:
    """The bytes of a file, or its first ``size`` ones.

    Raises:
        InvalidInput: it cannot be read.
    """
    try:
        with Path(path).open("rb") as file:
            return file.read(size)
    except OSError as error:
        raise wrong_file(path, f"cannot be read: {error.strerror}") from error


def decode_text(data: bytes, source: str | Path) -> str:
    """The text that these bytes stand for.

    Args:
        data: what was read.
        source: where from, for the message.

    Raises:
        InvalidInput: they are not UTF-8, and do not say what else they are.
    """
    encoding = next((encoding for mark, encoding in _MARKS if data.startswith(mark)), "utf-8")
    if encoding.startswith("utf-8") and b"\0" in data:
        raise wrong_file(source, "has NUL bytes, as UTF-16 has, and does not say so. Save it as UTF-8")
    try:
        return data.decode(encoding)
    except UnicodeDecodeError as error:
        line, meant = data.count(b"\n", 0, error.start) + 1, encoding.removesuffix("-sig").upper()
        raise wrong_file(f"{source}, line {line}", f"is no text in {meant}. Save it as UTF-8") from error


def read_toml(path: str | Path) -> dict[str, Any]:
    """What a TOML file says.

    Raises:
        InvalidInput: it cannot be read, is empty or too large, or is no TOML; the line is named.
    """
    data = read_bytes(path, TOML_BYTES_MAX + 1)
    if len(data) > TOML_BYTES_MAX:
        raise wrong_file(path, f"is larger than {TOML_BYTES_MAX} bytes. Check that it is the right file")
    text = decode_text(data, path)
    if _DEEP_KEY.search(text):
        raise wrong_file(path, _TOO_DEEP)
    if not text.strip():
        raise wrong_file(path, "is empty, as a full disk or a failed template leaves it")
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise wrong_file(path, _TOO_DEEP) from None
    except ValueError as error:  # also a number with thousands of digits
        raise wrong_file(path, f"is no TOML: {error}") from error


def line_of_table(path: str | Path, name: str, number: int) -> str:
    """Where one of the tables ``[[name]]`` of a TOML file begins, for a message."""
    heads = re.compile(rf"\s*\[\[\s*{name}\s*\]\]")
    lines = [place for place, line in enumerate(read_text(path).split("\n"), 1) if heads.match(line)]
    return f"{path}, line {lines[number]}" if number < len(lines) else str(path)


def wrong_file(place: str | Path, what: str) -> InvalidInput:
    """The refusal of a file, or of a line in it."""
    return InvalidInput(f"{place} {what}.", field=str(place), rule=what)
