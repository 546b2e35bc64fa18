"""Lease handles and their binary encoding. A handle is a worker's opaque proof that it holds a lease.

Handles are written in version 2 of the format, little-endian. Version 1, which lacks the version marker and
the store tag, is read but never written. A handle is neither signed nor encrypted.
"""

import struct
from typing import Annotated

from msgspec import Meta

from flowfabric.contracts.base import Value
from flowfabric.contracts.ids import (
    AttemptId,
    AttemptIndex,
    DurationMs,
    ExecutionId,
    LaneId,
    LeaseEpoch,
    LeaseFence,
    LeaseId,
    WorkerInstanceId,
    parse_execution_id,
    parse_lane_id,
    parse_uuid,
)
from flowfabric.contracts.words import Word
from flowfabric.errors import Corruption, FlowFabricError, HandleFromOtherBackend

_MARKER_V2 = 0x02
_WIRE_VERSION = 0x01
_HANDLE_BYTES_MAX = 4096


class BackendTag(Word):
    """The kind of store that issued a handle."""

    VALKEY = "Valkey"
    POSTGRES = "Postgres"
    SQLITE = "Sqlite"
    MEMORY = "Memory"


TAG_BYTES = {
    BackendTag.VALKEY: 0x01,
    BackendTag.POSTGRES: 0x02,
    BackendTag.SQLITE: 0x03,
    BackendTag.MEMORY: 0x04,
}
"""The byte that identifies each kind of store in handles and event cursors."""
_TAGS = {byte: tag for tag, byte in TAG_BYTES.items()}


class HandleKind(Word):
    """How a handle was obtained. A ``Suspended`` handle carries no lease."""

    FRESH = "Fresh"
    RESUMED = "Resumed"
    SUSPENDED = "Suspended"
    RECLAIMED = "Reclaimed"


class Handle(Value):
    """An opaque token that proves a worker's lease. The worker must send it back unchanged."""

    backend: BackendTag
    kind: HandleKind
    opaque: Annotated[bytes, Meta(max_length=_HANDLE_BYTES_MAX)]


class HandlePayload(Value):
    """The decoded contents of a handle."""

    execution_id: ExecutionId
    attempt_index: AttemptIndex
    attempt_id: AttemptId
    lease_id: LeaseId
    lease_epoch: LeaseEpoch
    lease_ttl_ms: DurationMs
    lane_id: LaneId
    worker_instance_id: WorkerInstanceId

    @property
    def fence(self) -> LeaseFence:
        """The fencing token (lease id, epoch and attempt id) that the holder sends with its writes."""
        return LeaseFence(lease_id=self.lease_id, lease_epoch=self.lease_epoch, attempt_id=self.attempt_id)


def encode_handle(backend: BackendTag, kind: HandleKind, payload: HandlePayload) -> Handle:
    """Encode a payload as a handle."""
    opaque = b"".join(
        (
            bytes((_MARKER_V2, _WIRE_VERSION, TAG_BYTES[backend])),
            _encode_text(payload.execution_id),
            struct.pack("<I", payload.attempt_index),
            _encode_text(payload.attempt_id),
            _encode_text(payload.lease_id),
            struct.pack("<QQ", payload.lease_epoch, payload.lease_ttl_ms),
            _encode_text(payload.lane_id),
            _encode_text(payload.worker_instance_id),
        )
    )
    return Handle(backend=backend, kind=kind, opaque=opaque)


def decode_handle(handle: Handle, expected: BackendTag | None = None) -> HandlePayload:
    """Decode a handle and check which kind of store issued it.

    Raises:
        Corruption: the bytes are not a valid handle.
        HandleFromOtherBackend: the encoded store kind differs from ``expected`` or ``handle.backend``.
    """
    backend, payload = decode_handle_bytes(handle.opaque)
    for required in (expected, handle.backend):
        if required not in (None, backend):
            raise HandleFromOtherBackend(made_by=backend, expected=required)
    return payload


def decode_handle_bytes(opaque: bytes) -> tuple[BackendTag, HandlePayload]:
    """Decode the bytes of a version 1 or 2 handle into its store kind and payload.

    Raises:
        Corruption: the bytes are not a handle.
    """
    reader = _Reader(opaque)
    backend = _read_header(reader)
    try:
        payload = _read_payload(reader)
    except FlowFabricError as error:
        raise _corrupt(str(error)) from error
    if reader.remaining():
        raise _corrupt("trailing bytes")
    return backend, payload


def _read_header(reader: _Reader) -> BackendTag:
    lead = reader.byte()
    if lead == _WIRE_VERSION:
        return BackendTag.VALKEY
    if lead != _MARKER_V2:
        raise _corrupt(f"unknown leading byte 0x{lead:02x}")
    version = reader.byte()
    if version != _WIRE_VERSION:
        raise _corrupt(f"unknown wire version 0x{version:02x}")
    tag = reader.byte()
    if tag not in _TAGS:
        raise _corrupt(f"unknown store tag 0x{tag:02x}")
    return _TAGS[tag]


def _read_payload(reader: _Reader) -> HandlePayload:
    return HandlePayload(
        execution_id=parse_execution_id(reader.text()),
        attempt_index=reader.number("<I", 4),
        attempt_id=parse_uuid(reader.text(), "attempt_id"),
        lease_id=parse_uuid(reader.text(), "lease_id"),
        lease_epoch=reader.number("<Q", 8),
        lease_ttl_ms=reader.number("<Q", 8),
        lane_id=parse_lane_id(reader.text()),
        worker_instance_id=reader.text(),
    )


class _Reader:
    """Reads fields sequentially from a byte string, raising ``Corruption`` if it is truncated."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._offset = 0

    def take(self, size: int) -> bytes:
        end = self._offset + size
        if end > len(self._data):
            raise _corrupt("truncated")
        part = self._data[self._offset : end]
        self._offset = end
        return part

    def byte(self) -> int:
        return self.take(1)[0]

    def number(self, layout: str, size: int) -> int:
        value: int = struct.unpack(layout, self.take(size))[0]
        return value

    def text(self) -> str:
        try:
            return self.take(self.number("<I", 4)).decode()
        except UnicodeDecodeError as error:
            raise _corrupt("invalid UTF-8") from error

    def remaining(self) -> int:
        return len(self._data) - self._offset


def _encode_text(value: str) -> bytes:
    data = value.encode()
    return struct.pack("<I", len(data)) + data


def _corrupt(rule: str) -> Corruption:
    return Corruption(field="handle", rule=rule, rule_is="problem")
