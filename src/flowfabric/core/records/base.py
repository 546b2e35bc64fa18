"""The record base class, record keys and record encoding."""

from functools import cache
from string import ascii_letters
from typing import Any, ClassVar, Final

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
attempt_type state ended_at stream_closed_at stream_closed_reason operation journal_format ran_ms
kind_indexed lists_keys retention_hold input_binding edition
"""
SHORT_NAMES: Final = dict(zip(_FREQUENT_FIELDS.split(), ascii_letters, strict=False))
"""The one-letter names under which the common fields of an execution are stored.

The full names would take up half of the record. The letters are assigned by position, so new fields must be
added at the end of ``_FREQUENT_FIELDS``.
"""


class LastRequest(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """A request that changed a record, with its encoded outcome.

    If the same request is sent again, the engine returns this outcome instead of applying the request twice.
    """

    request_id: str
    outcome: bytes
    """The encoded outcome. It may contain a waitpoint token, so ``repr`` omits it."""
    operation: str = ""
    """The command's type name. Requests with the same id but different command types are distinct."""
    digest: bytes = b""
    """The envelope's ``request_digest``."""

    def __repr__(self) -> str:
        fields = f"request_id={self.request_id!r}, operation={self.operation!r}"
        return f"LastRequest({fields}, outcome=<{len(self.outcome)} bytes>)"


class Record(msgspec.Struct, kw_only=True, omit_defaults=True, gc=False):
    """The base class of all records."""

    KIND: ClassVar[str]
    LARGE: ClassVar[bool] = False
    """Whether this record type holds payloads. Stores keep such records separate from small records."""

    last_request: LastRequest | None = None
    earlier_requests: tuple[LastRequest, ...] = ()
    """Non-idempotent requests that changed the record before ``last_request``, oldest first.

    They are stored so that a repeated request is recognised and is not applied twice.
    """

    def __init_subclass__(cls) -> None:
        if hasattr(cls, "KIND"):
            RECORD_TYPES.setdefault(cls.KIND, cls)

    @property
    def key(self) -> Key:
        """The record's unique key."""
        return f"{self.KIND}/{self.identity}"

    @property
    def identity(self) -> str:
        """The record's id within its kind: the part of the key after ``<kind>/``."""
        raise AssertionError


encode_record = msgspec.msgpack.Encoder().encode
"""Encode a record as the msgpack bytes that stores persist."""


@cache
def decoder_of(kind: Any) -> msgspec.msgpack.Decoder[Any]:
    """Return the cached msgpack decoder for a type.

    Decoders are created on first use. Creating them for all records and outcomes would take longer than the
    rest of the engine's import, and most processes need only a few.
    """
    return msgspec.msgpack.Decoder(kind)


def kind_of(key: Key) -> str:
    """Return the record kind that a key starts with."""
    return key.partition("/")[0]


def decode_record(key: Key, data: bytes) -> Record:
    """Decode a stored record, using its key to determine the type.

    Raises:
        msgspec.DecodeError: the bytes are not a record of the key's kind.
    """
    decoder: msgspec.msgpack.Decoder[Record] = decoder_of(RECORD_TYPES[key.partition("/")[0]])
    try:
        return decoder.decode(data)
    # A record written in store format 1 keeps its full field names until it is rewritten.
    except msgspec.ValidationError:
        return decoder.decode(encode_record(_with_short_names(kind_of(key), msgspec.msgpack.decode(data))))


def _with_short_names(kind: str, fields: Any) -> Any:
    def renamed(part: Any) -> Any:
        return {SHORT_NAMES.get(name, name): part[name] for name in part} if isinstance(part, dict) else part

    if isinstance(fields, dict) and kind in ("execution", "attempt"):
        fields |= {name: renamed(fields[name]) for name in ("lease", "attempt", "released") if name in fields}
    return renamed(fields) if kind == "execution" else fields


def key_for(record_type: type[Record], identity: str) -> Key:
    """Return the key of the record with this type and identity."""
    return f"{record_type.KIND}/{identity}"


def spread_identity(name: str) -> str:
    """Return the identity of a record that belongs to no execution or flow.

    The identity is ``name``, prefixed with the tag of the partition that ``name`` hashes to.
    """
    return f"{Partition(index=partition_index(name.encode())).key}:{name}"


def in_order(tags: dict[str, str]) -> dict[str, str]:
    """Return the tags sorted by key, so that every reader sees the same order."""
    return dict(sorted(tags.items())) if len(tags) > 1 else tags
