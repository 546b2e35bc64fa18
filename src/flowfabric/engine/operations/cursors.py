"""Opaque cursors.

A list cursor holds the sort value and the record id of the last row returned. A feed cursor holds the type of
the store and a position in the store's event log.
"""

import struct
import zlib
from typing import Final

from flowfabric.contracts.handles import TAG_BYTES, BackendTag
from flowfabric.errors import InvalidEventCursor, InvalidInput

_DIGITS_MAX: Final = 18
"""The maximum number of digits in a cursor's sort value, which must fit into a 64-bit integer."""


def format_cursor(row: tuple[int, str]) -> str:
    """Return the cursor that continues after this row.

    >>> format_cursor((17, "a"))
    '17~a'
    """
    return f"{row[0]}~{row[1]}"


def parse_cursor(cursor: str | None) -> tuple[int, str] | None:
    """Return the row after which to continue, or None to start at the beginning if the cursor is empty."""
    if not cursor:
        return None
    sort, separator, member = cursor.partition("~")
    digits = sort.removeprefix("-")
    if not (separator and digits.isascii() and digits.isdigit() and len(digits) <= _DIGITS_MAX):
        raise InvalidInput(field="cursor", value=repr(cursor[:64]), rule="a cursor that a list has returned")
    return int(sort), member


_EVENT: Final = struct.Struct(">BQ")
_CHECKSUM: Final = struct.Struct(">I")


def format_event_cursor(backend: BackendTag, position: int) -> str:
    """Return the feed cursor for a log position: the store's tag byte, the position and a checksum, in hex.

    >>> from flowfabric.contracts.handles import BackendTag
    >>> format_event_cursor(BackendTag.POSTGRES, 258)
    '0200000000000001023fea6c45'
    """
    packed = _EVENT.pack(TAG_BYTES[backend], position)
    return (packed + _CHECKSUM.pack(zlib.crc32(packed))).hex()


def parse_event_cursor(cursor: str, backend: BackendTag) -> int:
    """Return a feed cursor's log position.

    Raise an error if the cursor is malformed or comes from another type of store.
    """
    try:
        data = bytes.fromhex(cursor)
        tag, unpacked = _EVENT.unpack(data[: _EVENT.size])
        (checksum,) = _CHECKSUM.unpack(data[_EVENT.size :])
    except (ValueError, struct.error) as error:
        raise _bad_cursor(cursor, "a cursor that a feed has returned") from error
    if checksum != zlib.crc32(data[: _EVENT.size]):
        raise _bad_cursor(cursor, "a cursor that a feed has returned, unchanged")
    if tag != TAG_BYTES[backend]:
        raise _bad_cursor(cursor, f"a cursor of this kind of store, {backend}")
    position: int = unpacked
    return position


def _bad_cursor(cursor: str, rule: str) -> InvalidEventCursor:
    return InvalidEventCursor(field="cursor", value=repr(cursor[:64]), rule=rule, rule_is="problem")
