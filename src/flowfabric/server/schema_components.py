"""The schemas of handler declarations as components of an OpenAPI document.

Each schema gets its own copies of its ``$defs``, named after it. Classes of the same name therefore never
clash, and a class can have defaults in a result but none in an input.
"""

import re
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any, Final
from urllib.parse import unquote

from flowfabric.contracts.schema import COMPONENTS, Schema
from flowfabric.core.payloads.schema_keywords import referenced_part

_ONE_SCHEMA: Final = frozenset({
    "additionalProperties", "contains", "contentSchema", "else", "if", "items", "not", "propertyNames",
    "then", "unevaluatedItems", "unevaluatedProperties",
})  # fmt: skip
_SCHEMA_LISTS: Final = frozenset({"allOf", "anyOf", "oneOf", "prefixItems"})
_SCHEMA_MAPS: Final = frozenset({"dependentSchemas", "patternProperties", "properties"})
_DROPPED: Final = frozenset({"definitions", "discriminator"})
"""Keywords to leave out, besides those with ``$`` or ``x-``.

A discriminator only repeats the constant tags, and generators turn an integer tag in it into a string.
"""
DEPTH_MAX: Final = 64
"""The depth below which a schema is replaced by one that allows any value."""


class Components:
    """The named schemas of a document."""

    def __init__(self) -> None:
        self.schemas: dict[str, Schema] = {}

    def add(self, name: str, schema: Schema) -> Schema:
        """Add a schema under a valid and unused name that resembles ``name``, and return its ``$ref``."""
        base = re.sub(r"[^A-Za-z0-9._-]", "_", name)
        candidates = (base if number == 1 else f"{base}_{number}" for number in count(1))
        unused = next(candidate for candidate in candidates if candidate not in self.schemas)
        self.schemas[unused] = schema
        return {"$ref": f"{COMPONENTS}{unused}"}

    def add_declared(self, name: str, root: Schema, *, is_input: bool) -> Schema:
        """Add a declaration's schema and all parts that it refers to, and return its ``$ref``.

        An input loses its defaults, because ``openapi-typescript`` makes a field with a default required.
        """
        references: dict[str, Schema] = {}
        pending: list[tuple[Schema, Schema]] = []

        def refer(pointer: str) -> Schema:
            if pointer not in references and isinstance(target := referenced_part(root, pointer), dict):
                component: Schema = {}
                own_name = name if pointer == "#" else f"{name}.{unquote(pointer.rpartition('/')[2])}"
                references[pointer] = self.add(own_name, component)
                pending.append((component, target))
            return references.get(pointer, {})

        reference = refer("#")
        for component, target in pending:
            component.update(_converted(target, refer, is_input=is_input))
        return reference


def _converted(part: Any, refer: Callable[[str], Schema], *, is_input: bool, depth: int = 0) -> Any:
    """Return a copy of a schema, with each ``$ref`` replaced by the result of ``refer``."""
    if not isinstance(part, dict) or depth > DEPTH_MAX:
        return part if isinstance(part, bool) else {}
    convert = partial(_converted, refer=refer, is_input=is_input, depth=depth + 1)
    converted: Schema = {}
    for keyword, value in part.items():
        if keyword == "$ref":
            converted |= refer(str(value))
        elif keyword in _ONE_SCHEMA:
            converted[keyword] = convert(value)
        elif keyword in _SCHEMA_LISTS and isinstance(value, list):
            converted[keyword] = list(map(convert, value))
        elif keyword in _SCHEMA_MAPS and isinstance(value, dict):
            converted[keyword] = {key: convert(item) for key, item in value.items()}
        elif _is_kept(keyword, value, is_input=is_input):
            converted[keyword] = value
    if converted.get("type") == "object" and not converted.get("properties"):
        # Without this, openapi-typescript allows no members in a dict.
        converted.setdefault("additionalProperties", True)
    return converted


def _is_kept(keyword: str, value: Any, *, is_input: bool) -> bool:
    if keyword == "default":
        # Python allows None as the default of any type, but OpenAPI requires a default to fit its schema.
        return not is_input and value is not None
    return keyword not in _DROPPED and not keyword.startswith(("$", "x-"))
