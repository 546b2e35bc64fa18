"""Masking answer tokens and password fields in values, alike for a server's responses and for searches."""

import json
import re
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from flowfabric.contracts.declarations import ListDeclarationsArgs
from flowfabric.contracts.keyring import ListWaitpointHmacKidsArgs
from flowfabric.contracts.packed import MSGPACK, pack, unpack
from flowfabric.core.payloads.celery_messages import without_hidden_arguments
from flowfabric.core.payloads.payload_schemas import ALIASES, LISTS_ARGUMENTS, OTHER_NAMES
from flowfabric.errors import InvalidInput
from flowfabric.util.answer_tokens import answer_token_spans, has_candidate, note_key_ids, token_start
from flowfabric.util.redaction import MASK
lazy from flowfabric.engine.layers import EntryPoint

WHOLE: Final = ""
"""The name that stands for the input itself."""
BY_POSITION: Final = "[]"
"""The name that stands for the input itself if it is an array, whose arguments have no names."""
_FAILURE: Final = re.compile(r'\{"execution_id":"[^"]+","kind":(?P<kind>"(?:[^"\\]|\\.)+"),"state":')
"""The start of a failure hook's input, which contains a copy of an input of that kind."""
_JSON_PART: Final = re.compile(
    r'(?P<string>"(?:[^"\\]|\\.?)*+"?)(?P<colon>\s*:)?|(?P<number>-?\d[\d.eE+-]*)|[\[\]{},]', re.DOTALL
)
_LOSSLESS: Final = "surrogateescape"


class ValueMasks:
    """Masks the values of one request, and reads each declaration and the signing keys at most once."""

    def __init__(self, engine: EntryPoint) -> None:
        self._engine = engine
        self._names: dict[tuple[str, str], frozenset[str]] = {}
        self._knows_keys = False

    async def input(self, data: bytes, namespace: str, kind: str) -> bytes:
        """Return an input with asterisks in its password fields, and for a Celery task's hidden arguments."""
        data = without_hidden_arguments(data)
        text = await self.input_text(data.decode(errors=_LOSSLESS), namespace, kind)
        return text.encode(errors=_LOSSLESS)

    async def input_text(self, text: str, namespace: str, kind: str) -> str:
        """Return the text of an input, or its beginning, with asterisks in its password fields."""
        names = await self._names_for(namespace, kind)
        if failure := _FAILURE.match(text):
            # Any other input may begin like this, with text that is not a valid kind.
            with suppress(ValueError, InvalidInput):
                copied = await self._names_for(namespace, json.loads(failure["kind"]))
                names |= {"input" if name in (WHOLE, BY_POSITION) else name for name in copied}
        return hide_members(text, names) if names else text

    async def tokens(self, data: bytes) -> bytes:
        """Return a payload with asterisks in place of its answer tokens."""
        if not has_candidate(data):
            return data
        if not self._knows_keys:
            await note_signing_keys(self._engine)
            self._knows_keys = True
        return without_tokens(data, bytes)

    async def _names_for(self, namespace: str, kind: str) -> frozenset[str]:
        if (namespace, kind) not in self._names:
            self._names[namespace, kind] = await _declared(self._engine, namespace, kind)
        return self._names[namespace, kind]


async def note_signing_keys(engine: EntryPoint) -> None:
    """Let this process recognise the tokens of the store's signing keys."""
    keys = await engine.execute(ListWaitpointHmacKidsArgs())
    note_key_ids(keys.current_kid or "", *(key.kid for key in keys.verifying))


def without_tokens[R](value: R, kind: Any) -> R:
    """Return a value of type ``kind`` with each answer token replaced by asterisks."""
    text = pack(value, MSGPACK).decode(errors=_LOSSLESS)
    parts, done = [], 0
    for secret_start, end in answer_token_spans(text):
        start = max(token_start(text, secret_start), done)
        # The replacement has the same length, so the msgpack data stays well-formed.
        parts += [text[done:start], "*" * len(text[start:end].encode(errors=_LOSSLESS))]
        done = end
    if not parts:
        return value
    masked: R = unpack("".join([*parts, text[done:]]).encode(errors=_LOSSLESS), kind, MSGPACK)
    return masked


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


async def _declared(engine: EntryPoint, namespace: str, kind: str) -> frozenset[str]:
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
