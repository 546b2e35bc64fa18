"""The protocol behind which every store stands.

A store loads records, commits changes if nothing they rest on has changed, reads index ranges,
frames and events, tells the time, and wakes those who wait. No rule lives in a store.

The promises each store keeps, which the conformance suite checks:

- ``commit`` applies everything or nothing, and is durable to the store's level when it returns.
- A version is compared for every key in ``Commit.versions``; if one differs, nothing is applied
  and ``Conflict`` names the keys that differ.
- Reading never removes anything.
- A fault raises ``errors.StoreError``; it never looks like «not found» or «empty».
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

import msgspec

from flowfabric import errors
from flowfabric.core.indexes import ELIGIBLE
from flowfabric.core.records import decode_record

if TYPE_CHECKING:
    from collections.abc import Awaitable, Collection, Iterable

    from flowfabric.core.events import Event, Family, StoredEvent
    from flowfabric.core.indexes import IndexRow
    from flowfabric.core.records import Key, Record
    from flowfabric.core.work import Frame, Trim

SMALL_BYTES_MAX: Final = 8_192
"""Larger payloads are neither read ahead nor cached."""
RESERVED_MS: Final = 250
BEFORE_ALL_ROWS: Final = (-(2**63), "")


class Loaded(msgspec.Struct, gc=False):
    """Records as they are now. Version 0 stands for «no such record».

    What other versions mean is the store's own business. They only ever grow, and a record that is
    removed and created again does not get a version it has had before. Within one partition, what a later
    commit has written has a higher version.
    """

    now: int
    """The store's clock in milliseconds, read after the records were reached.

    Where no records are asked for, it may be what a server told a moment ago, carried on since.
    """
    rows: list[tuple[Key, int, Record | None]]


class Change(msgspec.Struct, gc=False):
    """A record to write or, if ``record`` is None, to remove."""

    key: Key
    version: int
    """The version the change rests on; 0 if the record must not exist yet."""
    record: Record | None
    rows: Collection[IndexRow] = ()
    """All index rows that the record has now, if they are at hand."""


class Commit(msgspec.Struct, gc=False):
    """One atomic change."""

    now: int
    changes: list[Change]
    relied_on: list[tuple[Key, int]]
    """Records that were read and not changed, with the versions that were seen."""
    rows_removed: list[IndexRow]
    """Rows that are there."""
    rows_added: list[IndexRow]
    """Rows that are not there once the others were removed: a row belongs to one record."""
    events: list[Event]
    appends: list[Frame]
    trims: list[Trim]
    takes: list[Take] = []
    """Queues whose heads are wanted next. A store may read them in the same round trip, or leave that."""
    taken: list[Taken] = []
    """Where the store puts what it has read for ``takes``."""


class Conflict(Exception):
    """Nothing was committed: these records had changed since they were loaded.

    An answer that the engine acts on, not an error.
    """

    def __init__(self, keys: frozenset[Key]) -> None:
        super().__init__(f"{len(keys)} record(s) changed since they were loaded")
        self.keys = keys


class Durability(msgspec.Struct, frozen=True, kw_only=True):
    """What an acknowledged commit survives, read back from the store's own settings."""

    level: str
    """``D0`` memory only, ``D1`` a killed process, ``D2`` power loss, ``D3`` loss of the host."""
    store: str
    settings: dict[str, str]


class Take(NamedTuple):
    """A read of the head of one queue of claimable work.

    A reservation only keeps processes from trying the same rows. It grants nothing, lasts ``RESERVED_MS``,
    replaces the taker's one before, and may be lost or disregarded at any time.
    """

    scope: str
    after: tuple[int, str] | None
    limit: int
    records: int
    """For how many of the first rows the execution and its input are wanted."""
    taker: str
    """Rows that others than this one have reserved are left out; none if it is empty."""
    reserves: bool
    """Whether to reserve the rows, which is done only if there are as many as the limit."""


class Taken(NamedTuple):
    """The answer to a ``Take``."""

    rows: list[tuple[int, str]]
    records: list[tuple[Key, int, Record | None]]
    """Those that the store could send cheaply; the others are loaded."""
    contended: int
    """How many others have reservations in this queue; of shards, in the one with the most."""


class RecordStore(Protocol):
    """What deciding needs of a store: the time, the records, and a commit."""

    async def now(self) -> int:
        """The store's clock, in milliseconds."""

    async def load(self, keys: Iterable[Key]) -> Loaded:
        """Read records by key, all from one snapshot."""

    async def commit(self, commit: Commit) -> int | None:
        """Apply a change atomically.

        What it relies on in other places is compared right before, so it may just have changed.

        Returns:
            The version that all records it wrote have now, or None if the store does not tell.

        Raises:
            Conflict: a record that the change rests on has another version now.
            StoreError: the store failed. ``StoreUnreachable`` means the outcome is unknown.
        """


class Borrowed(RecordStore, Protocol):
    """A store inside a transaction that somebody else began and will end.

    What is committed here becomes true when that transaction commits. Between ``begin`` and
    ``keep`` or ``undo`` no other commit happens in the store, so no commit conflicts. A store over
    a connection that blocks never suspends the caller.
    """

    is_awaited: bool
    """True if the connection's statements are awaited, False if they block."""

    async def begin(self) -> None:
        """Set a savepoint and take the store's write lock.

        Raises:
            TransactionRequired: the connection has no open transaction, or a failed one.
            TransactionOutdated: the transaction can no longer write; it must be run again.
            StoreError: the connection does not reach the store, or must not be used for it.
        """

    async def keep(self) -> None:
        """Make what happened since ``begin`` a part of the transaction."""

    async def undo(self) -> None:
        """Leave the transaction as it was at ``begin``. Harmless if it is over already."""


class Store(RecordStore, Protocol):
    """Where records, indexes, events and frames live.

    A store that processes share should also have ``async take(takes: list[Take]) -> list[Taken]``,
    and one on a server ``async list_owned_many(identities, *, limit) -> list[list[Key]]``.
    One that sends concurrent reads in one round trip may say so with a true ``pipelines_reads``;
    if that would slow single reads down, ``for_scan() -> Store`` returns a view that does.
    One whose counters leap after a failover has ``async skipped_events() -> int``: how many places of the log
    behind the trimmed ones hold no event.
    One whose notices name work has ``pop_new_work() -> NewWork``, which is asked after ``wait_for_change``.
    """

    async def open(self) -> Durability:
        """Connect, migrate the schema if needed, and attest the durability level.

        Raises:
            StoreError: the store cannot be reached, is corrupt, or is newer than this program.
        """

    async def attest(self) -> Durability:
        """Read back again what an acknowledged commit survives; a server's owner may have changed it.

        Unlike opening, this does not refuse less than was required.

        Raises:
            StoreError: the store is not open, or cannot be reached.
        """

    async def close(self) -> None:
        """Let go of the store. Closing twice is harmless."""

    def place_of(self, key: Key) -> int:
        """The shard of a record; 0 unless the store is sharded. A commit writes in one shard."""

    @property
    def batches_at_once(self) -> int:
        """How many batches an engine should have under way here at the same time.

        More than one where deciding would else wait for the answer of a server.
        """

    async def read_index(
        self,
        index: str,
        scope: str,
        *,
        after: tuple[int, str] | None = None,
        upto: int | None = None,
        limit: int = 100,
        descending: bool = False,
    ) -> list[tuple[int, str]]:
        """Rows ``(sort, member)`` of one scope in order, strictly behind ``after``.

        ``upto`` is the last sort value that counts, in either direction.
        """

    async def count_index(self, index: str, scope: str, *, limit: int | None = None) -> int:
        """How many rows one scope has; with a limit, at most so many are counted."""

    async def index_scopes(
        self, index: str, prefix: str, *, after: str | None = None, limit: int = 1_000
    ) -> list[str]:
        """The scopes of an index that begin with ``prefix`` and have rows, in order, after ``after``."""

    async def list_keys(self, prefix: Key, *, after: Key | None = None, limit: int = 100) -> list[Key]:
        """Keys of records that begin with ``prefix``, in ``key_order``, strictly after ``after``."""

    async def list_owned(self, identity: str, *, limit: int = 100) -> list[Key]:
        """Keys of records of every kind with this identity, or one that begins with it and a slash."""

    async def read_frames(
        self,
        stream: str,
        *,
        first: tuple[int, int] = (0, 0),
        last: tuple[int, int] | None = None,
        limit: int = 100,
    ) -> list[Frame]:
        """Frames of a stream in order, both bounds inclusive."""

    async def read_events(
        self,
        after: int,
        *,
        families: frozenset[Family] | None = None,
        namespace: str | None = None,
        execution_id: str | None = None,
        limit: int = 100,
    ) -> list[StoredEvent]:
        """Events after a place in the log, in commit order.

        Reading one namespace costs nothing for the events of others. Events that were trimmed are
        left out without a word; ``trimmed_events`` tells whether there were any.
        """

    async def last_event(self) -> int:
        """The place of the newest event there ever was, 0 if there was none."""

    async def trimmed_events(self) -> int:
        """The place up to which the log was trimmed, 0 if it never was."""

    async def trim_events(self, upto: int, *, sparing: frozenset[Family] = frozenset()) -> None:
        """Remove the events up to and including a place. Their numbers are never used again.

        Events of spared families stay and can still be read, although the log counts as trimmed;
        only ``forget_events`` removes them.
        """

    async def forget_events(self, family: Family, upto: int) -> None:
        """Remove the events of a family up to a place, which trimming has spared."""

    async def set_clock_offset(self, offset_ms: int) -> None:
        """Shift the store's clock and forget its mark. Only ``flowfabric.testing`` does that."""

    async def wait_for_change(self, timeout_ms: int) -> bool:
        """Return as soon as *another* process may have committed, or when the time is over.

        Returns:
            True if there may be something new.
        """


async def take_by_reading(store: Store, takes: list[Take]) -> list[Taken]:
    """What stands in for ``take`` where a store has none: the rows alone, and no reservations."""
    reads = [store.read_index(ELIGIBLE, take.scope, after=take.after, limit=take.limit) for take in takes]
    found = [await reads[0]] if len(reads) == 1 else await asyncio.gather(*reads)
    return [Taken(rows, [], contended=0) for rows in found]


async def take_beside(commit: Commit, writing: Awaitable[int], taking: Awaitable[list[Taken]]) -> int:
    """Write a commit while its takes are read. If only they fail, the next claim reads, and reports."""
    version, taken = await asyncio.gather(writing, taking, return_exceptions=True)
    if isinstance(version, BaseException):
        raise version
    commit.taken = [] if isinstance(taken, BaseException) else taken
    return version


def loaded_row(key: Key, version: int = 0, data: bytes | None = None) -> tuple[Key, int, Record | None]:
    """A row of ``Loaded``.

    Raises:
        StoreCorrupt: the bytes are not a record of the key's kind.
    """
    try:
        return key, version, None if data is None else decode_record(key, data)
    except (msgspec.MsgspecError, ValueError) as error:
        raise errors.StoreCorrupt(record=key, reason=error) from error


def readable_rows(stored: Iterable[tuple[Key, int, bytes | None]]) -> list[tuple[Key, int, Record | None]]:
    """The records for ``Taken``. A damaged one is left out: its claim will say so, and fail no other."""
    rows: list[tuple[Key, int, Record | None]] = []
    for key, version, data in stored:
        try:
            if data is not None:
                rows.append(loaded_row(key, version, data))
        except errors.StoreCorrupt:
            continue
    return rows


def key_order(key: Key) -> tuple[str, str, str]:
    """What keys are ordered by: identity, partition tag, kind.

    Execution ids begin with the time once the tag is taken away, so new keys come last and the
    records of one execution are neighbours. Within one partition and kind it is the order of the
    keys themselves.

    >>> key_order("signal/{fp:7}:0190-aa/3")
    ('0190-aa/3', '{fp:7}:', 'signal')
    """
    kind, _, identity = key.partition("/")
    rest, tag = split_tag(identity)
    return rest, tag, kind


def is_owned(key: Key, identity: str) -> bool:
    """Whether a record has this identity, or one below it.

    >>> is_owned("signal/{fp:7}:aa/3", "{fp:7}:aa"), is_owned("signal/{fp:7}:aab", "{fp:7}:aa")
    (True, False)
    """
    own = key.partition("/")[2]
    return own == identity or own.startswith(identity + "/")


def split_tag(identity: str) -> tuple[str, str]:
    """An identity without the partition tag at its beginning, and the tag."""
    if identity[:1] == "{":
        tag, colon, rest = identity.partition("}:")
        if colon:
            return rest, tag + colon
    return identity, ""
