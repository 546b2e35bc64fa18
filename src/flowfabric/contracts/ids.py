"""Identifier and constrained scalar types, and functions that parse them.

An id is an ordinary string whose type annotation carries its pattern, so commands are validated without
converting it. The canonical form of an id uses hyphenated lower-case UUIDs.
"""

import re
import uuid
from typing import Annotated, Final, TypeAlias

from msgspec import Meta

from flowfabric.contracts.base import Value
from flowfabric.contracts.limits import (
    I32_MAX,
    I32_MIN,
    JOURNAL_FORMATS_MAX,
    JSON_CHARS_MAX,
    KINDS_PER_WORKER_MAX,
    LANE_BYTES_MAX,
    NAME_CHARS_MAX,
    PLACES_MAX,
    SAFE_INTEGER_MAX,
    TAG_VALUE_CHARS_MAX,
    TAGS_MAX,
    TEXT_CHARS_MAX,
    U16_MAX,
    U32_MAX,
)
from flowfabric.contracts.partitions import FLOW_PARTITIONS, partition_index
from flowfabric.errors import InvalidInput
from flowfabric.util import constants

UUID_PATTERN = r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}"
ID_PATTERN = rf"\A{UUID_PATTERN}\Z"
EXECUTION_ID_PATTERN = rf"\A\{{fp:[0-9]{{1,5}}\}}:{UUID_PATTERN}\Z"
LANE_PATTERN = r"\A[ -~]*\Z"
NO_CONTROL_PATTERN = r"\A[^\x00-\x1f\x7f-\x9f\ud800-\udfff]*\Z"
TEXT_PATTERN = r"\A[^\x00\ud800-\udfff]*\Z"
TAG_KEY_PATTERN = r"\A[^\x00-\x1f\x7f-\x9f\ud800-\udfff]+\Z"
PREFIXED_TAG_KEY_PATTERN = r"\A[a-z][a-z0-9_]*\.[^\x00-\x1f\x7f-\x9f\ud800-\udfff]*\Z"

_Uuid = Annotated[str, Meta(pattern=ID_PATTERN)]
_Name = Annotated[str, Meta(min_length=1, max_length=NAME_CHARS_MAX, pattern=NO_CONTROL_PATTERN)]

ExecutionId: TypeAlias = Annotated[str, Meta(pattern=EXECUTION_ID_PATTERN)]
FlowId: TypeAlias = _Uuid
AttemptId: TypeAlias = _Uuid
LeaseId: TypeAlias = _Uuid
SignalId: TypeAlias = _Uuid
WaitpointId: TypeAlias = _Uuid
SuspensionId: TypeAlias = _Uuid
EdgeId: TypeAlias = _Uuid
BudgetId: TypeAlias = _Uuid
BulkId: TypeAlias = _Uuid
QuotaPolicyId: TypeAlias = _Uuid
WorkerId: TypeAlias = _Name
WorkerInstanceId: TypeAlias = _Name
Namespace: TypeAlias = _Name
LaneId: TypeAlias = Annotated[str, Meta(min_length=1, max_length=LANE_BYTES_MAX, pattern=LANE_PATTERN)]
IdempotencyKey: TypeAlias = Annotated[str, Meta(max_length=NAME_CHARS_MAX, pattern=NO_CONTROL_PATTERN)]

Name: TypeAlias = _Name
"""A name of 1 to 256 characters, without control characters."""
OptionalName: TypeAlias = Annotated[str, Meta(max_length=NAME_CHARS_MAX, pattern=NO_CONTROL_PATTERN)]
"""A name of up to 256 characters, without control characters. It may be empty."""
Text: TypeAlias = Annotated[str, Meta(max_length=TEXT_CHARS_MAX, pattern=TEXT_PATTERN)]
"""Human-readable text of up to 4096 characters. Newlines are allowed."""
JsonText: TypeAlias = Annotated[str, Meta(max_length=JSON_CHARS_MAX, pattern=TEXT_PATTERN)]
"""A JSON document as a string. The empty string means no document."""
CancelSource: TypeAlias = _Name
"""The initiator of a command that ends or releases an execution.

Any name is accepted. Common values are ``operator_override``, ``lease_holder``, ``flow_cascade`` and
``system_timeout``.
"""
OPERATOR_OVERRIDE: Final = "operator_override"
DEFAULT_NAMESPACE = constants.DEFAULT_NAMESPACE
"""The namespace used when neither the caller nor the command specifies a namespace."""

TagKey: TypeAlias = Annotated[str, Meta(max_length=NAME_CHARS_MAX, pattern=TAG_KEY_PATTERN)]
PrefixedTagKey: TypeAlias = Annotated[str, Meta(max_length=NAME_CHARS_MAX, pattern=PREFIXED_TAG_KEY_PATTERN)]
"""The key of a tag that is set after creation. It must start with a prefix and a dot, as in ``shop.order``.

The prefix names the application that owns the tag.
"""
TagValue: TypeAlias = Annotated[str, Meta(max_length=TAG_VALUE_CHARS_MAX, pattern=TEXT_PATTERN)]
Tags: TypeAlias = Annotated[dict[TagKey, TagValue], Meta(max_length=TAGS_MAX)]
RunTags: TypeAlias = Annotated[dict[TagKey, TagValue], Meta(max_length=TAGS_MAX + 1)]
"""The tags of a submission: up to 64, and the one that names its tenant."""
PrefixedTags: TypeAlias = Annotated[dict[PrefixedTagKey, TagValue], Meta(max_length=TAGS_MAX)]
Capabilities: TypeAlias = frozenset[str]
Places: TypeAlias = Annotated[int, Meta(ge=1, le=PLACES_MAX)]
Version: TypeAlias = Annotated[int, Meta(ge=1, le=U32_MAX)]
Versions: TypeAlias = Annotated[dict[Name, Version], Meta(max_length=KINDS_PER_WORKER_MAX)]
Kinds: TypeAlias = Annotated[frozenset[Name], Meta(max_length=KINDS_PER_WORKER_MAX)]
PerWorker: TypeAlias = Annotated[int, Meta(ge=1, le=U32_MAX)]
JournalFormats: TypeAlias = Annotated[frozenset[Version], Meta(max_length=JOURNAL_FORMATS_MAX)]

TimestampMs: TypeAlias = Annotated[int, Meta(ge=0, le=SAFE_INTEGER_MAX)]
DurationMs: TypeAlias = Annotated[int, Meta(ge=0, le=SAFE_INTEGER_MAX)]
PositiveMs: TypeAlias = Annotated[int, Meta(ge=1, le=SAFE_INTEGER_MAX)]
LeaseEpoch: TypeAlias = Annotated[int, Meta(ge=0, le=SAFE_INTEGER_MAX)]
AttemptIndex: TypeAlias = Annotated[int, Meta(ge=0, le=U32_MAX)]
Amount: TypeAlias = Annotated[int, Meta(ge=0, le=SAFE_INTEGER_MAX)]
Priority: TypeAlias = Annotated[int, Meta(ge=I32_MIN, le=I32_MAX)]

_EXECUTION_TAG = re.compile(r"\{fp:([^}]*)\}:(.*)", re.DOTALL)
_CANONICAL_UUID = re.compile(UUID_PATTERN)
_DECIMAL = re.compile(r"[0-9]{1,5}")
_UUID_NAMESPACE = uuid.UUID("5e8ad1a0-7d0c-5f0e-9a51-0d7a4c3f2b16")
"""The UUID namespace for ids derived from names. Never change it: stored ids depend on it."""


WriteRanges: TypeAlias = tuple[tuple[Amount, Amount], ...]
"""Numbers of writes under one lease, as sorted, inclusive ranges."""


class AcknowledgedEntry(Value):
    """A journal entry that the store has acknowledged under a lease, and the store's era at that time."""

    name: Name
    ordinal: Amount
    recorded_at: TimestampMs
    era: Amount


class FenceWrites(Value):
    """The writes under a lease that a command relies on, and the command's own number among them."""

    acknowledged: WriteRanges = ()
    """If a failover has lost one of these writes, the command is refused with ``StaleLease``."""
    number: Amount = 0
    """The command's number, counted from 1 by the holder, or 0 if no later command relies on this one."""
    oldest_open: Amount = 0
    """The lowest number that still waits for an answer, which may be the command's own."""
    entry: AcknowledgedEntry | None = None
    """The latest entry that was acknowledged with an era. It is checked like the numbers."""
    accepts_era: bool = False
    """Whether the store may answer a new journal entry with its era, instead of storing ``number``.

    The holder then names that entry in its fences, in place of the previous one. So it may set this only
    while no other write waits for an answer.
    """


class LeaseFence(Value, omit_defaults=True):
    """The fencing token that proves a writer still owns an attempt: lease id, epoch and attempt id."""

    lease_id: LeaseId
    lease_epoch: LeaseEpoch
    attempt_id: AttemptId
    writes: FenceWrites | None = None


class ExecutionIdError(InvalidInput):
    """The run id is malformed. Pass an id such as {fp:7}:<uuid> exactly as it was returned."""


class LaneIdError(InvalidInput):
    """The lane name is malformed. Use 1 to 64 printable ASCII characters."""


def parse_execution_id(text: str) -> ExecutionId:
    """Parse an execution id into canonical form, preserving its partition number.

    Raises:
        ExecutionIdError: the rule is ``MissingTag``, ``InvalidPartitionIndex`` or ``InvalidUuid``.
    """
    parts = _EXECUTION_TAG.fullmatch(text)
    if parts is None:
        raise ExecutionIdError(field="execution_id", value=_short_repr(text), rule="MissingTag")
    digits, tail = parts.groups()
    if not _DECIMAL.fullmatch(digits) or int(digits) > U16_MAX:
        raise ExecutionIdError(field="execution_id", value=_short_repr(text), rule="InvalidPartitionIndex")
    canonical = _canonical_uuid(tail)
    if canonical is None:
        raise ExecutionIdError(field="execution_id", value=_short_repr(text), rule="InvalidUuid")
    return f"{{fp:{int(digits)}}}:{canonical}"


def short_execution_id(execution_id: ExecutionId) -> str:
    """Return the short form of an execution id, such as ``86:0f2b…``.

    The short form has no braces, so it needs no escaping in URLs or shells.
    """
    return execution_id.removeprefix("{fp:").replace("}", "", 1)


def parse_any_execution_id(text: str) -> ExecutionId:
    """Parse an execution id in its full or its short form.

    Raises:
        ExecutionIdError: the text is in neither form.
    """
    partition, colon, rest = text.partition(":")
    return parse_execution_id(f"{{fp:{partition}}}:{rest}" if colon and partition.isdigit() else text)


def parse_uuid(text: str, field: str = "id") -> str:
    """Parse a UUID in any textual form, and return its canonical form.

    Raises:
        InvalidInput: the text is not a uuid.
    """
    canonical = _canonical_uuid(text)
    if canonical is None:
        raise InvalidInput(field=field, value=_short_repr(text), rule="InvalidUuid")
    return canonical


def parse_lane_id(text: str) -> LaneId:
    """Parse a lane name.

    Raises:
        LaneIdError: the rule is ``Empty``, ``TooLong`` or ``NonPrintable``.
    """
    if not text:
        raise LaneIdError(field="lane_id", value="''", rule="Empty")
    size = len(text.encode("utf-8", "surrogatepass"))
    if size > LANE_BYTES_MAX:
        raise LaneIdError(field="lane_id", value=_short_repr(text), rule="TooLong", length=size)
    for index, character in enumerate(text):
        if not " " <= character <= "~":
            raise LaneIdError(field="lane_id", value=_short_repr(text), rule="NonPrintable", index=index)
    return text


def partition_of(execution_id: str) -> int:
    """Return the partition number in a canonical execution id."""
    return int(execution_id[4 : execution_id.index("}")])


def minted_at_ms(execution_id: str) -> int | None:
    """Return the creation time encoded in an execution id, or None if the id is not a UUIDv7.

    The time comes from the clock of the process that generated the id.

    >>> minted_at_ms("{fp:7}:01997b3e-8000-7000-8000-000000000000")
    1758709317632
    """
    digits = execution_id.rpartition(":")[2].replace("-", "")
    return int(digits[:12], 16) if digits[12] == "7" else None


def flow_partition(flow_id: str, count: int = FLOW_PARTITIONS) -> int:
    """Compute the partition of a flow, a budget or a quota policy from its uuid."""
    return partition_index(bytes.fromhex(flow_id.replace("-", "")), count)


def lane_partition(lane: str, count: int = FLOW_PARTITIONS) -> int:
    """Compute the partition for a lane's executions that do not belong to a flow."""
    return partition_index(lane.encode(), count)


def budget_id_of(namespace: str, name: str) -> BudgetId:
    """Return the id of the budget with this name. A name that is already a UUID is returned unchanged."""
    return _id_of("budget", namespace, name)


def quota_policy_id_of(namespace: str, name: str) -> QuotaPolicyId:
    """Return the id of the quota policy with this name. A UUID is returned unchanged."""
    return _id_of("quota", namespace, name)


def quota_key_id_of(quota_policy_id: str, key: str | None) -> QuotaPolicyId:
    """Return the id under which a quota policy's usage is tracked for one quota key, such as a tenant.

    Without a key, return the policy's own id.
    """
    return (
        str(uuid.uuid5(_UUID_NAMESPACE, f"quota key\x1f{quota_policy_id}\x1f{plain_text(key)}"))
        if key
        else quota_policy_id
    )


def plain_text(name: str) -> str:
    """Return an instance of a ``str`` subclass as a plain ``str``, and leave other values to validation.

    Use it before a caller's name is formatted: a member of ``class Name(str, Enum)`` formats as ``Name.ONE``.
    """
    return str.__str__(name) if isinstance(name, str) else name


def _id_of(kind: str, namespace: str, name: str) -> str:
    if _CANONICAL_UUID.fullmatch(name):
        return name
    return str(uuid.uuid5(_UUID_NAMESPACE, f"{kind}\x1f{plain_text(namespace)}\x1f{plain_text(name)}"))


def hyphenate(digits: str) -> str:
    """Format the 32 hexadecimal digits of a UUID with hyphens."""
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"


def _canonical_uuid(text: str) -> str | None:
    if _CANONICAL_UUID.fullmatch(text):
        return text
    try:
        return str(uuid.UUID(text))
    except ValueError:
        return None


def _short_repr(text: str) -> str:
    return repr(text if len(text) <= NAME_CHARS_MAX else text[:64] + "…")
