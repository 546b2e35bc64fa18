"""Outlines: executions with only the fields that filters, counts and bulk previews read.

An execution has over a hundred fields, and building them takes half the time of a scan. An outline is decoded
from the same bytes, and skips the rest. Reading a skipped field raises ``AttributeError``.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final, TypeAlias

import msgspec

from flowfabric.core.records import Attempt, Execution

Outline: TypeAlias = Execution
"""An execution that may have only the fields below. It is read by the same functions as a whole execution."""

_FIELDS: Final = """
execution_id namespace lane_id execution_kind created_at last_transition_at phase blockers lease attempt
continuation outcome replay_count retry_reason required_capabilities tags flow_id parent completed_at
failure_reason reason_id idempotency_key cancellation_reason cancelled_by journal_generation pause_reason
removing_since overlap
"""
_ATTEMPT_FIELDS: Final = "attempt_type failure_step generation"


@cache
def outline_type() -> type[Outline]:
    """Return the struct that decodes a stored execution as an outline."""
    attempt: Any = _subset(Attempt, _ATTEMPT_FIELDS, {}, {})
    properties = {name: value for name, value in vars(Execution).items() if isinstance(value, property)}
    outline: type[Outline] = _subset(Execution, _FIELDS, {"attempt": attempt | None}, properties)
    return outline


def _subset(whole: type[msgspec.Struct], names: str, types: dict[str, Any], members: dict[str, Any]) -> Any:
    """Define a struct with some fields of another, under the same stored names and with the same defaults."""
    kept = [one for one in msgspec.structs.fields(whole) if one.name in names.split()]
    fields = [
        (
            one.name,
            types.get(one.name, one.type),
            one.default if one.default_factory is msgspec.NODEFAULT else one.default_factory(),
        )
        for one in kept
    ]
    rename = {one.name: one.encode_name for one in kept}
    name = f"{whole.__name__}Outline"
    return msgspec.defstruct(name, fields, namespace=members, rename=rename, kw_only=True, gc=False)
