"""Whether the payload of a signal fits the type that a wait asks for, told without that type.

The type travels as a JSON Schema. Only what surely does not fit is refused: what a schema cannot say,
what this module does not know of it, and what takes too long to tell is left to the handler, who has the
type itself. So a schema that somebody has made to do harm does none.
"""

from __future__ import annotations

import json
import math
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, TypeAlias
from uuid import UUID

import msgspec

from flowfabric.core.payload_marks import without_class_tags

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

Schema: TypeAlias = "dict[str, Any]"

COERCING: Final = "x-coercing"
"""A keyword at the top of a schema: its reader takes ``"5"`` for 5, as pydantic's models do."""

UNCHECKED: Final = "x-unchecked"
"""A keyword of a part whose reader takes more than the schema says. Only the handler checks that part."""

VALIDATED: Final = "x-validated"
"""A keyword at the top of a schema: its reader may refuse what fits the schema, as a validator does."""

ALIASES: Final = "x-aliases"
"""A keyword of an object: the other name by which each of some fields may be sent."""

CHECKED_KEYWORDS: Final = frozenset({
    "$ref", "additionalProperties", "allOf", "anyOf", "const", "enum", "exclusiveMaximum", "exclusiveMinimum",
    "format", "items", "maxItems", "maxLength", "maxProperties", "maximum", "minItems", "minLength",
    "minProperties", "minimum", "oneOf", "prefixItems", "properties", "required", "type",
})  # fmt: skip
_DESCRIBING_KEYWORDS: Final = frozenset({
    "$comment", "$defs", "$id", "$schema", "default", "definitions", "deprecated", "description",
    "discriminator", "examples", "readOnly", "title", "writeOnly",
})  # fmt: skip

_NAMES: Final = {"integer": "int", "number": "float", "string": "str", "boolean": "bool"}
_KINDS: Final = {
    bool: "boolean",
    int: "integer",
    float: "number",
    str: "string",
    list: "array",
    dict: "object",
}
_FORMATS: Final = {
    "date": date,
    "date-time": datetime,
    "time": time,
    "decimal": Decimal,
    "duration": timedelta,
    "uuid": UUID,
}
STEPS_MAX: Final = 20_000
"""How many values are compared with a schema; the engine does nothing else meanwhile."""

_TOO_DEEP: Final = "$: expected fewer levels"
_TRUTH: Final = frozenset({"0", "1", "f", "false", "n", "no", "off", "on", "t", "true", "y", "yes"})


def payload_misfit(schema: str, payload: bytes | None, encoding: str | None) -> str | None:
    """What is wrong with a payload: ``$.cents: expected int, got str``; None if nothing surely is.

    A payload that is not there is ``null``.
    """
    try:
        comparison = _Comparison(_parsed(schema))
        if encoding == "bytes" and payload is not None:
            return f"$: expected {_expected(comparison.resolved(comparison.root))}, got raw bytes"
        value = None if payload is None else json.loads(payload)
        return next(_misfits(comparison, comparison.root, value, "$"), None)
    except RecursionError:
        return _TOO_DEEP
    except (ValueError, TypeError, AttributeError, LookupError):
        return None  # the payload is no JSON, which the handler may know, or the schema is none


def input_misfit(schema: str, payload: bytes, encoding: str | None) -> str | None:
    """Describe how an input violates its schema; None unless it certainly does.

    A handler reads an input that is not labelled as JSON by its own type: as text, or as JSON after all.
    """
    if not schema:
        return None
    if encoding is None or "json" in encoding.lower():
        misfit = payload_misfit(schema, without_class_tags(payload), "json")
        return None if misfit == _TOO_DEEP else misfit
    try:
        comparison = _Comparison(_parsed(schema))
        top = comparison.resolved(comparison.root)
        if UNCHECKED in comparison.root or UNCHECKED in top or top.get("type") not in ("object", "array"):
            return None
    except (ValueError, TypeError, AttributeError, LookupError, RecursionError):
        return None
    if payload.lstrip()[:1] in (b"{", b"["):
        return input_misfit(schema, payload, "json")
    return f"$: expected {_expected(top)}, got raw bytes"


def unchecked_keywords(schema: Any) -> list[str]:
    """The keywords of a schema, at any depth, that ``payload_misfit`` does not enforce."""
    found: set[str] = set()
    parts = [schema]
    for part in parts:
        if not isinstance(part, dict):
            continue
        found |= {key for key in part.keys() - CHECKED_KEYWORDS - _DESCRIBING_KEYWORDS if key[:2] != "x-"}
        if str(part.get("format", "date")) not in _FORMATS:
            found.add(f"format: {part['format']}")
        if not str(part.get("$ref", "#")).startswith("#"):
            found.add("$ref to another document")
        if isinstance(part.get("items"), list):
            found.add("items as a list")
        if "oneOf" in part and "discriminator" not in part:
            found.add("oneOf, which is read as anyOf")
        parts += (part.get("items"), part.get("additionalProperties"))
        for key in ("properties", "$defs", "definitions", "prefixItems", "allOf", "anyOf", "oneOf"):
            inner = part.get(key)
            parts += inner.values() if isinstance(inner, dict) else _listed(inner)
    return sorted(found)


@lru_cache(256)
def _parsed(schema: str) -> Schema:
    parsed: Schema = msgspec.json.decode(schema)
    return parsed


class _Comparison:
    """One payload and one schema, with the steps that are left."""

    def __init__(self, root: Schema) -> None:
        self.root = root
        self.is_coercing = COERCING in root
        self._left = STEPS_MAX

    def step(self) -> None:
        """Count one comparison.

        Raises:
            ValueError: this takes too long.
        """
        self._left -= 1
        if self._left < 0:
            raise ValueError("too many steps")

    def referenced(self, schema: Schema) -> Schema:
        """The schema that ``$ref`` points to; one that allows anything if that is in another document."""
        document, _, pointer = schema["$ref"].partition("#")
        found = {} if document else self.root
        for key in () if document else pointer.split("/")[1:]:
            found = found[key.replace("~1", "/").replace("~0", "~")]
        return found

    def resolved(self, schema: Schema) -> Schema:
        """The schema, or the one at the end of its references."""
        while "$ref" in schema:
            self.step()
            schema = self.referenced(schema)
        return schema


def _misfits(comparison: _Comparison, schema: Schema | bool, value: Any, path: str) -> Iterator[str]:  # noqa: FBT001
    """Everything that is wrong with a value, the first thing first."""
    comparison.step()
    if isinstance(schema, bool) or UNCHECKED in schema:
        yield from () if schema else (f"{path}: no value is allowed",)
        return
    if "$ref" in schema:
        comparison.resolved(schema)  # references that go in a circle use up the steps, not the stack
        yield from _misfits(comparison, comparison.referenced(schema), value, path)
    for part in schema.get("allOf", ()):
        yield from _misfits(comparison, part, value, path)
    for options in filter(None, (schema.get("anyOf"), schema.get("oneOf"))):
        yield from _misfits_of_all(comparison, schema, options, value, path)
    if "const" in schema or "enum" in schema:
        allowed = schema.get("enum", [schema.get("const")])
        if not any(_is_same(value, one, coercing=comparison.is_coercing) for one in allowed):
            yield f"{path}: expected one of {', '.join(map(json.dumps, allowed))}"
    kinds = _listed(schema.get("type", []))
    if kinds and not any(_is_a(value, kind, schema, coercing=comparison.is_coercing) for kind in kinds):
        yield f"{path}: expected {_expected(schema)}, got {_got(value)}"
    elif isinstance(value, dict):
        yield from _misfits_of_fields(comparison, schema, value, path)
    elif isinstance(value, list):
        yield from _misfits_of_items(comparison, schema, value, path)
    elif value is not None:
        yield from _misfits_of_limits(schema, value, path, coercing=comparison.is_coercing)


def _misfits_of_all(
    comparison: _Comparison, schema: Schema, options: list[Schema], value: Any, path: str
) -> Iterator[str]:
    """Nothing if one of the options fits; else what is wrong with the one that is meant."""
    found = [next(_misfits(comparison, option, value, path), None) for option in options]
    if None in found:
        return
    resolved = [comparison.resolved(option) for option in options]
    alike = [
        misfit for misfit, option in zip(found, resolved, strict=True) if _got(value) == _expected(option)
    ]
    tagged = schema.get("discriminator", {})
    tag = value.get(tagged.get("propertyName")) if isinstance(value, dict) else None
    if isinstance(tag, str) and tag in tagged.get("mapping", {}):
        yield from _misfits(comparison, {"$ref": tagged["mapping"][tag]}, value, path)
    elif len(alike) == 1 and alike[0] is not None:
        yield alike[0]
    else:
        expected = " or ".join(dict.fromkeys(map(_expected, resolved)))
        yield f"{path}: expected {expected}, got {_got(value)}"


def _misfits_of_fields(
    comparison: _Comparison, schema: Schema, value: dict[str, Any], path: str
) -> Iterator[str]:
    if aliases := schema.get(ALIASES):
        renamed = {name: value[alias] for name, alias in aliases.items() if alias in value}
        spent = set(aliases.values()) - schema.get("properties", {}).keys()
        value = {name: part for name, part in value.items() if name not in spent} | renamed
    for name in schema.get("required", ()):
        if name not in value:
            yield f"{path}: {name!r} is missing"
    least, most = schema.get("minProperties", 0), schema.get("maxProperties", len(value))
    if not least <= len(value) <= most:
        yield f"{path}: expected {_span(least, schema.get('maxProperties'))} fields, got {len(value)}"
    fields, others = schema.get("properties", {}), schema.get("additionalProperties", True)
    if "patternProperties" in schema:  # a field that is not listed may match a pattern
        others = True
    for name, part in value.items():
        place = f"{path}.{name}" if name.isidentifier() else f"{path}[{json.dumps(name)}]"
        if name in fields:
            yield from _misfits(comparison, fields[name], part, place)
        elif others is False:
            yield f"{place}: unknown field"
        elif isinstance(others, dict):
            yield from _misfits(comparison, others, part, place)


def _misfits_of_items(comparison: _Comparison, schema: Schema, value: list[Any], path: str) -> Iterator[str]:
    least, most = schema.get("minItems", 0), schema.get("maxItems", len(value))
    if not least <= len(value) <= most:
        yield f"{path}: expected {_span(least, schema.get('maxItems'))} items, got {len(value)}"
        return
    first, rest = schema.get("prefixItems", []), schema.get("items")
    for index, item in enumerate(value):
        wanted = first[index] if index < len(first) else rest
        if isinstance(wanted, (dict, bool)):
            yield from _misfits(comparison, wanted, item, f"{path}[{index}]")


def _misfits_of_limits(schema: Schema, value: Any, path: str, *, coercing: bool) -> Iterator[str]:
    if isinstance(value, str):
        if coercing and _listed(schema.get("type")) != ["string"]:
            return
        least, most = schema.get("minLength", 0), schema.get("maxLength")
        if len(value) < least or (most is not None and len(value) > most):
            yield f"{path}: expected {_span(least, most)} characters, got {len(value)}"
        elif schema.get("format") in _FORMATS and not _has_format(value, schema["format"], coercing=coercing):
            yield f"{path}: expected a {schema['format']}"
    else:
        for keyword, is_met, words in _LIMITS:
            limit = schema.get(keyword)
            if limit is not None and not is_met(value, limit):
                yield f"{path}: expected {words} {limit}"


_LIMITS: Final[tuple[tuple[str, Callable[[Any, Any], bool], str], ...]] = (
    ("minimum", lambda value, limit: value >= limit, "at least"),
    ("maximum", lambda value, limit: value <= limit, "at most"),
    ("exclusiveMinimum", lambda value, limit: value > limit, "more than"),
    ("exclusiveMaximum", lambda value, limit: value < limit, "less than"),
)


def _has_format(text: str, name: str, *, coercing: bool) -> bool:
    """A coercing reader takes more spellings than msgspec, so only what all of them share is checked."""
    try:
        if not coercing:
            msgspec.convert(text, _FORMATS[name])
        elif name == "uuid":
            UUID(text)
        elif name == "decimal":
            Decimal(text)
        elif name in ("date", "date-time") and not _says_number(text):
            date.fromisoformat(text[:10])
        elif name == "time" and not _says_number(text):
            time.fromisoformat(text[:5])
    except (ValueError, ArithmeticError):
        return False
    return True


def _is_same(value: Any, allowed: Any, *, coercing: bool) -> bool:
    if coercing and isinstance(value, str) and isinstance(allowed, (int, float)) and _says_number(value):
        return float(value) == allowed
    return bool(value == allowed)


def _is_a(value: Any, kind: str, schema: Schema, *, coercing: bool) -> bool:
    found = "null" if value is None else _KINDS[type(value)]
    if found == kind or (kind, found) == ("number", "integer"):
        return True
    is_number = found in ("integer", "number")
    if schema.get("format") == "decimal":
        return is_number
    if not coercing or found in ("null", "array", "object") or kind in ("null", "array", "object"):
        return False
    if kind == "integer" and found != "boolean" and _says_number(value):
        return float(value).is_integer() or math.isinf(float(value))
    if found != "string":
        return True
    return value.strip().lower() in _TRUTH if kind == "boolean" else _says_number(value)


def _says_number(text: str | float) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True


def _expected(schema: Schema) -> str:
    kinds = _listed(schema.get("type", schema.get("title", "another value")))
    return " or ".join(_NAMES.get(kind, kind) for kind in kinds)


def _got(value: Any) -> str:
    kind = "null" if value is None else _KINDS[type(value)]
    return _NAMES.get(kind, kind)


def _span(least: int, most: int | None) -> str:
    if most is None:
        return f"at least {least}"
    return str(least) if least == most else f"{least} to {most}"


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
