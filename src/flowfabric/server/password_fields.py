"""Hiding the password fields of inputs from callers who may only read or submit.

A password field is one that a handler's declaration marks as such, as Pydantic does for ``SecretStr``.
"""

from __future__ import annotations

import json
import re
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, TypeVar

from msgspec.structs import replace

from flowfabric.contracts.bulk import BulkPreview
from flowfabric.contracts.declarations import ListDeclarationsArgs
from flowfabric.contracts.leases import ClaimedWork
from flowfabric.contracts.questions import QuestionsPage
from flowfabric.contracts.reads import ExecutionContext, GetExecutionNamespaceArgs, ListExecutionsResult
from flowfabric.contracts.runs import RunView
from flowfabric.core.payloads.payload_schemas import ALIASES, LISTS_ARGUMENTS, OTHER_NAMES
from flowfabric.errors import InvalidInput
from flowfabric.util.redaction import MASK

if TYPE_CHECKING:
    from flowfabric.contracts.base import Command
    from flowfabric.engine.engine import Engine

R = TypeVar("R")

WHOLE: Final = ""
"""The name that stands for the input itself."""
BY_POSITION: Final = "[]"
"""The name that stands for the input itself if it is an array, whose arguments have no names."""
_LISTS: Final[dict[type, str]] = {
    BulkPreview: "examples",
    ListExecutionsResult: "executions",
    QuestionsPage: "questions",
}
_INPUTS: Final[dict[type, str]] = {
    RunView: "input",
    ExecutionContext: "input_payload",
    ClaimedWork: "input_payload",
}
_FAILURE: Final = re.compile(r'\{"execution_id":"[^"]+","kind":(?P<kind>"(?:[^"\\]|\\.)+"),"state":')
"""The start of a failure hook's input, which contains a copy of an input of that kind."""
_JSON_PART: Final = re.compile(
    r'(?P<string>"(?:[^"\\]|\\.?)*+"?)(?P<colon>\s*:)?|(?P<number>-?\d[\d.eE+-]*)|[\[\]{},]', re.DOTALL
)


async def without_passwords(engine: Engine, command: Command[R], outcome: R) -> R:
    """Return an outcome with asterisks in the password fields of the inputs and previews that it contains."""
    declared: dict[tuple[str, str], frozenset[str]] = {}

    async def names_for(namespace: str, kind: str) -> frozenset[str]:
        if (namespace, kind) not in declared:
            declared[namespace, kind] = await _declared(engine, namespace, kind)
        return declared[namespace, kind]

    async def hide(text: str, namespace: str, kind: str) -> str:
        names = await names_for(namespace, kind)
        if failure := _FAILURE.match(text):
            # Any other input may begin like this, with text that is not a valid kind.
            with suppress(ValueError, InvalidInput):
                copied = await names_for(namespace, json.loads(failure["kind"]))
                names |= {"input" if name in (WHOLE, BY_POSITION) else name for name in copied}
        return hide_members(text, names) if names else text

    found: Any = outcome
    if (field := _INPUTS.get(type(outcome))) and (data := getattr(found, field)):
        namespace = await engine.execute(GetExecutionNamespaceArgs(execution_id=command.execution_id))  # type: ignore[attr-defined]
        if namespace:
            text = await hide(data.decode(errors="surrogateescape"), namespace, found.execution_kind)
            found = replace(found, **{field: text.encode(errors="surrogateescape")})
    elif field := _LISTS.get(type(outcome)):
        rows = list(getattr(found, field))
        for index, row in enumerate(rows):
            if row.input_preview:
                preview = await hide(row.input_preview, row.namespace, row.execution_kind)
                rows[index] = replace(row, input_preview=preview)
        found = replace(found, **{field: tuple(rows)})
    hidden: R = found
    return hidden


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

    return _JSON_PART.sub(hide, text)


async def _declared(engine: Engine, namespace: str, kind: str) -> frozenset[str]:
    """Return the names of the password fields in any of a kind's declarations."""
    page = await engine.execute(ListDeclarationsArgs(namespace=namespace, kind=kind))
    return frozenset(
        name
        for info in page.declarations
        for schema in (info.declaration.input_schema, info.declaration.arguments_schema)
        if '"password"' in schema
        for name in _password_names(schema)
    )


@lru_cache(maxsize=256)
def _password_names(schema: str) -> frozenset[str]:
    try:
        root = json.loads(schema)
    except (ValueError, RecursionError):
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
