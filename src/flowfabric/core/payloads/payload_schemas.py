"""Validation of signal payloads and inputs against a JSON Schema, without access to their Python type.

Only definite mismatches are rejected. Constraints that the schema cannot express, keywords that this module
does not support, and checks that would take too long are left to the handler, which has the real type. The
work is bounded, so a malicious schema cannot stall the engine.
"""

import json
import math
import re
from collections.abc import Callable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final
from uuid import UUID

import msgspec

from flowfabric.core.payloads.coded_payloads import coded_header
from flowfabric.core.payloads.payload_marks import ARGUMENTS, without_class_tags
from flowfabric.util.spelling import is_one_letter_apart, similar_names

type Schema = dict[str, Any]

COERCING: Final = "x-coercing"
"""A top-level schema keyword meaning that the handler coerces values, for example ``"5"`` to ``5``."""

UNCHECKED: Final = "x-unchecked"
"""A schema keyword that marks a subschema as stricter than the handler's type.

The engine does not validate values against such a subschema, and leaves them to the handler.
"""

VALIDATED: Final = "x-validated"
"""A top-level schema keyword meaning that the handler may reject even values that match the schema."""

ALIASES: Final = "x-aliases"
"""An object schema keyword that maps field names to the aliases under which they may also be sent."""

OTHER_NAMES: Final = "x-other-names"
"""An object schema keyword that maps field names to lists of aliases, in a part that is ``x-unchecked``."""

LISTS_ARGUMENTS: Final = "x-arguments"
"""A top-level schema keyword meaning that the input lists the handler's arguments."""

CHECKED_KEYWORDS: Final = frozenset({
    "$ref", "additionalProperties", "allOf", "anyOf", "const", "enum", "exclusiveMaximum", "exclusiveMinimum",
    "format", "items", "maxItems", "maxLength", "maxProperties", "maximum", "minItems", "minLength",
    "minProperties", "minimum", "oneOf", "prefixItems", "properties", "required", "type",
})  # fmt: skip
_DESCRIBING_KEYWORDS: Final = frozenset({
    "$comment", "$defs", "$id", "$schema", "default", "definitions", "deprecated", "description",
    "discriminator", "examples", "readOnly", "title", "writeOnly",
})  # fmt: skip

_PYTHON_NAMES: Final = {"integer": "int", "number": "float", "string": "str", "boolean": "bool"}
_JSON_TYPES: Final = {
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
"""The maximum number of comparisons per payload. A limit is needed because validation blocks the engine."""
WORKER_STEPS_MAX: Final = 2_000_000
"""The same limit in a worker, which completes the check of an answer that no Python type checks."""

_OPEN_KEYWORDS: Final = frozenset({"additionalProperties", "patternProperties"})
_SIMILARITY_MIN: Final = 0.8
_SPELLINGS_MAX: Final = 50
_SPELLING_CHARS_MAX: Final = 64
_ESCAPES: Final = re.compile(r"(?:%[0-9A-Fa-f]{2})+")
_TOO_DEEP: Final = "$: expected fewer levels"
_BOOLEAN_STRINGS: Final = frozenset({"0", "1", "f", "false", "n", "no", "off", "on", "t", "true", "y", "yes"})


def payload_misfit(schema: str, payload: bytes | None, encoding: str | None) -> str | None:
    """Describe a payload's first schema violation, or return None if there is no definite violation.

    An example is ``$.cents: expected int, got str``. A missing payload is treated as ``null``.
    """
    try:
        return _first_misfit(schema, payload, encoding, STEPS_MAX)
    except _OutOfSteps:
        return None


def remaining_misfit(schema: str, payload: bytes | None, encoding: str | None) -> str | None:
    """Describe a violation in a payload that is too large for ``payload_misfit``, which a worker must check.

    A payload that exceeds the worker's limit too counts as a violation.
    """
    try:
        _first_misfit(schema, payload, encoding, STEPS_MAX)
    except _OutOfSteps:
        try:
            return _first_misfit(schema, payload, encoding, WORKER_STEPS_MAX)
        except _OutOfSteps:
            return f"$: cannot be checked in {WORKER_STEPS_MAX} comparisons"
    return None


def input_misfit(schema: str, payload: bytes, encoding: str | None) -> str | None:
    """Describe an input's first schema violation, or return None if there is no definite violation.

    If the input's encoding is not JSON, the handler decodes it according to its own type, as text or as JSON.
    """
    if coded_header(payload, encoding):
        return None
    if not schema or (encoding == ARGUMENTS and f'"{LISTS_ARGUMENTS}"' not in schema):
        return None
    if encoding is None or "json" in encoding.lower():
        misfit = payload_misfit(schema, without_class_tags(payload), "json")
        return None if misfit == _TOO_DEEP else misfit
    try:
        comparison = _Comparison(_parsed(schema))
        top = comparison.resolved(comparison.root)
        if UNCHECKED in comparison.root or UNCHECKED in top or top.get("type") not in ("object", "array"):
            return None
    except ValueError, TypeError, AttributeError, LookupError, RecursionError, _OutOfSteps:
        return None
    if payload.lstrip()[:1] in (b"{", b"["):
        return input_misfit(schema, payload, "json")
    return f"$: expected {_expected(top)}, got raw bytes"


def misspelt_field(schema: str, payload: bytes | None) -> str | None:
    """Describe a top-level field that the type would drop, and whose name is close to an omitted field's.

    Other unknown fields are accepted, as the type accepts them: a webhook may send more than is needed.
    """
    try:
        comparison, value = _Comparison(_parsed(schema)), json.loads(payload or b"")
        top = comparison.resolved(comparison.root)
        if UNCHECKED in top or UNCHECKED in comparison.root or top.keys() & _OPEN_KEYWORDS:
            return None
        fields, aliases = top["properties"], top.get(ALIASES, {})
        omitted = [name for name in fields if name not in value and aliases.get(name) not in value]
        unknown = [name for name in value if name not in fields and name not in aliases.values()]
    except ValueError, TypeError, AttributeError, LookupError, RecursionError, _OutOfSteps:
        return None
    spellings = {name.lower(): name for name in omitted[:_SPELLINGS_MAX]}
    for name in unknown[:_SPELLINGS_MAX]:
        for close in similar_names(str(name)[:_SPELLING_CHARS_MAX].lower(), spellings, _SIMILARITY_MIN):
            if is_one_letter_apart(str(name)[:_SPELLING_CHARS_MAX].lower(), close):
                return f"$: unknown field {name!r:.{_SPELLING_CHARS_MAX}}; did you mean {spellings[close]!r}?"
    return None


@lru_cache(256)
def field_names(schema: str) -> frozenset[str]:
    """Return the names and aliases of the fields that a schema's classes read, or none if any may be read."""
    names: set[str] = set()
    try:
        comparison = _Comparison(_parsed(schema))
        top = comparison.resolved(comparison.root)
        for part in map(comparison.resolved, top.get("anyOf", [top])):
            is_open = any(part.get(keyword, False) is not False for keyword in _OPEN_KEYWORDS)
            is_mapping = part.get("type", "object") == "object" and "properties" not in part
            if LISTS_ARGUMENTS not in part and (
                is_open or is_mapping or UNCHECKED in {*part, *comparison.root}
            ):
                return frozenset()
            names.update(part.get("properties", ()), part.get(ALIASES, {}).values())
    except ValueError, TypeError, AttributeError, LookupError, RecursionError, _OutOfSteps:
        return frozenset()
    return frozenset(names)


def max_items(schema: str) -> int | None:
    """Return the greatest length that a schema states for an array, or None if it states none."""
    try:
        root = _parsed(schema)
        limits = [part.get("maxItems") for part in (root, *root.get("anyOf", ()))]
    except msgspec.DecodeError, AttributeError, TypeError, RecursionError:
        return None
    return max((limit for limit in limits if type(limit) is int and limit > 0), default=None)


def unchecked_keywords(schema: Any) -> list[str]:
    """Return the keywords in a schema, at any depth, that ``payload_misfit`` does not enforce."""
    keywords: set[str] = set()
    parts = [schema]
    for part in parts:
        if not isinstance(part, dict):
            continue
        keywords |= {key for key in part.keys() - CHECKED_KEYWORDS - _DESCRIBING_KEYWORDS if key[:2] != "x-"}
        if str(part.get("format", "date")) not in _FORMATS:
            keywords.add(f"format: {part['format']}")
        if not str(part.get("$ref", "#")).startswith("#"):
            keywords.add("$ref to another document")
        elif "$ref" in part and referenced_part(schema, part["$ref"]) is None:
            keywords.add(f"$ref: {part['$ref']}")
        if isinstance(part.get("items"), list):
            keywords.add("items as a list")
        if "oneOf" in part and "discriminator" not in part:
            keywords.add("oneOf, which is read as anyOf")
        parts += (part.get("items"), part.get("additionalProperties"))
        for key in ("properties", "$defs", "definitions", "prefixItems", "allOf", "anyOf", "oneOf"):
            inner = part.get(key)
            parts += inner.values() if isinstance(inner, dict) else _as_list(inner)
    return sorted(keywords)


def referenced_part(root: Schema, reference: str) -> Schema | bool | None:
    """Return the subschema that a local ``$ref`` names by a JSON Pointer (RFC 6901), or None if none.

    >>> referenced_part({"a b": [{}, {"const": 1}]}, "#/a%20b/1")
    {'const': 1}
    """
    decoded = _ESCAPES.sub(
        lambda run: bytes.fromhex(run[0].replace("%", "")).decode(errors="replace"), reference
    )
    # Some generators do not escape a percent sign in a name.
    for spelling in (decoded, reference):
        start, *keys = spelling.split("/")
        target: Any = root if start in ("", "#", f"#{root.get('$anchor', '')}") else None
        for key in keys:
            if isinstance(target, list):
                target = {str(index): item for index, item in enumerate(target)}
            name = key.replace("~1", "/").replace("~0", "~")
            target = target.get(name) if isinstance(target, dict) and start else None
        if isinstance(target, (dict, bool)):
            return target
    return None


def _first_misfit(schema: str, payload: bytes | None, encoding: str | None, steps_max: int) -> str | None:
    try:
        comparison = _Comparison(_parsed(schema), steps_max)
        if encoding == "bytes" and payload is not None:
            return f"$: expected {_expected(comparison.resolved(comparison.root))}, got raw bytes"
        value = None if payload is None else json.loads(payload)
        return next(_misfits(comparison, comparison.root, value, "$"), None)
    except RecursionError:
        return _TOO_DEEP
    except ValueError, TypeError, AttributeError, LookupError:
        # Either the schema is invalid or the payload is not JSON. The handler may still accept the payload.
        return None


@lru_cache(256)
def _parsed(schema: str) -> Schema:
    parsed: Schema = msgspec.json.decode(schema)
    return parsed


class _OutOfSteps(Exception):
    """Validating a payload takes more comparisons than are allowed."""


class _Comparison:
    """The state of validating one payload: the root schema, and how many comparisons are still allowed."""

    def __init__(self, root: Schema, steps_max: int = STEPS_MAX) -> None:
        self.root = root
        self.is_coercing = COERCING in root
        self._steps_left = steps_max
        self._targets: dict[str, Schema | bool] = {}

    def step(self) -> None:
        """Count one comparison towards the limit, and raise ``_OutOfSteps`` beyond it."""
        self._steps_left -= 1
        if self._steps_left < 0:
            raise _OutOfSteps

    def referenced(self, schema: Schema) -> Schema | bool:
        """Return the target of a schema's ``$ref``, or an empty schema if the root schema lacks it."""
        reference = schema["$ref"]
        if reference not in self._targets:
            target = referenced_part(self.root, reference)
            self._targets[reference] = {} if target is None else target
        return self._targets[reference]

    def resolved(self, schema: Schema | bool) -> Schema:  # noqa: FBT001
        """Follow a schema's chain of ``$ref`` references, and return the keywords of the final schema."""
        while isinstance(schema, dict) and "$ref" in schema:
            self.step()
            schema = self.referenced(schema)
        return {} if isinstance(schema, bool) else schema


def _misfits(comparison: _Comparison, schema: Schema | bool, value: Any, path: str) -> Iterator[str]:  # noqa: FBT001
    """Yield a description of each schema violation in a value, in the order found."""
    comparison.step()
    if isinstance(schema, bool) or UNCHECKED in schema:
        yield from () if schema else (f"{path}: no value is allowed",)
        return
    if "$ref" in schema:
        # Follow the references in a loop first, so that a circular $ref hits the comparison limit instead of
        # overflowing the stack.
        comparison.resolved(schema)
        yield from _misfits(comparison, comparison.referenced(schema), value, path)
    for part in schema.get("allOf", ()):
        yield from _misfits(comparison, part, value, path)
    for options in filter(None, (schema.get("anyOf"), schema.get("oneOf"))):
        yield from _misfits_of_options(comparison, schema, options, value, path)
    for keyword in filter(schema.__contains__, ("enum", "const")):
        allowed = schema["enum"] if keyword == "enum" else [schema["const"]]
        if not any(_is_same(value, option, coercing=comparison.is_coercing) for option in allowed):
            yield f"{path}: expected one of {', '.join(map(json.dumps, allowed))}"
    kinds = _as_list(schema.get("type", []))
    if kinds and not any(_has_type(value, kind, schema, coercing=comparison.is_coercing) for kind in kinds):
        yield f"{path}: expected {_expected(schema)}, got {_type_name(value)}"
    elif isinstance(value, dict):
        yield from _misfits_of_fields(comparison, schema, value, path)
    elif isinstance(value, list):
        yield from _misfits_of_items(comparison, schema, value, path)
    elif value is not None:
        yield from _misfits_of_limits(schema, value, path, coercing=comparison.is_coercing)


def _misfits_of_options(
    comparison: _Comparison, schema: Schema, options: list[Schema], value: Any, path: str
) -> Iterator[str]:
    """Validate a value against the options of an ``anyOf`` or ``oneOf``, and yield the violations.

    Nothing is yielded if any option matches. Otherwise the violation refers to the option that the sender
    most likely intended.
    """
    misfits = [next(_misfits(comparison, option, value, path), None) for option in options]
    if None in misfits:
        return
    resolved = [comparison.resolved(option) for option in options]
    same_type = [
        misfit
        for misfit, option in zip(misfits, resolved, strict=True)
        if _type_name(value) == _expected(option)
    ]
    discriminator = schema.get("discriminator", {})
    tag = value.get(discriminator.get("propertyName")) if isinstance(value, dict) else None
    if isinstance(tag, str) and tag in discriminator.get("mapping", {}):
        yield from _misfits(comparison, {"$ref": discriminator["mapping"][tag]}, value, path)
    elif len(same_type) == 1 and same_type[0] is not None:
        yield same_type[0]
    else:
        expected = " or ".join(dict.fromkeys(map(_expected, resolved)))
        yield f"{path}: expected {expected}, got {_type_name(value)}"


def _misfits_of_fields(
    comparison: _Comparison, schema: Schema, value: dict[str, Any], path: str
) -> Iterator[str]:
    if aliases := schema.get(ALIASES):
        renamed = {name: value[alias] for name, alias in aliases.items() if alias in value}
        alias_only = set(aliases.values()) - schema.get("properties", {}).keys()
        value = {name: part for name, part in value.items() if name not in alias_only} | renamed
    for name in schema.get("required", ()):
        if name not in value:
            yield f"{path}: {name!r} is missing"
    minimum, maximum = schema.get("minProperties", 0), schema.get("maxProperties", len(value))
    if not minimum <= len(value) <= maximum:
        expected = _describe_range(minimum, schema.get("maxProperties"))
        yield f"{path}: expected {expected} fields, got {len(value)}"
    fields, others = schema.get("properties", {}), schema.get("additionalProperties", True)
    # Patterns are not checked, so allow any unlisted field: it may match one of the patterns.
    if "patternProperties" in schema:
        others = True
    for name, part in value.items():
        field_path = f"{path}.{name}" if name.isidentifier() else f"{path}[{json.dumps(name)}]"
        if name in fields:
            yield from _misfits(comparison, fields[name], part, field_path)
        elif others is False:
            yield f"{field_path}: unknown field"
        elif isinstance(others, dict):
            yield from _misfits(comparison, others, part, field_path)


def _misfits_of_items(comparison: _Comparison, schema: Schema, value: list[Any], path: str) -> Iterator[str]:
    minimum, maximum = schema.get("minItems", 0), schema.get("maxItems", len(value))
    if not minimum <= len(value) <= maximum:
        yield f"{path}: expected {_describe_range(minimum, schema.get('maxItems'))} items, got {len(value)}"
        return
    first, rest = schema.get("prefixItems", []), schema.get("items")
    for index, item in enumerate(value):
        item_schema = first[index] if index < len(first) else rest
        if isinstance(item_schema, (dict, bool)):
            yield from _misfits(comparison, item_schema, item, f"{path}[{index}]")


def _misfits_of_limits(schema: Schema, value: Any, path: str, *, coercing: bool) -> Iterator[str]:
    if isinstance(value, str):
        if coercing and _as_list(schema.get("type")) != ["string"]:
            return
        minimum, maximum = schema.get("minLength", 0), schema.get("maxLength")
        if len(value) < minimum or (maximum is not None and len(value) > maximum):
            yield f"{path}: expected {_describe_range(minimum, maximum)} characters, got {len(value)}"
        elif schema.get("format") in _FORMATS and not _has_format(value, schema["format"], coercing=coercing):
            yield f"{path}: expected a {schema['format']}"
    else:
        for keyword, is_met, bound in _LIMITS:
            limit = schema.get(keyword)
            if isinstance(limit, bool):  # In draft 4, this says whether `minimum` or `maximum` is exclusive.
                limit = schema.get(keyword.removeprefix("exclusive").lower()) if limit else None
            if limit is not None and not is_met(value, limit):
                yield f"{path}: expected {bound} {limit}"


_LIMITS: Final[tuple[tuple[str, Callable[[Any, Any], bool], str], ...]] = (
    ("minimum", lambda value, limit: value >= limit, "at least"),
    ("maximum", lambda value, limit: value <= limit, "at most"),
    ("exclusiveMinimum", lambda value, limit: value > limit, "more than"),
    ("exclusiveMaximum", lambda value, limit: value < limit, "less than"),
)


def _has_format(text: str, name: str, *, coercing: bool) -> bool:
    """Return whether text matches a JSON Schema format, such as ``date``.

    With ``coercing``, the check is looser, because a type that coerces values accepts more spellings.
    """
    try:
        if not coercing:
            msgspec.convert(text, _FORMATS[name])
        elif name == "uuid":
            UUID(text)
        elif name == "decimal":
            Decimal(text)
        elif name in ("date", "date-time") and not _is_numeric(text):
            date.fromisoformat(text[:10])
        elif name == "time" and not _is_numeric(text):
            time.fromisoformat(text[:5])
    except ValueError, ArithmeticError:
        return False
    return True


def _is_same(value: Any, allowed: Any, *, coercing: bool) -> bool:
    if coercing and isinstance(value, str) and isinstance(allowed, (int, float)) and _is_numeric(value):
        return float(value) == allowed
    if value != allowed or coercing:
        return bool(value == allowed)
    # Unlike Python, JSON tells true from 1, at any depth.
    if isinstance(value, (dict, list)):
        keys: Any = value if isinstance(value, dict) else range(len(value))
        return all(_is_same(value[key], allowed[key], coercing=False) for key in keys)
    return isinstance(value, bool) == isinstance(allowed, bool)


def _has_type(value: Any, kind: str, schema: Schema, *, coercing: bool) -> bool:
    actual = "null" if value is None else _JSON_TYPES[type(value)]
    if actual == kind or (kind, actual) == ("number", "integer"):
        return True
    is_number = actual in ("integer", "number")
    if schema.get("format") == "decimal":
        return is_number
    if not coercing or actual in ("null", "array", "object") or kind in ("null", "array", "object"):
        return False
    if kind == "integer" and actual != "boolean" and _is_numeric(value):
        return float(value).is_integer() or math.isinf(float(value))
    if actual != "string":
        return True
    return value.strip().lower() in _BOOLEAN_STRINGS if kind == "boolean" else _is_numeric(value)


def _is_numeric(text: str | float) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True


def _expected(schema: Schema) -> str:
    kinds = _as_list(schema.get("type", schema.get("title", "another value")))
    return " or ".join(_PYTHON_NAMES.get(kind, kind) for kind in kinds)


def _type_name(value: Any) -> str:
    kind = "null" if value is None else _JSON_TYPES[type(value)]
    return _PYTHON_NAMES.get(kind, kind)


def _describe_range(minimum: int, maximum: int | None) -> str:
    if maximum is None:
        return f"at least {minimum}"
    return str(minimum) if minimum == maximum else f"{minimum} to {maximum}"


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
