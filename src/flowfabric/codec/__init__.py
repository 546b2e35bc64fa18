"""Between Python values and the opaque bytes that the engine keeps.

Values travel as JSON, and ``bytes`` as they are. The encoding is kept beside the bytes, so a reader
knows which of the two it holds. Clients of the contracts may name it as they like: then the type that
is wanted decides.

A value is read back once before it is stored. An input that would not arrive as it was sent is refused. A
result is stored even if it fails validation, because the work that made it is done.
"""

from __future__ import annotations

import functools
import inspect
import logging
import re
from collections.abc import Iterator
from contextlib import suppress
from types import NoneType
from typing import Any, Final, cast

import msgspec

from flowfabric.codec.json_form import (
    expanded,
    fields_of,
    has_private_fields,
    has_zone,
    parse_json,
    why,
    write_fieldwise,
    write_json,
    write_without_models,
)
from flowfabric.codec.json_marks import add_marks
from flowfabric.codec.json_readers import Checks, Reader, read_key, reader_of
from flowfabric.codec.roundtrip import (
    Part,
    changed_class,
    class_label,
    is_equal,
    lost_part,
    parts_in,
    restored,
    zone_label,
)
from flowfabric.codec.type_hints import name_of, union_members
from flowfabric.codec.type_shapes import UNTYPED, Form, Shape, shape_of
from flowfabric.core.payload_marks import (
    FIELDWISE,
    LABELLED_ENDS,
    UNVALIDATED,
    split_labels,
    with_labels,
    without_class_tags,
)

JSON: Final = "json"
BYTES: Final = "bytes"
UNEXPECTED_BYTES: Final = "unexpected-bytes"
"""The encoding of a result that is ``bytes`` although its annotation says otherwise."""

_MASK: Final = b"**********"
"""What pydantic writes in the place of a secret."""
_STAR: Final = ord("*")

_TIME: Final = re.compile(rb":\d\d:\d\d")

_BUILTIN: Final = (str, int, float, bool, dict, list)
"""Types that JSON has: a value of exactly this type is read back as one."""
_SCALARS: Final = frozenset({str, int, float, bool, NoneType})
_CONTAINERS: Final = frozenset({dict, list, tuple, set, frozenset})
_RAW: Final = (bytes, bytearray, memoryview)
_NO_FORM: Final = (TypeError, ValueError, ArithmeticError, RecursionError)
_MISFIT: Final = (TypeError, ValueError, RecursionError, NameError, LookupError)

_ALL: Final = Checks.ALL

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
    if isinstance(value, _RAW):
        return encode_value(value)
    try:
        data = write_without_models(value)
    except _NO_FORM:
        data = None
    if data is None:
        data = add_marks(encode_value(value)[0], value)
    if _has_private_part(value):
        with suppress(*_NO_FORM):
            data = add_marks(write_json(expanded(value)), value)
    return (_with_zones(data, value) if _TIME.search(data) and has_zone(value) else data), JSON


def _has_private_part(value: Any) -> bool:
    """Whether a value may contain private fields of an attrs class. A record is judged by its class."""
    parts = [value]
    for part in parts:
        kind: Any = type(part)
        if kind in _CONTAINERS:
            items = part.values() if kind is dict else part
            parts += () if _SCALARS.issuperset(map(type, items)) else items
        elif kind not in _SCALARS and _names_private_fields(kind):
            return True
    return False


@functools.lru_cache(1_024)
def _names_private_fields(kind: Any) -> bool:
    return any(has_private_fields(one) for one in cast("frozenset[Any]", shape_of(kind).records))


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
    for form in _forms(value, reader, is_result=is_result):
        is_unvalidated = form.endswith(UNVALIDATED)
        try:
            read = reader(form, Checks.NONE) if is_unvalidated else reader(form)
        except misfits as error:
            refusal = refusal or _misfit(expected, error)
            continue
        if isinstance(value, str) and isinstance(read, _RAW):
            refusal = refusal or Undecodable(f"expected {name_of(expected)}, got str")
            continue
        # The reader of an input may take less of plain data, so that senders can be deployed first.
        is_same = is_equal(value, read) or (not is_result and is_equal(value, parse_json(form)))
        data, changed = form, None
        if is_same and not (is_result and reader.shape.has_equal_members):
            data = _with_zones(form, value) if reader.may_have_times() and has_zone(value) else form
        elif is_unvalidated or _may_need_labels(value, reader, is_result=is_result):
            with suppress(RecursionError):
                data, read, changed = _labelled(form, value, read, reader.shape, is_result=is_result)
            is_same = is_same or is_equal(value, read)
        if not is_same:
            if loss := _loss(value, read, data, expected):
                refusal = loss if is_result else refusal or loss
                continue
            if parts := changed or changed_class(value, read, reader.union_classes):
                inexact = inexact or (data, parts)
                continue
        if is_unvalidated:
            log.warning(_KEPT, result_of, refusal or "it does not come back from its usual JSON")
        return data
    if inexact is None:
        assert refusal is not None
        raise refusal
    data, (sent, read) = inexact
    _report_change(sent, read, reader, result_of)
    return data


def _report_change(sent: Any, read: Any, reader: Reader, result_of: str | None) -> None:
    """Warn of a part of a result that changes its class, and refuse such an input."""
    change = f"a {type(sent).__name__} would come back as a {type(read).__name__}"
    named = reader.shape.records
    if result_of is not None:
        log.warning("in the result of %s, %s", result_of, change)
    elif type(sent) in named and isinstance(read, type(sent)) and type(read) not in named:
        raise Undecodable(f"{change}: it does not pass its own validation, only that of this subclass")
    # A record whose tag did not help is of a class that the reader does not name.
    elif fields_of(sent) is None or isinstance(read, str):
        raise Unencodable(f"{change}, which is written the same way; name only one of them in the type")


def _with_zones(data: bytes, value: Any) -> bytes:
    """Label the times that have a zone."""
    with suppress(RecursionError):
        parts = parts_in(value, parse_json(without_class_tags(data)), shape_of(Any))
        return with_labels(data, [zone_label(part.value) for part in parts])
    return data


def _may_need_labels(value: Any, reader: Reader, *, is_result: bool) -> bool:
    """Rule out most values by their type, because comparing every part takes long."""
    if reader.shape.has_lookalikes or reader.has_subclasses() or (reader.shape.has_times and has_zone(value)):
        return True
    return not is_result and write_without_models(value) is None  # its keys may have become text


def _labelled(
    data: bytes, value: Any, read: Any, shape: Shape, *, is_result: bool
) -> tuple[bytes, Any, tuple[Any, Any] | None]:
    """Label the parts that have lost their zone or, in a result, their class.

    Returns:
        The document, what is read from it, and a part that still changes its class, before and after.
    """
    parsed = parse_json(without_class_tags(data))
    sent, plain = parts_in(value, parsed, shape), parts_in(read, parsed, shape)
    zones = [zone_label(part.value) for part in sent]
    classes = [
        class_label(part, came.value) if is_result else "" for part, came in zip(sent, plain, strict=True)
    ]
    for _ in range(2):
        labels = [name + zone for name, zone in zip(classes, zones, strict=True)]
        again = restored(read, parsed, shape, labels, _read_part) if any(labels) else read
        pairs = list(zip(sent, plain if again is read else parts_in(again, parsed, shape), strict=True))
        # A label must give the value that was sent: Pydantic writes bytes as text, which is not base64.
        fitting = [
            name if name and is_equal(part.value, came.value) else ""
            for name, (part, came) in zip(classes, pairs, strict=True)
        ]
        if fitting == classes:
            break
        classes = fitting
    changes = (
        (part.value, came.value)
        for part, came in pairs
        if class_label(part, came.value) and not is_equal(part.value, came.value)
    )
    return (data if again is read else with_labels(data, labels)), again, next(changes, None)


def _read(reader: Reader, data: bytes, checks: Checks = Checks.ALL, *, is_result: bool = False) -> Any:
    """Read a document and apply its labels. Only a result may name classes, for they bypass validators."""
    if not data.endswith(LABELLED_ENDS):
        return reader(data, checks)
    data, labels = split_labels(data)
    value, parsed = reader(data, checks), parse_json(without_class_tags(data))
    return restored(value, parsed, reader.shape, labels, _read_part if is_result else None)


def _read_part(shape: Shape, part: Part) -> Any:
    return read_key(shape, part.parsed) if part.is_key else reader_of(shape.bare)(write_json(part.parsed))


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
    except _NO_FORM:
        pass  # it is reported below, unless the expanded form can be written
    else:
        yield data
    written = value
    with suppress(*_NO_FORM):
        written = expanded(value)
    try:
        plain = write_json(written)
    except _NO_FORM as error:
        if is_result:
            with suppress(*_NO_FORM):
                yield _with_tags(write_fieldwise(written), value, reader) + FIELDWISE
        raise _no_form(value, error) from error
    if written is not value:
        yield add_marks(plain, value)
    tagged = [_with_tags(plain, value, reader)]
    with suppress(*_NO_FORM):
        tagged.append(_with_tags(write_json(written, with_subclasses=True), value, reader))
    yield from dict.fromkeys(tagged)
    if is_result:
        yield from (data + UNVALIDATED for data in dict.fromkeys(tagged))
        with suppress(*_NO_FORM):
            yield _with_tags(write_fieldwise(written), value, reader) + FIELDWISE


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
    reason = (
        "it contains itself, or its recursion is too deep" if isinstance(error, RecursionError) else error
    )
    return Unencodable(f"a {name_of(type(value))} cannot be stored: {reason}")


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
        return data.decode() if str in wanted and not is_json else _read(reader_of(expected), data)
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
        value = _read(reader, data, Checks.NONE if is_unvalidated else _ALL, is_result=True)
        if is_unvalidated and not (is_own_type or isinstance(value, tuple(reader.shape.records))):
            value = _read(reader, without_class_tags(data), is_result=True)
    except Exception as error:  # noqa: BLE001 - a validator may raise anything
        if is_own_type and not is_unvalidated:
            return _without_validators(data, expected, _misfit(expected, error), is_result=True)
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


def _without_validators(data: bytes, expected: Any, refusal: Exception, *, is_result: bool = False) -> Any:
    with suppress(*_MISFIT):
        return _read(reader_of(expected), data, Checks.TYPES, is_result=is_result)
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
