"""JSON Schemas for Pydantic models, adjusted so that they never reject a value that the model accepts.

Pydantic's schemas describe the usual form of a value, but its validators may accept other forms too. Where
that happens, the subschema is left in place, because input forms are built from it, but is marked as
``x-unchecked``. The engine then skips that subschema, and only the handler validates the value.
"""

from enum import Enum
from typing import Any, Final, cast

from pydantic import Secret, TypeAdapter
from pydantic.json_schema import GenerateJsonSchema
from pydantic_core import PydanticOmit

from flowfabric.core.payloads.payload_schemas import ALIASES, COERCING, OTHER_NAMES, UNCHECKED
from flowfabric.core.payloads.schema_keywords import BASIC_KEYWORDS

_LENIENT_TYPES: Final = (
    "any",
    "function-before",
    "function-wrap",
    "function-plain",
    "generator",
    "call",
    "named-tuple",
)
_MEASURED_LATER: Final = ("bytes", "set", "frozenset")
"""The types whose length Pydantic checks only after converting the value."""
_LENGTHS: Final = ("minLength", "maxLength", "minItems", "maxItems")
_SECRET_SERIALIZER: Final = cast("Any", TypeAdapter(Secret[str]).core_schema)["serialization"]["function"]
"""The function that all ``Secret[T]`` types share. Their core schemas do not name the class."""


def model_schema(kind: Any) -> dict[str, Any]:
    """Return a model's JSON Schema, keyed by field name, with the fields' aliases listed separately."""
    schema: dict[str, Any] = kind.model_json_schema(by_alias=False, schema_generator=_Generator)
    return {**schema, COERCING: True}


def written_model_schema(kind: Any) -> dict[str, Any]:
    """Return the JSON Schema of what a model writes, which may differ from what it accepts."""
    schema: dict[str, Any] = kind.model_json_schema(mode="serialization", schema_generator=_WrittenGenerator)
    return {**schema, COERCING: True}


class _WrittenGenerator(GenerateJsonSchema):
    """Describes all forms in which the codec writes a model.

    If a model cannot read its usual form, the codec may write it without serializers or computed fields.
    """

    def generate_inner(self, schema: Any) -> dict[str, Any]:
        # Each nested model decides for itself whether it writes its aliases.
        outer = self.by_alias
        self.by_alias = bool(self._config.serialize_by_alias)
        try:
            generated = super().generate_inner(schema)
        finally:
            self.by_alias = outer
        if _is_custom(schema.get("serialization", {})) and generated and "ref" not in schema:
            plain = {key: part for key, part in schema.items() if key != "serialization"}
            generated = self.get_flattened_anyof([generated, self.generate_inner(plain)])
        if (computed := schema.get("computed_fields")) and "required" in generated:
            names = {field.get(key) for field in computed for key in ("property_name", "alias")}
            generated["required"] = [name for name in generated["required"] if name not in names]
        return generated

    def ser_schema(self, schema: Any) -> dict[str, Any] | None:
        # Without a return type, Pydantic assumes that the application's serializer keeps the field's type.
        return {} if _is_custom(schema) and "return_schema" not in schema else super().ser_schema(schema)


def _is_custom(serializer: dict[str, Any]) -> bool:
    """Return whether a core schema's ``serialization`` calls a function that is not Pydantic's own."""
    module = getattr(serializer.get("function"), "__module__", None) or ""
    return "function" in serializer and module.partition(".")[0] not in ("pydantic", "builtins")


class _Generator(GenerateJsonSchema):
    _omitted = 0
    """The number of parts that ``SkipJsonSchema`` has omitted so far."""

    def generate_inner(self, schema: Any) -> dict[str, Any]:
        omitted = self._omitted
        try:
            generated = super().generate_inner(schema)
        except PydanticOmit:
            self._omitted += 1
            raise
        if _is_generic_secret(schema):
            generated = {**generated, "format": "password", "writeOnly": True}
        is_incomplete = self._omitted > omitted and (
            schema["type"] == "union" or self._config.extra == "forbid"
        )
        is_stripped = schema["type"] == "str" and (
            schema.get("strip_whitespace") or self._config.str_strip_whitespace
        )
        is_measured_later = is_stripped or schema["type"] in _MEASURED_LATER
        if generated and (
            is_incomplete or _accepts_more(schema) or (is_measured_later and generated.keys() & _LENGTHS)
        ):
            names = {field: _member_names(alias) for field, alias in _aliases(schema).items()}
            return {**generated, UNCHECKED: True, **({OTHER_NAMES: names} if names else {})}
        if aliases := _aliases(schema):
            return {**generated, ALIASES: aliases}
        return generated

    def decimal_schema(self, schema: Any) -> dict[str, Any]:
        generated = super().decimal_schema(schema)
        for option in generated.get("anyOf", ()):
            if option.get("type") == "string":
                option["format"] = "decimal"
        return generated


def _is_generic_secret(schema: dict[str, Any]) -> bool:
    """Return whether a core schema node is a ``Secret[T]``, which Pydantic describes as a plain ``T``."""
    return schema.get("serialization", {}).get("function") is _SECRET_SERIALIZER


def _aliases(schema: dict[str, Any]) -> dict[str, Any]:
    """Return the validation aliases, by field name, in one node of a Pydantic core schema.

    An ``AliasChoices`` or ``AliasPath`` is returned as a list.
    """
    fields = schema.get("fields")
    if schema["type"] not in ("model-fields", "typed-dict", "dataclass-args") or not fields:
        return {}
    named = fields if isinstance(fields, dict) else {field["name"]: field for field in fields}
    return {
        name: field["validation_alias"]
        for name, field in named.items()
        if field.get("validation_alias") not in (None, name)
    }


def _member_names(alias: str | list[Any]) -> list[str]:
    """Return the names of the innermost JSON members from which an alias may take its value.

    >>> _member_names("a"), _member_names(["a", "b", 0]), _member_names([["a"], ["b", "c"]])
    (['a'], ['b'], ['a', 'c'])
    """
    if isinstance(alias, str):
        return [alias]
    paths = alias if isinstance(alias[0], list) else [alias]
    return [[part for part in path if isinstance(part, str)][-1] for path in paths]


def _accepts_more(schema: dict[str, Any]) -> bool:
    """Return whether Pydantic accepts values for this core schema node that its JSON Schema would reject."""
    if (
        schema["type"] in _LENIENT_TYPES
        or schema.get("custom_init")
        or schema.get("on_error", "raise") != "raise"
    ):
        return True
    if schema["type"] == "enum":
        kind = schema["cls"]
        return kind._missing_.__func__ is not Enum._missing_.__func__  # type: ignore[attr-defined]
    if any(isinstance(alias, list) for alias in _aliases(schema).values()):
        return True
    metadata = schema.get("metadata") or {}
    # An annotation such as `WithJsonSchema` can replace the generated schema.
    if metadata.get("pydantic_js_annotation_functions"):
        return True
    extra = metadata.get("pydantic_js_extra")
    return callable(extra) or bool(extra and extra.keys() & BASIC_KEYWORDS)
