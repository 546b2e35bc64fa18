"""Reading the values of options: durations, tags, ids, lists and JSON."""

from __future__ import annotations

import re
import sys
from argparse import ArgumentTypeError
from typing import Any, Final

from flowfabric.cli.exits import UsageError


def filled(text: str) -> str:
    """Read a text that says something. An empty one is mostly a variable that was not set.

    >>> filled("work")
    'work'
    """
    if not text.strip():
        raise ArgumentTypeError("is empty; give it a value, or leave it out")
    return text


def duration_ms(text: str) -> int:
    """Read a duration in milliseconds.

    >>> duration_ms("1h30m"), duration_ms("250ms"), duration_ms("0.5s")
    (5400000, 250, 500)
    """
    from flowfabric.contracts.durations import parse_duration_ms

    try:
        return parse_duration_ms(text)
    except ValueError as error:
        raise ArgumentTypeError(str(error)) from error


def since(text: str) -> str:
    """Read a duration before now, or a time with its zone."""
    from flowfabric.contracts.filters import parse_since
    from flowfabric.errors import InvalidInput

    if text.isdigit():  # somebody who has forgotten the unit does not mean 1970
        raise ArgumentTypeError(f"{text!r} has no unit; write {text}h or {text}d")
    try:
        parse_since(text, 0)
    except InvalidInput as error:
        raise ArgumentTypeError(f"{text!r} is not {error.rule}") from error
    return text


def choice(text: str) -> tuple[str, Any]:
    """Read a choice: a label, and the JSON value that it sends.

    >>> choice('Yes={"approved": true}')
    ('Yes', {'approved': True})
    """
    import msgspec

    label, equals, value = text.partition("=")
    if not equals:
        raise ArgumentTypeError(f"{text!r} is no choice; write Yes=true")
    data = value.encode("utf-8", "surrogateescape")
    if (fault := _fault_of(data)) is not None:
        raise ArgumentTypeError(f"what {label!r} sends {fault[1]}")
    return label, msgspec.json.decode(data)


def names(text: str) -> tuple[str, ...]:
    """Read names with commas between them.

    >>> names("mail, reports")
    ('mail', 'reports')
    """
    found = tuple(name.strip() for name in text.split(",") if name.strip())
    if not found:
        raise ArgumentTypeError(f"{text!r} names nothing; write names with commas between them")
    return found


def whole(text: str, least: int = 0) -> int:
    """Read a whole number."""
    if not (text.isascii() and text.isdigit() and int(text) >= least):
        raise ArgumentTypeError(f"{text!r} is not a whole number from {least}")
    return int(text)


def positive(text: str) -> int:
    """Read a whole number from 1."""
    return whole(text, 1)


def tag(text: str) -> tuple[str, str]:
    """Read a tag.

    >>> tag("team.name=media")
    ('team.name', 'media')
    """
    key, separator, value = text.partition("=")
    if not separator:
        raise ArgumentTypeError(f"{text!r} is not a tag; write key=value, such as team.name=media")
    return key, value


def amount(text: str) -> tuple[str, int]:
    """Read an amount of one dimension.

    >>> amount("tokens=1200")
    ('tokens', 1200)
    """
    name, _, number = text.partition("=")
    if not (name and number.isascii() and number.isdigit()):
        raise ArgumentTypeError(f"{text!r} is not an amount; write name=number, such as tokens=1200")
    return name, int(number)


def execution_id(text: str) -> str:
    """Read a full execution id."""
    from flowfabric.contracts.ids import parse_any_execution_id
    from flowfabric.errors import InvalidInput

    try:
        return parse_any_execution_id(text)
    except InvalidInput as error:
        raise ArgumentTypeError(
            f"{text!r} is not an execution id ({error.rule}); write it whole, as in '{{fp:7}}:<uuid>'"
        ) from error


def uuid(text: str) -> str:
    """Read a waitpoint id."""
    from flowfabric.contracts.ids import parse_uuid
    from flowfabric.errors import InvalidInput

    try:
        return parse_uuid(text)
    except InvalidInput as error:
        raise ArgumentTypeError(f"{text!r} is not a uuid") from error


def json_payload(text: str, what: str, bytes_max: int | None = None) -> bytes:
    """Read JSON that stands in the text itself, in ``@file``, or on standard input (``-``).

    Args:
        text: the argument.
        what: its name in messages.
        bytes_max: its limit; that of a payload when absent. Nothing larger is parsed, or read to its end.

    Raises:
        InvalidInput: it is too large.
        UsageError: the file cannot be read, this is not JSON, or an object has a name twice.
    """
    from flowfabric.contracts.limits import PAYLOAD_BYTES_MAX
    from flowfabric.errors import InvalidInput

    limit = bytes_max or PAYLOAD_BYTES_MAX
    if text == "-" or text.startswith("@"):
        path = text.removeprefix("@")
        data, source = _file_bytes(path, limit), _source_of(path)
    else:
        data, source = text.encode("utf-8", "surrogateescape"), ""
    if len(data) > limit:
        rule = f"at most {limit} bytes"
        message = f"{what} is too large: {rule}. Store the data elsewhere, and send a reference to it."
        raise InvalidInput(message, field=what, rule=rule)
    if (fault := _fault_of(data)) is not None:
        line, why = fault
        where = source and (f" ({source}, line {line})" if line else f" ({source})")
        advice = "Write text in double quotes, as in '\"text\"'." if line else "Rename or remove one."
        raise UsageError(f"{what}{where} {why}. {advice}")
    return data


def json_lines(path: str) -> list[bytes]:
    """Read a file, or standard input (``-``), with one JSON value in each line that is not blank.

    Raises:
        UsageError: the file cannot be read, or a line is not JSON.
    """
    from flowfabric.contracts.limits import PAYLOAD_BYTES_MAX

    lines = [line.strip() for line in _file_bytes(path).splitlines()]
    for number, line in enumerate(lines, 1):
        # A line that is too large is refused alone, when it is submitted.
        if 0 < len(line) <= PAYLOAD_BYTES_MAX and (fault := _fault_of(line)) is not None:
            raise UsageError(f"{_source_of(path)}, line {number} {fault[1]}. Nothing was submitted.")
    return [line for line in lines if line]


def _fault_of(data: bytes) -> tuple[int, str] | None:
    """Return the line, or 0 if it is unknown, and the description of a fault in JSON; None without one."""
    import msgspec

    from flowfabric.util.json_members import repeated_member

    try:
        name = repeated_member(data, msgspec.json.decode(data))
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        place = _BYTE.search(str(error))
        return data.count(b"\n", 0, int(place[1]) if place else len(data)) + 1, f"is not JSON: {error}"
    return None if name is None else (0, f"has the name {name[:64]!r} twice in one object")


_BYTE: Final = re.compile(r"\(byte (\d+)\)")


def _source_of(path: str) -> str:
    return "standard input" if path == "-" else path


def _file_bytes(path: str, bytes_max: int | None = None) -> bytes:
    """What a file or standard input says, in UTF-8 and without a byte-order mark.

    Of one that is certainly above ``bytes_max``, only a beginning that is above it too is returned.

    Raises:
        UsageError: it cannot be read, or is no text that says its encoding.
    """
    from flowfabric.errors import InvalidInput
    from flowfabric.util.textfiles import decode_text, read_bytes

    size = -1 if bytes_max is None else 4 * (bytes_max + 2)  # UTF-32 has four bytes for one, and a mark
    try:
        data = sys.stdin.buffer.read(size) if path == "-" else read_bytes(path, size)
        return data if len(data) == size else decode_text(data, _source_of(path)).encode()
    except InvalidInput as refusal:
        raise UsageError(str(refusal)) from refusal


def decoded_json(data: bytes | None, encoding: str | None) -> Any:
    """The value in a JSON payload; None for no payload and for bytes that are not JSON."""
    import msgspec

    if data is None or encoding == "bytes":
        return None
    try:
        return msgspec.json.decode(data)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return None
