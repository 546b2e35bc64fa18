"""The protocol that every store implements.

A store loads records, commits changes with optimistic concurrency control, reads index ranges, stream frames
and events, provides the clock, and reports commits by other processes. It contains no business rules.

The conformance suite checks these guarantees:

- ``commit`` is atomic. When it returns, the change is durable at the store's durability level.
- ``commit`` checks the version of every key in ``Commit.changes`` and ``Commit.relied_on``. If any version
  differs, nothing is written and ``Conflict`` lists the keys that differ.
- Reads never delete data.
- A failure raises ``errors.StoreError``. It is never reported as a missing record or an empty result.
"""

import asyncio
from collections.abc import Awaitable, Collection, Iterable
from typing import Final, NamedTuple, Protocol

import msgspec

from flowfabric import errors
from flowfabric.core.indexes import ELIGIBLE, IndexRow
from flowfabric.core.records import Key, Record, decode_record
lazy from flowfabric.core.events import Event, Family, StoredEvent
lazy from flowfabric.core.work import Frame, Trim

SMALL_BYTES_MAX: Final = 8_192
"""The maximum size of a payload that may be prefetched or cached."""
ROWS_RESERVED_MS: Final = 250
BEFORE_ALL_ROWS: Final = (-(2**63), "")
ERA: Final = "era/"
"""The key by which a ``Conflict`` says that ``Commit.era`` is over. No record has it."""


class Loaded(msgspec.Struct, gc=False):
    """The result of ``RecordStore.load``: the current records, their versions and the store's time.

    Version 0 means that the record does not exist. Each store chooses its other version numbers, under three
    rules: they only increase, a record that is deleted and recreated never reuses a version, and within a
    partition a commit that begins after another has returned writes a higher version.
    """

    now: int
    """The store's time in milliseconds, read after the records were read.

    If no records were requested, the time may be extrapolated from the server's most recent reply.
    """
    rows: list[tuple[Key, int, Record | None]]


class Change(msgspec.Struct, gc=False):
    """A record to write, or to delete if ``record`` is None."""

    key: Key
    version: int
    """The version that the stored record must have; 0 if the record must not exist yet."""
    record: Record | None
    rows: Collection[IndexRow] = ()
    """All index rows of the new record, or an empty value if the rows have not been computed."""
    before: Record | None = None
    """The record that is replaced, if any. Only the engine's commit listeners read it."""


class Commit(msgspec.Struct, gc=False):
    """A set of writes that the store applies atomically."""

    now: int
    changes: list[Change]
    relied_on: list[tuple[Key, int]]
    """The keys and expected versions of records that were read but not changed."""
    rows_removed: list[IndexRow]
    """Index rows to delete. All of them exist in the store, except perhaps those of ``TURNS``."""
    rows_added: list[IndexRow]
    """The index rows to insert.

    They cannot collide with existing rows once ``rows_removed`` is applied, because each row belongs to only
    one record. A row of ``TURNS`` may exist already, and then stays.
    """
    events: list[Event]
    appends: list[Frame]
    trims: list[Trim]
    takes: list[Take] = []
    """The queue reads (``Take``) to perform in the same round trip as the commit. The store may skip them."""
    taken: list[Taken] = []
    """The results of the queue reads in ``takes``. The store fills in this list."""
    has_new_work: bool = False
    """Whether a store at its memory limit refuses the commit; see ``engine/new_work.py``."""
    era: int = 0
    """The era that the commit's shard must be in, or 0 for any. It is compared like a record's version.

    An era is a positive number below 2**53. It changes whenever the shard may have lost commits, and never
    returns. A store that cannot tell reports none, and each step then writes one more record.
    """
    reported_era: int = 0
    """The shard's era, which the store fills in. If it is out of date, the next commit conflicts."""


class Conflict(Exception):
    """A commit was rejected because the records in ``keys`` changed after they were loaded.

    Nothing was written. This is a normal outcome that the engine handles, not a failure of the store.
    """

    def __init__(self, keys: frozenset[Key]) -> None:
        super().__init__(f"{len(keys)} record(s) changed since they were loaded")
        self.keys = keys


class Held(Conflict):
    """A commit was rejected because an application's open transaction has locked the records in ``keys``.

    Nothing was written. The engine commits the other commands of the batch, and retries those that need these
    records for ``timeout_ms``.
    """

    def __init__(self, keys: frozenset[Key], timeout_ms: int) -> None:
        super().__init__(keys)
        self.args = (f"{len(keys)} record(s) are locked by an open transaction",)
        self.timeout_ms = timeout_ms


class Durability(msgspec.Struct, frozen=True, kw_only=True):
    """The failures that an acknowledged commit survives, derived from the store's actual settings."""

    level: str
    """The durability level.

    ``D0`` is memory only. ``D1`` survives a killed process, ``D2`` power loss, and ``D3`` loss of the host.
    """
    store: str
    settings: dict[str, str]


class Take(NamedTuple):
    """A request to read the first rows of one queue of claimable executions.

    The request can also reserve the rows, so that other processes do not try to claim the same executions. A
    reservation is only a hint: it grants no rights, and may be lost or ignored at any time. It lasts
    ``ROWS_RESERVED_MS`` and replaces the same reader's previous reservation.
    """

    scope: str
    after: tuple[int, str] | None
    limit: int
    records: int
    """The number of leading rows for which to also return the execution's record and input."""
    taker: str
    """The name that identifies this reader in reservations.

    Rows reserved by other readers are skipped. If the name is empty, no rows are skipped.
    """
    reserves: bool
    """Whether to reserve the returned rows. A read that finds fewer than ``limit`` rows reserves none."""


class Taken(NamedTuple):
    """The result of a queue read (``Take``): the queue's first rows and any prefetched records."""

    rows: list[tuple[int, str]]
    records: list[tuple[Key, int, Record | None]]
    """The records that the store could return cheaply. The engine loads the rest separately."""
    contended: int
    """The number of other readers that have a reservation in this queue.

    A sharded store counts the readers in each shard, and reports the highest count.
    """


class RecordStore(Protocol):
    """The part of a store that is needed to process commands: the clock, ``load`` and ``commit``."""

    async def now(self) -> int:
        """Return the store's current time in milliseconds."""

    async def load(self, keys: Iterable[Key]) -> Loaded:
        """Read records by key from a single snapshot."""

    async def commit(self, commit: Commit) -> int | None:
        """Apply a commit atomically.

        In a sharded store, the versions of ``relied_on`` records in other shards are checked just before the
        commit and not atomically with it.

        Returns:
            The new version of all written records, or None if the store does not report it.

        Raises:
            Conflict: a record no longer has the expected version, or is ``Held``.
            StoreError: the store failed. After ``StoreUnreachable`` the outcome is unknown.
        """


class Borrowed(RecordStore, Protocol):
    """A store that works inside a database transaction owned by the application.

    Its commits take effect when the application commits that transaction. A commit waits for other
    transactions instead of raising ``Held``, and after a ``Conflict`` the next load returns the new records.
    A load raises ``TransactionOutdated`` instead of returning a record from an old snapshot. On a blocking
    connection, the coroutines never suspend.
    """

    is_awaited: bool
    """True for an async connection, False for a blocking connection."""
    connection_id: int
    """The ``id()`` of the application's connection, which several views may share."""

    async def begin(self) -> None:
        """Set a savepoint, and acquire the store's write lock if it has only one.

        Raises:
            TransactionRequired: the connection has no open transaction, or its transaction has failed.
            TransactionOutdated: the transaction can no longer write and must be retried.
            StoreError: the connection is to another database, or cannot be used with this store.
        """

    async def keep(self) -> None:
        """Release the savepoint, keeping all writes since ``begin`` in the transaction."""

    async def undo(self) -> None:
        """Roll back to the savepoint set by ``begin``. This is harmless if the transaction has ended."""

    async def read_index(
        self,
        index: str,
        scope: str,
        *,
        after: tuple[int, str] | None = None,
        upto: int | None = None,
        limit: int,
        descending: bool = False,
    ) -> list[tuple[int, str]]:
        """Return rows of an index scope, as the transaction sees them."""

    async def list_owned(self, identity: str, *, limit: int = 100) -> list[Key]:
        """Return the keys of the records that belong to ``identity``, as the transaction sees them."""


class Store(RecordStore, Protocol):
    """Storage for records, indexes, events and stream frames.

    The engine also uses these optional members if a store has them:

    - ``async take(takes: list[Take]) -> list[Taken]`` reads queue heads. Recommended for a store that
      several processes share.
    - ``async load_data(kind, identities, containing) -> list[bytes]`` returns the encoded records of one kind
      that exist and contain some bytes, in any order. The identities are distinct. It speeds up scans.
    - ``async load_with_latest(keys, latest: Latest) -> Loaded`` is ``load``, but may add the small records
      that ``latest`` names, from the same snapshot. It saves a signal's sender a round trip.
    - ``async read_snapshot(indexes, prefix, *, limit) -> list[IndexRow]`` returns up to ``limit`` rows of
      several indexes whose scopes start with a prefix, in any order. Each shard's rows come from one
      snapshot. Without it, a list or count of unfinished executions reads the finished ones too.
    - ``async list_owned_many(identities, *, limit) -> list[list[Key]]`` is ``list_owned`` in bulk.
      Recommended for a store on a server.
    - ``async record_sizes(keys) -> dict[Key, int]`` returns the encoded size in bytes of each of these
      ``LARGE`` records that exists. Without it, retention deletes fewer executions in one commit.
    - ``async rewrite_events(execution_ids, change)`` replaces each event of these executions by
      ``change(event)``, which is idempotent, and keeps its sequence number. Deleting a run needs it.
    - ``async read_operator_log(before, *, namespace, limit) -> list[StoredEvent]`` returns the latest
      operator events before a sequence number, newest first, except those that are ``is_part_of_bulk``.
      Without it, each page of the operator log reads the whole log.
    - ``async confirm(shard)`` waits until the replicas that must confirm a commit have all earlier commits
      of a shard, or raises ``StoreTimeout``. A store needs it if a commit that timed out can be read.
    - ``pipelines_reads`` is true if concurrent reads share a round trip.
    - ``for_scan() -> Store`` returns a view that pipelines reads, for a store in which pipelining would slow
      down single reads.
    - ``async skipped_events() -> int`` returns how many sequence numbers after the trimmed part of the log
      have no event, for a store whose counters jump ahead after a failover.
    - ``async has_newer_format() -> bool`` returns whether a newer version has upgraded the open store.
    - ``pop_notice() -> Notice`` returns the queues and topics that other processes have changed, or
      ``ANY_CHANGE`` if a notice was lost. It is called after ``wait_for_change``. Without it, every commit of
      another process wakes all waiters.
    """

    async def open(self) -> Durability:
        """Connect, create the store if it is missing, and return the verified durability level.

        Raises:
            StoreError: the store is unreachable or corrupt, or has another format.
        """

    async def attest(self) -> Durability:
        """Return the current durability level, which changes if the server is reconfigured.

        Unlike ``open``, this does not raise if the level is lower than required.

        Raises:
            StoreError: the store is not open, or is unreachable.
        """

    async def close(self) -> None:
        """Close the store and release its resources. Closing twice is harmless."""

    def place_of(self, key: Key) -> int:
        """Return the number of the shard that holds a record, or 0 if the store is not sharded.

        All records that one commit writes must be in the same shard.
        """

    @property
    def batches_at_once(self) -> int:
        """The number of command batches that an engine should process concurrently on this store.

        A value above 1 lets the engine work on one batch while another batch waits for the server's reply.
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
        """Return the rows of one scope of an index in order, starting after the row ``after``.

        A scope is a named group of rows within an index, such as one queue. Each row is a ``(sort, member)``
        pair. ``upto`` is the last sort value to include, whether the order is ascending or descending.
        """

    async def count_index(self, index: str, scope: str, *, limit: int | None = None) -> int:
        """Return the number of rows in one scope (group of rows) of an index, up to at most ``limit``."""

    async def index_scopes(
        self, index: str, prefix: str, *, after: str | None = None, limit: int = 1_000
    ) -> list[str]:
        """Return the names of an index's scopes (groups of rows) that start with ``prefix``.

        The names are sorted and start after ``after``. Scopes without rows are omitted.
        """

    async def list_keys(self, prefix: Key, *, after: Key | None = None, limit: int = 100) -> list[Key]:
        """Return the record keys that start with ``prefix``, in ``key_order``, starting after ``after``."""

    async def list_owned(self, identity: str, *, limit: int = 100) -> list[Key]:
        """Return the keys of the records that belong to ``identity``, such as an execution id.

        A key has the form ``<kind>/<identity>``. It matches if its identity part equals ``identity``, or
        starts with ``identity`` followed by a slash.
        """

    async def read_frames(
        self,
        stream: str,
        *,
        first: tuple[int, int] = (0, 0),
        last: tuple[int, int] | None = None,
        limit: int = 100,
    ) -> list[Frame]:
        """Return a stream's frames from ``first`` to ``last`` inclusive, in order."""

    async def read_events(
        self,
        after: int,
        *,
        families: frozenset[Family] | None = None,
        namespace: str | None = None,
        execution_id: str | None = None,
        limit: int = 100,
    ) -> list[StoredEvent]:
        """Return the events whose sequence number is greater than ``after``, in commit order.

        The cost of reading one namespace does not depend on the events of other namespaces. Trimmed events
        are skipped silently; use ``trimmed_events`` to detect that.
        """

    async def last_event(self) -> int:
        """Return the sequence number of the newest event, even if it was trimmed; 0 if there is none."""

    async def trimmed_events(self) -> int:
        """Return the sequence number up to which the event log was trimmed; 0 if it never was."""

    async def trim_events(self, upto: int, *, sparing: frozenset[Family] = frozenset()) -> None:
        """Delete the events up to and including sequence number ``upto``. Numbers are never reused.

        Events whose family is listed in ``sparing`` are not deleted, although ``trimmed_events`` advances
        past them. They stay readable until ``forget_events`` deletes them.
        """

    async def forget_events(self, family: Family, upto: int) -> None:
        """Delete one family's events up to sequence number ``upto``, which ``trim_events`` had spared."""

    async def set_clock_offset(self, offset_ms: int) -> None:
        """Shift the store's clock, and forget the latest time seen. Used only by tests."""

    async def wait_for_change(self, timeout_ms: int) -> bool:
        """Wait until *another* process may have committed, or until the timeout expires.

        Returns:
            True if the store may have changed, False on timeout.
        """


async def take_by_reading(store: Store, takes: list[Take]) -> list[Taken]:
    """Perform queue reads with ``read_index``, for a store that has no ``take`` method.

    Only the rows are returned: no records are prefetched, and no rows are reserved.
    """
    reads = [store.read_index(ELIGIBLE, take.scope, after=take.after, limit=take.limit) for take in takes]
    pages = [await reads[0]] if len(reads) == 1 else await asyncio.gather(*reads)
    return [Taken(rows, [], contended=0) for rows in pages]


async def take_beside(commit: Commit, writing: Awaitable[int], taking: Awaitable[list[Taken]]) -> int:
    """Run a commit and its queue reads concurrently, and return the version that the commit wrote.

    If only the reads fail, the error is ignored: the next claim reads the queues again and reports it.
    """
    version, taken = await asyncio.gather(writing, taking, return_exceptions=True)
    if isinstance(version, BaseException):
        raise version
    commit.taken = [] if isinstance(taken, BaseException) else taken
    return version


def loaded_row(key: Key, version: int = 0, data: bytes | None = None) -> tuple[Key, int, Record | None]:
    """Decode a stored record into its entry in a ``Loaded`` result.

    Raises:
        StoreCorrupt: the bytes are not a valid record of the type that the key names.
    """
    try:
        return key, version, None if data is None else decode_record(key, data)
    except (msgspec.MsgspecError, ValueError) as error:
        raise errors.StoreCorrupt(record=key, reason=error) from error


def readable_rows(stored: Iterable[tuple[Key, int, bytes | None]]) -> list[tuple[Key, int, Record | None]]:
    """Decode the records prefetched by a queue read, skipping missing and corrupt records.

    A corrupt record is reported only when its execution is claimed, so that other claims do not fail.
    """
    rows: list[tuple[Key, int, Record | None]] = []
    for key, version, data in stored:
        try:
            if data is not None:
                rows.append(loaded_row(key, version, data))
        except errors.StoreCorrupt:
            continue
    return rows


def key_order(key: Key) -> tuple[str, str, str]:
    """Return the sort key of a record key: identity, partition tag, kind.

    Without their tag, execution ids start with a timestamp, so new keys sort last and the records of one
    execution are adjacent. Within one partition and kind, this equals the order of the keys themselves.

    >>> key_order("signal/{fp:7}:0190-aa/3")
    ('0190-aa/3', '{fp:7}:', 'signal')
    """
    kind, _, identity = key.partition("/")
    rest, tag = split_tag(identity)
    return rest, tag, kind


def is_owned(key: Key, identity: str) -> bool:
    """Return whether the part of a key after its kind is ``identity`` or starts with ``identity/``.

    >>> is_owned("signal/{fp:7}:aa/3", "{fp:7}:aa"), is_owned("signal/{fp:7}:aab", "{fp:7}:aa")
    (True, False)
    """
    key_identity = key.partition("/")[2]
    return key_identity == identity or key_identity.startswith(identity + "/")


def split_tag(identity: str) -> tuple[str, str]:
    """Split the leading partition tag off an identity, and return ``(rest, tag)``."""
    if identity[:1] == "{":
        tag, colon, rest = identity.partition("}:")
        if colon:
            return rest, tag + colon
    return identity, ""
