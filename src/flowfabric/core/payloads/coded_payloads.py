"""The stored form of a payload that the app's codecs have transformed.

A *coded payload* is a marker, a header of one line of JSON, and the output of the codecs. The header tells
the engine what it must know about a value that it cannot read. The payload's encoding names the codecs too,
as in ``json+encrypt``.

The engine cannot join or embed coded payloads. It stores them side by side as ``Parts``, which the worker
decodes and assembles.
"""

from typing import Final

import msgspec

MARKER: Final = b"\x00flowfabric-coded "
"""The start of a coded payload. JSON never contains it."""
HEADER_BYTES_MAX: Final = 2_048
PARTS: Final = "parts"
"""The name, in place of a codec's, of a payload that the engine has put together."""
CODED: Final = "coded"
"""The name under which a worker lists coded inputs among the encodings that it can read."""


class Header(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The readable description of a coded payload."""

    codecs: tuple[str, ...]
    """The names of the codecs that changed the value, in the order in which they were applied."""
    size: int
    """The number of bytes before the codecs were applied."""
    encoding: str | None = None
    digest: str = ""
    """A digest of the plain value, which stands for the payload when submissions or signals are compared."""
    items: int | None = None
    """The length of an input that is a list and may join a batch."""


class Parts(msgspec.Struct, frozen=True, kw_only=True):
    """The lists of a batch or, with ``fields``, the one input that a failure hook gets among those fields."""

    payloads: list[tuple[bytes, str | None]]
    fields: dict[str, str] | None = None
    numbers: dict[str, int] = {}
    """Further fields. They are kept apart because earlier releases accept only texts in ``fields``."""


_read_header = msgspec.json.Decoder(Header).decode


def wrap(header: Header, body: bytes) -> tuple[bytes, str]:
    """Return a coded payload with its encoding."""
    encoding = "+".join((header.encoding or "json", *header.codecs))
    return b"".join((MARKER, msgspec.json.encode(header), b"\n", body)), encoding


def header_of(data: bytes | None) -> Header | None:
    """Return the header of data that starts like a coded payload, or None."""
    if data is None or not data.startswith(MARKER):
        return None
    try:
        return _read_header(data[len(MARKER) : HEADER_BYTES_MAX].partition(b"\n")[0])
    except msgspec.DecodeError, UnicodeError:
        return None


def coded_header(data: bytes | None, encoding: str | None) -> Header | None:
    """Return a payload's header if the payload is coded. A user's bytes with the marker are not."""
    return header_of(data) if encoding is not None and "+" in encoding else None


def body_of(data: bytes) -> bytes:
    """Return the output of the codecs in a coded payload."""
    return data[data.index(b"\n") + 1 :]


def describe(data: bytes | None) -> str | None:
    """Return the text to display instead of a coded payload, or None for any other data.

    >>> describe(wrap(Header(codecs=("encrypt",), size=1_200), b"...")[0])
    '1,200 bytes, stored with the codec encrypt'
    """
    if (header := header_of(data)) is None:
        return None
    names = [name for name in header.codecs if name != PARTS]
    return f"{header.size:,} bytes, stored with the codec{'s' * (len(names) > 1)} {', '.join(names)}"


def wrap_parts(parts: Parts) -> tuple[bytes, str]:
    """Return the payload and the encoding for parts of which at least one is coded."""
    headers = [coded_header(*payload) for payload in parts.payloads]
    names = dict.fromkeys(name for header in headers if header for name in header.codecs if name != PARTS)
    size = sum(one.size if one else len(data) for one, (data, _) in zip(headers, parts.payloads, strict=True))
    return wrap(Header(codecs=(*names, PARTS), size=size), msgspec.msgpack.encode(parts))


def parts_of(data: bytes, encoding: str | None) -> Parts | None:
    """Return the parts of a payload that ``wrap_parts`` has built, or None for any other payload."""
    header = coded_header(data, encoding)
    is_parts = header is not None and PARTS in header.codecs
    return msgspec.msgpack.decode(body_of(data), type=Parts) if is_parts else None
