"""Measuring the payload bytes of commands and records, and limiting the size of batches."""

from collections.abc import Iterable
from functools import cache
from types import UnionType
from typing import Annotated, Any, Final, Union, get_args, get_origin

import msgspec

from flowfabric.contracts.predicates import hints_of

BATCH_MAX: Final = 256
BATCH_BYTES_MAX: Final = 8 * 1024 * 1024
"""The maximum number of payload bytes in a batch. A larger command is sent in a batch of its own.

There are three reasons for the limit: other commands wait while a batch is written, a full batch of the
largest payloads would exceed the store's timeout, and servers limit the size of a request.
"""


def batch_size(commands: Iterable[msgspec.Struct]) -> int:
    """Return how many commands from the start of the sequence fit into one batch."""
    size = carried = 0
    for command in commands:
        carried += payload_bytes(command)
        if size == BATCH_MAX or (size and carried > BATCH_BYTES_MAX):
            break
        size += 1
    return size


def payload_bytes(struct: msgspec.Struct) -> int:
    """Return the total length of a struct's ``bytes`` fields, including those of nested structs."""
    size = 0
    for field, has_parts in _payload_fields(type(struct)):
        if value := getattr(struct, field):
            size += sum(map(payload_bytes, value)) if has_parts else len(value)
    return size


@cache
def _payload_fields(struct_type: type[msgspec.Struct]) -> tuple[tuple[str, bool], ...]:
    """Return the fields that hold bytes, each paired with whether the bytes are inside nested structs."""
    fields = []
    for name, hint in hints_of(struct_type).items():
        if _holds_bytes(hint):
            fields.append((name, False))
        elif _holds_parts(hint):
            fields.append((name, True))
    return tuple(fields)


def _holds_bytes(hint: Any) -> bool:
    if get_origin(hint) in (Annotated, Union, UnionType):
        return any(map(_holds_bytes, get_args(hint)))
    return hint is bytes


def _holds_parts(hint: Any) -> bool:
    origin, (part, *_) = get_origin(hint), get_args(hint) or (None,)
    if origin is Annotated:
        return _holds_parts(part)
    is_struct = isinstance(part, type) and issubclass(part, msgspec.Struct)
    return origin is tuple and is_struct and bool(_payload_fields(part))
