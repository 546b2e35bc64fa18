"""JSON Schemas for Python types, which let the engine validate a value without importing its type.

A schema describes its type as closely as possible, for forms and documentation. Two keywords mark where the
type's decoder differs from the schema: ``x-unchecked`` where it may accept more, and ``x-validated`` where it
may accept less.
"""

import functools
import inspect
import sys
from collections.abc import Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from types import NoneType
from typing import Any, Final, Literal, get_origin
from uuid import UUID

import msgspec

from flowfabric.codec.constraints import Constraints
from flowfabric.codec.json_form import is_pydantic
from flowfabric.codec.json_readers import reader_of
from flowfabric.codec.type_hints import name_of, union_members
from flowfabric.codec.type_shapes import UNTYPED, Form, Shape, shape_of, subclasses_of
from flowfabric.contracts.limits import JSON_CHARS_MAX
from flowfabric.core.payloads.payload_schemas import (
    ALIASES,
    COERCING,
    LISTS_ARGUMENTS,
    OTHER_NAMES,
    UNCHECKED,
    VALIDATED,
)
from flowfabric.core.payloads.schema_keywords import is_basic
lazy from flowfabric.codec import model_schemas

_CHECKED_SCALARS: Final = (
    str, int, float, bool, None, NoneType, Literal, date, datetime, time, timedelta, Decimal, UUID,
)  # fmt: skip
"""The scalar types for which the engine's schema validation is as strict as decoding the value."""
_TIME_FORMATS: Final = {datetime: "date-time", time: "time"}
_JSON_TYPES: Final = {Form.ARRAY: "array", Form.TUPLE: "array", Form.MAPPING: "object", Form.SCALAR: "string"}


def schema_of(kind: Any, *, as_written: bool = False) -> str:
    """Return a type's JSON Schema, or an empty string if the type accepts any value or has no schema.

    With ``as_written``, the schema describes what Pydantic models write instead of what they accept.
    """
    try:
        hash(kind)
    # A type with unhashable annotations cannot be cached.
    except TypeError:
        return _make_schema(kind, as_written=as_written)
    return _cached_schema(kind, as_written=as_written)


def input_schema(kind: Any) -> str:
    """Return a handler's input schema, which accepts every value that the type or a subclass accepts."""
    if not (text := schema_of(kind)):
        return ""
    try:
        is_certain = not _reads_more(shape_of(kind), forbids_fields='"additionalProperties":false' in text)
    except Exception:  # noqa: BLE001 - such as a name that is not defined yet; the worker still validates
        is_certain = False
    if not is_certain:
        text = msgspec.json.encode({**msgspec.json.decode(text), UNCHECKED: True}).decode()
    return text if len(text) <= JSON_CHARS_MAX else ""


def constrained_schema(constraints: Constraints) -> str:
    """Return the ``input_schema`` of a parameter with constraints, including the limits that it can state."""
    if not (text := input_schema(constraints.published) or input_schema(constraints.bare)):
        return ""
    marks = {VALIDATED: True, **({UNCHECKED: True} if constraints.accepts_other_forms else {})}
    text = msgspec.json.encode(msgspec.json.decode(text) | marks).decode()
    return text if len(text) <= JSON_CHARS_MAX else ""


def arguments_schema(
    schemas: Mapping[str, str],
    *,
    positional: Sequence[str],
    required: Sequence[str],
    others: str | None,
    aliases: Mapping[str, str],
) -> str:
    """Return the schema of an input that lists arguments, as an object by name or an array by position.

    Args:
        schemas: the ``input_schema`` of each parameter, by name.
        positional: the names of the parameters that can be given by position.
        required: the names of the parameters without a default.
        others: the schema of the arguments with other names, or None if there may be none.
        aliases: the name of the parameter that each alias stands for.
    """
    top: dict[str, Any] = {LISTS_ARGUMENTS: True}
    if aliases:
        top[ALIASES] = {name: alias for alias, name in aliases.items()}
        if len(top[ALIASES]) < len(aliases):  # The keyword has room for one alias of each name.
            top[UNCHECKED] = True
            top[OTHER_NAMES] = {
                name: [one for one in aliases if aliases[one] == name] for name in top[ALIASES]
            }
    definitions: dict[str, Any] = {}

    def embedded(text: str) -> dict[str, Any]:
        part: dict[str, Any] = msgspec.json.decode(text or "{}")
        top.update({keyword: part.pop(keyword) for keyword in (COERCING, VALIDATED) if keyword in part})
        return _move_definitions(part, definitions)

    properties = {name: embedded(text) for name, text in schemas.items()}
    schema: dict[str, Any] = {
        "type": "object",
        "properties": properties,
        "required": required,
        "additionalProperties": False if others is None else embedded(others),
    }
    if positional and set(required) <= set(positional):
        items = [properties[name] for name in positional]
        schema |= {"type": ["object", "array"], "prefixItems": items}
        schema |= {"minItems": len(required), "maxItems": len(positional)}
    text = msgspec.json.encode({**schema, **({"$defs": definitions} if definitions else {}), **top}).decode()
    return text if len(text) <= JSON_CHARS_MAX else ""


def _make_schema(kind: Any, *, as_written: bool) -> str:
    if any(member in (bytes, *UNTYPED) for member in union_members(kind)):
        return ""
    try:
        schema = (_model_schema if is_pydantic(kind) else _msgspec_schema)(kind, as_written=as_written)
        if _may_refuse_more(shape_of(kind), schema):
            schema[VALIDATED] = True
        return msgspec.json.encode(schema).decode()
    except Exception:  # noqa: BLE001 - a model's schema may raise any error; decoding still validates
        return ""


_cached_schema = functools.lru_cache(1_024)(_make_schema)


def _model_schema(kind: Any, *, as_written: bool) -> dict[str, Any]:
    return model_schemas.written_model_schema(kind) if as_written else model_schemas.model_schema(kind)


def _msgspec_schema(kind: Any, *, as_written: bool) -> dict[str, Any]:
    """Return msgspec's schema for a type, with nested Pydantic models added and inexact parts corrected."""
    definitions: dict[str, Any] = {}
    top: dict[str, Any] = {}

    def describe(inner: Any) -> dict[str, Any]:
        if _is_secret(inner):
            return {"title": name_of(inner), "format": "password", "writeOnly": True}
        if not is_pydantic(inner):
            return {"title": name_of(inner)}
        model = _model_schema(inner, as_written=as_written)
        top[COERCING] = model.pop(COERCING)
        return _move_definitions(model, definitions)

    # msgspec rejects a union of several untagged classes, so describe each of its members separately.
    members = shape_of(kind).members
    is_mixed = sum(member.form in (Form.RECORD, Form.TYPED_DICT) for member in members) > 1
    is_mixed = is_mixed and not all(_tag_field(member) for member in members if member.form is Form.RECORD)
    shapes = members if is_mixed else (shape_of(kind),)
    kinds = [member.kind for member in shapes]
    # Reserve the names that msgspec gives to its own definitions, so that no model takes one.
    _, reserved = msgspec.json.schema_components(kinds, schema_hook=lambda _: {"title": ""})
    definitions.update(dict.fromkeys(reserved))
    options, components = msgspec.json.schema_components(kinds, schema_hook=describe)
    for shape, option in zip(shapes, options, strict=True):
        _correct(shape, option, components, set())
    for name in reserved:
        del definitions[name]
    definitions.update(components)
    schema = {"anyOf": list(options)} if is_mixed else options[0]
    return {**schema, **({"$defs": definitions} if definitions else {}), **top}


def _move_definitions(schema: dict[str, Any], definitions: dict[str, Any]) -> dict[str, Any]:
    """Move a schema's ``$defs`` to ``definitions``, and return the rest of the schema.

    If another class has taken one of their names, all are renamed, because they may refer to each other.
    """
    own = schema.pop("$defs", {})
    if any(definitions.get(name, definition) != definition for name, definition in own.items()):
        suffix = f"-{len(definitions)}"
        text = msgspec.json.encode([schema, {name + suffix: part for name, part in own.items()}]).decode()
        for name in own:
            text = text.replace(f'"#/$defs/{name}"', f'"#/$defs/{name}{suffix}"')
        schema, own = msgspec.json.decode(text)
    definitions.update(own)
    return schema


def _correct(shape: Shape, part: Any, definitions: dict[str, Any], seen: set[str]) -> None:
    """Correct the schema that msgspec generated for a type, in place.

    Add a ``format`` to datetimes and times, and make the tag field of a struct optional unless the struct is
    in a tagged union.
    """
    if not isinstance(part, dict) or is_pydantic(shape.origin) or "discriminator" in part:
        return
    if shape.form is Form.UNION:
        for option in part.get("anyOf", (part,)):
            for member in _members_for_option(shape, option, definitions):
                _correct(member, option, definitions, seen)
    elif "$ref" in part:
        if (name := part["$ref"].rpartition("/")[2]) not in seen:
            seen.add(name)
            _correct(shape, definitions.get(name), definitions, seen)
    elif shape.form is Form.SCALAR:
        if shape.origin in _TIME_FORMATS:
            part["format"] = _TIME_FORMATS[shape.origin]
    elif shape.arguments:
        _correct(
            shape.arguments[-1], part.get("items") or part.get("additionalProperties"), definitions, seen
        )
    else:
        if _tag_field(shape) in part.get("required", ()):
            part["required"].remove(_tag_field(shape))
        for field in shape.fields:
            _correct(field.shape, part.get("properties", {}).get(field.key), definitions, seen)


def _members_for_option(union: Shape, option: dict[str, Any], definitions: dict[str, Any]) -> list[Shape]:
    """Return the members of a union that one ``anyOf`` option of its schema describes.

    Members are matched by class name or JSON type. This works because msgspec allows only one member of each
    JSON type in a union.
    """
    title = definitions.get(option.get("$ref", "").rpartition("/")[2], {}).get("title")
    return [
        member
        for member in union.members
        if title == name_of(member.origin) or _JSON_TYPES.get(member.form, "") == option.get("type")
    ]


def _tag_field(shape: Shape) -> str | None:
    return getattr(getattr(shape.origin, "__struct_config__", None), "tag_field", None)


def _may_refuse_more(shape: Shape, schema: dict[str, Any]) -> bool:
    """Return whether decoding the type may reject a value that passes the engine's schema validation.

    This is the case if the type has validators, or constraints that the engine does not enforce.
    """
    for part in shape.reachable(into_models=False):
        kind = part.origin
        if part.form is Form.SCALAR and kind not in _CHECKED_SCALARS and not _is_enum(kind):
            return True
        if is_pydantic(kind) or hasattr(kind, "__post_init__") or hasattr(kind, "__attrs_attrs__"):
            return True
        if _tag_field(part) or (part.form is Form.MAPPING and part.arguments[0].bare not in (str, Any)):
            return True
    return not is_basic(schema) or shape.needs_pydantic()


def _is_secret(kind: Any) -> bool:
    """Return whether a type is one of Pydantic's secret types."""
    module, kind = sys.modules.get("pydantic.types"), get_origin(kind) or kind
    return bool(
        module
        and inspect.isclass(kind)
        and issubclass(kind, (module.Secret, module.SecretStr, module.SecretBytes))
    )


def _is_enum(kind: Any) -> bool:
    return inspect.isclass(kind) and issubclass(kind, Enum)


def _reads_more(shape: Shape, *, forbids_fields: bool) -> bool:
    """Return whether a type's decoder may accept a value that its schema rejects."""
    if any(member.bare in (bytearray, memoryview) for member in shape.members):
        return True
    for part in shape.reachable(into_models=False):
        kind = part.origin
        if _is_enum(kind) and any("_missing_" in vars(base) for base in kind.__mro__ if base is not Enum):
            return True
        # If Pydantic decodes this part, it may accept more than the schema, which msgspec generated.
        if reader_of(part.kind).adapter is not None:
            return True
    return any(
        forbids_fields or _loosens(subclass, record)
        for record in shape.records
        for subclass in subclasses_of(record)
    )


def _loosens(subclass: type[Any], base: type[Any]) -> bool:
    """Return whether a subclass may accept a value that its base class rejects.

    This matters because the decoder tries subclasses as well as the declared class.
    """

    def fields(kind: type[Any]) -> list[tuple[str, Any, bool]]:
        return [(field.key, field.shape.kind, field.is_required) for field in shape_of(kind).fields]

    def settings(kind: Any) -> tuple[object, ...]:
        if not is_pydantic(kind):
            config = getattr(kind, "__struct_config__", None)
            return (config.tag, config.array_like) if config else ()
        decorators = kind.__pydantic_decorators__
        validators = (*decorators.field_validators.values(), *decorators.model_validators.values())
        functions = [getattr(validator.func, "__func__", validator.func) for validator in validators]
        return (
            kind.model_config,
            functions,
            [kind.model_fields[name].validation_alias for name in base.model_fields],
        )

    inherited = fields(subclass)
    return any(field not in inherited for field in fields(base)) or settings(subclass) != settings(base)
