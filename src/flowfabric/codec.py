"""Between Python values and the opaque bytes that the engine keeps.

Values travel as JSON, and ``bytes`` as they are. The encoding is kept beside the bytes, so a reader
knows which of the two it holds. Clients of the contracts may name it as they like: then the type that
is wanted decides.

A value is read back once before it is stored. An input that would not arrive as it was sent is refused. A
result is stored even if it fails validation, because the work that made it is done.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Iterator
from contextlib import suppress
from types import NoneType
from typing import Any, Final

import msgspec

from flowfabric.core.payload_marks import FIELDWISE, UNVALIDATED, without_class_tags
from flowfabric.json_form import fields_of, parse_json, why, write_fieldwise, write_json, write_without_models
from flowfabric.json_marks import add_marks
from flowfabric.json_readers import Checks, Reader, reader_of
from flowfabric.roundtrip import changed_class, is_equal, lost_part
from flowfabric.type_hints import name_of, union_members
from flowfabric.type_shapes import UNTYPED, Form, shape_of

JSON: Final = "json"
BYTES: Final = "bytes"
UNEXPECTED_BYTES: Final = "unexpected-bytes"
"""The encoding of a result that is ``bytes`` although its annotation says otherwise."""

_MASK: Final = b"**********"
"""What pydantic writes in the place of a secret."""
_STAR: Final = ord("*")

_BUILTIN: Final = (str, int, float, bool, dict, list)
"""Types that JSON has: a value of exactly this type is read back as one."""
_RAW: Final = (bytes, bytearray, memoryview)
_NO_FORM: Final = (TypeError, ValueError, ArithmeticError, RecursionError)
_MISFIT: Final = (TypeError, ValueError, RecursionError, NameError, LookupError)

_KEPT: Final = "the result of %s is kept as it was returned, without validation: %s"

_write_text: Final = msgspec.json.Encoder().encode

log = logging.getLogger("flowfabric.worker")


class Undecodable(ValueError):
    """A payload is not what the types of its reader say it is."""


class Unencodable(TypeError):
    """A value cannot be stored: it has no JSON form, a part of it would be lost, or it is too large."""


def encode_value(value: Any, expected: Any = Any) -> tuple[bytes, str]:
    """The bytes of a value, and the name of their encoding.

    Args:
        value: what is to be kept.
        expected: the type that it will be read as; ``Any`` for plain data.

    Raises:
        Unencodable: the value has no JSON form, or a part of it would not come back.
        Undecodable: it is not of the expected type.
    """
    if isinstance(value, _RAW):
        if _bytes_class(expected) is None:
            raise Undecodable(f"expected {name_of(expected)}, got raw bytes")
        return bytes(value), BYTES
    if expected is not Any and not type(value) is expected in _BUILTIN:
        return _first_faithful(value, expected, result_of=None), JSON
    try:
        data = _write_text(value) if type(value) is str else write_json(value)
    except _NO_FORM as error:
        raise _no_form(value, error) from error
    if _STAR in data and _MASK in data and (loss := _loss(value, parse_json(data), data, expected)):
        raise loss
    return data, JSON


def encode_message(value: Any) -> tuple[bytes, str]:
    """Encode a value whose reader has a type that the sender does not know, such as a signal's payload.

    Raises:
        Unencodable: the value has no JSON form, or a part of it would not come back.
    """
    if not isinstance(value, _RAW):
        with suppress(*_NO_FORM):
            if (data := write_without_models(value)) is not None:
                return data, JSON
    data, encoding = encode_value(value)
    return (add_marks(data, value) if encoding == JSON else data), encoding


def encode_result(value: Any, expected: Any, owner: str) -> tuple[bytes, str]:
    """Encode what a step or a handler has returned, even if it fails the validation of its annotation.

    Args:
        value: the result.
        expected: the return annotation.
        owner: the name of the step or the id of the execution, for a warning.

    Raises:
        Unencodable: the value has no JSON form, or a part of it would not come back.
    """
    if expected is Any or type(value) is expected in _BUILTIN:
        return encode_value(value)
    if value is None and expected in (None, NoneType):
        return b"null", JSON
    if not isinstance(value, _RAW):
        return _first_faithful(value, expected, result_of=owner), JSON
    if _bytes_class(expected) is None:
        log.warning(_KEPT, owner, f"expected {name_of(expected)}, got raw bytes")
        return bytes(value), UNEXPECTED_BYTES
    return bytes(value), BYTES


def _first_faithful(value: Any, expected: Any, *, result_of: str | None) -> bytes:
    """Return the first form that is read back with all its parts and classes; else with all its parts."""
    is_result = result_of is not None
    misfits = (Exception,) if is_result else _MISFIT  # a validator may raise anything
    refusal: Exception | None = None
    inexact: tuple[bytes, tuple[Any, Any]] | None = None
    try:
        reader = reader_of(expected)
    except NameError as error:
        raise _misfit(expected, error) from None
    for data in _forms(value, reader, is_result=is_result):
        is_unvalidated = data.endswith(UNVALIDATED)
        try:
            read = reader(data, Checks.NONE) if is_unvalidated else reader(data)
        except misfits as error:
            refusal = refusal or _misfit(expected, error)
            continue
        if isinstance(value, str) and isinstance(read, _RAW):
            refusal = refusal or Undecodable(f"expected {name_of(expected)}, got str")
            continue
        # The reader of an input may take less of plain data, so that senders can be deployed first.
        if not (is_equal(value, read) or (not is_result and is_equal(value, parse_json(data)))):
            if loss := _loss(value, read, data, expected):
                refusal = loss if is_result else refusal or loss
                continue
            if parts := changed_class(value, read, reader.union_classes):
                inexact = inexact or (data, parts)
                continue
        if is_unvalidated:
            log.warning(_KEPT, result_of, refusal or "it does not come back from its usual JSON")
        return data
    if inexact is None:
        assert refusal is not None
        raise refusal
    data, (sent, read) = inexact
    change = f"a {type(sent).__name__} would come back as a {type(read).__name__}"
    if is_result:
        log.warning("in the result of %s, %s", result_of, change)
    elif (
        fields_of(sent) is None
    ):  # a record whose tag did not help is of a class that the reader does not name
        raise Unencodable(f"{change}, which is written the same way; name only one of them in the union")
    return data


def _forms(value: Any, reader: Reader, *, is_result: bool) -> Iterator[bytes]:
    """Yield the ways to write a value. The first is that of earlier releases, if they accepted the type."""
    if reader.adapter is not None:
        data = None
        with suppress(*_NO_FORM):
            data = add_marks(reader.adapter.write(value), value)
        if data is not None:
            yield data
    try:
        data = write_without_models(value) or add_marks(write_json(value), value)
    except _NO_FORM as error:
        if is_result:
            with suppress(*_NO_FORM):
                yield _with_tags(write_fieldwise(value), value, reader) + FIELDWISE
        raise _no_form(value, error) from error
    yield data
    tagged = [_with_tags(write_json(value), value, reader)]
    with suppress(*_NO_FORM):
        tagged.append(_with_tags(write_json(value, with_subclasses=True), value, reader))
    yield from dict.fromkeys(tagged)
    if is_result:
        yield from (data + UNVALIDATED for data in dict.fromkeys(tagged))


def _with_tags(data: bytes, value: Any, reader: Reader) -> bytes:
    """Put a class tag on every record that the type has a place for."""
    classes = set(reader.shape.records)

    def is_tagged(record: Any) -> bool:
        if is_known := not classes.isdisjoint(type(record).__mro__):
            classes.update(shape_of(type(record)).records)
        return is_known

    return add_marks(data, value, is_tagged)


def _loss(value: Any, read: Any, data: bytes, expected: Any) -> Unencodable | None:
    lost = lost_part(value, read)
    if lost and _MASK in data:
        return Unencodable(
            f"{lost} cannot be stored: a secret is written as asterisks. "
            "Send what it hides or, better, say where that is kept"
        )
    if lost:
        return Unencodable(
            f"{lost} would be lost, for it is not read back as {name_of(expected)}; name a type that has it"
        )
    return None


def _no_form(value: Any, error: Exception) -> Unencodable:
    return Unencodable(f"a {name_of(type(value))} cannot be stored: {error}")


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

    A class whose fields name what is not defined yet is let through.

    Raises:
        Unencodable: it is one.
    """
    try:
        reader = reader_of(kind)
    except NameError as error:
        raise _unusable(kind, what, error) from None
    with suppress(NameError):
        if reader.obstacle:
            raise _unusable(kind, what, reader.obstacle)


def require_result_type(kind: Any, what: str) -> None:
    """Refuse the annotation of a function that is about to run, if its result could not be stored.

    Raises:
        Unencodable: the type can never be read, or one of its required fields can never be written.
    """
    try:
        obstacle = reader_of(kind).result_obstacle
    except NameError as error:
        raise _unusable(kind, what, error) from None
    if obstacle:
        raise _unusable(kind, what, obstacle)


def _unusable(kind: Any, what: str, reason: object) -> Unencodable:
    return Unencodable(
        f"{what} cannot be {name_of(kind)}: {reason}. Values travel as JSON: use plain types, dataclasses, "
        "msgspec structs or pydantic models, and give the classes of a union different fields or tags"
    )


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
    raw = None if encoding == JSON else _bytes_class(expected)
    wanted = () if encoding == JSON else union_members(expected)
    is_json = encoding is None or JSON in encoding.lower()
    if raw and (expected is bytes or encoding == BYTES or (encoding and not _is_untyped(wanted))):
        return raw(data)
    try:
        return data.decode() if str in wanted and not is_json else reader_of(expected)(data)
    except _MISFIT as error:
        refusal = _misfit(expected, error, None if is_json else encoding)
    # It is not the JSON of such a value, so the type decides. Of our own JSON, only a document can be bytes.
    wanted = union_members(expected)
    if (raw := _bytes_class(expected)) and not (is_json and _is_untyped(wanted)):
        return raw(data)
    if str in wanted and not (encoding in (JSON, None) and (data.startswith(b'"') or _is_json(data))):
        with suppress(UnicodeError):
            return data.decode()
    raise Undecodable(f"expected {name_of(expected)}, got raw bytes") if encoding == BYTES else refusal


def decode_result(data: bytes, encoding: str | None, expected: Any, *, is_own_type: bool = True) -> Any:
    """Decode what ``encode_result`` has encoded. Never use this for what others send: it skips validation.

    Args:
        data: the bytes.
        encoding: their encoding.
        expected: the type that the value must have.
        is_own_type: whether that is the annotation of whoever returned it, and not the demand of a reader.

    Raises:
        Undecodable: the type has changed so that the value no longer fits.
    """
    if encoding != JSON:
        if encoding == UNEXPECTED_BYTES and is_own_type:
            return data
        if encoding == BYTES and _bytes_class(expected) is None:
            raise Undecodable(f"expected {name_of(expected)}, got raw bytes")
        return decode_value(data, encoding, expected)
    is_unvalidated = data.endswith(UNVALIDATED)
    try:
        reader = reader_of(expected)
        value = reader(data, Checks.NONE) if is_unvalidated else reader(data)
        if is_unvalidated and not (is_own_type or isinstance(value, tuple(reader.shape.records))):
            value = reader(without_class_tags(data))
    except Exception as error:  # noqa: BLE001 - a validator may raise anything
        if is_own_type and not is_unvalidated:
            return _without_validators(data, expected, _misfit(expected, error))
        raise _misfit(expected, error) from None
    return value


def decode_accepted(data: bytes, encoding: str | None, expected: Any) -> Any:
    """Decode a value that passed validation before. A validator that refuses it by now is skipped.

    Raises:
        Undecodable: the type has changed so that the value no longer fits.
    """
    try:
        return decode_value(data, encoding, expected)
    except Exception as error:  # noqa: BLE001 - a validator may raise anything
        return _without_validators(data, expected, error)


def _without_validators(data: bytes, expected: Any, refusal: Exception) -> Any:
    with suppress(*_MISFIT):
        return reader_of(expected)(data, Checks.TYPES)
    raise refusal from None


def _misfit(expected: Any, error: Exception, encoding: str | None = None) -> Undecodable:
    called = "" if encoding is None else f" (its encoding is called {encoding!r})"
    return Undecodable(f"not a valid {name_of(expected)}{called}: {why(error)}")


def _bytes_class(expected: Any) -> type[Any] | None:
    """The class in which a type takes raw bytes; None if it takes none."""
    if expected is bytes or _is_untyped(members := union_members(expected)):
        return bytes
    with suppress(NameError):
        for member in map(shape_of, members):
            if member.form is Form.ANY:
                return bytes
            if inspect.isclass(member.bare) and issubclass(member.bare, _RAW):
                return member.bare
    return None


def _is_untyped(members: tuple[Any, ...]) -> bool:
    return bytes not in members and any(member in UNTYPED for member in members)


def _is_json(data: bytes) -> bool:
    try:
        parse_json(data)
    except (ValueError, RecursionError):
        return False
    return True
