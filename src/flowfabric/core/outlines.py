"""Outlines: executions with only the fields that one scan reads.

An execution has over a hundred fields, and building them takes half the time of a scan. An outline is decoded
from the same bytes, and skips the rest. Reading a skipped field raises ``AttributeError``.
"""

from collections.abc import Container
from functools import cache
from typing import Final, TypeAlias, cast

import msgspec

from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.core.records import Execution, encode_record

Outline: TypeAlias = Execution
"""An execution that may lack fields. It is read by the same functions as a whole execution."""

_IDENTITY: Final = "execution_id namespace removing_since parent"
_RETRYING: Final = "phase attempt continuation"
FIELDS_OF_CONDITION: Final = {
    "kind": "execution_kind",
    "state": "phase outcome blockers",
    "lane": "lane_id",
    "reason": f"failure_reason cancellation_reason retry_reason failing {_RETRYING}",
    "reason_id": "outcome reason_id execution_kind attempt replay_count failure_reason",
    "tags": "tags overlap",
    "since": "completed_at created_at",
    "until": "completed_at created_at",
    "contains": "",
    "changed_after": "last_transition_at",
    "open": "phase",
    "retrying": _RETRYING,
    "held_back": "hold_back",
    "failing": "failing",
    "budget": "blockers awaited_headroom",
    "quota": "blockers quota_key",
    "flow_id": "flow_id",
    "parent_id": "parent",
    "schedule": "tags overlap",
    "idempotency_key": "idempotency_key",
    "version": "required_capabilities attempt journal_generation",
}
"""The fields that ``filters.matches`` reads for each condition of a filter."""
MATCHING_SINCE_FIELDS: Final = (
    "phase created_at completed_at last_transition_at due_at replay_count retry_count started_at "
    "restarted_at held_back_since failing"
)


def fields_of(criteria: ExecutionFilter) -> str:
    """Return the names of the fields that a filter reads, separated by spaces."""
    return " ".join(FIELDS_OF_CONDITION[condition] for condition in msgspec.to_builtins(criteria))


def outline_type(fields: str) -> type[Outline]:
    """Return the struct that decodes these fields of a stored execution, and those that identify it."""
    return _outline_type(frozenset(f"{_IDENTITY} {fields}".split()))


def required_bytes(criteria: ExecutionFilter, ignored: Container[str]) -> bytes:
    r"""Return bytes that every stored execution contains if it matches a filter. They may be empty.

    A store can then leave out most of the others unread. The conditions in ``ignored`` are not considered.

    >>> from flowfabric.contracts.filters import ExecutionFilter
    >>> required_bytes(ExecutionFilter(kind="mail", tags={"to": "ada"}), ["kind"])
    b'\xa2to\xa3ada'
    """
    if criteria.lane is not None and "lane" not in ignored:
        return encode_record(criteria.lane)
    if criteria.kind is not None and "kind" not in ignored:
        return encode_record(criteria.kind)
    if criteria.required_tags and "tags" not in ignored:
        return b"".join(map(encode_record, max(criteria.required_tags.items())))
    return b""


@cache
def _outline_type(names: frozenset[str]) -> type[Outline]:
    kept = [_execution_fields()[name] for name in sorted(names, key=Execution.__struct_fields__.index)]
    fields = [
        (
            one.name,
            one.type,
            one.default if one.default_factory is msgspec.NODEFAULT else one.default_factory(),
        )
        for one in kept
    ]
    outline = msgspec.defstruct(
        "Outline",
        fields,
        namespace={name: value for name, value in vars(Execution).items() if isinstance(value, property)},
        rename={one.name: one.encode_name for one in kept},
        kw_only=True,
        gc=False,
    )
    return cast("type[Outline]", outline)


@cache
def _execution_fields() -> dict[str, msgspec.structs.FieldInfo]:
    return {one.name: one for one in msgspec.structs.fields(Execution)}
