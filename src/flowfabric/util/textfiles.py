"""Reading the text files that users write: settings, tokens and payloads.

They are UTF-8, with or without a byte-order mark. Error messages give the file, the line and the fix.
"""

import io
import itertools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any, Final
lazy import tomllib

from flowfabric.errors import InvalidInput
from flowfabric.util.control_characters import BACKSLASH_ADVICE, refuse_control_characters

TOML_BYTES_MAX: Final = 1_024 * 1_024
_DEEP_KEY: Final = re.compile(
    r"""^[ \t\[]*(?:(?:[\w-]+|"[^"\n]*"|'[^'\n]*')[ \t]*\.[ \t]*){32}""", re.MULTILINE
)
"""A pattern for very long dotted keys, which take the TOML parser quadratic time and memory to parse."""
_BACKSLASH_ERROR: Final = re.compile(r"Invalid hex value|Unescaped '\\'")
_TOO_DEEP: Final = "is nested too deeply. Write plain values, and lists of them"
_NOT_UTF_8: Final = re.compile(r"[\0\udc80-\udcff]")
"""An undecodable byte, as ``surrogateescape`` leaves it, or a NUL: ASCII text in UTF-16 is valid UTF-8."""


def read_bytes(path: str | Path, size: int = -1) -> bytes:
    """Read a file's bytes, or only the first ``size`` of them.

    Raises:
        InvalidInput: the file cannot be read.
    """
    try:
        with Path(path).open("rb") as file:
            return file.read(size)
    except OSError as error:
        raise wrong_file(path, f"cannot be read: {error.strerror}") from error


def decode_text(data: bytes, source: str | Path) -> str:
    """Decode the bytes of the file that ``source`` names.

    Raises:
        InvalidInput: the bytes are not UTF-8 text.
    """
    text = data.decode("utf-8-sig", "surrogateescape")
    _require_utf_8(text, source, 1)
    return text


def read_lines(file: IO[bytes], source: str, chars_max: int) -> Iterator[str | None]:
    """Yield a file's lines without holding more than one in memory, and close the file.

    A line of more than ``chars_max`` characters is yielded as None.

    Raises:
        InvalidInput: the file is not UTF-8 text.
    """
    with io.TextIOWrapper(file, "utf-8-sig", "surrogateescape") as text:
        for number in itertools.count(1):
            if not (piece := text.readline(chars_max + 2)):
                return
            _require_utf_8(piece, source, number)
            # Files that were concatenated have a byte-order mark at each seam.
            line = piece.removeprefix("\ufeff").removesuffix("\n")
            yield line if len(line) <= chars_max else None
            while piece and not piece.endswith("\n"):
                piece = text.readline(chars_max)


def read_toml(path: str | Path) -> dict[str, Any]:
    """Read and parse a TOML file.

    Raises:
        InvalidInput: the file is unreadable, empty, too large, or not valid TOML. The message names the line.
            A value with a control character is refused too.
    """
    text = _toml_text(path)
    if _DEEP_KEY.search(text):
        raise wrong_file(path, _TOO_DEEP)
    if not text.strip():
        raise wrong_file(path, "is empty, perhaps because of a full disk or a failed template")
    try:
        document = tomllib.loads(text)
    except RecursionError:
        raise wrong_file(path, _TOO_DEEP) from None
    except ValueError as error:
        # Besides syntax errors, the parser raises ValueError for a number with thousands of digits.
        advice = f". {BACKSLASH_ADVICE}" if _BACKSLASH_ERROR.match(str(error)) else ""
        raise wrong_file(path, f"is not valid TOML: {error}{advice}") from error
    values = list(document.items())
    while values:
        key, value = values.pop()
        if isinstance(value, str):
            refuse_control_characters(value, f"{path}: {key}")
        elif isinstance(value, dict):
            values += value.items()
        elif isinstance(value, list):
            values += ((key, item) for item in value)
    return document


def line_of_table(path: str | Path, name: str, number: int) -> str:
    """Return the file and line at which a ``[[name]]`` table starts, for an error message."""
    heads = re.compile(rf"\s*\[\[\s*{name}\s*\]\]")
    lines = [
        line_number for line_number, line in enumerate(_toml_text(path).split("\n"), 1) if heads.match(line)
    ]
    return f"{path}, line {lines[number]}" if number < len(lines) else str(path)


def wrong_file(location: str | Path, problem: str) -> InvalidInput:
    """Build the ``InvalidInput`` error for a file or one of its lines."""
    return InvalidInput(f"{location} {problem}.", field=str(location), rule=problem)


def _toml_text(path: str | Path) -> str:
    """Return a TOML file's text with LF for each line ending, and without the marks of concatenated files."""
    data = read_bytes(path, TOML_BYTES_MAX + 1)
    if len(data) > TOML_BYTES_MAX:
        raise wrong_file(path, f"is larger than {TOML_BYTES_MAX} bytes. Check that it is the right file")
    return io.StringIO(decode_text(data, path), newline=None).read().replace("\n\ufeff", "\n")


def _require_utf_8(text: str, source: str | Path, first_line: int) -> None:
    if fault := _NOT_UTF_8.search(text):
        line = first_line + text.count("\n", 0, fault.start())
        raise wrong_file(f"{source}, line {line}", "is not UTF-8 text. Save the file as UTF-8")
