"""The framing of a response body: JSON, server-sent events, JSON lines and AWS event streams.

Nothing here raises on a malformed or truncated body, and everything takes linear time.
"""

import base64
import codecs
import json
import re
import struct
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

Document = dict[str, Any]

_MALFORMED: Final = (ValueError, RecursionError)
_LINE: Final = re.compile(rb"[^\r\n]+")
_FIELD: Final = re.compile(rb"^(data|event)(?:: ?(.*))?$", re.MULTILINE)
_BETWEEN_ELEMENTS: Final = re.compile(r"[\s,\[]*")
_AWS_PRELUDE: Final = struct.Struct(">III")  # total length, length of the headers, checksum
_AWS_CHECKSUM_BYTES: Final = 4
_AWS_EVENT_TYPE: Final = re.compile(rb"\x0b:event-type\x07\x00(.)", re.DOTALL)


class Event(NamedTuple):
    """One event of a stream. It is not terminated if the blank line after a server-sent event is missing."""

    data: bytes
    name: str = ""
    is_terminated: bool = True


def parse_object(data: bytes) -> Document:
    """Return a JSON object, or an empty one if the data is anything else."""
    return object_or_none(data) or {}


def object_or_none(data: bytes) -> Document | None:
    """Return a JSON object, or None if the data is anything else."""
    if data.lstrip().startswith(b"{"):
        # The SDKs use this parser, which also accepts `-Infinity` and half of a surrogate pair.
        with suppress(*_MALFORMED):
            return as_object(json.loads(data))
    return None


def as_object(value: Any) -> Document:
    """Return a JSON value if it is an object, and otherwise an empty object."""
    return value if isinstance(value, dict) else {}


def objects_in(value: Any) -> list[Document]:
    """Return the objects in a JSON value that should be an array."""
    return [element for element in value if isinstance(element, dict)] if isinstance(value, list) else []


def without_bom(body: bytes) -> bytes:
    """Return a body without a leading byte order mark."""
    return body.removeprefix(codecs.BOM_UTF8)


def server_sent_events(body: bytes) -> Iterator[Event]:
    """Yield the server-sent events that have data."""
    if b"\r" in body:
        body = body.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    start = 0
    while first_field := _FIELD.search(body, start):
        start = first_field.start()
        blank_line = body.find(b"\n\n", start)
        end = len(body) if blank_line < 0 else blank_line
        name, lines = b"", []
        for field, value in _FIELD.findall(body, start, end):
            if field == b"data":
                lines.append(value)
            else:
                name = value
        if lines:
            yield Event(b"\n".join(lines), name.decode(errors="replace"), blank_line >= 0)
        start = end + 2


def json_lines(body: bytes) -> Iterator[Event]:
    """Yield the lines of newline-delimited JSON."""
    return (Event(line[0]) for line in _LINE.finditer(body))


def array_elements(body: bytes) -> Iterator[Event]:
    """Yield the complete elements of a JSON array of objects, which may be truncated."""
    text, decoder, end = body.decode(errors="replace"), json.JSONDecoder(), 0
    with suppress(*_MALFORMED):
        while gap := _BETWEEN_ELEMENTS.match(text, end):
            _, end = decoder.raw_decode(text, gap.end())
            yield Event(text[gap.end() : end].encode())


def aws_events(body: bytes) -> Iterator[Event]:
    """Yield the complete messages of an AWS event stream. An exception has the name ``error``."""
    start = 0
    while start + _AWS_PRELUDE.size <= len(body):
        length, headers_length, _ = _AWS_PRELUDE.unpack_from(body, start)
        payload_start, end = start + _AWS_PRELUDE.size + headers_length, start + length
        if not payload_start + _AWS_CHECKSUM_BYTES <= end <= len(body):
            return
        header = _AWS_EVENT_TYPE.search(body, start + _AWS_PRELUDE.size, payload_start)
        name = body[header.end() : header.end() + ord(header[1])] if header else b"error"
        data = body[payload_start : end - _AWS_CHECKSUM_BYTES]
        if name == b"chunk":  # Bedrock wraps an event in the model's own format
            with suppress(ValueError, TypeError):
                data = base64.b64decode(parse_object(data).get("bytes", ""))
        yield Event(data, name.decode(errors="replace"))
        start = end
