"""Between Python values and the opaque bytes that the engine keeps.

Values travel as JSON, and ``bytes`` as they are. The encoding is kept beside the bytes, so a reader
knows which of the two it holds. Clients of the contracts may name it as they like: then the type that
is wanted decides.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from flowfabric.json_form import name_of, read_any, reader_of, union_members, why, write_json
from flowfabric.roundtrip import is_equal, lost_part

JSON: Final = "json"
BYTES: Final = "bytes"

_MASK: Final = b"**********"
"""What pydantic writes in the place of a secret."""
_STAR: Final = ord("*")

_BUILTIN: Final = (str, int, float, bool, dict, list)
"""Types that JSON has: a value of exactly this type is read back as one."""

_write_text: Final = msgspec.json.Encoder().encode


class Undecodable(ValueError):
    """A payload is not what the types of its reader say it is."""


class Unencodable(TypeError):
    """A value cannot be stored: it has no JSON form, a part of it would be lost, or it is too large."""


def encode_value(value: Any, expected: Any = Any) -> tuple[bytes, str]:
    """The bytes of a value, and the name of their encoding.

    Args:
        value: what is to be kept.
        expected: the type that it will be read as; ``Any`` for plain data, or where nobody knows.

    Raises:
        Unencodable: the value has no JSON form, or a part of it would not come back.
        Undecodable: it is not of the expected type.
    """
    if isinstance(value, (bytes, bytearray, memoryview)):
        data = bytes(value)
        if expected is not Any and expected is not bytes:
            decode_value(data, BYTES, expected)
        return data, BYTES
    try:
        data = _write_text(value) if type(value) is str else write_json(value)
    except (TypeError, ValueError, ArithmeticError, RecursionError) as error:
        raise Unencodable(f"a {name_of(type(value))} cannot be stored: {error}") from error
    is_plain = expected is Any or type(value) is expected in _BUILTIN
    if not is_plain or (_STAR in data and _MASK in data):
        _require_whole(value, data, expected)
    return data, JSON


def _require_whole(value: Any, data: bytes, expected: Any) -> None:
    read = decode_value(data, JSON, expected)
    if isinstance(value, str) and isinstance(read, bytes):
        raise Undecodable(f"expected {name_of(expected)}, got str")
    if is_equal(value, read) or is_equal(value, read_any(data)):  # plain data has no fields to lose
        return
    if type(value) in union_members(expected) and type(read) is not type(value):
        raise Unencodable(
            f"a {name_of(type(value))} would come back as a {name_of(type(read))}, which can have the same "
            "fields; use structs with tag=True"
        )
    lost = lost_part(value, read)
    if lost and _MASK in data:
        raise Unencodable(
            f"{lost} cannot be stored: a secret is written as asterisks. "
            "Send what it hides or, better, say where that is kept"
        )
    if lost:
        raise Unencodable(
            f"{lost} would be lost, for it is not read back as {name_of(expected)}; name a type that has it"
        )


def require_size(data: bytes, bytes_max: int, what: str) -> None:
    """Refuse bytes that the engine would not keep.

    Raises:
        Unencodable: there are too many.
    """
    if len(data) > bytes_max:
        raise Unencodable(
            f"{what} has {len(data)} bytes and the limit is {bytes_max}; "
            "store the value elsewhere and return a reference to it"
        )


def require_type(kind: Any, what: str) -> None:
    """Refuse a type that nothing can ever be read into, before anything rests on it.

    A type that names what is not defined yet is let through.

    Raises:
        Unencodable: it is one.
    """
    try:
        reader_of(kind)
    except NameError:
        return
    except TypeError as error:
        raise Unencodable(
            f"{what} cannot be {name_of(kind)}: {error}. Values travel as JSON: use plain types, "
            "dataclasses, msgspec structs or pydantic models; where a list or a field holds one of several "
            "classes, structs with tag=True"
        ) from None


def decode_value(data: bytes, encoding: str | None, expected: Any = Any) -> Any:
    """The value that some bytes stand for.

    Args:
        data: the bytes.
        encoding: what ``encode_value`` said, or the free text of another client; None is taken for
            JSON, or for bytes where the expected type is ``bytes``.
        expected: the type that the value must have.

    Raises:
        Undecodable: the bytes are not such a value.
    """
    if expected is bytes and encoding != JSON:
        return data
    is_json, is_text = True, False
    if encoding not in (JSON, None):
        wanted = union_members(expected)
        if bytes in wanted or object in wanted or Any in wanted:
            return data
        is_json = JSON in (encoding or JSON).lower()
        is_text = str in wanted and not is_json
        if encoding == BYTES:
            raise Undecodable(f"expected {name_of(expected)}, got raw bytes")
    try:
        return data.decode() if is_text else reader_of(expected)(data)
    except (TypeError, ValueError, RecursionError, NameError) as error:
        called = "" if is_json else f" (its encoding is called {encoding!r})"
        raise Undecodable(f"not a valid {name_of(expected)}{called}: {why(error)}") from None
