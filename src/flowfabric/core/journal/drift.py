"""Reading the journal entries with the role ``DRIFT``, for workers and for the timeline."""

import msgspec

from flowfabric.core.journal.roles import JournalKey


def drifted_calls_in(value: bytes | None) -> list[JournalKey]:
    """Return the keys that an entry lists, or none if a worker of another language has stored other data."""
    try:
        listed, _ = msgspec.msgpack.decode(value or b"", type=tuple[bytes, str])
        return msgspec.json.decode(listed, type=list[JournalKey])
    except msgspec.MsgspecError, UnicodeError:
        return []
