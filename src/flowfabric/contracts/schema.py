"""JSON Schemas for the contracts, in both of their JSON encodings.

``PUBLIC`` is the encoding of ``wire.py``: bytes are arrays of numbers, and variants are externally tagged.
``PLAIN`` is the encoding of ``packed.py``: bytes are base64, and variants have a ``type`` field.
The schemas cover only the type annotations, not the cross-field rules in the commands' ``validate``.
"""

from collections.abc import Callable
from datetime import datetime
from enum import Enum, StrEnum
from types import NoneType, UnionType
from typing import Any, Final, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

from flowfabric.contracts.predicates import unwrap
from flowfabric.contracts.streams import StreamFrame
from flowfabric.contracts.wire import BARE, DIGITS, NEWTYPES, is_external


class Form(StrEnum):
    """The JSON encoding that a schema describes."""

    PUBLIC = "public"
    PLAIN = "plain"


Schema = dict[str, Any]

COMPONENTS: Final = "#/components/schemas/"
_SCALARS: Final[dict[Any, Schema]] = {
    str: {"type": "string"},
    int: {"type": "integer"},
    float: {"type": "number"},
    bool: {"type": "boolean"},
    datetime: {"type": "string", "format": "date-time"},
    object: {},
    Any: {},
    msgspec.Raw: {},
}
_LIMITS: Final = {"ge": "minimum", "gt": "exclusiveMinimum", "le": "maximum", "lt": "exclusiveMaximum"}
_SIZES: Final = {str: ("minLength", "maxLength"), dict: ("minProperties", "maxProperties")}
_ITEMS: Final = ("minItems", "maxItems")
_BYTE_ARRAY: Final[Schema] = {"type": "array", "items": {"type": "integer", "minimum": 0, "maximum": 255}}
_FRAME: Final[Schema] = {
    "type": "object",
    "properties": {
        "id": {"type": "string"},
        "fields": {"type": "object", "additionalProperties": {"type": "string"}},
    },
    "required": ["id", "fields"],
}


class Schemas:
    """Generates JSON Schemas, and collects the schemas of structs as named components.

    Args:
        form: the JSON encoding to describe.
        prefix: the start of every ``$ref``.
        name_of: returns a struct's component name. The default is the names of the form and of the class.

    Attributes:
        found: the struct schemas generated so far, by component name.
    """

    def __init__(
        self, form: Form, prefix: str = COMPONENTS, name_of: Callable[[type], str] | None = None
    ) -> None:
        self.form = form
        self.found: dict[str, Schema] = {}
        self._prefix = prefix
        self._name_of = name_of or (lambda kind: f"{form.title()}{kind.__name__}")

    def of(self, hint: Any) -> Schema:
        """Return the JSON Schema for a type hint."""
        base_type, rules, _ = unwrap(hint)
        origin = get_origin(base_type) or base_type
        if origin in (Union, UnionType):
            members = (member for member in get_args(base_type) if member is not msgspec.UnsetType)
            return {"anyOf": [self.of(member) for member in members]}
        if origin is Literal:
            return {"enum": list(get_args(base_type))}
        schema = self._base_schema(base_type, origin)
        return {**schema, **_limits(origin, rules)}

    def _base_schema(self, base_type: Any, origin: Any) -> Schema:
        if origin in _SCALARS:
            return dict(_SCALARS[origin])
        if origin is bytes:
            return dict(_BYTE_ARRAY) if self.form is Form.PUBLIC else {"type": "string", "format": "byte"}
        if origin is NoneType:
            return {"type": "null"}
        if origin is dict:
            return {"type": "object", "additionalProperties": self.of(get_args(base_type)[1])}
        if origin in (tuple, list, frozenset):
            return {"type": "array", "items": self.of(get_args(base_type)[0])}
        if issubclass(origin, Enum):
            return {"type": "string", "enum": [member.value for member in origin]}
        assert issubclass(origin, msgspec.Struct), origin
        return self._reference(origin)

    def _reference(self, kind: type[msgspec.Struct]) -> Schema:
        """Return a ``$ref`` to a struct's schema, generating the schema on first use."""
        if self.form is Form.PUBLIC and kind in BARE:
            return {"type": "string"}
        name = self._name_of(kind)
        if name not in self.found:
            self.found[name] = {}
            self.found[name] = self._struct(kind)
        return {"$ref": f"{self._prefix}{name}"}

    def _struct(self, kind: type[msgspec.Struct]) -> Schema:
        summary = (kind.__doc__ or "").strip().partition("\n")[0]
        schema = self._public(kind) if self.form is Form.PUBLIC else self._tagged(kind)
        return {"description": summary, **schema}

    def _public(self, kind: type[msgspec.Struct]) -> Schema:
        if kind is StreamFrame:
            return _FRAME
        tag = kind.__struct_config__.tag
        if tag is None or not is_external(kind):
            return self._tagged(kind)
        if not kind.__struct_fields__:
            return {"const": tag}
        hints = get_type_hints(kind, include_extras=True)
        inner = self.of(hints[NEWTYPES[kind]]) if kind in NEWTYPES else self._fields(kind)
        return {
            "type": "object",
            "properties": {str(tag): inner},
            "required": [str(tag)],
            "additionalProperties": False,
        }

    def _tagged(self, kind: type[msgspec.Struct]) -> Schema:
        schema = self._fields(kind)
        config = kind.__struct_config__
        if config.tag is not None and config.tag_field is not None:
            schema["properties"] = {config.tag_field: {"const": config.tag}, **schema["properties"]}
            schema["required"] = [config.tag_field, *schema.get("required", [])]
        return schema

    def _fields(self, kind: type[msgspec.Struct]) -> Schema:
        hints = get_type_hints(kind, include_extras=True)
        digits = DIGITS.get(kind, ()) if self.form is Form.PUBLIC else ()
        properties = {
            field.name: _DIGITS_SCHEMA if field.name in digits else self.of(hints[field.name])
            for field in msgspec.structs.fields(kind)
        }
        required = [field.name for field in msgspec.structs.fields(kind) if field.required]
        schema: Schema = {"type": "object", "properties": properties}
        return {**schema, "required": required} if required else schema


_DIGITS_SCHEMA: Final[Schema] = {"type": ["string", "null"], "pattern": "^[0-9]+$"}


def _limits(origin: Any, rules: dict[str, Any]) -> Schema:
    keywords = {_LIMITS[name]: rules[name] for name in _LIMITS.keys() & rules.keys()}
    min_keyword, max_keyword = _SIZES.get(origin, _ITEMS)
    if "min_length" in rules:
        keywords[min_keyword] = rules["min_length"]
    if "max_length" in rules:
        keywords[max_keyword] = rules["max_length"]
    if "pattern" in rules:
        keywords["pattern"] = _portable(rules["pattern"])
    return keywords


def _portable(pattern: str) -> str:
    """Convert a pattern to portable syntax, dropping Python-only anchors and the lone surrogate range."""
    return pattern.replace(r"\A", "^").replace(r"\Z", "$").replace(r"\ud800-\udfff", "")
