"""The structure of a JSON Schema: its parts, its references, and which of its keywords can be enforced."""

import re
from collections.abc import Iterator
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from flowfabric.core.payloads.schema_formats import DISPLAY_FORMATS, INTEGER_BITS, TEXT_FORMATS, TYPED_FORMATS
from flowfabric.core.payloads.schema_patterns import compiled_pattern

type Schema = dict[str, Any]

BASIC_KEYWORDS: Final = frozenset({
    "$ref", "additionalProperties", "allOf", "anyOf", "const", "enum", "exclusiveMaximum", "exclusiveMinimum",
    "format", "items", "maxItems", "maxLength", "maxProperties", "maximum", "minItems", "minLength",
    "minProperties", "minimum", "oneOf", "prefixItems", "properties", "required", "type",
})  # fmt: skip
"""The keywords that the engine also checks for a Python type, which checks the others in its own way."""

_ANNOTATIONS: Final = frozenset({
    "$anchor", "$comment", "$id", "$schema", "contentEncoding", "contentMediaType", "contentSchema",
    "default", "deprecated", "description", "discriminator", "examples", "id", "readOnly", "title",
    "writeOnly",
    # Those of OpenAPI, editors and form libraries.
    "deprecationMessage", "enumDescriptions", "enumNames", "errorMessage", "example", "externalDocs",
    "label", "markdownDescription", "placeholder", "propertyOrder", "propertyOrdering", "widget", "xml",
})  # fmt: skip

_PART: Final[Any] = dict | bool
_PARTS: Final[Any] = Annotated[list[_PART], Meta(min_length=1)]
_TYPE: Final[Any] = Literal["array", "boolean", "integer", "null", "number", "object", "string"]
_ONE_PART: Final = (
    "additionalItems", "additionalProperties", "contains", "else", "if", "not", "propertyNames", "then",
    "unevaluatedItems", "unevaluatedProperties",
)  # fmt: skip
_LISTED_PARTS: Final = ("allOf", "anyOf", "oneOf", "prefixItems")
_NAMED_PARTS: Final = ("$defs", "definitions", "dependentSchemas", "patternProperties", "properties")
_COUNTS: Final = (
    "maxContains", "maxItems", "maxLength", "maxProperties", "minContains", "minItems", "minLength",
    "minProperties",
)  # fmt: skip
_VALUES: Final[dict[str, Any]] = {
    **dict.fromkeys(_ONE_PART, _PART),
    **dict.fromkeys(_LISTED_PARTS, _PARTS),
    **dict.fromkeys(_NAMED_PARTS, dict[str, _PART]),
    **dict.fromkeys(_COUNTS, Annotated[float, Meta(ge=0)]),
    **dict.fromkeys(("$ref", "format", "pattern"), str),
    **dict.fromkeys(("exclusiveMaximum", "exclusiveMinimum"), float | bool),
    **dict.fromkeys(("maximum", "minimum"), float),
    **dict.fromkeys(("nullable", "uniqueItems"), bool),
    "const": Any,
    "dependencies": dict[str, _PART | list[str]],
    "dependentRequired": dict[str, list[str]],
    "enum": list,
    "items": _PART | list[_PART],
    "multipleOf": Annotated[float, Meta(gt=0)],
    "required": list[str],
    "type": _TYPE | list[_TYPE],
}
"""The type of the value of each keyword that is enforced."""

_KNOWN_FORMATS: Final = frozenset({*TYPED_FORMATS, *TEXT_FORMATS, *INTEGER_BITS, *DISPLAY_FORMATS})
_ESCAPES: Final = re.compile(r"(?:%[0-9A-Fa-f]{2})+")


def subschemas(schema: Any) -> Iterator[Schema]:
    """Yield a schema and the schemas within it, at any depth, apart from ``true`` and ``false``."""
    parts = [schema]
    for part in parts:
        if not isinstance(part, dict):
            continue
        yield part
        for keyword, value in part.items():
            if keyword in (*_NAMED_PARTS, "dependencies") and isinstance(value, dict):
                parts += value.values()
            elif keyword in (*_ONE_PART, *_LISTED_PARTS, "items"):
                parts += value if isinstance(value, list) else [value]


def is_basic(schema: Schema) -> bool:
    """Return whether a type's schema states only constraints that the engine checks for a type."""
    return all(
        all(key in BASIC_KEYWORDS or key == "$defs" or _is_annotation(key) for key in part)
        and str(part.get("format", "date")) in TYPED_FORMATS
        and ("oneOf" not in part or "discriminator" in part)
        for part in subschemas(schema)
    )


def unenforceable_keywords(schema: Schema) -> list[str]:
    """Describe the keywords of a schema that are unknown, or whose values are invalid or not supported.

    >>> unenforceable_keywords({"title": "Code", "maxlength": 3, "format": "iban", "minimum": "1"})
    ['the format "iban"', 'the unknown keyword "maxlength"', 'the value of "minimum"']
    """
    problems: set[str] = set()
    parts = list(subschemas(schema))
    seen = set(map(id, parts))
    for part in parts:
        for keyword, value in part.items():
            if keyword in _VALUES:
                try:
                    msgspec.convert(value, _VALUES[keyword])
                except msgspec.ValidationError:
                    problems.add(f'the value of "{keyword}"')
                    continue
            elif not _is_annotation(keyword):
                problems.add(f'the unknown keyword "{keyword}"')
            if keyword == "format" and value not in _KNOWN_FORMATS:
                problems.add(f'the format "{value}"')
            elif keyword in ("pattern", "patternProperties"):
                patterns = [value] if keyword == "pattern" else value
                problems.update(f'the pattern "{one}"' for one in patterns if compiled_pattern(one) is None)
            elif keyword == "$ref":
                if (target := referenced_part(schema, value)) is None:
                    problems.add(f'the reference "{value}"')
                elif id(target) not in seen:  # It lies within an annotation.
                    parts += (inner := list(subschemas(target)))
                    seen.update(map(id, inner))
        is_document = part is not schema and not str(part.get("$id", "#")).startswith("#")
        if is_document and any("$ref" in inner for inner in subschemas(part)):
            problems.add('a "$ref" within a part that has its own "$id"')
    return sorted(problems)


def referenced_part(root: Schema, reference: str) -> Schema | bool | None:
    """Return the subschema that a local ``$ref`` names by a JSON Pointer or an anchor, or None if none.

    >>> referenced_part({"a b": [{}, {"const": 1}]}, "#/a%20b/1")
    {'const': 1}
    """
    if isinstance(own_id := root.get("$id"), str):
        reference = reference.removeprefix(own_id.partition("#")[0])
    decoded = _ESCAPES.sub(
        lambda run: bytes.fromhex(run[0].replace("%", "")).decode(errors="replace"), reference
    )
    if reference.startswith("#") and "/" not in reference and reference != "#":
        named = (part for part in subschemas(root) if _anchor(part) == reference)
        return next(named, None)
    # Some generators do not escape a percent sign in a name.
    for spelling in (decoded, reference):
        start, *keys = spelling.split("/")
        target: Any = root if start in ("", "#", _anchor(root)) else None
        for key in keys:
            if isinstance(target, list):
                target = {str(index): item for index, item in enumerate(target)}
            name = key.replace("~1", "/").replace("~0", "~")
            target = target.get(name) if isinstance(target, dict) and start else None
        if isinstance(target, (dict, bool)):
            return target
    return None


def _anchor(part: Schema) -> object:
    """Return the reference that names a part. Before draft 2019-09, ``$id`` stated it."""
    return f"#{part['$anchor']}" if "$anchor" in part else part.get("$id")


def _is_annotation(keyword: str) -> bool:
    return keyword in _ANNOTATIONS or keyword.startswith(("x-", "ui:"))
