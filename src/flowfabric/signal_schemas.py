"""The types of signals' payloads, as the JSON Schemas that their senders are held to."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from flowfabric.arguments import names
from flowfabric.codec import require_type
from flowfabric.contracts.limits import PAYLOAD_SCHEMA_CHARS_MAX
from flowfabric.json_form import schema_of


def payload_schema(payload_type: Any) -> str:
    """What senders are told of the type that a wait asks for; empty if they cannot be told."""
    schema = schema_of(payload_type)
    return schema if len(schema) <= PAYLOAD_SCHEMA_CHARS_MAX else ""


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
