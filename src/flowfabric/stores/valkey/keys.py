"""The naming of Valkey keys and the encoding of sorted set members.

Each index is a single sorted set. Each row starts with the name of its scope, which is the group of rows that
it belongs to, such as one queue.

Every key starts with a hash tag, so that in a cluster all keys of a shard share a slot and one function can
access them. All members of a sorted set have the same score, so they sort bytewise. Scores are floating-point
numbers and would round large sort values, whereas eight big-endian bytes are exact and preserve the order.
"""

import binascii
import re
import struct
import zlib
from typing import Final

from flowfabric.core.records import Key
from flowfabric.stores.keys import prefix_bounds

SLOTS: Final = 16_384
STATE: Final = "state_7"
"""The name of the key of a shard's state. Each store format has its own; see ``upgrade.py``."""
FENCED_STATE: Final = "copy_"
"""The start of that key's name behind a fence, before the fence's id; see ``copy.py``."""
_PARTITION: Final = re.compile(r"\{[a-z]+:(\d+)\}")
SCOPE_END: Final = b"\x00"
"""The byte that terminates the scope name, which is the first part of an encoded index row.

This byte is lower than every character allowed in a scope name, including the separator, which is the only
control character allowed. The rows of scope ``a`` therefore all sort before the rows of scope ``ab``.
"""
AFTER_SCOPE: Final = b"\x01"
"""The byte to append to a scope name to get an upper bound for all index rows in that scope."""
SORT_BYTES: Final = 8
_SORT: Final = struct.Struct(">Q")
_SIGN: Final = 1 << 63
"""The offset added to sort values before encoding, so that negative values sort first."""


class Keys:
    """The key names of one shard, which is a group of partitions that share a cluster slot.

    Args:
        prefix: the key prefix that separates this store from others in the same database.
        shard: the shard's number.
        state: the name of the key of the shard's state.
    """

    def __init__(self, prefix: str, shard: int, state: str = STATE) -> None:
        self.shard: Final = shard
        hashed = f"{prefix}:{shard}"
        self.slot: Final = binascii.crc_hqx(hashed.encode(), 0) % SLOTS
        """The cluster slot of all keys in this shard."""
        tag = f"{{{hashed}}}"
        self.tag: Final = tag
        self.state: Final = tag + state
        """The key of the hash that holds the shard's state.

        The hash holds the commit, event and trim counters, the latest time seen by a commit, the clock
        offset, the layout version, and the server's replication id that the counters belong to.
        """
        self._record = f"{tag}record:"
        self._listing = f"{tag}keys:"
        self._index = f"{tag}index:"
        self.log: Final = f"{tag}log"
        """The key of the hash that maps sequence numbers to event log entries."""
        self.topics: Final = f"{tag}topics"
        """The key of the sorted set that lists the log entries of each topic."""
        self._frames = f"{tag}frames:"
        self.outbox: Final = f"{tag}outbox"
        """The key of the stream of events not yet relayed to the log. Used only with several shards."""

    def record(self, key: Key) -> str:
        """Return the key of the string that holds a record as ``version:data``."""
        return self._record + key

    def listing(self, kind: str) -> str:
        """Return the key of the sorted set that lists the keys of all records of one kind."""
        return self._listing + kind

    def index(self, index: str) -> str:
        """Return the key of the sorted set that holds all rows of an index."""
        return self._index + index

    def row_reservations(self, scope: str) -> str:
        """Return the key under which a queue's reservations are stored, as a string that expires."""
        return f"{self.tag}reserved:{scope}"

    def frames(self, stream: str) -> str:
        """Return the key of the Valkey stream that stores the frames of a FlowFabric stream."""
        return self._frames + stream


class Shards:
    """All shards of a store. The first is the *home* shard, which holds global data such as the event log.

    Args:
        prefix: the key prefix that separates this store from others in the same database.
        count: the number of shards.
        state: the name of each shard's state key. With that of an earlier format, the store is read-only.
    """

    def __init__(self, prefix: str, count: int, *, state: str = STATE) -> None:
        self.is_earlier_format: Final = state != STATE and not state.startswith(FENCED_STATE)
        self.all: Final = [Keys(prefix, shard, state) for shard in range(count)]
        self.home: Final = self.all[0]
        self.is_single: Final = count == 1

    def of(self, name: str) -> Keys:
        """Return the shard for a record identity or a stream name.

        The shard is chosen by the name's partition tag, or by a hash of the name if it has no tag.
        """
        if self.is_single:
            return self.home
        partition = _PARTITION.match(name)
        number = int(partition[1]) if partition else zlib.crc32(name.encode())
        return self.all[number % len(self.all)]

    def of_record(self, key: Key) -> Keys:
        """Return the shard that holds a record."""
        return self.home if self.is_single else self.of(key.partition("/")[2])

    def within(self, prefix: str) -> list[Keys]:
        """Return the shards that can hold names starting with ``prefix``.

        This is a single shard if the prefix starts with a partition tag, and all shards otherwise.
        """
        return [self.of(prefix)] if _PARTITION.match(prefix) else self.all


def row_member(scope: str, sort: int, member: str) -> bytes:
    """Encode an index row as a sorted set member."""
    return scope.encode() + SCOPE_END + _SORT.pack(sort + _SIGN) + member.encode()


def row_of(stored: bytes) -> tuple[int, str]:
    """Decode an element of a sorted set into an index row's ``(sort, member)`` pair."""
    offset = stored.index(SCOPE_END) + len(SCOPE_END)
    return _SORT.unpack_from(stored, offset)[0] - _SIGN, stored[offset + SORT_BYTES :].decode()


class Range:
    """A lexicographic range of sorted set members in ``ZRANGE`` syntax, unbounded by default."""

    __slots__ = ("end", "start")

    def __init__(self, start: bytes = b"-", end: bytes = b"+") -> None:
        self.start = start
        self.end = end

    def command(self, key: str, limit: int, *, descending: bool = False) -> tuple[str | bytes | int, ...]:
        """Build the ``ZRANGE`` command that reads this range."""
        if descending:
            return ("ZRANGE", key, self.end, self.start, "BYLEX", "REV", "LIMIT", 0, limit)
        return ("ZRANGE", key, self.start, self.end, "BYLEX", "LIMIT", 0, limit)


def scope_range(scope: str) -> Range:
    """Return the range of all rows of an index scope."""
    encoded = scope.encode()
    return Range(b"[" + encoded + SCOPE_END, b"(" + encoded + AFTER_SCOPE)


def row_range(scope: str, after: tuple[int, str] | None, upto: int | None, *, descending: bool) -> Range:
    """Return the range of an index scope's rows that come after the row ``after``.

    The range ends at the sort value ``upto``, and may be ascending or descending.
    """
    bounds = scope_range(scope)
    cursor = None if after is None else b"(" + row_member(scope, *after)
    if descending:
        bounds.end = cursor or bounds.end
        if upto is not None:
            bounds.start = b"[" + row_member(scope, upto, "")
        return bounds
    bounds.start = cursor or bounds.start
    if upto is not None:
        bounds.end = b"(" + row_member(scope, upto + 1, "")
    return bounds


def scopes_range(prefix: str, after: str | None) -> Range:
    """Return the range of the rows of all scopes that start with ``prefix`` and sort after ``after``."""
    bounds = prefix_range(prefix, None)
    if after is not None and after >= prefix:
        bounds.start = b"[" + after.encode() + AFTER_SCOPE
    return bounds


def text_range(low: str, high: str | None, after: str | None) -> Range:
    """Return the range of strings in ``[low, high)`` that sort after ``after``."""
    start = f"[{low}" if after is None or after < low else f"({after}"
    return Range(start.encode(), b"+" if high is None else f"({high}".encode())


def prefix_range(prefix: str, after: str | None) -> Range:
    """Return the range of strings that start with ``prefix`` and sort after ``after``."""
    return text_range(*prefix_bounds(prefix), after)
