"""The types of signals' payloads, as the JSON Schemas that their senders are held to."""

from __future__ import annotations

import functools
import logging
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from flowfabric.codec import require_type
from flowfabric.codec.type_schemas import schema_of
from flowfabric.contracts.limits import PAYLOAD_SCHEMA_CHARS_MAX
from flowfabric.core.payload_schemas import unchecked_keywords
from flowfabric.util.arguments import names

log = logging.getLogger("flowfabric.worker")


def payload_schema(payload_type: Any) -> str:
    """What senders are told of the type that a wait asks for; empty if they cannot be told."""
    schema = schema_of(payload_type)
    return schema if len(schema) <= PAYLOAD_SCHEMA_CHARS_MAX else ""


def stated_schema(schema: Mapping[str, Any]) -> str:
    """Encode the schema that a wait was given, and warn once of keywords that no sender is held to."""
    text = msgspec.json.encode(schema).decode()
    _warn_of_unchecked(text)
    return text


@functools.lru_cache(1_024)
def _warn_of_unchecked(schema: str) -> None:
    if keywords := unchecked_keywords(msgspec.json.decode(schema)):
        log.warning(
            "schema= does not support %s: payloads are not checked against that; use a payload_type",
            ", ".join(keywords),
        )


def declared_schemas(signals: Mapping[str, Any] | Iterable[str] | None) -> dict[str, str] | None:
    """The schemas of the signals that a handler declares; a name alone takes any payload.

    Raises:
        Unencodable: no payload can ever have one of the types.
    """
    if signals is None:
        return None
    types = signals if isinstance(signals, Mapping) else dict.fromkeys(names(signals, "signals"), Any)
    for name, payload_type in types.items():
        require_type(payload_type, f"the payload of {name!r}")
    return {name: payload_schema(payload_type) for name, payload_type in types.items()}
