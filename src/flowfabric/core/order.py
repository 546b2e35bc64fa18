"""The stored delivery order: the sequence in which call results and timers reached a handler's code.

The order is stored in journal entries whose names start with ``ORDER``. These entries are internal to the
worker, so journal reads return them only on request.
"""

from __future__ import annotations

from enum import IntFlag
from typing import Any, Final

import msgspec

ORDER: Final = "flowfabric order "


class Flag(IntFlag):
    """Flags that describe one event in the delivery order."""

    CANCELLED = 1
    """The call ended with ``CancelledError``, because its task was cancelled or its group was decided."""
    INTERRUPTED = 2
    """The call's task was cancelled. Without ``CANCELLED``, the call still ended with a value or an error."""
    SEQUENTIAL = 4
    """The last of a series of calls that ran without concurrent calls. The earlier calls are not listed."""
    OPTIONAL = 8
    """A re-run may omit this call, such as a progress report, a note or a timer."""
    HINT = 16
    """The event followed a failure that will be retried, and may have depended on that failure."""


class Event(msgspec.Struct, array_like=True, omit_defaults=True, frozen=True, gc=False):
    """The completion of a call or the firing of a timer, as it was delivered to the handler."""

    key: str
    flags: int = 0
    value: Any = None
    """The result of a call that has no journal entry of its own, such as ``task.now()``."""


class Splice(msgspec.Struct, array_like=True, frozen=True):
    """One stored edit to the delivery order: it replaces ``removed`` events at ``start`` with ``events``."""

    writer: str
    """A digest of the release and attempt that wrote the edit. Empty if written as a failed attempt ends."""
    start: int
    removed: int
    events: list[Event]


encode_splice: Final = msgspec.msgpack.Encoder().encode
decode_splice: Final = msgspec.msgpack.Decoder(Splice).decode


def is_order_entry(name: str) -> bool:
    """Return whether a journal entry name belongs to a delivery order or an asyncio timer's deadline."""
    return name.startswith(ORDER)
