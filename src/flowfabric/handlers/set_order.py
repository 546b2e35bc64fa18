"""Sorting the sets in an encoded input, so that equal inputs have equal digests. The stored input is kept."""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import replace

from flowfabric.codec.json_form import fields_of, split_array, split_object, write_json
from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.core.digests import content_digest
from flowfabric.core.payloads.payload_marks import (
    ARGUMENTS,
    CLASS_TAG,
    UNSET,
    without_marks,
    without_value_labels,
)
from flowfabric.handlers import BoundCall

_SCALARS: Final = frozenset({str, int, float, bool, type(None)})


def with_input_digest(submission: CreateExecutionArgs, value: Any) -> CreateExecutionArgs:
    """Add the ``input_digest`` to a handler's submission if its input has a set, sorted or not."""
    with suppress(RecursionError):
        if b"[" in submission.input_payload and _has_set(value):
            return replace(submission, input_digest=input_digest(submission, value))
    return submission


def input_digest(submission: CreateExecutionArgs, value: Any) -> bytes:
    """Return a digest of an input that ignores the order of its sets, but not its classes and time zones."""
    payload, encoding = submission.input_payload, submission.payload_encoding or "json"
    if encoding not in ("json", ARGUMENTS):
        return content_digest((encoding, payload))
    ordered = with_sorted_sets(value, payload, encoding) or without_marks(payload, encoding).strip()
    payload = without_value_labels(payload)
    marks = payload[len(payload.rstrip()) :], CLASS_TAG.findall(payload), payload.count(UNSET)
    return content_digest((encoding, ordered, marks))


def with_sorted_sets(value: Any, payload: bytes, encoding: str) -> bytes | None:
    """Return an input's JSON with the items of each set in order, or None if they are in order already.

    A set that cannot be found in the JSON, such as one under a field's alias, keeps its order. At worst, a
    repeated key then conflicts.
    """
    if encoding not in ("json", ARGUMENTS) or b"[" not in payload:
        return None
    if isinstance(value, BoundCall):
        value = value.arguments if encoding == ARGUMENTS else next(iter(value.arguments.values()), None)
    data = without_marks(payload, encoding).strip()
    try:
        ordered = _sorted(value, data)
    except ValueError, RecursionError:
        return None
    return None if ordered == data else ordered


def _has_set(value: Any) -> bool:
    if isinstance(value, AbstractSet):
        return True
    if isinstance(value, BoundCall):
        value = value.arguments
    if not isinstance(value, (list, tuple)):
        value = (value if isinstance(value, Mapping) else fields_of(value) or {}).values()
    return any(_has_set(part) for part in value if type(part) not in _SCALARS)


def _sorted(value: Any, data: bytes) -> bytes:
    if b"[" not in data:
        return data
    if data.startswith(b"[") and isinstance(value, (AbstractSet, list, tuple)):
        is_set = isinstance(value, AbstractSet)
        if (not is_set and _SCALARS.issuperset(map(type, value))) or len(items := split_array(data)) != len(
            value
        ):
            return data
        parts = list(map(_sorted, value, items, strict=True))
        parts = sorted(parts) if is_set else parts
        return data if parts == items else b"[%b]" % b",".join(parts)
    if data.startswith(b"{") and (fields := value if isinstance(value, Mapping) else fields_of(value)):
        named = {key if isinstance(key, str) else str(key): part for key, part in fields.items()}
        members = split_object(data)
        ordered = {name: _sorted(named.get(name), member) for name, member in members.items()}
        if ordered != members:
            return b"{%b}" % b",".join(write_json(name) + b":" + member for name, member in ordered.items())
    return data
