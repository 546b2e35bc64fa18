"""The public JSON encoding of the contracts. This module is its only implementation.

- Outcomes are externally tagged, as in ``{"Created": {...}}``. An outcome without fields is a bare string.
- Bytes are arrays of numbers, sets are sorted arrays, and enumerations are their string values.
- An unset optional field is written as ``null``, unless ``OMITTED`` lists it.
- Decoding ignores unknown fields and converts ids to canonical form. Unknown fields inside a policy are
  rejected, because a policy must never be partly ignored.
"""

import base64
import binascii
import re
from collections.abc import Callable
from enum import Enum
from functools import cache
from types import NoneType, UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints, overload

import msgspec

from flowfabric.contracts import ids
from flowfabric.contracts.budgets import BudgetStatus
from flowfabric.contracts.conditions import ByName, Composite, Count
from flowfabric.contracts.cursors import StreamCursor
from flowfabric.contracts.executions import ExecutionCompleted, UpdateProgressArgs
from flowfabric.contracts.ids import LeaseFence
from flowfabric.contracts.keyring import SeedWaitpointHmacSecretArgs, WaitpointToken
from flowfabric.contracts.leases import (
    IssueReclaimGrantOutcome,
    LeaseWasRevoked,
    ReclaimGranted,
    WorkGranted,
)
from flowfabric.contracts.packed import refusal_of
from flowfabric.contracts.policy import (
    ExecutionPolicy,
    ExponentialBackoff,
    FixedBackoff,
    RetryPolicy,
    StreamPolicy,
    SuspensionPolicy,
    TimeoutPolicy,
    policy_from_builtins,
)
from flowfabric.contracts.reads import ExecutionInfo, ExecutionSummary
from flowfabric.contracts.streams import AppendFrameArgs, FrameAppended, StreamFrame, StreamFrames
from flowfabric.contracts.suspensions import (
    CreatePendingWaitpointArgs,
    FreshWaitpoint,
    PendingWaitpointInfo,
    ResumePolicy,
    SuspendExecutionArgs,
    UsePendingWaitpoint,
)
from flowfabric.errors import InvalidInput

_Struct = type[msgspec.Struct]

# Structs that are serialised as the bare value of their single field.
BARE: dict[_Struct, str] = {WaitpointToken: "value", StreamCursor: "value"}
# Variants whose tag maps directly to the value of their single field: {"ByName": "approve"}.
NEWTYPES: dict[_Struct, str] = {
    ByName: "name",
    Composite: "body",
    WorkGranted: "grant",
    ReclaimGranted: "grant",
}
# Variants whose tag is written as a field inside their JSON object. All other structs that use msgspec's
# default tag field are externally tagged, as in {"Tag": {...}}.
_INTERNALLY_TAGGED: frozenset[_Struct] = frozenset({FixedBackoff, ExponentialBackoff})
_EXTERNAL = "type"

_ALL = ("*",)
# Optional fields that are omitted when unset. All other unset fields are written as null.
OMITTED: dict[_Struct, tuple[str, ...]] = {
    ExecutionPolicy: _ALL,
    RetryPolicy: _ALL,
    TimeoutPolicy: _ALL,
    SuspensionPolicy: _ALL,
    StreamPolicy: _ALL,
    LeaseFence: ("writes",),
    AppendFrameArgs: ("writes",),
    UpdateProgressArgs: ("writes",),
    CreatePendingWaitpointArgs: ("writes",),
    BudgetStatus: ("reserved", "overrides", "held_until", "zero_limits"),
    ResumePolicy: ("resume_delay_ms",),
    Count: ("matcher",),
    FreshWaitpoint: ("prompt",),
    UsePendingWaitpoint: ("prompt",),
    SuspendExecutionArgs: ("timeout_at", "continuation_metadata_pointer", "idempotency_key"),
    PendingWaitpointInfo: ("activated_at", "expires_at"),
    ExecutionInfo: ("started_at", "completed_at"),
    StreamFrames: ("closed_at", "closed_reason"),
    ExecutionCompleted: ("unread_signals",),
    FrameAppended: ("summary_version",),
    SeedWaitpointHmacSecretArgs: ("hash_seed",),
}
# Integer fields that are serialised as strings of digits.
DIGITS: dict[_Struct, tuple[str, ...]] = {
    BudgetStatus: ("last_breach_at", "next_reset_at", "created_at", "closed_at", "held_until"),
    ExecutionInfo: ("created_at", "started_at", "completed_at"),
    ExecutionSummary: ("created_at",),
    LeaseWasRevoked: ("lease_epoch",),
}
_PAYLOAD, _PAYLOAD_BASE64 = "payload", "payload_base64"


@overload
def from_json[T](data: bytes | str, kind: type[T]) -> T: ...
@overload
def from_json(data: bytes | str, kind: Any) -> Any: ...
def from_json(data: bytes | str, kind: Any) -> Any:
    """Decode a command, result or read model of type ``kind`` from JSON.

    Raises:
        InvalidInput: the text is not JSON or does not match the type. The error names the invalid field.
    """
    try:
        return from_wire(msgspec.json.decode(data), kind)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise InvalidInput(field="body", rule=f"valid JSON ({error})") from error


def to_json(value: Any) -> bytes:
    """Encode a command, result or read model as JSON."""
    return msgspec.json.encode(to_wire(value))


def from_wire(raw: Any, kind: Any) -> Any:
    """Convert decoded JSON to a value of type ``kind``.

    Raises:
        InvalidInput: the value does not match the type. The error names the invalid field.
    """
    try:
        return msgspec.convert(_reader(kind)(raw), kind)
    except msgspec.ValidationError as error:
        raise refusal_of(error) from error


def to_wire(value: Any) -> Any:
    """Convert a value to built-in types that a JSON encoder accepts."""
    if type(value) in (str, int, NoneType):
        return value
    if isinstance(value, msgspec.Struct):
        return _struct_to_wire(value)
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, bytes):
        return list(value)
    if isinstance(value, (tuple, list)):
        return [to_wire(item) for item in value]
    if isinstance(value, frozenset):
        return sorted(value)
    if isinstance(value, dict):
        return {key: to_wire(item) for key, item in value.items()}
    return value


def reclaim_grant_to_wire(result: IssueReclaimGrantOutcome) -> dict[str, Any]:
    """Encode the reclaim route's response, which is the only response tagged by a ``status`` field."""
    if isinstance(result, ReclaimGranted):
        return {"status": "granted", **to_wire(result.grant)}
    [(tag, fields)] = to_wire(result).items()
    return {"status": re.sub("(?<=.)(?=[A-Z])", "_", tag).lower(), **fields}


# Writing


def _struct_to_wire(value: msgspec.Struct) -> Any:
    kind = type(value)
    if kind in BARE:
        return getattr(value, BARE[kind])
    if kind in NEWTYPES:
        return {_tag(kind): to_wire(getattr(value, NEWTYPES[kind]))}
    fields = _frame_fields(value) if isinstance(value, StreamFrame) else _fields(value)
    if kind.__struct_config__.tag is None:
        return fields
    if not is_external(kind):
        return {kind.__struct_config__.tag_field: _tag(kind), **fields}
    return {_tag(kind): fields} if kind.__struct_fields__ else _tag(kind)


def _fields(value: msgspec.Struct) -> dict[str, Any]:
    kind = type(value)
    omitted, digits = OMITTED.get(kind, ()), DIGITS.get(kind, ())
    fields = {}
    for name in kind.__struct_fields__:
        item = getattr(value, name)
        if (item is None and omitted is _ALL) or (name in omitted and item in (None, {}, ())):
            continue
        fields[name] = str(item) if name in digits and item is not None else to_wire(item)
    return fields


def _frame_fields(frame: StreamFrame) -> dict[str, Any]:
    try:
        payload = {_PAYLOAD: frame.payload.decode()}
    except UnicodeDecodeError:
        payload = {_PAYLOAD_BASE64: base64.b64encode(frame.payload).decode()}
    return {"id": frame.id, "fields": dict(sorted({**frame.fields, **payload}.items()))}


def _tag(kind: _Struct) -> str:
    return str(kind.__struct_config__.tag)


def is_external(kind: _Struct) -> bool:
    """Return whether a variant is externally tagged, as in ``{"Tag": {...}}``."""
    return kind.__struct_config__.tag_field == _EXTERNAL and kind not in _INTERNALLY_TAGGED


# Decoding. Each type has a reader function that prepares its public JSON form for ``msgspec.convert``.

_Reader = Callable[[Any], Any]

# All UUID id types are aliases of one type, so the ``FlowId`` entry covers them all.
_CANONICAL: dict[Any, Callable[[str], str]] = {
    ids.ExecutionId: ids.parse_execution_id,
    ids.FlowId: ids.parse_uuid,
}


@cache
def _reader(hint: Any) -> _Reader:
    if parse := _CANONICAL.get(hint):
        return lambda raw: parse(raw) if isinstance(raw, str) else raw
    origin = get_origin(hint) or hint
    if origin is Annotated:
        return _reader(get_args(hint)[0])
    if origin in (Union, UnionType):
        return _union_reader(get_args(hint))
    if origin is bytes:
        return _read_bytes
    if origin is dict:
        read_value = _reader(get_args(hint)[1])
        return lambda raw: {k: read_value(v) for k, v in raw.items()} if isinstance(raw, dict) else raw
    if origin in (tuple, frozenset):
        read_item = _reader(get_args(hint)[0])
        return lambda raw: [read_item(item) for item in raw] if isinstance(raw, list) else raw
    if isinstance(origin, type) and issubclass(origin, msgspec.Struct):
        return _variant_reader((origin,)) if _tagged(origin) else _struct_reader(origin)
    return _read_scalar


def _read_scalar(raw: Any) -> Any:
    return raw


def _read_bytes(raw: Any) -> Any:
    """Convert an array of numbers to bytes. Strings are rejected, since msgspec would read them as base64."""
    if isinstance(raw, list):
        try:
            return bytes(bytearray(msgspec.convert(raw, list[int])))  # convert() rejects booleans
        except (msgspec.ValidationError, ValueError) as error:
            raise msgspec.ValidationError("Expected an array of numbers from 0 to 255") from error
    if isinstance(raw, str):
        raise msgspec.ValidationError("Expected an array of numbers from 0 to 255, got `str`")
    return raw


def _tagged(kind: _Struct) -> bool:
    return kind.__struct_config__.tag is not None


def _union_reader(members: tuple[Any, ...]) -> _Reader:
    structs = tuple(m for m in members if isinstance(m, type) and issubclass(m, msgspec.Struct))
    others = tuple(m for m in members if m is not NoneType and m not in structs)
    if others:
        inner = _reader(others[0])
    else:
        inner = _variant_reader(structs) if _tagged(structs[0]) else _struct_reader(structs[0])
    if inner is _read_scalar or NoneType not in members:
        return inner
    return lambda raw: None if raw is None else inner(raw)


def _variant_reader(kinds: tuple[_Struct, ...]) -> _Reader:
    by_tag = {_tag(kind): kind for kind in kinds}
    tag_field = kinds[0].__struct_config__.tag_field
    external = is_external(kinds[0])

    def read_variant(raw: Any) -> Any:
        if not external:
            tag, content = (raw.get(tag_field), raw) if isinstance(raw, dict) else (None, raw)
        elif isinstance(raw, dict) and len(raw) == 1:
            [(tag, content)] = raw.items()
        else:
            tag, content = raw, {}
        kind = by_tag.get(tag) if isinstance(tag, str) else None
        if kind is None:
            raise msgspec.ValidationError(f"Expected one of {', '.join(by_tag)}")
        fields = {NEWTYPES[kind]: content} if kind in NEWTYPES else content
        native = _struct_reader(kind)(fields)
        return {**native, tag_field: tag} if isinstance(native, dict) else native

    return read_variant


@cache
def _struct_reader(kind: _Struct) -> _Reader:
    if kind in BARE:
        field = BARE[kind]
        return lambda raw: {field: raw}
    if kind is ExecutionPolicy:
        return _read_policy
    if kind is StreamFrame:
        return _read_frame
    field_names = frozenset(kind.__struct_fields__)

    def read_struct(raw: Any) -> Any:
        if not isinstance(raw, dict):
            return raw
        native = (
            raw.copy()
            if field_names.issuperset(raw)
            else {name: raw[name] for name in raw if name in field_names}
        )
        for name, read in _field_readers(kind):
            try:
                if name in raw:
                    native[name] = read(raw[name])
            except msgspec.ValidationError as error:
                rule, _, path = str(error).partition(" - at `$")
                raise msgspec.ValidationError(f"{rule} - at `$.{name}{path.rstrip('`')}`") from error
        return native

    return read_struct


@cache
def _field_readers(kind: _Struct) -> list[tuple[str, _Reader]]:
    """Return readers for the fields that need conversion. Built on first use, as types may be recursive."""
    hints, digits = get_type_hints(kind, include_extras=True), DIGITS.get(kind, ())
    readers = [
        (name, _read_digits if name in digits else _reader(hints[name])) for name in kind.__struct_fields__
    ]
    return [(name, read) for name, read in readers if read is not _read_scalar]


def _read_digits(raw: Any) -> Any:
    return int(raw) if isinstance(raw, str) and raw.isascii() and raw.isdigit() else raw


def _read_policy(raw: Any) -> Any:
    return policy_from_builtins(raw) or ExecutionPolicy()


def _read_frame(raw: Any) -> Any:
    if not isinstance(raw, dict) or not isinstance(raw.get("fields"), dict):
        return raw
    fields = dict(raw["fields"])
    text, encoded = fields.pop(_PAYLOAD, ""), fields.pop(_PAYLOAD_BASE64, None)
    try:
        payload = base64.b64decode(encoded, validate=True) if encoded is not None else text.encode()
    except (binascii.Error, AttributeError, TypeError, ValueError) as error:
        raise msgspec.ValidationError("Expected a payload of text or of base64") from error
    return {**raw, "fields": fields, _PAYLOAD: payload}
