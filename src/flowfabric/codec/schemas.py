"""The JSON Schemas of signal payload types, against which the engine validates incoming signals."""

import functools
import logging
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from flowfabric.codec import require_type
from flowfabric.codec.type_schemas import schema_of
from flowfabric.contracts.limits import PAYLOAD_SCHEMA_CHARS_MAX
from flowfabric.core.payloads.payload_schemas import unchecked_keywords
from flowfabric.util.arguments import names
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")


def payload_schema(payload_type: Any) -> str:
    """Return the JSON Schema of a wait's payload type, or ``""`` if there is none or it is too large."""
    schema = schema_of(payload_type)
    return schema if len(schema) <= PAYLOAD_SCHEMA_CHARS_MAX else ""


def stated_schema(schema: Mapping[str, Any]) -> str:
    """Encode a wait's explicit ``schema``, warning once about keywords that the engine does not enforce."""
    text = msgspec.json.encode(schema).decode()
    if keywords := _unchecked_in(text):
        problem = f"schema= does not support {keywords}: those parts of the schema are not enforced"
        warn(log, Code.SCHEMA_NOT_ENFORCED, problem, "Use a payload_type instead")
    return text


@functools.lru_cache(1_024)
def _unchecked_in(schema: str) -> str:
    return ", ".join(unchecked_keywords(msgspec.json.decode(schema)))


def declared_schemas(signals: Mapping[str, Any] | Iterable[str] | None) -> dict[str, str] | None:
    """Return the schema of each signal that a handler declares. A signal without a type accepts any payload.

    Raises:
        Unencodable: a payload type can never be decoded.
    """
    if signals is None:
        return None
    types = signals if isinstance(signals, Mapping) else dict.fromkeys(names(signals, "signals"), Any)
    for name, payload_type in types.items():
        require_type(payload_type, f"the payload of {name!r}")
    return {name: payload_schema(payload_type) for name, payload_type in types.items()}
