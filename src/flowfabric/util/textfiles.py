"""Reading text files saved by editors, shells and spreadsheets, with or without a byte-order mark.

All user-written files (settings, tokens and payloads) are read through this module. A byte-order mark
determines the encoding, and a file without one must be UTF-8. Error messages give the file, the line and the
fix.
"""

from __future__ import annotations

import codecs
import io
import re
import tomllib
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final

from flowfabric.errors import InvalidInput

if TYPE_CHECKING:
    from collections.abc import Iterator

TOML_BYTES_MAX: Final = 1_024 * 1_024
_DEEP_KEY: Final = re.compile(
    r"""^[ \t\[]*(?:(?:[\w-]+|"[^"\n]*"|'[^'\n]*')[ \t]*\.[ \t]*){32}""", re.MULTILINE
)
"""A pattern for very long dotted keys, which take the TOML parser quadratic time and memory to parse."""
_BACKSLASH_ERROR: Final = re.compile(r"Invalid hex value|Unescaped '\\'")
_TOO_DEEP: Final = "is nested too deeply. Write plain values, and lists of them"
_HAS_NULS: Final = "has NUL bytes and looks like UTF-16 without a byte-order mark. Save it as UTF-8"
_CHUNK_BYTES: Final = 256 * 1_024
_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")

_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    # The UTF-16 LE byte-order mark is a prefix of the UTF-32 LE mark, so UTF-32 must be tested first.
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


def read_text(path: str | Path) -> str:
    """Read and decode a text file.

    Raises:
        InvalidInput: the file cannot be read, or is neither UTF-8 nor marked with its encoding.
    """
    return decode_text(read_bytes(path), path)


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
    """Decode bytes according to their byte-order mark, or as UTF-8 if they have none.

    Args:
        data: the bytes to decode.
        source: the file's name, for error messages.

    Raises:
        InvalidInput: the bytes are not valid in that encoding.
    """
    encoding = _encoding_of(data)
    if encoding.startswith("utf-8") and b"\0" in data:
        raise wrong_file(source, _HAS_NULS)
    try:
        return data.decode(encoding)
    except UnicodeDecodeError as error:
        raise _not_valid(source, data.count(b"\n", 0, error.start) + 1, encoding) from error


def read_lines(file: IO[bytes], source: str, chars_max: int) -> Iterator[str | None]:
    """Yield a file's lines, decoded as by ``decode_text``, without holding more than one in memory.

    A line ends with LF, CR LF or CR. A line of more than ``chars_max`` characters is yielded as None.

    Raises:
        InvalidInput: the bytes are not valid in the file's encoding.
    """
    chunk = file.read(_CHUNK_BYTES)
    encoding = _encoding_of(chunk)
    is_utf_8 = encoding.startswith("utf-8")
    # Invalid bytes become surrogates, so that the error can name their line.
    decoder = codecs.getincrementaldecoder(encoding)("surrogateescape" if is_utf_8 else "surrogatepass")
    newlines = io.IncrementalNewlineDecoder(decoder, translate=True)
    number, rest = 0, ""
    while True:
        if is_utf_8 and b"\0" in chunk:
            raise wrong_file(source, _HAS_NULS)
        try:
            *lines, rest = (rest + newlines.decode(chunk, final=not chunk)).split("\n")
        except UnicodeDecodeError as error:
            raise _not_valid(source, number + 1, encoding) from error
        for line in lines if chunk or not rest else [*lines, rest]:
            number += 1
            if not line.isascii() and _SURROGATE.search(line):
                raise _not_valid(source, number, encoding)
            # Files that were concatenated have a byte-order mark at each seam.
            yield None if len(line) > chars_max else line.removeprefix("\ufeff")
        if not chunk:
            return
        chunk, rest = file.read(_CHUNK_BYTES), rest[: chars_max + 1]


def _encoding_of(data: bytes) -> str:
    return next((encoding for mark, encoding in _MARKS if data.startswith(mark)), "utf-8")


def _not_valid(source: str | Path, line: int, encoding: str) -> InvalidInput:
    name = encoding.removesuffix("-sig").upper()
    return wrong_file(f"{source}, line {line}", f"is not valid {name}. Save it as UTF-8")


def read_toml(path: str | Path) -> dict[str, Any]:
    """Read and parse a TOML file.

    Raises:
        InvalidInput: the file is unreadable, empty, too large, or not valid TOML. The message names the line.
    """
    data = read_bytes(path, TOML_BYTES_MAX + 1)
    if len(data) > TOML_BYTES_MAX:
        raise wrong_file(path, f"is larger than {TOML_BYTES_MAX} bytes. Check that it is the right file")
    text = decode_text(data, path)
    if _DEEP_KEY.search(text):
        raise wrong_file(path, _TOO_DEEP)
    if not text.strip():
        raise wrong_file(path, "is empty, perhaps because of a full disk or a failed template")
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise wrong_file(path, _TOO_DEEP) from None
    except ValueError as error:
        # Besides syntax errors, the parser raises ValueError for a number with thousands of digits.
        advice = ". Write a path with / in place of \\" if _BACKSLASH_ERROR.match(str(error)) else ""
        raise wrong_file(path, f"is not valid TOML: {error}{advice}") from error


def line_of_table(path: str | Path, name: str, number: int) -> str:
    """Return the file and line at which a ``[[name]]`` table starts, for an error message."""
    heads = re.compile(rf"\s*\[\[\s*{name}\s*\]\]")
    lines = [
        line_number for line_number, line in enumerate(read_text(path).split("\n"), 1) if heads.match(line)
    ]
    return f"{path}, line {lines[number]}" if number < len(lines) else str(path)


def wrong_file(location: str | Path, problem: str) -> InvalidInput:
    """Build the ``InvalidInput`` error for a file or one of its lines."""
    return InvalidInput(f"{location} {problem}.", field=str(location), rule=problem)
