"""The stored form of a handler's delivery order: which call or timer reached its code next.

The order is kept in journal entries whose names begin with ``ORDER``. They are bookkeeping of the worker, so
readers of a journal get them only on request.
"""

from __future__ import annotations

from enum import IntFlag
from typing import Any, Final

import msgspec

ORDER: Final = "flowfabric order "


class Flag(IntFlag):
    """What an event says besides its position."""

    CANCELLED = 1
    """The call ended with ``CancelledError``, because its task was cancelled or its group was decided."""
    INTERRUPTED = 2
    """Its task was cancelled. Without ``CANCELLED``, the call ended with a value or an error all the same."""
    SEQUENTIAL = 4
    """The last of some calls that had nothing beside them. The calls before it are not listed."""
    OPTIONAL = 8
    """A later run need not make this call: a progress report, a note, a timer."""
    HINT = 16
    """It came after a failure that is retried, and may have depended on that failure."""


class Event(msgspec.Struct, array_like=True, omit_defaults=True, frozen=True, gc=False):
    """The end of a call, or a timer, as it was delivered to the handler."""

    key: str
    flags: int = 0
    value: Any = None
    """The result of a call that has no journal entry of its own, such as ``task.now()``."""


class Splice(msgspec.Struct, array_like=True, frozen=True):
    """One order entry: it replaces ``removed`` events at ``start`` with ``events``."""

    writer: str
    """A digest of the release and the attempt that wrote it; empty at the end of a failed attempt."""
    start: int
    removed: int
    events: list[Event]


encode_splice: Final = msgspec.msgpack.Encoder().encode
decode_splice: Final = msgspec.msgpack.Decoder(Splice).decode


def is_order_entry(name: str) -> bool:
    """Whether a journal entry holds a part of an order, or the deadline of an asyncio timer."""
    return name.startswith(ORDER)
