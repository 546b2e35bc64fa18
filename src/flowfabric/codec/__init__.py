"""Conversion between Python values and the opaque bytes that the engine stores.

``bytes`` values are stored unchanged, and all other values as JSON. The name of the encoding is stored with
the data, so that a reader can distinguish the two. Low-level clients may use any encoding name; the expected
type then determines how the data is decoded.

Each value is decoded once before it is stored, as a round-trip check. An input that would not arrive intact
is rejected. A result is stored even if it fails validation, because the work that produced it is already
done.
"""

import functools
import inspect
import logging
import re
from collections.abc import Iterator
from contextlib import suppress
from types import NoneType
from typing import Any, Final, cast

import msgspec

from flowfabric.codec.django_models import USE_PRIMARY_KEY
from flowfabric.codec.encryption import Encrypt as Encrypt
from flowfabric.codec.errors import Undecodable as Undecodable
from flowfabric.codec.errors import Unencodable as Unencodable
from flowfabric.codec.errors import quoting_nothing
from flowfabric.codec.hidden_state import UNKNOWN, encodable, has_hidden_state, lost_settings
from flowfabric.codec.json_form import (
    expanded,
    fields_of,
    has_private_fields,
    has_zone,
    parse_json,
    why,
    write_fieldwise,
    write_json,
    write_without_models,
)
from flowfabric.codec.json_marks import add_marks
from flowfabric.codec.json_readers import Checks, Reader, read_key, reader_of
from flowfabric.codec.offload import Offload as Offload
from flowfabric.codec.recorded import SECRET_MASK, runs_own_code, with_recorded_fields
from flowfabric.codec.roundtrip import (
    Part,
    changed_class,
    class_label,
    is_equal,
    lost_part,
    parts_in,
    restored,
    with_zones,
    zone_label,
)
from flowfabric.codec.type_hints import name_of, union_members
from flowfabric.codec.type_shapes import UNTYPED, Form, Shape, shape_of
from flowfabric.codec.untyped import (
    has_use_for_labels,
    is_plain_data,
    with_labelled_classes,
    with_value_labels,
)
from flowfabric.core.payloads.coded_payloads import coded_header, describe
from flowfabric.core.payloads.payload_marks import (
    FIELDWISE,
    LABELLED_ENDS,
    UNVALIDATED,
    split_labels,
    with_labels,
    without_class_tags,
)
from flowfabric.util.classes import DICTS
from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

JSON: Final = "json"
BYTES: Final = "bytes"
UNEXPECTED_BYTES: Final = "unexpected-bytes"
"""The encoding name for a result that is ``bytes`` although the return annotation does not allow bytes."""

_STAR: Final = ord("*")

_TIME: Final = re.compile(rb":\d\d:\d\d")

_BUILTIN: Final = (str, int, float, bool, dict, list)
"""The types native to JSON. A value of exactly such a type is decoded as the same type."""
_SCALARS: Final = frozenset({str, int, float, bool, NoneType})
_CONTAINERS: Final = frozenset({*DICTS, list, tuple, set, frozenset})
_RAW: Final = (bytes, bytearray, memoryview)
_ENCODE_ERRORS: Final = (TypeError, ValueError, ArithmeticError, RecursionError)
_DECODE_ERRORS: Final = (TypeError, ValueError, RecursionError, NameError, LookupError)

_ALL: Final = Checks.ALL


_write_scalar: Final = msgspec.json.Encoder().encode

log = logging.getLogger("flowfabric.worker")


def encode_value(value: Any, expected: Any = Any, *, labels_values: bool = True) -> tuple[bytes, str]:
    """Encode a value, and return the bytes with the name of their encoding.

    Args:
        value: the value to store.
        expected: the type that the value will be decoded as; ``Any`` for plain data.
        labels_values: whether a reader without a type gets classes such as ``Decimal`` back; see ``untyped``.

    Raises:
        Unencodable: the value is not JSON-serialisable, or part of it would not survive decoding.
        Undecodable: the value is not of the expected type.
    """
    if isinstance(value, _RAW):
        if _bytes_class(expected) is None:
            raise Undecodable(f"expected {name_of(expected)}, got raw bytes")
        return bytes(value), BYTES
    if expected is not Any and not type(value) is expected in _BUILTIN:
        data = _encode_lossless(value, expected, result_of=None)[0]
        if labels_values and has_use_for_labels(shape_of(expected), has_other_readers=True):
            data = with_value_labels(data, value)
        return data, JSON
    is_scalar = value is None or type(value) in (str, int, bool)
    if not is_scalar and (plain := _plain_json(value)) is not None:
        return plain, JSON
    written = _encodable(value) if not is_scalar and has_hidden_state(value) else value
    try:
        data = _write_scalar(value) if is_scalar else write_json(written)
    except _ENCODE_ERRORS as error:
        raise _encode_error(value, error) from error
    if (
        _STAR in data
        and SECRET_MASK in data
        and (loss := _loss_error(value, parse_json(data), data, expected))
    ):
        raise loss
    return (with_value_labels(data, value) if labels_values and not is_scalar else data), JSON


def _plain_json(value: Any) -> bytes | None:
    """Return the JSON of plain data, which needs no checks or marks, or None for any other value."""
    if type(value) not in (dict, list, tuple, float):
        return None
    try:
        data = write_without_models(value)
    except Exception:  # noqa: BLE001 - reading a field may raise anything, which the full encoding reports
        return None
    return data if data is not None and is_plain_data(value, len(data)) else None


def encode_message(value: Any) -> tuple[bytes, str]:
    """Encode a value, such as a signal's payload, without knowing the type that its reader expects.

    Raises:
        Unencodable: the value is not JSON-serialisable, or part of it would not survive decoding.
    """
    if isinstance(value, _RAW):
        return encode_value(value)
    if (data := _plain_json(value)) is not None:
        return data, JSON
    written = value
    if has_hidden_state(value):
        written = _encodable(value)
        _report_settings(value, UNKNOWN, "a message", is_input=False)
    try:
        data = write_without_models(written)
    except _ENCODE_ERRORS:
        data = None
    if data is None:
        data = add_marks(encode_value(written, labels_values=False)[0], written)
    if _has_private_part(written):
        with suppress(*_ENCODE_ERRORS):
            data = add_marks(write_json(expanded(written)), written)
    data = with_zones(data, value) if _TIME.search(data) and has_zone(value) else data
    return with_value_labels(data, value), JSON


def _encodable(value: Any) -> Any:
    try:
        return encodable(value)
    # A part that refers back to its owner may never be written. If it is, the encoder reports the cycle.
    except RecursionError:
        return value
    except _ENCODE_ERRORS as error:
        raise _encode_error(value, error) from error


def _report_settings(sent: Any, read: Any, subject: str, *, is_input: bool) -> None:
    """Refuse an input that would lose a setting, such as a deque's ``maxlen``. Otherwise log a warning."""
    with suppress(RecursionError):
        if losses := list(lost_settings(sent, read)):
            if is_input and (refused := [loss for loss in losses if loss.is_refused]):
                raise Unencodable(refused[0].message)
            loss, _, remedy = losses[0].message.rpartition("; ")
            warn(log, Code.VALUE_CHANGED, f"in {subject}, {loss}", remedy[0].upper() + remedy[1:])


def _has_private_part(value: Any) -> bool:
    """Return whether a value may contain an attrs instance with private fields.

    For a dataclass, model or similar object, only the field types of its class are inspected, not the field
    values.
    """
    parts = [value]
    for part in parts:
        kind: Any = type(part)
        if kind in _CONTAINERS:
            items = part.values() if kind in DICTS else part
            parts += () if _SCALARS.issuperset(map(type, items)) else items
        elif kind not in _SCALARS and _names_private_fields(kind):
            return True
    return False


@functools.lru_cache(1_024)
def _names_private_fields(kind: Any) -> bool:
    return any(has_private_fields(record) for record in cast("frozenset[Any]", shape_of(kind).records))


def encode_result(
    value: Any, expected: Any, owner: str, *, has_other_readers: bool = False
) -> tuple[bytes, str]:
    """Encode the return value of a step or handler, even if it fails validation against its annotation.

    Args:
        value: the return value.
        expected: the return annotation.
        owner: the step's name or the execution's id, for use in warnings.
        has_other_readers: whether it may also be decoded without that annotation, as a run's result may.

    Raises:
        Unencodable: the value is not JSON-serialisable, or part of it would not survive decoding.
    """
    if expected is Any or type(value) is expected in _BUILTIN:
        return encode_value(value)
    if value is None and expected in (None, NoneType):
        return b"null", JSON
    if not isinstance(value, _RAW):
        data, decoded = _encode_lossless(value, expected, result_of=owner)
        # Decoding may convert and complete plain data, but readers must get the same fields every time.
        reader = reader_of(expected)
        if decoded is not value and runs_own_code(reader):
            with suppress(Undecodable, Unencodable):
                data, _ = _encode_lossless(decoded, expected, result_of=owner)
        if has_use_for_labels(reader.shape, has_other_readers=has_other_readers):
            data = with_value_labels(data, value)
        return data, JSON
    if _bytes_class(expected) is None:
        _warn_of_unvalidated(owner, f"expected {name_of(expected)}, got raw bytes")
        return bytes(value), UNEXPECTED_BYTES
    return bytes(value), BYTES


def _encode_lossless(value: Any, expected: Any, *, result_of: str | None) -> tuple[bytes, Any]:
    """Encode a value with ``_encode_best``, and report the settings that decoding does not restore."""
    if not has_hidden_state(value):
        return _encode_best(value, value, expected, result_of=result_of)
    data, decoded = _encode_best(value, _encodable(value), expected, result_of=result_of)
    if result_of is None:
        _report_settings(value, decode_value(data, JSON, expected), "an input", is_input=True)
    else:
        read = decode_result(data, JSON, expected, keeps_fields=True)
        _report_settings(value, read, f"the result of {result_of}", is_input=False)
    return data, decoded


def _encode_best(value: Any, written: Any, expected: Any, *, result_of: str | None) -> tuple[bytes, Any]:
    """Encode a value in the first candidate encoding that preserves all of its data and classes.

    If no encoding preserves the classes, use the first that preserves the data, and report the change of
    class through ``_report_change``. The encoders are given ``written``, the value's ``encodable`` stand-in.

    Returns:
        The data, and the value that decoding converts it to. That is ``value`` itself if both are equal.
    """
    is_result = result_of is not None
    # User-defined validators may raise any exception, and a result must be stored regardless.
    errors = (Exception,) if is_result else _DECODE_ERRORS
    failure: Exception | None = None
    inexact: tuple[bytes, tuple[Any, Any]] | None = None
    try:
        reader = reader_of(expected)
    except NameError as error:
        raise _decode_error(expected, error) from None
    for form in _candidate_encodings(written, reader, is_result=is_result):
        is_unvalidated = form.endswith(UNVALIDATED)
        try:
            decoded = reader(form, Checks.NONE) if is_unvalidated else reader(form)
        except errors as error:
            failure = failure or _decode_error(expected, error)
            continue
        if isinstance(value, str) and isinstance(decoded, _RAW):
            failure = failure or Undecodable(f"expected {name_of(expected)}, got str")
            continue
        # Accept an input that equals its own parsed JSON, even if the handler's type ignores some of its
        # fields. This lets senders start sending new fields before the handlers are updated.
        is_same = is_equal(value, decoded) or (not is_result and is_equal(value, parse_json(form)))
        data, changed = form, None
        if is_same and not (is_result and reader.shape.has_equal_members):
            data = with_zones(form, value) if reader.may_have_times() and has_zone(value) else form
        elif is_unvalidated or _may_need_labels(value, reader, is_result=is_result):
            with suppress(RecursionError):
                data, decoded, changed = _labelled(form, value, decoded, reader.shape, is_result=is_result)
            is_same = is_same or is_equal(value, decoded)
        if not is_same:
            if loss := _loss_error(value, decoded, data, expected):
                failure = loss if is_result else failure or loss
                continue
            if parts := changed or changed_class(value, decoded, reader.union_classes):
                inexact = inexact or (data, parts)
                continue
        if is_unvalidated:
            _warn_of_unvalidated(result_of, failure or "its usual JSON does not decode to the same value")
        return data, value if is_same or is_unvalidated else decoded
    if inexact is None:
        assert failure is not None
        raise failure
    data, (sent, decoded) = inexact
    _report_change(sent, decoded, reader, result_of)
    return data, value


def _warn_of_unvalidated(owner: str | None, cause: object) -> None:
    problem = f"the result of {owner} is kept as it was returned, without validation: {cause}"
    place = str(owner).rpartition(" > ")[2]
    warn(log, Code.RESULT_UNVALIDATED, problem, "Correct the value or the return type", place=place)


def _report_change(sent: Any, read: Any, reader: Reader, result_of: str | None) -> None:
    """Report that part of a value would be decoded as a different class.

    For a result, log a warning. For an input, raise an error, unless the handler's type asks for the
    conversion.
    """
    change = f"a {type(sent).__name__} would come back as a {type(read).__name__}"
    named = reader.shape.records
    if result_of is not None:
        warn(
            log,
            Code.VALUE_CHANGED,
            f"in the result of {result_of}, {change}",
            "Return the class that the return type names",
            place=result_of.rpartition(" > ")[2] + change,
        )
    elif type(sent) in named and isinstance(read, type(sent)) and type(read) not in named:
        raise Undecodable(
            f"{change}: the value is not a valid {type(sent).__name__}, and only the subclass "
            f"{type(read).__name__} accepts it; correct the value or send it as that subclass"
        )
    # A dataclass or model may be converted to another class without an error. Its class name is stored with
    # it, so it changes class only if the reader's type does not name that class.
    elif fields_of(sent) is None or isinstance(read, str):
        raise Unencodable(
            f"{change}, because both have the same JSON form; use only one of the two classes in the "
            "type annotation"
        )


def _may_need_labels(value: Any, reader: Reader, *, is_result: bool) -> bool:
    """Return whether a value may need labels to restore its classes or time zones after decoding.

    Comparing every part of a value with its decoded form is slow, so most values are ruled out by their type.
    """
    if reader.shape.has_lookalikes or reader.has_subclasses() or (reader.shape.has_times and has_zone(value)):
        return True
    # If msgspec alone cannot encode an input, the input's mapping keys may have been converted to strings.
    return not is_result and write_without_models(value) is None


def _labelled(
    data: bytes, value: Any, read: Any, shape: Shape, *, is_result: bool
) -> tuple[bytes, Any, tuple[Any, Any] | None]:
    """Add labels to a JSON document for the parts that decoding would otherwise change.

    A part is labelled if it would lose its time zone. In a result, a part is also labelled if it would be
    decoded as another class.

    Returns:
        The labelled document; the value decoded from it; and the original and decoded versions of a part that
        still changes its class, or None if there is no such part.
    """
    parsed = parse_json(without_class_tags(data))
    sent, plain = parts_in(value, parsed, shape), parts_in(read, parsed, shape)
    zones = [zone_label(part.value) for part in sent]
    classes = [
        class_label(part, decoded.value) if is_result else ""
        for part, decoded in zip(sent, plain, strict=True)
    ]
    for _ in range(2):
        labels = [name + zone for name, zone in zip(classes, zones, strict=True)]
        relabelled = restored(read, parsed, shape, labels, _read_part) if any(labels) else read
        pairs = list(
            zip(sent, plain if relabelled is read else parts_in(relabelled, parsed, shape), strict=True)
        )
        # Keep a class label only if decoding with it reproduces the original value. That can fail, for
        # example because Pydantic writes bytes as text rather than as base64.
        fitting = [
            name if name and is_equal(part.value, decoded.value) else ""
            for name, (part, decoded) in zip(classes, pairs, strict=True)
        ]
        if fitting == classes:
            break
        classes = fitting
    changes = (
        (part.value, decoded.value)
        for part, decoded in pairs
        if class_label(part, decoded.value) and not is_equal(part.value, decoded.value)
    )
    return (data if relabelled is read else with_labels(data, labels)), relabelled, next(changes, None)


def _read(reader: Reader, data: bytes, checks: Checks = Checks.ALL, *, is_result: bool = False) -> Any:
    """Decode a JSON document, and restore the time zones and classes named by its appended labels.

    Restoring a class bypasses validators, so a part with a type changes its class only in a result.
    """
    if not data.endswith(LABELLED_ENDS):
        return reader(data, checks)
    data, labels = split_labels(data)
    return with_labelled_classes(
        reader(data, checks), data, reader.shape, labels, _read_part if is_result else None
    )


def _read_part(shape: Shape, part: Part) -> Any:
    return read_key(shape, part.parsed) if part.is_key else reader_of(shape.bare)(write_json(part.parsed))


def _candidate_encodings(value: Any, reader: Reader, *, is_result: bool) -> Iterator[bytes]:
    """Yield the possible JSON encodings of a value, in order of preference.

    If earlier releases supported the type, the encoding that they used comes first.
    """
    if reader.adapter is not None:
        data = None
        with suppress(*_ENCODE_ERRORS):
            data = add_marks(reader.adapter.write(value), value)
        if data is not None:
            yield data
    try:
        data = write_without_models(value) or add_marks(write_json(value), value)
    except _ENCODE_ERRORS:
        # Ignore the error for now. It is raised below if the value still cannot be encoded after `expanded`
        # has converted it.
        pass
    else:
        yield data
    written = value
    with suppress(*_ENCODE_ERRORS):
        written = expanded(value)
    try:
        plain = write_json(written)
    except _ENCODE_ERRORS as error:
        if is_result:
            with suppress(*_ENCODE_ERRORS):
                yield _with_tags(write_fieldwise(written), value, reader) + FIELDWISE
        raise _encode_error(value, error) from error
    if written is not value:
        yield add_marks(plain, value)
    tagged = [_with_tags(plain, value, reader)]
    with suppress(*_ENCODE_ERRORS):
        tagged.append(_with_tags(write_json(written, with_subclasses=True), value, reader))
    yield from dict.fromkeys(tagged)
    if is_result:
        yield from (data + UNVALIDATED for data in dict.fromkeys(tagged))
        with suppress(*_ENCODE_ERRORS):
            yield _with_tags(write_fieldwise(written), value, reader) + FIELDWISE


def _with_tags(data: bytes, value: Any, reader: Reader) -> bytes:
    """Add a key with the class name to the JSON objects that encode dataclasses, models and structs.

    An object gets this class tag if its class, or one of its base classes, occurs in the reader's type.
    """
    classes = set(reader.shape.records)

    def is_tagged(record: Any) -> bool:
        if is_known := not classes.isdisjoint(type(record).__mro__):
            classes.update(shape_of(type(record)).records)
        return is_known

    return add_marks(data, value, is_tagged)


def _loss_error(value: Any, read: Any, data: bytes, expected: Any) -> Unencodable | None:
    lost = lost_part(value, read)
    if lost and SECRET_MASK in data:
        return Unencodable(
            f"{lost} cannot be stored: a secret is written as asterisks. "
            "Send the secret's value or, better, a reference to where it is kept"
        )
    if lost:
        return Unencodable(
            f"{lost} would be lost, because it is not read back as {name_of(expected)}; "
            "use a type that includes it"
        )
    return None


def _encode_error(value: Any, error: Exception) -> Unencodable:
    reason = (
        "it contains itself, or its recursion is too deep" if isinstance(error, RecursionError) else error
    )
    return Unencodable(f"a {name_of(type(value))} cannot be stored: {reason}")


def require_size(data: bytes, bytes_max: int, label: str) -> None:
    """Check that encoded data fits the engine's size limit. ``label`` names the data in the error message.

    Raises:
        Unencodable: the data is larger than ``bytes_max``.
    """
    if len(data) > bytes_max:
        raise Unencodable(
            f"{label} has {len(data)} bytes and the limit is {bytes_max}; "
            "store the value elsewhere and return a reference to it"
        )


def require_type(kind: Any, label: str) -> None:
    """Reject a type that can never be decoded, before any execution depends on it.

    A class whose annotations use names that are not yet defined is accepted.

    Raises:
        Unencodable: the type can never be decoded.
    """
    try:
        reader = reader_of(kind)
    except NameError as error:
        raise _unusable_type_error(kind, label, error) from None
    with suppress(NameError):
        if reader.obstacle:
            raise _unusable_type_error(kind, label, reader.obstacle)


def require_result_type(kind: Any, label: str) -> None:
    """Check, before a function runs, that a result of its annotated return type can be stored.

    Raises:
        Unencodable: the type can never be decoded, or one of its required fields is never encoded.
    """
    try:
        obstacle = reader_of(kind).result_obstacle
    except NameError as error:
        raise _unusable_type_error(kind, label, error) from None
    if obstacle:
        raise _unusable_type_error(kind, label, obstacle)


def _unusable_type_error(kind: Any, label: str, reason: object) -> Unencodable:
    if str(reason).endswith(USE_PRIMARY_KEY):
        return Unencodable(f"{label} cannot be {name_of(kind)}: {reason}")
    return Unencodable(
        f"{label} cannot be {name_of(kind)}: {reason}. Values are stored as JSON: use plain types, "
        "dataclasses, msgspec structs or pydantic models, and give the classes of a union different fields "
        "or tags"
    )


def require_decoded(data: bytes | None, encoding: str | None) -> None:
    """Raise ``Undecodable`` if a payload is still in the form that the codecs of an app gave it."""
    if coded_header(data, encoding) is not None:
        raise quoting_nothing(
            f"the value ({describe(data)}) cannot be read: FlowFabric(codec=...) lacks that codec, or the "
            "codec failed and has logged why"
        )


def decode_value(data: bytes, encoding: str | None, expected: Any = Any) -> Any:
    """Decode stored bytes into a value of the expected type.

    Args:
        data: the stored bytes.
        encoding: the name returned by ``encode_value``, or any name chosen by another client. None means
            JSON, or raw bytes if the expected type is ``bytes``.
        expected: the type that the value must have.

    Raises:
        Undecodable: the data is not a valid value of that type.
    """
    if encoding != JSON:
        require_decoded(data, encoding)
    raw = None if encoding == JSON else _bytes_class(expected)
    members = () if encoding == JSON else union_members(expected)
    is_json = encoding is None or JSON in encoding.lower()
    if raw and (expected is bytes or encoding == BYTES or (encoding and not _is_untyped(members))):
        return raw(data)
    try:
        return data.decode() if str in members and not is_json else _read(reader_of(expected), data)
    except _DECODE_ERRORS as error:
        failure = _decode_error(expected, error, None if is_json else encoding)
    # The data is not valid JSON for this type, so fall back to bytes or text if the type allows them. Data
    # labelled as JSON becomes bytes only if the type explicitly allows bytes.
    members = union_members(expected)
    if (raw := _bytes_class(expected)) and not (is_json and _is_untyped(members)):
        return raw(data)
    if str in members and not (encoding in (JSON, None) and (data.startswith(b'"') or _is_json(data))):
        with suppress(UnicodeError):
            return data.decode()
    raise Undecodable(f"expected {name_of(expected)}, got raw bytes") if encoding == BYTES else failure


def decode_result(
    data: bytes, encoding: str | None, expected: Any, *, is_own_type: bool = True, keeps_fields: bool = False
) -> Any:
    """Decode the output of ``encode_result``. This skips validation, so never use it on untrusted data.

    Args:
        data: the stored bytes.
        encoding: the name of their encoding.
        expected: the type that the value must have.
        is_own_type: whether ``expected`` is the return annotation of the function that produced the value,
            as opposed to a type that a reader has requested.
        keeps_fields: whether the data is known to have been validated before it was stored, so that all its
            fields overrule validators. Otherwise only those with ``init=False`` do.

    Raises:
        Undecodable: the type has changed, and the value no longer matches it.
    """
    if encoding != JSON:
        if encoding == UNEXPECTED_BYTES and is_own_type:
            return data
        if encoding == BYTES and _bytes_class(expected) is None:
            raise Undecodable(f"expected {name_of(expected)}, got raw bytes")
        return decode_value(data, encoding, expected)
    is_unvalidated = data.endswith(UNVALIDATED)
    try:
        reader = reader_of(expected)
        value = _read(reader, data, Checks.NONE if is_unvalidated else _ALL, is_result=True)
        if is_unvalidated and not (is_own_type or isinstance(value, tuple(reader.shape.records))):
            value = _read(reader, without_class_tags(data), is_result=True)
    except Exception as error:  # noqa: BLE001 - a validator may raise any exception
        if is_own_type and not is_unvalidated:
            return _without_validators(data, expected, _decode_error(expected, error), is_result=True)
        raise _decode_error(expected, error) from None
    if is_unvalidated or reader.is_plain or not runs_own_code(reader, with_defaults=False):
        return value
    return as_recorded(value, data, expected, only_computed=not keeps_fields)


def as_recorded(value: Any, data: bytes, expected: Any, *, only_computed: bool = False) -> Any:
    """Undo the changes that decoding has made to a value's fields; see ``recorded``.

    Args:
        value: the decoded value, which is returned itself if nothing has changed.
        data: the JSON with the recorded fields. It must be trusted, because it overrules validators.
        expected: the value's type.
        only_computed: whether to restore only the fields with ``init=False``.
    """
    reader = reader_of(expected)
    if not runs_own_code(reader):
        return value
    document, labels = split_labels(data)
    recorded = with_recorded_fields(value, document, reader, only_computed=only_computed)
    if recorded is value or not labels:
        return recorded
    return with_labelled_classes(recorded, document, reader.shape, labels, _read_part)


def decode_accepted(data: bytes, encoding: str | None, expected: Any) -> Any:
    """Decode a value that passed validation earlier, skipping any validators that now reject it.

    Raises:
        Undecodable: the type has changed, and the value no longer matches it.
    """
    try:
        return decode_value(data, encoding, expected)
    except Exception as error:  # noqa: BLE001 - a validator may raise any exception
        return _without_validators(data, expected, error)


def _without_validators(data: bytes, expected: Any, error: Exception, *, is_result: bool = False) -> Any:
    with suppress(*_DECODE_ERRORS):
        return _read(reader_of(expected), data, Checks.TYPES, is_result=is_result)
    raise error from None


def _decode_error(expected: Any, error: Exception, encoding: str | None = None) -> Undecodable:
    hint = "" if encoding is None else f" (its encoding is called {encoding!r})"
    return Undecodable(f"not a valid {name_of(expected)}{hint}: {why(error)}")


def _bytes_class(expected: Any) -> type[Any] | None:
    """Return the class, such as ``bytearray``, that raw bytes must be converted to for the expected type.

    Return None if the type does not accept raw bytes.
    """
    if expected is bytes or _is_untyped(members := union_members(expected)):
        return bytes
    with suppress(NameError):
        for member in map(shape_of, members):
            if member.form is Form.ANY:
                return bytes
            if inspect.isclass(member.bare) and issubclass(member.bare, _RAW):
                return member.bare
    return None


def _is_untyped(members: tuple[Any, ...]) -> bool:
    return bytes not in members and any(member in UNTYPED for member in members)


def _is_json(data: bytes) -> bool:
    try:
        parse_json(data)
    except ValueError, RecursionError:
        return False
    return True
