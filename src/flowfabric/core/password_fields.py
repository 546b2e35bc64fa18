"""Finding the password fields in a JSON Schema, and masking them in JSON.

A password field has the format ``password``, which Pydantic gives to ``SecretStr``.
"""

import json
import re
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from flowfabric.core.payloads.payload_schemas import ALIASES, LISTS_ARGUMENTS, OTHER_NAMES
from flowfabric.util.redaction import MASK

WHOLE: Final = ""
"""The name that stands for the input itself."""
BY_POSITION: Final = "[]"
"""The name that stands for the input itself if it is an array, whose arguments have no names."""
JSON_PART: Final = re.compile(
    r'(?P<string>"(?:[^"\\]|\\.?)*+"?)(?P<colon>\s*:)?|(?P<number>-?\d[\d.eE+-]*)|[\[\]{},]', re.DOTALL
)


def hide_members(text: str, names: frozenset[str]) -> str:
    """Replace the strings and numbers in members with these names, at any depth, even in truncated JSON.

    >>> hide_members('{"user":"ana","pin":["1"],"db":{"pin":"12', frozenset({"pin"}))
    '{"user":"ana","pin":["***"],"db":{"pin":"***"'
    """
    is_all_secret = WHOLE in names or (BY_POSITION in names and not text.lstrip().startswith("{"))
    depth, hidden_from = 0, -1 if is_all_secret else None

    def hide(part: re.Match[str]) -> str:
        nonlocal depth, hidden_from
        if part["colon"]:
            with suppress(ValueError):
                if hidden_from is None and json.loads(part["string"]) in names:
                    hidden_from = depth
        elif part["string"] or part["number"]:
            return part[0] if hidden_from is None else f'"{MASK}"'
        elif part[0] in "[{":
            depth += 1
        else:
            hidden_from = None if hidden_from == depth else hidden_from
            depth -= part[0] != ","
        return part[0]

    return JSON_PART.sub(hide, text)


@lru_cache(maxsize=256)
def password_names(schema: str) -> frozenset[str]:
    """Return the names of a schema's password fields, at any depth and with their aliases."""
    try:
        root = json.loads(schema)
    except ValueError, RecursionError:
        return frozenset()
    names: set[str] = set()
    aliases: list[tuple[str, str]] = []
    pending: list[tuple[str, Any]] = [(WHOLE, root)]
    followed: set[tuple[str, str]] = set()
    for name, part in pending:
        if isinstance(part, list):
            pending += [(name, item) for item in part]
        if not isinstance(part, dict):
            continue
        if part.get("format") == "password":
            names.add(name)
        for keyword, inner in part.items():
            if keyword == "properties" and isinstance(inner, dict):
                pending += inner.items()
            elif keyword == ALIASES and isinstance(inner, dict):
                aliases += [(field, str(alias)) for field, alias in inner.items()]
            elif keyword == OTHER_NAMES and isinstance(inner, dict):
                lists = ((field, others) for field, others in inner.items() if isinstance(others, list))
                aliases += [(field, str(other)) for field, others in lists for other in others]
            elif keyword == "$ref" and isinstance(inner, str) and (name, inner) not in followed:
                followed.add((name, inner))
                with suppress(LookupError, TypeError, ValueError):
                    _, section, definition = inner.split("/")
                    pending.append((name, root[section][definition]))
            elif keyword not in ("$defs", "definitions", "default", "examples"):
                is_by_position = keyword == "prefixItems" and LISTS_ARGUMENTS in part
                pending.append((BY_POSITION if is_by_position else name, inner))
    return frozenset(names.union(*(pair for pair in aliases if names.intersection(pair))))
