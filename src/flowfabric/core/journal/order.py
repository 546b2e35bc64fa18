"""The stored delivery order: the sequence in which call results and timers reached a handler's code.

The order is stored in journal entries with the role ``ORDER``. These entries are internal to the
worker, so journal reads return them only on request.

An entry also names the notes and similar calls that another event has overtaken, because nothing else tells
one that a crash interrupted from one that a deployment added.
"""

from enum import IntFlag
from typing import Any, Final

import msgspec

from flowfabric.core.journal.roles import JournalKey, call_digest, key_of_label


class Flag(IntFlag):
    """Flags that describe one event in the delivery order."""

    CANCELLED = 1
    """The call ended with ``CancelledError``.

    Either its asyncio task was cancelled, or the outcome of its group of concurrent branches was already
    decided.
    """
    INTERRUPTED = 2
    """The asyncio task that made the call was cancelled.

    Unless ``CANCELLED`` is also set, the call nevertheless ended with a value or an error.
    """
    SEQUENTIAL = 4
    """The call is the last in a series of calls that ran one after another, with no concurrency.

    The earlier calls of the series are not stored in the delivery order.
    """
    OPTIONAL = 8
    """The event need not occur again when the handler is re-run.

    Examples are a progress report, a note and a timer.
    """
    HINT = 16
    """The event is only a hint for a re-run, which need not repeat it.

    The event came after a failure that will be retried, and may have depended on that failure. It
    is a hint until an attempt delivers it.
    """
    SPARED = 32
    """The call was ``CANCELLED`` in the clean-up code of a group's member, and so not by that group."""


class Event(msgspec.Struct, array_like=True, omit_defaults=True, frozen=True, gc=False):
    """The completion of a call or the firing of a timer, as it was delivered to the handler."""

    key: str
    flags: int = 0
    value: Any = None
    """The result of a call that has no journal entry of its own, such as ``task.now()``."""


class Splice(msgspec.Struct, array_like=True, frozen=True):
    """One stored edit to the delivery order.

    The edit deletes ``removed`` events, beginning at position ``start``, and inserts ``events`` in their
    place.
    """

    writer: str
    """A digest of the worker release and the attempt that wrote the edit.

    Empty if the edit was written while a failed attempt was ending.
    """
    start: int
    removed: int
    events: list[Event]
    overtaken: tuple[tuple[int, int], ...] = ()
    """The notes and similar calls that another event has overtaken, from format 5 on.

    Each has a digest of its key, and one of its *place*: its name and the step or wait before it.
    """


def cancellations(value: bytes | None) -> list[tuple[JournalKey, bool]]:
    """Return the calls whose events an entry of the order has, each with whether it was cancelled."""
    try:
        events = decode_splice(value or b"").events
    except msgspec.DecodeError:  # A timer has no events.
        return []
    return [(key, bool(one.flags & Flag.CANCELLED)) for one in events if (key := key_of_label(one.key))]


def key_digest(key: str) -> int:
    """Return the stored form of an overtaken call's key or place."""
    return call_digest((key, 0))


encode_splice: Final = msgspec.msgpack.Encoder().encode
decode_splice: Final = msgspec.msgpack.Decoder(Splice).decode
