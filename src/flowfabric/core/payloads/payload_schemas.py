"""Validation of signal payloads and inputs against a JSON Schema, without access to their Python type.

Only definite mismatches are rejected. If a schema describes a Python type, only its basic keywords are
checked, because the type has its own reading of the others: a set accepts duplicates. A schema that a handler
has stated is checked in full. The work is bounded, so neither a schema nor a payload can stall the engine;
what takes too long is left to the worker.
"""

import json
import math
from collections.abc import Callable, Iterator
from datetime import date, time
from decimal import Decimal
from fractions import Fraction
from functools import lru_cache
from typing import Any, Final
from uuid import UUID

import msgspec

from flowfabric.core.payloads.coded_payloads import coded_header
from flowfabric.core.payloads.payload_marks import ARGUMENTS, without_class_tags
from flowfabric.core.payloads.schema_formats import INTEGER_BITS, TEXT_FORMATS, TYPED_FORMATS, has_text_format
from flowfabric.core.payloads.schema_keywords import Schema, referenced_part, unenforceable_keywords
from flowfabric.core.payloads.schema_patterns import compiled_pattern
from flowfabric.util.spelling import is_one_letter_apart, similar_names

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

_PYTHON_NAMES: Final = {"integer": "int", "number": "float", "string": "str", "boolean": "bool"}
_JSON_TYPES: Final = {
    bool: "boolean",
    int: "integer",
    float: "number",
    str: "string",
    list: "array",
    dict: "object",
}
STEPS_MAX: Final = 20_000
"""The maximum number of comparisons per payload. A limit is needed because validation blocks the engine."""
WORKER_STEPS_MAX: Final = 2_000_000
"""The same limit in a worker, which completes the check of an answer that no Python type checks."""
_STEP_S: Final = 2e-6
"""The time that a pattern may take for each comparison that it counts as."""

_OPEN_KEYWORDS: Final = frozenset({"additionalProperties", "patternProperties"})
_CONDITIONS: Final = frozenset({"if", "not", "unevaluatedItems", "unevaluatedProperties"})
_SIMILARITY_MIN: Final = 0.8
_SPELLINGS_MAX: Final = 50
_SPELLING_CHARS_MAX: Final = 64
_TOO_DEEP: Final = "$: expected fewer levels"
_UNCHECKABLE: Final = (ValueError, TypeError, AttributeError, LookupError, ArithmeticError)
"""The errors that an invalid schema or a payload other than JSON causes."""
_BOOLEAN_STRINGS: Final = frozenset({"0", "1", "f", "false", "n", "no", "off", "on", "t", "true", "y", "yes"})


def payload_misfit(schema: str, payload: bytes | None, encoding: str | None) -> str | None:
    """Describe a payload's first schema violation, or return None if there is no definite violation.

    An example is ``$.cents: expected int, got str``. A missing payload is treated as ``null``.
    """
    return _definite_misfit(schema, payload, encoding, is_input=False)


def stated_misfit(schema: str, payload: bytes | None, encoding: str | None) -> str | None:
    """Describe a payload's first violation of a stated schema, as a worker judges it.

    The worker is the last to check, so a payload that cannot be checked counts as a violation.
    """
    try:
        return _first_misfit(_Comparison(schema, WORKER_STEPS_MAX), payload, encoding, reads_text=True)
    except _OutOfSteps:
        return "$: takes too long to check"
    except _UNCHECKABLE:
        return "$: cannot be checked" if _is_enforceable(schema) else None


def input_misfit(schema: str, payload: bytes, encoding: str | None) -> str | None:
    """Describe an input's first schema violation, or return None if there is no definite violation.

    If the input's encoding is not JSON, the handler decodes it according to its own type, as text or as JSON.
    """
    if coded_header(payload, encoding):
        return None
    if not schema or (encoding == ARGUMENTS and f'"{LISTS_ARGUMENTS}"' not in schema):
        return None
    if encoding is None or "json" in encoding.lower():
        misfit = _definite_misfit(schema, without_class_tags(payload), "json", is_input=True)
        return None if misfit == _TOO_DEEP else misfit
    try:
        comparison = _Comparison(schema)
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
        comparison, value = _Comparison(schema), json.loads(payload or b"")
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
        comparison = _Comparison(schema)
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


def _definite_misfit(
    schema: str, payload: bytes | None, encoding: str | None, *, is_input: bool
) -> str | None:
    try:
        return _first_misfit(_Comparison(schema, is_input=is_input), payload, encoding, reads_text=False)
    except (_OutOfSteps, *_UNCHECKABLE):
        return None  # The handler may still accept the payload.


def _first_misfit(
    comparison: _Comparison, payload: bytes | None, encoding: str | None, *, reads_text: bool
) -> str | None:
    """Describe the first violation. With ``reads_text``, a payload that is not JSON counts as a string."""
    if encoding == "bytes" and payload is not None:
        return f"$: expected {_expected(comparison.resolved(comparison.root))}, got raw bytes"
    try:
        try:
            value = None if payload is None else json.loads(payload)
        except json.JSONDecodeError as error:
            if not reads_text:
                raise
            value = error.doc
        return next(_misfits(comparison, comparison.root, value, "$"), None)
    except RecursionError:
        return _TOO_DEEP


@lru_cache(256)
def _is_enforceable(schema: str) -> bool:
    return not unenforceable_keywords(_parsed(schema))


@lru_cache(256)
def _parsed(schema: str) -> Schema:
    parsed: Schema = msgspec.json.decode(schema)
    return parsed


class _OutOfSteps(Exception):
    """Validating a payload takes more comparisons than are allowed."""


class _Comparison:
    """The state of validating one payload: the root schema, and how many comparisons are still allowed.

    Attributes:
        is_full: whether all keywords are checked, and not only the basic ones.
        is_exact: whether the schema has no keyword that is skipped. Only then may a part's match be a reason
            to refuse a value, as in ``not`` and ``oneOf``.
    """

    def __init__(self, schema: str, steps_max: int = STEPS_MAX, *, is_input: bool = False) -> None:
        self.root = root = _parsed(schema)
        self.is_coercing = COERCING in root
        self.is_full = not (is_input or self.is_coercing or VALIDATED in root)
        self.is_exact = self.is_full and _is_enforceable(schema)
        self._steps_left = steps_max
        self._targets: dict[str, Schema | bool] = {}

    def step(self, count: int = 1) -> None:
        """Count comparisons towards the limit, and raise ``_OutOfSteps`` beyond it."""
        self._steps_left -= count
        if self._steps_left < 0:
            raise _OutOfSteps

    def fits(self, schema: Schema | bool, value: Any) -> bool:  # noqa: FBT001
        """Return whether a value matches a part of the schema."""
        return next(_misfits(self, schema, value, ""), None) is None

    def matches(self, pattern: str, text: str) -> bool:
        """Return whether a pattern occurs in a text. An invalid pattern matches everything.

        The search pays for its time in advance. If that was too little, it starts again with more time at a
        higher price, so the limit also bounds the time of all searches together.
        """
        if (compiled := compiled_pattern(pattern)) is None:
            return True
        price = allowance = 10 + len(text) // 4
        while True:
            self.step(price)
            try:
                return compiled.search(text, timeout=allowance * _STEP_S) is not None
            except TimeoutError:
                allowance *= 4
                price = allowance * 8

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
    for keyword in filter(schema.get, ("anyOf", "oneOf")):
        yield from _misfits_of_options(comparison, schema, keyword, value, path)
    for keyword in filter(schema.__contains__, ("enum", "const")):
        allowed = schema["enum"] if keyword == "enum" else [schema["const"]]
        if not any(_is_same(value, option, coercing=comparison.is_coercing) for option in allowed):
            yield f"{path}: expected one of {', '.join(map(json.dumps, allowed))}"
    yield from _misfits_of_value(comparison, schema, value, path)
    if comparison.is_exact and not _CONDITIONS.isdisjoint(schema):
        yield from _misfits_of_conditions(comparison, schema, value, path)


def _misfits_of_value(comparison: _Comparison, schema: Schema, value: Any, path: str) -> Iterator[str]:
    """Yield the violations of ``type``, or else of the keywords that apply to the value's type."""
    kinds = _as_list(schema.get("type", []))
    if kinds and schema.get("nullable"):
        kinds = [*kinds, "null"]
    if kinds and not any(_has_type(value, kind, schema, coercing=comparison.is_coercing) for kind in kinds):
        yield f"{path}: expected {_expected(schema)}, got {_type_name(value)}"
    elif isinstance(value, dict):
        yield from _misfits_of_fields(comparison, schema, value, path)
    elif isinstance(value, list):
        yield from _misfits_of_items(comparison, schema, value, path)
    elif value is not None and (comparison.is_coercing or not isinstance(value, bool)):
        yield from _misfits_of_limits(schema, value, path, coercing=comparison.is_coercing)
        if comparison.is_full:
            yield from _misfits_of_scalar(comparison, schema, value, path)


def _misfits_of_options(
    comparison: _Comparison, schema: Schema, keyword: str, value: Any, path: str
) -> Iterator[str]:
    """Validate a value against the options of an ``anyOf`` or ``oneOf``, and yield the violations.

    If no option matches, the violation refers to the option that the sender most likely intended.
    """
    options = schema[keyword]
    misfits = [next(_misfits(comparison, option, value, path), None) for option in options]
    if None in misfits:
        if keyword == "oneOf" and comparison.is_exact and misfits.count(None) > 1:
            yield f"{path}: expected a value that matches exactly one option, not {misfits.count(None)}"
        return
    resolved = [comparison.resolved(option) for option in options]
    same_type = [
        misfit
        for misfit, option in zip(misfits, resolved, strict=True)
        if _type_name(value) == _expected(option)
    ]
    discriminator = schema["discriminator"] if isinstance(schema.get("discriminator"), dict) else {}
    tag = value.get(discriminator.get("propertyName")) if isinstance(value, dict) else None
    tagged = {"$ref": discriminator.get("mapping", {}).get(tag)} if isinstance(tag, str) else None
    if tagged in options:
        yield misfits[options.index(tagged)] or ""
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
    patterns = schema.get("patternProperties", {})
    if comparison.is_full:
        yield from _misfits_of_names(comparison, schema, value, path)
    elif patterns:
        patterns, others = {}, True  # Any unlisted field may match one of the patterns.
    for name, part in value.items():
        field_path = _path_to(path, name)
        own = [inner for pattern, inner in patterns.items() if comparison.matches(pattern, name)]
        if own := [fields[name], *own] if name in fields else own:
            for inner in own:
                yield from _misfits(comparison, inner, part, field_path)
        elif others is False:
            yield f"{field_path}: unknown field"
        elif isinstance(others, dict):
            yield from _misfits(comparison, others, part, field_path)


def _misfits_of_names(
    comparison: _Comparison, schema: Schema, value: dict[str, Any], path: str
) -> Iterator[str]:
    """Yield the violations of ``propertyNames``, and of keywords such as ``dependentRequired``."""
    for name in value if "propertyNames" in schema else ():
        yield from _misfits(comparison, schema["propertyNames"], name, f"{_path_to(path, name)}: its name")
    for part in _dependent_parts(schema, value):
        yield from _misfits(comparison, part, value, path)


def _dependent_parts(schema: Schema, value: dict[str, Any]) -> Iterator[Schema | bool]:
    for keyword in ("dependentRequired", "dependentSchemas", "dependencies"):
        for name, part in schema.get(keyword, {}).items():
            if name in value:
                yield {"required": part} if isinstance(part, list) else part


def _misfits_of_items(comparison: _Comparison, schema: Schema, value: list[Any], path: str) -> Iterator[str]:
    minimum, maximum = schema.get("minItems", 0), schema.get("maxItems", len(value))
    if not minimum <= len(value) <= maximum:
        yield f"{path}: expected {_describe_range(minimum, schema.get('maxItems'))} items, got {len(value)}"
        return
    first, rest = _item_schemas(schema)
    for index, item in enumerate(value):
        item_schema = first[index] if index < len(first) else rest
        if isinstance(item_schema, (dict, bool)):
            yield from _misfits(comparison, item_schema, item, f"{path}[{index}]")
    if not comparison.is_full:
        return
    if schema.get("uniqueItems") and len({_canonical(comparison, item) for item in value}) < len(value):
        yield f"{path}: expected no item twice"
    if "contains" in schema:
        count = sum(comparison.fits(schema["contains"], item) for item in value)
        minimum, maximum = schema.get("minContains", 1), schema.get("maxContains")
        if count < minimum or (comparison.is_exact and maximum is not None and count > maximum):
            yield f"{path}: expected {_describe_range(minimum, maximum)} items of a certain kind, got {count}"


def _item_schemas(schema: Schema) -> tuple[list[Any], Any]:
    """Return the schemas of an array's first items, and that of the others or None."""
    if isinstance(schema.get("items"), list):  # This is how drafts before 2020-12 state them.
        return schema["items"], schema.get("additionalItems")
    return schema.get("prefixItems", []), schema.get("items")


def _canonical(comparison: _Comparison, value: Any) -> str:
    """Return a text that is the same for equal JSON values."""
    comparison.step()
    if isinstance(value, dict):
        return f"{{{','.join(f'{name!r}:{_canonical(comparison, value[name])}' for name in sorted(value))}}}"
    if isinstance(value, list):
        return f"[{','.join(_canonical(comparison, item) for item in value)}]"
    return repr(int(value) if isinstance(value, float) and value.is_integer() else value)


def _misfits_of_conditions(comparison: _Comparison, schema: Schema, value: Any, path: str) -> Iterator[str]:
    """Yield the violations of the keywords that depend on whether the value matches other parts."""
    if "not" in schema and comparison.fits(schema["not"], value):
        yield f"{path}: this value is not allowed"
    if "if" in schema:
        branch = "then" if comparison.fits(schema["if"], value) else "else"
        yield from _misfits(comparison, schema.get(branch, True), value, path)
    if isinstance(value, (dict, list)) and (keyword := _unevaluated_keyword(value)) in schema:
        evaluated = set(_evaluated(comparison, {**schema, keyword: None}, value))
        for key, part in value.items() if isinstance(value, dict) else enumerate(value):
            if key not in evaluated:
                yield from _misfits(comparison, schema[keyword], part, _path_to(path, key))


def _unevaluated_keyword(value: object) -> str:
    return "unevaluatedProperties" if isinstance(value, dict) else "unevaluatedItems"


def _evaluated(comparison: _Comparison, schema: Schema | bool, value: Any) -> Iterator[str | int]:  # noqa: FBT001
    """Yield the names or indexes of a value that a schema describes, itself or in a part that applies."""
    if isinstance(schema, bool):
        return
    comparison.step(1 + len(value))
    covers_all = schema.get(_unevaluated_keyword(value)) is not None
    parts = [*schema.get("allOf", ()), *([comparison.referenced(schema)] if "$ref" in schema else ())]
    if isinstance(value, dict):
        parts += _dependent_parts(schema, value)
        patterns = schema.get("patternProperties", ())
        for name in value:
            is_listed = covers_all or "additionalProperties" in schema or name in schema.get("properties", ())
            if is_listed or any(comparison.matches(pattern, name) for pattern in patterns):
                yield name
    else:
        first, rest = _item_schemas(schema)
        for index, item in enumerate(value):
            is_listed = covers_all or rest is not None or index < len(first)
            if is_listed or comparison.fits(schema.get("contains", False), item):
                yield index
    parts += (
        one for one in (*schema.get("anyOf", ()), *schema.get("oneOf", ())) if comparison.fits(one, value)
    )
    if "if" in schema:
        branches = ("if", "then") if comparison.fits(schema["if"], value) else ("else",)
        parts += (schema.get(branch, True) for branch in branches)
    for part in parts:
        yield from _evaluated(comparison, part, value)


def _misfits_of_scalar(comparison: _Comparison, schema: Schema, value: Any, path: str) -> Iterator[str]:
    """Yield the violations of the keywords for strings and numbers that are not basic."""
    name = schema.get("format")
    if isinstance(value, str):
        if name in TEXT_FORMATS:
            comparison.step(len(value) // 16)
            if not has_text_format(value, name):
                yield f"{path}: expected the format {name}"
        if "pattern" in schema and not comparison.matches(schema["pattern"], value):
            yield f"{path}: expected a match of the pattern {schema['pattern']}"
        return
    if name in INTEGER_BITS and not -(limit := 2 ** (INTEGER_BITS[name] - 1)) <= value < limit:
        yield f"{path}: expected the format {name}"
    # The decimal digits count: as floats, 19.99 is no multiple of 0.01.
    if "multipleOf" in schema and Fraction(str(value)) % Fraction(str(schema["multipleOf"])):
        yield f"{path}: expected a multiple of {schema['multipleOf']}"


def _misfits_of_limits(schema: Schema, value: Any, path: str, *, coercing: bool) -> Iterator[str]:
    if isinstance(value, str):
        if coercing and _as_list(schema.get("type")) != ["string"]:
            return
        minimum, maximum = schema.get("minLength", 0), schema.get("maxLength")
        if len(value) < minimum or (maximum is not None and len(value) > maximum):
            yield f"{path}: expected {_describe_range(minimum, maximum)} characters, got {len(value)}"
        elif (name := schema.get("format")) in TYPED_FORMATS and not _has_format(
            value, name, coercing=coercing
        ):
            yield f"{path}: expected a {name}"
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
            msgspec.convert(text, TYPED_FORMATS[name])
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


def _path_to(path: str, key: str | int) -> str:
    return f"{path}.{key}" if str(key).isidentifier() else f"{path}[{json.dumps(key)}]"


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
