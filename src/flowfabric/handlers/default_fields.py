"""Leaving fields with their default out of an input's digest, so that a class can gain optional fields."""

from collections.abc import Collection, Mapping
from types import NoneType
from typing import Any, Final

from flowfabric.codec.field_defaults import defaults_of
from flowfabric.codec.json_form import (
    fields_of,
    is_pydantic,
    split_array,
    split_object,
    write_json,
)
from flowfabric.codec.type_shapes import Form, Shape, shape_of
from flowfabric.core.payloads.call_digests import default_checksum
from flowfabric.core.payloads.payload_marks import ARGUMENTS, without_marks
from flowfabric.handlers import BoundCall
from flowfabric.handlers.parameters import Parameters

_CLASS: Final = "\x00class"


def without_default_fields(
    parameters: Parameters | None, value: Any, payload: bytes, encoding: str, classes: set[Any]
) -> bytes | None:
    """Return an input's JSON without the fields that have their default, or None if that changes nothing.

    Only fixed defaults and empty collections count: no factory is called. A field stays if a dict or a
    Pydantic model shows that it was set. The classes that the input uses are added to ``classes``.
    """
    if encoding not in ("json", ARGUMENTS) or b"{" not in payload:
        return None
    if isinstance(value, BoundCall):
        value = value.arguments if encoding == ARGUMENTS else next(iter(value.arguments.values()), None)
    data = without_marks(payload, encoding).strip()
    try:
        if (
            parameters is None
            or fields_of(value) is not None
            or (parameters.single and encoding != ARGUMENTS)
        ):
            kind = parameters.known_type_of(parameters.single) if parameters and parameters.single else Any
            reduced = _reduced(value, data, shape_of(kind), classes)
        else:
            names = value if isinstance(value, Mapping) else parameters.positional
            values = value.values() if isinstance(value, Mapping) else value
            shapes = [shape_of(parameters.known_type_of(name)) for name in names]
            reduced = _with_parts(
                data, dict(zip(names, zip(values, shapes, strict=False), strict=False)), classes
            )
    except ValueError, TypeError, NameError, RecursionError:
        return None
    return None if reduced == data else reduced


def default_checksums(classes: set[Any]) -> tuple[int, ...]:
    """Return a checksum of each default of some classes; see ``have_same_defaults``."""
    defaults = (item for kind in classes for item in defaults_of(kind).items())
    return tuple(sorted({default_checksum(key, text) for key, text in defaults}))


def _reduced(value: Any, data: bytes, declared: Shape, classes: set[Any]) -> bytes:
    if b"{" not in data or data.startswith(b'"'):
        return data
    options = [member for member in declared.members if member.bare is not NoneType]
    shape = options[0] if len(options) == 1 else shape_of(Any)
    fields = fields_of(value)
    if fields is not None and type(value) is not shape.origin:
        # Where several classes may stand, they may differ only in a default such as `kind = "refund"`.
        reduced = _reduced(value, data, shape_of(type(value)), classes)
        name = write_json(type(value).__name__)
        return _object(split_object(reduced) | {_CLASS: name}) if data.startswith(b"{") else data
    if shape.form is Form.RECORD:
        if not data.startswith(b"{"):
            return data
        given, defaults = fields or (value if isinstance(value, Mapping) else {}), defaults_of(shape.origin)
        classes.add(shape.origin)
        named = value.model_fields_set if is_pydantic(type(value)) else () if fields else given
        kept = {field.key for field in shape.fields if field.name in named or field.key in named}
        members = split_object(data).items()
        data = _object({key: text for key, text in members if key in kept or text != defaults.get(key)})
        return _with_parts(
            data, {field.key: (given.get(field.name), field.shape) for field in shape.fields}, classes
        )
    item = shape.arguments[-1] if shape.form in (Form.ARRAY, Form.MAPPING) else shape_of(Any)
    pairs = (
        value.items()
        if isinstance(value, Mapping)
        else enumerate(value if isinstance(value, Collection) else ())
    )
    return _with_parts(data, {str(key): (part, item) for key, part in pairs}, classes)


def _with_parts(data: bytes, parts: Mapping[str, tuple[Any, Shape]], classes: set[Any]) -> bytes:
    """Reduce the members of an object by name, or the items of an array in order."""
    if data.startswith(b"["):
        pairs = zip(split_array(data), parts.values(), strict=True)
        return b"[%b]" % b",".join(_reduced(value, text, shape, classes) for text, (value, shape) in pairs)
    if b"{" not in data[1:]:
        return data
    members = split_object(data)
    for key in members.keys() & parts.keys():
        members[key] = _reduced(parts[key][0], members[key], parts[key][1], classes)
    return _object(members)


def _object(members: Mapping[str, bytes]) -> bytes:
    return b"{%b}" % b",".join(write_json(key) + b":" + text for key, text in members.items())
