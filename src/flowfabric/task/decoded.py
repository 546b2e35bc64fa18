"""Journal entries for the validated values of inputs and signals, so that re-runs get the same fields.

Such a payload comes from outside, so the first run must let validators and ``__post_init__`` change it. The
payload therefore does not show what that run saw. A type without such code needs no record.
"""

import hashlib
import logging
from collections.abc import Callable, Collection
from typing import Any

import msgspec

from flowfabric.codec import Undecodable, Unencodable, as_recorded
from flowfabric.codec.arguments import decode_arguments, encode_arguments, split_arguments
from flowfabric.codec.json_form import has_zone
from flowfabric.codec.json_readers import reader_of
from flowfabric.codec.recorded import runs_own_code, written
from flowfabric.codec.roundtrip import is_equal, with_zones
from flowfabric.codec.untyped import with_value_labels
from flowfabric.contracts.signals import ResumeSignal
from flowfabric.core.journal.contract import Rule, type_misfit
from flowfabric.core.journal.roles import STATE_COPY_SUFFIX, Role
from flowfabric.core.payloads.payload_marks import without_marks
from flowfabric.reruns.calls import engine_code
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code
lazy from flowfabric.handlers.parameters import Parameters
lazy from flowfabric.task.runtime import Runtime

log = logging.getLogger("flowfabric.worker")


class Decoded(msgspec.Struct, frozen=True):
    """The values that a run has decoded from one payload."""

    digest: str
    """The payload's SHA-256, because a replay or a fork may change the input."""
    values: dict[str, str]
    """The JSON of each value by name; an empty string if it is the payload itself."""


async def keep_decoded(
    runtime: Runtime,
    label: str,
    payload: bytes,
    values: dict[str, Any],
    type_of: Callable[[str], Any],
    *,
    is_new: bool,
) -> dict[str, Any]:
    """Return decoded values with the fields that they had in the first run. That run records them.

    Args:
        runtime: the handler's runtime.
        label: the payload's name in the journal.
        payload: the bytes from which the values were decoded.
        values: the values by name.
        type_of: a function that returns a value's type.
        is_new: whether no earlier run has used the payload. If one has, without a record, none is added.
    """
    computed = [name for name, value in values.items() if _may_differ(value, type_of(name))]
    if not computed:
        return values
    journal, digest = runtime.journal, hashlib.sha256(payload).hexdigest()
    name, count = label + STATE_COPY_SUFFIX, 0
    while (entry := journal.recorded.get((name, count))) is not None:
        earlier: Decoded = journal.value_of(entry, Decoded)
        if earlier.digest == digest:
            plain = without_marks(payload, "json")
            return values | {
                key: as_recorded(values[key], earlier.values[key].encode() or plain, type_of(key))
                for key in earlier.values.keys() & computed
            }
        count += 1
    if (is_new or count) and runtime.claim.rollback is None:
        try:
            copies = {key: _json_of(values[key], type_of(key), payload) for key in computed}
            with engine_code():
                entry = await journal.record_result(
                    (name, count), Role.DECODED, Decoded(digest, copies), Decoded
                )
            journal.keep(entry)
        except Unencodable as error:
            warn(
                log,
                Code.VALUE_NOT_RECORDED,
                f"the computed fields of {label} may differ in a re-run: {error}",
                Rule.DETERMINISM.advice("Compute them in a step"),
                place=label,
            )
    return values


async def keep_arguments(
    runtime: Runtime, parameters: Parameters, values: dict[str, Any], given: Collection[str], *, is_new: bool
) -> dict[str, Any]:
    """Return a handler's arguments as they were in the first run. ``given`` names those in the input."""
    payload, type_of = runtime.claim.input_payload, parameters.type_of
    if computed := {name: values[name] for name in parameters.computed_defaults(given)}:
        # The steps of a kept journal have used these values, so a corrected input does not change them.
        values = values | await _keep_whole(runtime, "defaults", b"", computed, type_of)
    if validated := {name: values[name] for name in parameters.validated(given)}:
        values = values | await _keep_whole(runtime, "arguments", payload, validated, type_of)
    rest = {name: values[name] for name in given if name not in validated}
    kept = await keep_decoded(runtime, "input", payload, rest, type_of, is_new=is_new)
    return values if kept is rest else values | kept


async def _keep_whole(
    runtime: Runtime, label: str, payload: bytes, values: dict[str, Any], type_of: Callable[[str], Any]
) -> dict[str, Any]:
    """Return the recorded values of some arguments, after recording those that have no record yet."""
    journal, digest = runtime.journal, hashlib.sha256(payload).hexdigest()
    key, count = label + STATE_COPY_SUFFIX, 0
    copies: dict[str, str] = {}
    while (entry := journal.recorded.get((key, count))) is not None:
        earlier: Decoded = journal.value_of(entry, Decoded)
        copies |= earlier.values if earlier.digest == digest else {}
        count += 1
    kept, new = {}, {}
    for name, value in values.items():
        try:
            kind = type(value) if type_of(name) is Any else type_of(name)
            text = copies.get(name) or encode_arguments({name: value}, {name: kind}.get).decode()
            read = _argument_from(text, name, kind)
        except (Undecodable, Unencodable) as error:
            if name in copies:
                runtime.leased.hold_back(
                    type_misfit(f"the recorded argument {name!r} no longer has its parameter's type")
                )
            warn(
                log,
                Code.VALUE_NOT_RECORDED,
                f"the argument {name!r} may differ in a re-run: {error}",
                Rule.DETERMINISM.advice("Compute it in a step"),
                place=name,
            )
            continue
        if name in copies:
            kept[name] = read
        elif is_equal(value, read) and (type(value) is type(read) or isinstance(value, (int, float))):
            new[name] = text
        else:
            warn(
                log,
                Code.VALUE_NOT_RECORDED,
                f"the argument {name!r} may differ in a re-run",
                Rule.DETERMINISM.advice(f"Annotate it as {type(value).__name__}"),
            )
    if new and runtime.claim.rollback is None:
        with engine_code():
            entry = await journal.record_result((key, count), Role.DECODED, Decoded(digest, new), Decoded)
        journal.keep(entry)
    return kept


def _argument_from(text: str, name: str, kind: Any) -> Any:
    data = text.encode()
    members = split_arguments(data, ())
    value = decode_arguments(data, members, lambda _: kind, is_accepted=True)[name]
    return as_recorded(value, members[name], kind)


async def keep_payload(runtime: Runtime, signal: ResumeSignal, value: Any, kind: Any, *, is_new: bool) -> Any:
    """Return a signal's decoded payload with the fields that it had in the first run."""
    label, values = f"signal {signal.signal_id}", {"payload": value}
    kept = await keep_decoded(runtime, label, signal.payload or b"", values, lambda _: kind, is_new=is_new)
    return kept["payload"]


def _may_differ(value: Any, kind: Any) -> bool:
    if value is None or isinstance(value, (bytes, bytearray, memoryview)):
        return False
    reader = reader_of(kind)
    return not reader.is_plain and runs_own_code(reader)


def _json_of(value: Any, kind: Any, payload: bytes) -> str:
    try:
        data = written(value, reader_of(kind))
    except (TypeError, ValueError, ArithmeticError, RecursionError) as error:
        raise Unencodable(f"a {type(value).__name__} has no JSON form") from error
    data = with_zones(data, value) if has_zone(value) else data
    return "" if data == without_marks(payload, "json") else with_value_labels(data, value).decode()
