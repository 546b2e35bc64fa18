"""Writing results: JSON for programs, aligned text for people.

What comes from the store is shown with its control characters escaped, so that a payload cannot
move the cursor or colour the terminal of whoever looks at it.
"""

from __future__ import annotations

import codecs
import json
import shutil
import sys
from typing import TYPE_CHECKING, Any, Final

import msgspec

from flowfabric.cli.exits import OK, REFUSED, failure_to_wire, print_failure
from flowfabric.contracts.wire import to_wire
from flowfabric.core.instants import shown_duration, shown_time
from flowfabric.errors import StoreError
from flowfabric.util.escapes import escape_json, escape_lines

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Iterable, Sequence

GAP: Final = "  "
COLUMN_WIDTH_MIN: Final = 8


def print_result(arguments: Namespace, outcome: Any, *lines: str, note: str = "") -> int:
    """Print an outcome as JSON, or as these lines with a note on standard error. Returns the exit code."""
    return print_each(arguments, [outcome], *lines, note=note)


def print_each(arguments: Namespace, outcomes: Iterable[Any], *lines: str, note: str = "") -> int:
    """The same for many outcomes, of which each is a line of JSON."""
    if arguments.json:
        for outcome in outcomes:
            print_json(outcome)
        return OK
    if lines:
        print(*map(escape_lines, lines), sep="\n", flush=True)
    if note:
        print_note(note)
    return OK


def print_page(arguments: Namespace, page: Any, lines: list[str], cursor: object) -> int:
    """The same for a page of a list, and how to get the next one."""
    note = "" if cursor is None else f"there is more: add --cursor {str(cursor)!r}"
    return print_result(arguments, page, *lines, note=note)


def print_refusal(arguments: Namespace, refusal: Exception, subject: str = "") -> int:
    """Print why one of many commands was refused. Returns the exit code.

    Raises:
        StoreError: it is a fault of the store, which ends the whole verb.
    """
    if isinstance(refusal, StoreError):
        raise refusal
    if arguments.json:
        print_json(failure_to_wire(refusal))
    print_failure(refusal, subject=subject)
    return REFUSED


def print_json(value: Any) -> None:
    """Print one JSON document in one line, and let a reader have it at once."""
    text = msgspec.json.encode(to_wire(value)).decode()
    if not text.isascii() and codecs.lookup(sys.stdout.encoding or "ascii").name != "utf-8":
        text = json.dumps(json.loads(text), separators=(",", ":"))  # it escapes what is not ASCII
    sys.stdout.write(escape_json(text) + "\n")
    sys.stdout.flush()


def table(headers: Sequence[str], rows: Iterable[Sequence[object]], *, flexible: int = -1) -> list[str]:
    """Aligned columns; the flexible one is cut where the terminal is too narrow."""
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else None
    return table_lines(headers, ([str(cell) for cell in row] for row in rows), flexible=flexible, width=width)


def table_lines(
    headers: Sequence[str], rows: Iterable[Sequence[str]], *, flexible: int, width: int | None
) -> list[str]:
    """Aligned columns as lines.

    >>> table_lines(["ID", "KIND"], [["1", "a long kind name"]], flexible=1, width=13)
    ['ID  KIND', '1   a long k…']
    """
    cells = [list(headers), *([printable(cell) for cell in row] for row in rows)]
    widths = [max(len(row[column]) for row in cells) for column in range(len(headers))]
    if width is not None:
        excess = sum(widths) + len(GAP) * (len(widths) - 1) - width
        widths[flexible] -= max(0, min(excess, widths[flexible] - COLUMN_WIDTH_MIN))
    return [_line(row, widths) for row in cells]


def _line(row: Sequence[str], widths: Sequence[int]) -> str:
    return GAP.join(shorten(cell, size).ljust(size) for cell, size in zip(row, widths, strict=True)).rstrip()


def field_lines(fields: Iterable[tuple[str, object]]) -> list[str]:
    """Names and values, one pair a line, with the values aligned. Empty values are left out."""
    pairs = [(name, printable(str(value))) for name, value in fields if value not in (None, "")]
    size = max((len(name) for name, _ in pairs), default=0)
    return [f"{name.ljust(size)}{GAP}{value}".rstrip() for name, value in pairs]


def print_note(text: str) -> None:
    """Say something beside the result, on standard error."""
    print(escape_lines(text), file=sys.stderr, flush=True)


def print_progress(text: str) -> None:
    """Replace the last line on standard error, if it is a terminal; else say nothing."""
    if sys.stderr.isatty():
        print(f"\r\x1b[K{text}", end="", file=sys.stderr, flush=True)


def end_progress() -> None:
    """Leave the line that ``print_progress`` wrote."""
    if sys.stderr.isatty():
        print(file=sys.stderr, flush=True)


def shorten(text: str, size: int) -> str:
    """Cut a text to so many characters.

    >>> shorten("a long text", 6)
    'a lon…'
    """
    return text if len(text) <= size else text[: size - 1] + "…"


def printable(text: str) -> str:
    r"""A text with every control character escaped.

    >>> printable("red \x1b[31m\n")
    'red \\x1b[31m\\n'
    """
    if text.isprintable():
        return text
    return "".join(
        character if character.isprintable() else character.encode("unicode_escape").decode()
        for character in text
    )


def shown_payload(data: bytes | None, size: int | None = None) -> str:
    r"""Bytes as people read them: text if it is text, else how many there are.

    >>> shown_payload(b'{"wait"\t \t:300}')
    '{"wait":300}'
    """
    if data is None:
        return ""
    if b"\t" in data and data.startswith((b"{", b"[", b'"')):
        from flowfabric.core.payload_marks import without_marks

        data = without_marks(data, "json").rstrip(b" \t")
    try:
        text = printable(data.decode())
    except UnicodeDecodeError:
        return f"<{len(data)} bytes>"
    return text if size is None else shorten(text, size)


def shown_age(at_ms: int | None, now_ms: int) -> str:
    """How far an instant lies in the past or in the future."""
    if at_ms is None:
        return ""
    if at_ms <= now_ms:
        return f"{shown_duration(now_ms - at_ms)} ago"
    return f"in {shown_duration(at_ms - now_ms)}"


def iso_times(row: object, *names: str) -> dict[str, str | None]:
    """Some instants of a row in ISO 8601, for ``--json``."""
    return {name: shown_time(getattr(row, name)).replace(" ", "T") or None for name in names}
