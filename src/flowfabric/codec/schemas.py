"""The JSON Schemas of signal payload types, against which the engine validates incoming signals."""

import functools
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from flowfabric.codec import require_type
from flowfabric.codec.constraints import Constraints
from flowfabric.codec.type_schemas import constrained_schema, schema_of
from flowfabric.contracts.limits import PAYLOAD_SCHEMA_CHARS_MAX
from flowfabric.core.payloads.payload_schemas import COERCING, VALIDATED
from flowfabric.core.payloads.schema_keywords import subschemas, unenforceable_keywords
from flowfabric.util.arguments import names

_ENCODER: Final = msgspec.json.Encoder(decimal_format="number")


def payload_schema(payload_type: Any) -> str:
    """Return the JSON Schema of a wait's payload type, or ``""`` if there is none or it is too large."""
    constraints = payload_constraints(payload_type)
    schema = schema_of(payload_type) if constraints is None else constrained_schema(constraints)
    return schema if len(schema) <= PAYLOAD_SCHEMA_CHARS_MAX else ""


def payload_constraints(payload_type: Any) -> Constraints | None:
    """Return the checks in a payload type's annotation, as in ``PositiveInt``, if a decoded value has any."""
    constraints = Constraints(payload_type)
    return constraints if constraints and not constraints.reads_json else None


def stated_schema(schema: Mapping[str, Any]) -> str:
    """Encode a wait's explicit ``schema``.

    It may be a copy of a type's schema, whose marks would leave keywords to a type that this wait lacks.
    """
    own = {key: part for key, part in schema.items() if key not in (COERCING, VALIDATED)}
    return _ENCODER.encode(own).decode()


@functools.lru_cache(1_024)
def unenforceable_in(schema: str) -> str:
    """Describe the keywords of a stated schema that cannot be enforced, or return ``""``."""
    return ", ".join(unenforceable_keywords(msgspec.json.decode(schema)))


def schema_labels(schema: Mapping[str, Any]) -> list[str]:
    """Return the titles and descriptions of a wait's explicit ``schema``, in the order of its parts."""
    parts = subschemas(msgspec.json.decode(stated_schema(schema)))
    return [str(part[key]) for part in parts for key in ("title", "description") if key in part]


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
