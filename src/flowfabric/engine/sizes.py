"""How many bytes of payload a command or a record carries, and how many commands go together."""

from __future__ import annotations

from functools import cache
from types import UnionType
from typing import TYPE_CHECKING, Annotated, Any, Final, Union, get_args, get_origin

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterable

BATCH_MAX: Final = 256
BATCH_BYTES_MAX: Final = 8 * 1024 * 1024
"""How many bytes of payloads go into one batch; one command may have more. All others wait while a
store writes them, a commit of all the largest payloads would outlast the store's patience, and servers
have limits for what comes at once."""


def batch_size(commands: Iterable[msgspec.Struct]) -> int:
    """How many of the commands, from the first one on, fit into one batch."""
    size = carried = 0
    for command in commands:
        carried += payload_bytes(command)
        if size == BATCH_MAX or (size and carried > BATCH_BYTES_MAX):
            break
        size += 1
    return size


def payload_bytes(struct: msgspec.Struct) -> int:
    """The length of all its fields of bytes together, those of its parts included."""
    size = 0
    for field, has_parts in _payload_fields(type(struct)):
        found = getattr(struct, field)
        size += sum(map(payload_bytes, found)) if has_parts else len(found or b"")
    return size


@cache
def _payload_fields(struct_type: type[msgspec.Struct]) -> tuple[tuple[str, bool], ...]:
    """The fields that hold bytes, and those that hold parts with bytes, which are marked."""
    found = []
    for field in msgspec.structs.fields(struct_type):
        if _holds_bytes(field.type):
            found.append((field.name, False))
        elif _holds_parts(field.type):
            found.append((field.name, True))
    return tuple(found)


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
