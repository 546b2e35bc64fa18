"""Reading the values of journal entries. A worker in another language may have recorded any bytes."""

from contextlib import suppress

import msgspec

from flowfabric.core.journal.roles import WAIT_ORDINAL_STRIDE, JournalKey
from flowfabric.core.records import JournalRecord
lazy from flowfabric.server.ui.timeline.calls import Item


class Asked(msgspec.Struct):
    """A question as the handler has recorded it. ``ordinal`` is that of the wait at which it was opened."""

    ordinal: int
    text: str = ""
    choices: tuple[tuple[str, str], ...] = ()
    recorded_at: int = 0


def first_key(call: JournalKey) -> JournalKey:
    """Return the key at which a wait first began. Its questions are attached to that key."""
    return call[0], call[1] % WAIT_ORDINAL_STRIDE


def read_asked(item: Item) -> Asked | None:
    """Return the question in an item, or None if it is not loaded or cannot be read."""
    with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
        return msgspec.structs.replace(
            msgspec.json.decode(value_of(item.source), type=Asked), recorded_at=item.at
        )
    return None


def value_of(entry: object) -> bytes:
    """Return the JSON or the coded payload in a journal entry, or nothing for any other item."""
    if not isinstance(entry, JournalRecord):
        return b""
    try:
        return msgspec.msgpack.decode(entry.value or b"", type=tuple[bytes, str])[0]
    except msgspec.DecodeError, UnicodeError:
        return entry.value or b""


def member_of(data: bytes | None, name: str) -> bytes:
    """Return the JSON of an object's member, or nothing if the data is anything else."""
    with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
        return bytes(msgspec.json.decode(data or b"", type=dict[str, msgspec.Raw]).get(name, b""))
    return b""
