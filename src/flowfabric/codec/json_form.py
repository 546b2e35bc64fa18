"""Encoding any Python value as JSON, and parsing JSON without a target type.

JSON cannot express NaN or infinity. Like the standard ``json`` module, this module writes and parses them as
``NaN`` and ``Infinity``.
"""

import copy
import dataclasses
import functools
import json
import re
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, ValuesView
from collections.abc import Set as AbstractSet
from contextlib import suppress
from datetime import datetime, time, timedelta, timezone
from operator import attrgetter
from typing import Any, Final
lazy import zoneinfo

import msgspec

from flowfabric.codec.django_models import django_obstacle
from flowfabric.codec.errors import Unencodable
from flowfabric.codec.json_scalars import plain_scalar
from flowfabric.codec.type_hints import name_of

_CONSTANTS: Final = re.compile(rb"NaN|Infinity")
_STRING_OR_CONSTANT: Final = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"|(NaN|-?Infinity)')
_QUOTED_CONSTANT: Final = re.compile(rb'\[\t"(NaN|-?Infinity)"\t\]')
_FLOAT: Final = 0xCB
"""The byte that precedes a float in msgpack. Searching for a single byte is very cheap."""
_NOT_FINITE: Final = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")
"""The start of a msgpack float whose exponent bits are all set, which means NaN or infinity."""

_ATOMS: Final = frozenset({str, int, float, bool, type(None)})
_TIMES: Final = (datetime, time)
_MINUTE: Final = timedelta(minutes=1)
_SHORT_LIST_MAX: Final = 8

_encode: Final = msgspec.json.Encoder().encode
_decode: Final = msgspec.json.Decoder().decode


def write_json(value: Any, *, with_subclasses: bool = False) -> bytes:
    """Encode any value as JSON.

    Args:
        value: the value to encode.
        with_subclasses: whether to write all fields of a model that is nested in a Pydantic model. By
            default, Pydantic writes only the fields of the class that the outer model's annotation names.

    Raises:
        TypeError, ValueError, ArithmeticError, RecursionError: the value is not JSON-serialisable.
    """
    hook = functools.partial(_write_inner, with_subclasses=True) if with_subclasses else _write_inner
    if is_model(value):
        data: bytes = value.model_dump_json(**_dump_options(with_subclasses=with_subclasses)).encode()
    else:
        data = msgspec.json.encode(value, enc_hook=hook)
    return _with_constants(data, value, hook) if data.find(b"null") >= 0 else data


def write_fieldwise(value: Any) -> bytes:
    """Encode a value, writing its Pydantic models field by field like dataclasses, with bytes as base64.

    Raises:
        TypeError, ValueError, ArithmeticError, RecursionError: the value is not JSON-serialisable.
    """

    def hook(part: Any) -> Any:
        kind: Any = type(part)
        # Do not bypass a model's custom serializers, because they may hide data that must not be stored.
        if not is_model(part) or has_serializers(kind):
            return _write_inner(part)
        if is_root_model(kind):
            return part.root
        keys = (field_keys(kind) or {}).items()
        written = (item for item in keys if item[0] in vars(part) and not kind.model_fields[item[0]].exclude)
        return {key: vars(part)[name] for name, key in written} | (part.model_extra or {})

    return _with_constants(msgspec.json.encode(value, enc_hook=hook), value, hook)


def write_without_models(value: Any) -> bytes | None:
    """Encode a value using only msgspec. Return None if that fails, as it does for Pydantic models."""
    try:
        data = _encode(value)
    except TypeError:
        return None
    return _with_constants(data, value, None) if data.find(b"null") >= 0 else data


def expanded(value: Any) -> Any:
    """Convert the parts of a value that msgspec and Pydantic cannot fully encode, and return a copy.

    A mapping key that is ``None``, a tuple, a set, or an object such as a dataclass is replaced by its JSON
    text. An attrs instance with private fields, which msgspec would omit, is replaced by a dict. If nothing
    needs converting, the value itself is returned.

    Raises:
        TypeError, ValueError, ArithmeticError, RecursionError: a key is not JSON-serialisable.
    """
    kind: Any = type(value)
    if kind in _ATOMS:
        return value
    if (fields := fields_of(value)) is not None:
        parts = {name: expanded(part) for name, part in fields.items()}
        if has_private_fields(kind):
            return {name: part for name, part in parts.items() if name[0] != "_" or _is_serialisable(part)}
        return with_fields(value, {name: part for name, part in parts.items() if part is not fields[name]})
    if isinstance(value, Mapping):
        old = [part for item in value.items() for part in item]
        keys = (write_json(expanded(key)).decode() if is_json_key(key) else key for key in value)
        new = [part for item in zip(keys, map(expanded, value.values()), strict=True) for part in item]
    elif is_sequence(value) or isinstance(value, AbstractSet):
        old = list(value)
        new = list(map(expanded, old))
    else:
        return value
    if all(before is after for before, after in zip(old, new, strict=True)):
        return value
    return dict(zip(new[::2], new[1::2], strict=True)) if isinstance(value, Mapping) else new


def is_json_key(key: Any) -> bool:
    """Return whether a mapping key has no natural string form, and is therefore written as its JSON text."""
    return key is None or isinstance(key, (bool, tuple, frozenset)) or fields_of(key) is not None


def _is_serialisable(value: Any) -> bool:
    with suppress(TypeError, ValueError):
        return bool(write_json(value))
    return False


def _with_constants(data: bytes, value: Any, hook: Callable[[Any], Any] | None) -> bytes:
    """Return ``data``, or encode the value again if msgspec wrote a NaN or infinity in it as ``null``.

    The check searches the value's msgpack encoding, which is faster than inspecting every part in Python.
    """
    try:
        packed = msgspec.msgpack.encode(value, enc_hook=hook)
        if _FLOAT not in packed or _NOT_FINITE.search(packed) is None:
            return data
    # msgpack cannot encode an integer of more than 64 bits, so assume that the value may contain NaN.
    except OverflowError:
        pass
    return _dumps(msgspec.to_builtins(value, str_keys=True, enc_hook=hook))


def _write_inner(value: Any, *, with_subclasses: bool = False) -> Any:
    """Convert a value that msgspec does not support into a value that it can encode."""
    if is_model(value):
        return value.model_dump(mode="json", **_dump_options(with_subclasses=with_subclasses))
    if (plain := plain_scalar(value)) is not NotImplemented:
        return plain
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, (deque, range, ValuesView, AbstractSet)):
        return list(value)
    numpy = sys.modules.get("numpy")
    if numpy is not None and isinstance(value, numpy.ndarray) and value.dtype.kind in "biufU":
        return value.tolist()
    raise TypeError(
        # A lazy object, such as ``request.user``, gives its model as ``__class__``.
        django_obstacle(value.__class__)
        or f"{name_of(type(value))} has no JSON form; use a dataclass, a msgspec struct or plain values"
    )


def _dump_options(*, with_subclasses: bool) -> dict[str, Any]:
    """Return the keyword arguments for Pydantic's ``model_dump`` and ``model_dump_json``.

    Pydantic's warnings about unvalidated models are turned off, because the codec checks the value more
    reliably by decoding it.
    """
    options = {"warnings": False, "fallback": _write_inner}
    return {**options, "serialize_as_any": True} if with_subclasses else options


def _dumps(plain: Any) -> bytes:
    return json.dumps(plain, ensure_ascii=False, separators=(",", ":")).encode()


def parse_json(data: bytes) -> Any:
    """Parse JSON into plain data.

    Raises:
        ValueError, RecursionError: the data is not valid JSON.
    """
    try:
        return _decode(data)
    except msgspec.DecodeError as error:
        return parse_constants(data, error)


def parse_constants(data: bytes, error: msgspec.DecodeError) -> Any:
    """Parse a document with the ``json`` module if msgspec rejected it for containing NaN or infinity.

    If msgspec rejected the document for another reason, raise ``error``.
    """
    if isinstance(error, msgspec.ValidationError) or _CONSTANTS.search(data) is None:
        raise error
    return json.loads(data)


def split_object(data: bytes) -> dict[str, bytes]:
    """Split a JSON object into its members, leaving each value as unparsed JSON.

    Raises:
        ValueError: the data is not a JSON object.
    """
    try:
        members = msgspec.json.decode(data, type=dict[str, msgspec.Raw])
    except msgspec.DecodeError:
        members = msgspec.json.decode(_quote_constants(data), type=dict[str, msgspec.Raw])
        return {key: _QUOTED_CONSTANT.sub(rb"\1", bytes(part)) for key, part in members.items()}
    return {key: bytes(part) for key, part in members.items()}


def split_array(data: bytes) -> list[bytes]:
    """Split a JSON array into its items, leaving each item as unparsed JSON.

    Raises:
        ValueError: the data is not a JSON array.
    """
    try:
        return list(map(bytes, msgspec.json.decode(data, type=list[msgspec.Raw])))
    except msgspec.DecodeError:
        items = msgspec.json.decode(_quote_constants(data), type=list[msgspec.Raw])
        return [_QUOTED_CONSTANT.sub(rb"\1", bytes(item)) for item in items]


def _quote_constants(data: bytes) -> bytes:
    """Rewrite each NaN and infinity in a JSON document as a quoted placeholder that msgspec accepts.

    The text is edited directly, because parsing and re-encoding it would lose the whitespace that carries
    type information.
    """
    if data.lstrip()[:1] not in (b"[", b"{"):
        return data
    return _STRING_OR_CONSTANT.sub(lambda token: b'[\t"%s"\t]' % token[1] if token[1] else token[0], data)


def is_pydantic(kind: Any) -> bool:
    """Return whether ``kind`` is a Pydantic model class."""
    return isinstance(kind, type) and hasattr(kind, "model_validate_json")


def is_table_model(kind: Any) -> bool:
    """Return whether ``kind`` is a SQLModel table class, whose constructor does not convert its fields."""
    return is_pydantic(kind) and bool(kind.model_config.get("table"))


def has_serializers(kind: Any) -> bool:
    """Return whether a Pydantic model class has a custom serializer for itself or any of its fields."""
    methods = kind.__pydantic_decorators__
    metadata = (type(item).__name__ for field in kind.model_fields.values() for item in field.metadata)
    is_annotated = any(name.endswith("Serializer") for name in metadata)
    return bool(
        methods.field_serializers
        or methods.model_serializers
        or kind.model_config.get("json_encoders")
        or is_annotated
    )


def is_model(value: Any) -> bool:
    """Return whether a value is an instance of a Pydantic model."""
    return hasattr(value, "__pydantic_fields_set__") and is_pydantic(type(value))


@functools.lru_cache(1_024)
def is_root_model(kind: Any) -> bool:
    """Return whether ``kind`` is a Pydantic root model, which is encoded as its only field, ``root``."""
    return bool(getattr(kind, "__pydantic_root_model__", False))


@functools.lru_cache(1_024)
def field_keys(kind: Any) -> dict[str, str] | None:
    """Return a record class's JSON keys by field name, or None for any other class.

    Record classes are Pydantic models, msgspec structs, dataclasses and attrs classes.
    """
    if is_pydantic(kind):
        by_alias = kind.model_config.get("serialize_by_alias")
        fields = kind.model_fields.items()
        return {name: (by_alias and field.serialization_alias) or name for name, field in fields}
    if issubclass(kind, msgspec.Struct):
        return dict(zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True))
    if dataclasses.is_dataclass(kind):
        return {field.name: field.name for field in dataclasses.fields(kind)}
    if hasattr(kind, "__attrs_attrs__"):
        return {field.name: field.name for field in kind.__attrs_attrs__}
    return None


def fields_of(value: Any) -> dict[str, Any] | None:
    """Return the field values, by name, of a dataclass, model, struct or attrs instance; otherwise None."""
    kind: Any = type(value)
    if (keys := field_keys(kind)) is None:
        return None
    if is_model(value):
        # Read the instance dict, because accessing a deprecated Pydantic field as an attribute emits a
        # warning.
        attributes = vars(value)
        fields = {name: attributes[name] if name in attributes else read_field(value, name) for name in keys}
        return fields | (value.model_extra or {})
    return {name: read_field(value, name) for name in keys}


def read_field(record: Any, name: str, default: Any = None) -> Any:
    """Return a field's value, which an ORM may have to load, or ``default`` if the field was never set.

    Raises:
        Unencodable: the field cannot be loaded.
    """
    try:
        return getattr(record, name, default)
    except Exception as error:
        raise Unencodable(
            f"the field {type(record).__name__}.{name} cannot be read ({type(error).__name__}); load an "
            "object's fields before its session closes, or use expire_on_commit=False"
        ) from error


def with_fields(record: Any, fields: dict[str, Any]) -> Any:
    """Return a copy of a dataclass, model or similar object with the given fields replaced.

    The object's validators are not run.
    """
    if not fields:
        return record
    if is_table_model(kind := type(record)):
        # A copy would share its SQLAlchemy state with the original, so no session could save it.
        row = kind(**(fields_of(record) or {}) | fields)
        row.model_fields_set.intersection_update(record.model_fields_set)
        return row
    record = copy.copy(record)
    set_fields(record, fields)
    return record


def set_fields(record: Any, fields: dict[str, Any]) -> None:
    """Replace fields of a record in place, even if it is frozen, without running its validators."""
    setter = msgspec.structs.force_setattr if isinstance(record, msgspec.Struct) else object.__setattr__
    for name, part in fields.items():
        if is_model(record) and name in (record.model_extra or ()):
            record.model_extra[name] = part
        else:
            setter(record, name, part)


@functools.lru_cache(1_024)
def has_private_fields(kind: Any) -> bool:
    """Return whether ``kind`` is an attrs class with private fields, which msgspec does not encode."""
    return any(field.name.startswith("_") for field in getattr(kind, "__attrs_attrs__", ()))


def zone_name(zone: Any) -> str:
    """Return the IANA name of a ``ZoneInfo`` or of a zone from ``dateutil``, or else an empty string.

    This function does not import ``zoneinfo`` for other zones, because the import is slow.
    """
    if isinstance(zone, getattr(sys.modules.get("zoneinfo"), "ZoneInfo", ())):
        return getattr(zone, "key", None) or ""
    if isinstance(zone, getattr(sys.modules.get("dateutil.tz"), "tzfile", ())):
        return _zone_of_file(str(getattr(zone, "_filename", "")))
    return ""


@functools.lru_cache(1_024)
def _zone_of_file(path: str) -> str:
    """Return the name under which ``ZoneInfo`` finds a zone's file, or an empty string if it does not."""
    roots = (*zoneinfo.TZPATH, *sys.modules["dateutil.tz"].TZPATHS)
    name = next((path.removeprefix(f"{root}/") for root in roots if path.startswith(f"{root}/")), path)
    with suppress(LookupError, ValueError, OSError):
        return zoneinfo.ZoneInfo(name).key
    return ""


def has_offset_seconds(value: datetime | time) -> bool:
    """Return whether a UTC offset is not a whole number of minutes, so that JSON cannot express it."""
    return bool((value.utcoffset() or _MINUTE) % _MINUTE)


def has_zone(value: Any) -> bool:
    """Return whether a value contains a datetime or time whose time zone has a name.

    JSON preserves only the UTC offset of such a value, not the zone.
    """
    if "zoneinfo" not in sys.modules and "dateutil.tz" not in sys.modules:
        return False
    parts, seen = [value], set()
    for part in parts:
        kind: Any = type(part)
        if kind in _ATOMS:
            continue
        if isinstance(part, _TIMES):
            if zone_name(part.tzinfo):
                return True
        # Visit each object only once, because fields that are excluded from the JSON may form a cycle.
        elif id(part) not in seen:
            seen.add(id(part))
            if (read_fields := field_getter(kind)) is not None:
                parts += read_fields(part)
            elif kind is list and len(part) > _SHORT_LIST_MAX:
                parts += _possibly_zoned(part)
            elif kind is list or is_sequence(part) or isinstance(part, AbstractSet):
                parts += part
            elif isinstance(part, Mapping):
                parts += (*part, *part.values())
    return False


def _possibly_zoned(items: list[Any]) -> list[Any]:
    """Return the parts of a long list that may contain a time zone.

    If all items are dataclasses or structs of one class, each field is checked across all items together, for
    speed.
    """
    kinds: set[Any] = set(map(type, items))
    names = field_keys(kinds.pop()) if len(kinds) == 1 and not is_model(items[0]) else None
    try:
        columns = [list(map(attrgetter(name), items)) for name in names] if names else [items]
    # An item has a field that was never set, so the items must be inspected one by one.
    except AttributeError:
        return items
    candidates = []
    for column in columns:
        kinds = set(map(type, column))
        zones = map(type, map(attrgetter("tzinfo"), column))
        is_plain = kinds == {datetime} and set(zones) <= {timezone, type(None)}
        if not (is_plain or kinds <= _ATOMS):
            candidates += column
    return candidates


@functools.lru_cache(1_024)
def field_getter(kind: Any) -> Callable[[Any], Iterable[Any]] | None:
    """Return the fastest function for reading the field values of an instance of this class.

    Return None unless the class is a Pydantic model, a msgspec struct, a dataclass or an attrs class.
    """
    if field_keys(kind) is None:
        return None
    if issubclass(kind, msgspec.Struct):
        return msgspec.structs.astuple
    if is_pydantic(kind) or not any(getattr(base, "__slots__", ()) for base in kind.__mro__):
        return lambda record: getattr(record, "__dict__", {}).values()
    return lambda record: (fields_of(record) or {}).values()


def records_in(value: Any) -> Iterator[Any]:
    """Yield every record (model, struct, dataclass or attrs instance) in a value."""
    parts = [value]
    for part in parts:
        kind: Any = type(part)
        if kind in _ATOMS:
            continue
        if (names := field_keys(kind)) is not None:
            yield part
            parts += vars(part).values() if is_model(part) else [getattr(part, name, None) for name in names]
        elif isinstance(part, Mapping):
            parts += part.values()
        elif is_sequence(part) or isinstance(part, AbstractSet):
            parts += part


def is_sequence(value: Any) -> bool:
    """Return whether a value is encoded as a JSON array, and decoded in the same order."""
    return isinstance(value, Sequence) and not isinstance(value, (str, bytes, bytearray, memoryview))


def why(error: Exception) -> str:
    """Describe a validation error without quoting the invalid values, which may be secret."""
    details = getattr(error, "errors", None)
    if not callable(details):
        return str(error)
    problems = details(include_input=False, include_url=False, include_context=False)
    return "; ".join(
        f"{'.'.join(map(str, problem['loc'])) or 'value'}: {problem['msg']}" for problem in problems
    )
