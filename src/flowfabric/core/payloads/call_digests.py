"""Digests of an input that are equal for equal arguments, however a submitter has encoded them.

A digest is taken of the plain input that a submitter without the handler would send, with sorted members and
without whitespace. Such a submitter therefore arrives at the same digest without knowing the signature.
Numbers are compared as they are written, so ``1`` and ``1.0`` differ. Defaults are never filled in.

A class writes all its fields, so a Python submitter adds a *reduced digest*, without the fields that have
their default. It stays the same when the class gains an optional field.
"""

import hashlib
import json
from binascii import crc32
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from flowfabric.core.payloads.payload_marks import ARGUMENTS, without_marks
from flowfabric.core.payloads.payload_schemas import ALIASES, LISTS_ARGUMENTS
lazy from flowfabric.contracts.executions import CreateExecutionArgs

DIGEST_BYTES: Final = 16


class ArgumentNames(NamedTuple):
    """The parameter names of a handler whose plain input lists its arguments."""

    positional: Sequence[str]
    aliases: Mapping[str, str]
    """The name of the parameter that each alias stands for."""


@lru_cache(256)
def declared_names(schema: str) -> ArgumentNames | None:
    """Return the names in a published input schema, or None if it does not say that inputs list arguments."""
    if f'"{LISTS_ARGUMENTS}"' not in schema:
        return None
    try:
        root = json.loads(schema)
        positional = list(root["properties"])[: len(root.get("prefixItems", ()))]
        aliases = {alias: name for name, alias in root.get(ALIASES, {}).items()}
    except ValueError, TypeError, AttributeError, LookupError, RecursionError:
        return None
    return ArgumentNames(positional, aliases) if LISTS_ARGUMENTS in root else None


def call_digests(payload: bytes, encoding: str | None, names: ArgumentNames | None) -> tuple[bytes, ...]:
    """Return an input's digest, and that of the same arguments as an array if ``names`` tells their order.

    An input that is not JSON has none.

    >>> names = ArgumentNames(["a", "b"], {})
    >>> by_name, by_position = call_digests(b'{"a":1,"b":2}', ARGUMENTS, names)
    >>> call_digests(b'{"b": 2, "a": 1}', "json", None) == (by_name,)
    True
    >>> call_digests(b"[1, 2]", "json", None) == (by_position,)
    True
    """
    if encoding not in ("json", ARGUMENTS):
        return ()
    try:
        value = _parse(without_marks(payload, encoding).decode())
        if names is None:
            return (_digest(value, encoding),)
        if isinstance(value, list) and len(value) <= len(names.positional):
            value = dict(zip(names.positional, value, strict=False))
        elif isinstance(value, dict):
            renamed = {names.aliases.get(name, name): part for name, part in value.items()}
            value = renamed if len(renamed) == len(value) else value
        if not isinstance(value, dict) or not value:
            return (_digest(None if value == {} else value),)
        first = names.positional[: len(value)]
        if value.keys() != set(first):
            return (_digest(value),)
        return _digest(value), _digest([value[name] for name in first])
    except ValueError, RecursionError:
        return ()


def named_digests(payload: bytes) -> tuple[bytes, ...]:
    """Return the digests of an object that names the arguments of a handler that also takes a single value.

    The first is that of the bound call. The second is the object's own, which it had before a deployment gave
    the further parameters defaults.
    """
    return call_digests(payload, ARGUMENTS, None) + call_digests(payload, "json", None)


def submitted_digests(args: CreateExecutionArgs) -> tuple[bytes, ...]:
    """Return the ``call_digests`` of a submission, with the names that its submitter knows."""
    if args.call_digests:
        return args.call_digests
    names = None if args.positional_names is None else ArgumentNames(args.positional_names, {})
    return call_digests(args.input_payload, args.payload_encoding, names)


def with_reduced(digests: tuple[bytes, ...], reduced: bytes) -> tuple[bytes, ...]:
    """Add a submission's reduced digest, if it has one, as the third of its digests."""
    return (digests[0], digests[-1], reduced) if digests and reduced else digests


def default_checksum(field: str, default: bytes) -> int:
    """Return a checksum of a field's name in the upper 20 bits, and of its default's JSON in the lower 32."""
    return crc32(field.encode()) >> 12 << 32 | crc32(default)


def have_same_defaults(first: Collection[int], second: Collection[int]) -> bool:
    """Return whether no default has changed between two submissions, as reduced digests assume."""
    replaced = {checksum >> 32 for checksum in set(first).difference(second)}
    return not any(checksum >> 32 in replaced for checksum in second)


def is_same_call(first: Sequence[bytes], second: Sequence[bytes]) -> bool:
    """Return whether two results of ``call_digests`` stand for equal arguments.

    Two arrays that were derived from names prove nothing, because a deployment may have reordered the
    parameters.
    """
    return any(one in second for one in first[::2]) or any(one in first for one in second[::2])


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(members := dict(pairs)) < len(pairs):
        raise ValueError("readers differ in which of two members with one name they take")
    return members


def _digest(value: Any, encoding: str = "json") -> bytes:
    return hashlib.sha256(_write((encoding, value))).digest()[:DIGEST_BYTES]


# A number is parsed to the bytes of its text, which MessagePack keeps apart from a string.
_parse: Final = json.JSONDecoder(
    parse_int=str.encode, parse_float=str.encode, parse_constant=str.encode, object_pairs_hook=_object
).decode
_write: Final = msgspec.msgpack.Encoder(order="deterministic").encode
