"""Masking answer tokens and password fields in values, alike for a server's responses and for searches."""

import json
import re
from contextlib import suppress
from typing import Any, Final

from flowfabric.contracts.declarations import ListDeclarationsArgs
from flowfabric.contracts.keyring import ListWaitpointHmacKidsArgs
from flowfabric.contracts.packed import MSGPACK, pack, unpack
from flowfabric.core.password_fields import BY_POSITION, WHOLE, hide_members, password_names
from flowfabric.core.payloads.celery_messages import without_hidden_arguments
from flowfabric.errors import InvalidInput
from flowfabric.util.answer_tokens import answer_token_spans, has_candidate, note_key_ids, token_start
lazy from flowfabric.engine.layers import EntryPoint

_FAILURE: Final = re.compile(r'\{"execution_id":"[^"]+","kind":(?P<kind>"(?:[^"\\]|\\.)+"),"state":')
"""The start of a failure hook's input, which contains a copy of an input of that kind."""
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


async def _declared(engine: EntryPoint, namespace: str, kind: str) -> frozenset[str]:
    """Return the names of the password fields in any of a kind's declarations."""
    page = await engine.execute(ListDeclarationsArgs(namespace=namespace, kind=kind))
    return frozenset(
        name
        for info in page.declarations
        for schema in (info.declaration.input_schema, info.declaration.arguments_schema)
        if '"password"' in schema
        for name in password_names(schema)
    )
