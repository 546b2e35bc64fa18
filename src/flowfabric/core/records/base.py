"""The base of all records, their keys and their encoding."""

from __future__ import annotations

from functools import cache
from string import ascii_letters
from typing import Any, ClassVar, Final, TypeVar

import msgspec

from flowfabric.contracts.partitions import (
    Partition,
    partition_index,
)

Key = str

RECORD_TYPES: Final[dict[str, type[Record]]] = {}
"""Every record class, by its kind."""


_FREQUENT_FIELDS: Final = """
execution_id namespace lane_id execution_kind priority creator_identity created_at last_transition_at
last_mutation_at payload_encoding input_sha256 phase lease attempt continuation outcome lease_epoch
attempt_count released required_capabilities started_at completed_at indexed has_result retention_from
lease_id epoch worker_id worker_instance_id acquired_at expires_at ttl_ms attempt_id attempt_index
attempt_type state ended_at stream_closed_at stream_closed_reason operation journal_format
"""
SHORT_NAMES: Final = dict(zip(_FREQUENT_FIELDS.split(), ascii_letters, strict=False))
"""How the fields that every execution has are stored: names would be half of it. Only add at the end."""


class LastRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The latest command that changed a record, and what it was answered."""

    request_id: str
    outcome: bytes
    """May hold a waitpoint token, so it is never shown."""
    operation: str = ""
    """The command's type. The same id with another command is another request."""

    def __repr__(self) -> str:
        shown = f"request_id={self.request_id!r}, operation={self.operation!r}"
        return f"LastRequest({shown}, outcome=<{len(self.outcome)} bytes>)"


class Record(msgspec.Struct, kw_only=True, omit_defaults=True, gc=False):
    """Base of all records."""

    KIND: ClassVar[str]
    LARGE: ClassVar[bool] = False
    """True for records that hold payloads: stores keep them apart from the small ones."""

    last_request: LastRequest | None = None
    earlier_requests: tuple[LastRequest, ...] = ()
    """Those before it whose commands would take effect again if they were repeated, the latest last."""

    def __init_subclass__(cls) -> None:
        RECORD_TYPES.setdefault(cls.KIND, cls)

    @property
    def key(self) -> Key:
        """The record's unique key."""
        return f"{self.KIND}/{self.identity}"

    @property
    def identity(self) -> str:
        """The part of the key after the kind."""
        raise AssertionError


AnyRecord = TypeVar("AnyRecord", bound=Record)


encode_record = msgspec.msgpack.Encoder().encode
"""Turn a record into the bytes that stores keep."""


@cache
def decoder_of(kind: Any) -> msgspec.msgpack.Decoder[Any]:
    """What reads the msgpack form of a type.

    It is made when it is needed first: making those of all records and outcomes takes longer than
    importing the engine does otherwise, and most processes need few.
    """
    return msgspec.msgpack.Decoder(kind)


def kind_of(key: Key) -> str:
    """The kind part of a key."""
    return key.partition("/")[0]


def decode_record(key: Key, data: bytes) -> Record:
    """Read a record back.

    Raises:
        msgspec.DecodeError: the bytes are not a record of the key's kind.
    """
    decoder: msgspec.msgpack.Decoder[Record] = decoder_of(RECORD_TYPES[key.partition("/")[0]])
    try:
        return decoder.decode(data)
    except msgspec.ValidationError:  # format 1 has whole names, until the record is written again
        return decoder.decode(encode_record(_with_short_names(kind_of(key), msgspec.msgpack.decode(data))))


def _with_short_names(kind: str, fields: Any) -> Any:
    def renamed(part: Any) -> Any:
        return {SHORT_NAMES.get(name, name): part[name] for name in part} if isinstance(part, dict) else part

    if isinstance(fields, dict) and kind in ("execution", "attempt"):
        fields |= {name: renamed(fields[name]) for name in ("lease", "attempt", "released") if name in fields}
    return renamed(fields) if kind == "execution" else fields


def key_for(record_type: type[Record], identity: str) -> Key:
    """The key of the record of this type with this identity."""
    return f"{record_type.KIND}/{identity}"


def spread_identity(name: str) -> str:
    """The identity of a record that belongs to no other, in the partition of its own name."""
    return f"{Partition(index=partition_index(name.encode())).key}:{name}"


def in_order(tags: dict[str, str]) -> dict[str, str]:
    """Tags in the order of their keys, in which everybody reads them."""
    return dict(sorted(tags.items())) if len(tags) > 1 else tags
