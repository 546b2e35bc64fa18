"""Command output: JSON for programs, aligned text for people.

Control characters in stored data are escaped, so that a payload cannot move the cursor or change the
colours of the user's terminal. Line feeds are escaped too: each line of output is a separate argument, so
stored text cannot start a line of its own.
"""

import codecs
import json
import re
import shutil
import sys
from argparse import Namespace
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

import msgspec

from flowfabric.cli.exits import OK, REFUSED, failure_to_wire, print_failure
from flowfabric.core.instants import shown_duration, shown_time
from flowfabric.errors import StoreError
from flowfabric.util import platform
from flowfabric.util.escapes import escape_json, escape_line
lazy from flowfabric.contracts.wire import to_wire
lazy from flowfabric.core.payloads.coded_payloads import describe
lazy from flowfabric.core.payloads.payload_marks import without_marks

GAP: Final = "  "
COLUMN_WIDTH_MIN: Final = 8


def print_result(arguments: Namespace, outcome: Any, *lines: str, note: str = "") -> int:
    """Print a subcommand's result, and return exit code 0.

    With ``--json``, ``outcome`` is printed as JSON. Otherwise, ``lines`` are printed to standard output and
    ``note`` to standard error.
    """
    return print_each(arguments, [outcome], *lines, note=note)


def print_each(arguments: Namespace, outcomes: Iterable[Any], *lines: str, note: str = "") -> int:
    """Print several results, and return exit code 0.

    With ``--json``, each of ``outcomes`` is printed as one line of JSON. Otherwise, ``lines`` are printed to
    standard output and ``note`` to standard error.
    """
    if arguments.json:
        for outcome in outcomes:
            print_json(outcome)
        return OK
    if lines:
        print(*map(escape_line, lines), sep="\n", flush=True)
    if note:
        print_note(note)
    return OK


def print_page(arguments: Namespace, page: Any, lines: list[str], cursor: object) -> int:
    """Print one page of a list, with a note on how to fetch the next page; return exit code 0."""
    note = (
        "" if cursor is None else f"for more results, add --cursor {platform.quote(str(cursor), always=True)}"
    )
    return print_result(arguments, page, *lines, note=note)


def print_refusal(arguments: Namespace, refusal: Exception, subject: str = "", **members: object) -> int:
    """Print the error of one command in a batch, and return the exit code.

    The item that was refused is named by ``subject`` in the message, and by ``members`` in the JSON.

    Raises:
        StoreError: ``refusal`` is a store error, which aborts the whole subcommand.
    """
    if isinstance(refusal, StoreError):
        raise refusal
    if arguments.json:
        print_json(failure_to_wire(refusal) | members)
    print_failure(refusal, subject=subject)
    return REFUSED


def print_json(value: Any) -> None:
    """Print a JSON document on one line, and flush standard output."""
    text = msgspec.json.encode(to_wire(value)).decode()
    if not text.isascii() and codecs.lookup(sys.stdout.encoding or "ascii").name != "utf-8":
        text = re.sub(r"[^\x00-\x7f]+", lambda found: json.dumps(found[0])[1:-1], text)
    sys.stdout.write(escape_json(text) + "\n")
    sys.stdout.flush()


def table(headers: Sequence[str], rows: Iterable[Sequence[object]], *, flexible: int = -1) -> list[str]:
    """Format rows as aligned columns, truncating the column at index ``flexible`` to fit the terminal."""
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else None
    return table_lines(headers, ([str(cell) for cell in row] for row in rows), flexible=flexible, width=width)


def table_lines(
    headers: Sequence[str], rows: Iterable[Sequence[str]], *, flexible: int, width: int | None
) -> list[str]:
    """Format rows as aligned columns, truncating the column at index ``flexible`` to fit ``width``.

    >>> table_lines(["ID", "LANE"], [["1", "a long lane name"]], flexible=1, width=13)
    ['ID  LANE', '1   a long l…']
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
    """Format name-value pairs as aligned lines, omitting empty values."""
    pairs = [(name, printable(str(value))) for name, value in fields if value not in (None, "")]
    size = max((len(name) for name, _ in pairs), default=0)
    return [f"{name.ljust(size)}{GAP}{value}".rstrip() for name, value in pairs]


def marked_lines(text: str) -> list[str]:
    r"""Return the lines of a stored text, each marked so that it cannot pose as other output.

    >>> marked_lines("a\nb")
    ['  | a', '  | b']
    """
    return [f"  | {printable(line)}" for line in text.split("\n")]


def print_note(*lines: str) -> None:
    """Print a remark on standard error, where it does not mix with the result."""
    print(*map(escape_line, lines), sep="\n", file=sys.stderr, flush=True)


def print_progress(text: str) -> None:
    """Overwrite the progress line on standard error. Do nothing if standard error is not a terminal."""
    if sys.stderr.isatty():
        print(f"{platform.clear_line()}{text}", end="", file=sys.stderr, flush=True)


@contextmanager
def progress_line() -> Iterator[Callable[[str], None]]:
    """Yield ``print_progress``, and end the line afterwards if anything was printed."""
    is_used = False

    def show(text: str) -> None:
        nonlocal is_used
        is_used = True
        print_progress(text)

    try:
        yield show
    finally:
        if is_used:
            end_progress()


def end_progress() -> None:
    """Terminate the line written by ``print_progress``."""
    if sys.stderr.isatty():
        print(file=sys.stderr, flush=True)


def shorten(text: str, size: int) -> str:
    """Truncate text to ``size`` characters, ending it with an ellipsis.

    >>> shorten("a long text", 6)
    'a lon…'
    """
    return text if len(text) <= size else text[: size - 1] + "…"


def printable(text: str) -> str:
    r"""Escape every control character in ``text``.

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
    r"""Format a payload for display: as text if it is valid UTF-8, or else as a byte count.

    >>> shown_payload(b'{"wait"\t \t:300}')
    '{"wait":300}'
    """
    if data is None:
        return ""
    if data.startswith(b"\x00"):
        data = (describe(data) or "").encode() or data
    if b"\t" in data and data.startswith((b"{", b"[", b'"')):
        data = without_marks(data, "json").rstrip(b" \t")
    try:
        text = printable(data.decode())
    except UnicodeDecodeError:
        return f"<{len(data)} bytes>"
    return text if size is None else shorten(text, size)


def shown_age(at_ms: int | None, now_ms: int) -> str:
    """Format a timestamp relative to now, such as ``5m ago`` or ``in 2h``."""
    if at_ms is None:
        return ""
    length_ms = abs(at_ms - now_ms)
    length = shown_duration(length_ms // 1_000 * 1_000 or length_ms)
    return f"{length} ago" if at_ms <= now_ms else f"in {length}"


def iso_times(row: object, *names: str) -> dict[str, str | None]:
    """Return the named timestamp attributes of ``row`` in ISO 8601 format, for ``--json``."""
    return {name: shown_time(getattr(row, name)).replace(" ", "T") or None for name in names}
