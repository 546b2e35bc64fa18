"""The store implementation for PostgreSQL, which many processes on many hosts can share.

Invariants:

- A commit is one statement, a call of the function ``save_records``. It locks the keys that it changes or
  relies on, including absent keys (see ``locks``), so commits on different records reach the disk together.
- Because a commit is one statement, a slow, waiting or stopped client never holds a lock.
- A commit waits only briefly for an application's open transaction, and then raises ``Held``.
- Events get their numbers under a lock that commits never wait for (see ``log``), so they become visible
  in the order of their numbers.
- A load is also one statement, so the records and the clock come from one snapshot.
- The database itself detects a failover and advances its counters, on the first access by any process.
- Only the LISTEN connection has session state.
"""

import asyncio
import copy
import time
from collections.abc import Collection, Iterable, Sequence
from typing import Any, Final

import msgspec

from flowfabric import errors
from flowfabric.core.indexes import ELIGIBLE, IndexRow
from flowfabric.core.records import Key
from flowfabric.core.work import Frame
from flowfabric.stores.base import (
    ERA,
    Commit,
    Conflict,
    Durability,
    Held,
    Loaded,
    Take,
    Taken,
    is_owned,
    take_beside,
)
from flowfabric.stores.clock import ServerTime, StoreClock
from flowfabric.stores.formats import STORE_FORMAT, needs_migration
from flowfabric.stores.keys import owned_bounds, restored_key, stored_key, stored_keys, stored_prefix_bounds
from flowfabric.stores.log import PackedLog, Rewrite
from flowfabric.stores.notifications import Notice, notice_of
from flowfabric.stores.postgres import records
from flowfabric.stores.postgres.adapters import client_of
from flowfabric.stores.postgres.connections import Connections, quoted
from flowfabric.stores.postgres.copy import SchemaFences
from flowfabric.stores.postgres.errors import is_retryable
from flowfabric.stores.postgres.heads import Heads
from flowfabric.stores.postgres.locks import Suspects
from flowfabric.stores.postgres.log import PendingCommits
from flowfabric.stores.postgres.merged_reads import MergedReads
from flowfabric.stores.postgres.notifications import ChangeListener
from flowfabric.stores.postgres.preflight import LEVELS, attest, warn_of_risks
from flowfabric.stores.postgres.records import State, Statements
from flowfabric.stores.postgres.schema import (
    FORMATS,
    MIGRATIONS,
    created_at,
    has_own_functions,
    migrate,
    pending,
    renamed_schema,
    usable_format,
)
from flowfabric.stores.postgres.settings import CONNECTIONS_MAX, TIMEOUT_MS, Settings
from flowfabric.stores.postgres.transactions import BorrowedDatabase
from flowfabric.stores.tables import TABLE_OF, by_table
lazy from flowfabric.core.registry import Latest
lazy from flowfabric.stores.passwords import PasswordSource

COMMITS_AT_ONCE: Final = 2
"""The number of commits to send concurrently.

While one commit waits for the disk, the next is decided and written. With more, batches would get smaller.
"""

PENDING_MAX: Final = 256
"""The number of pending commits above which a poll for changes numbers them, because it must count them."""

SENDS_MAX: Final = 4
"""The maximum number of tries for a commit that hits a serialisation failure or a deadlock."""


class Statistics(msgspec.Struct):
    """Counts of the store's operations since it was opened."""

    commits: int = 0
    conflicts: int = 0
    resends: int = 0
    """The number of commits retried after a serialisation failure or a deadlock."""


class PostgresStore(PackedLog):
    """A ``Store`` in one schema of a PostgreSQL database.

    Args:
        url: the database URL, such as ``postgresql://user:password@host/database``.
        direct_url: a URL that bypasses the pooler, used for LISTEN when ``url`` points to a pooler.
        schema: the PostgreSQL schema, created if it does not exist.
        required_level: the minimum durability level; ``open`` fails below it. Defaults to the level of
            PostgreSQL's default configuration.
        connections_max: the size of the connection pool, not counting the LISTEN connection.
        timeout_ms: how long to wait for a connection or a reply.
        pooler: whether ``url`` points to a pooler that may switch sessions between transactions. Detected on
            the first connection by default.
        listen: whether to detect other processes' commits with LISTEN instead of polling.
        allow_clock_offset: accept a schema whose clock was shifted by a test.
        for_reading: whether ``open`` accepts an earlier format; see ``stores/formats.py``.
        clock: a clock to use instead of the server's.
    """

    def __init__(
        self,
        url: str,
        *,
        direct_url: str | None = None,
        schema: str = "flowfabric",
        required_level: str | None = None,
        connections_max: int = CONNECTIONS_MAX,
        timeout_ms: int = TIMEOUT_MS,
        pooler: bool | None = None,
        listen: bool = True,
        password_source: PasswordSource | None = None,
        allow_clock_offset: bool = False,
        for_reading: bool = False,
        clock: StoreClock | None = None,
    ) -> None:
        self.settings = Settings(
            url=url,
            direct_url=direct_url,
            schema=schema,
            connections_max=connections_max,
            timeout_ms=timeout_ms,
            pooler=pooler,
            listen=listen,
            password_source=password_source,
        )
        self.clock = clock or StoreClock()
        self.statistics = Statistics()
        self._server_time = ServerTime()
        self._required_level = required_level
        self._allow_clock_offset = allow_clock_offset
        self.for_reading = for_reading
        self._format = STORE_FORMAT
        self._fence_id = 0
        self._waits_for_standby = False
        self._statements = Statements(quoted(schema))
        self._connections = Connections(self.settings)
        self._merged_reads: MergedReads | None = None
        self._changes: ChangeListener | None = None
        self._commit_permits = asyncio.Semaphore(COMMITS_AT_ONCE)
        self._pending = PendingCommits(self._connections, self._statements)
        self._suspects = Suspects()
        self._heads = Heads(self._statements)
        self._era: int | None = None
        self._opening = False
        self._created_at: str | None = None

    # Opening and closing

    async def open(self) -> Durability:
        if self._opening or self._changes is not None:
            raise errors.StoreUnusable(
                f"{self.settings.label} is open already. Close this store before reopening it."
            )
        self._opening = True
        try:
            return await self._open()
        except BaseException:
            await self._connections.close()
            raise
        finally:
            self._opening = False

    async def _open(self) -> Durability:
        warn_of_risks(self.settings)
        await self._connections.open()
        durability = await attest(self._connections, self._required_level, needs_writes=not self.for_reading)
        if not self._fence_id:
            self._format = await usable_format(self._connections, for_reading=self.for_reading)
        schema = self.settings.schema
        ((is_own, self._created_at),) = await self._connections.fetch(
            f"SELECT {has_own_functions('$1')}, {created_at(quoted(schema))}", schema
        )
        if not is_own:
            raise renamed_schema(self.settings)
        self._statements = Statements(quoted(schema), store_format=self._format, fence_id=self._fence_id)
        await self._require_no_clock_offset()
        ((self._era,),) = await self._connections.fetch(self._statements.read_era)
        # Locks and semaphores are bound to one event loop, and the store may be reopened on another.
        self._commit_permits = asyncio.Semaphore(COMMITS_AT_ONCE)
        self._pending = PendingCommits(self._connections, self._statements)
        self._heads.forget()
        changes = ChangeListener(self._connections, self._last_commit)
        await changes.open()
        self.statistics = Statistics()
        self._changes = changes
        self._server_time.forget()
        return durability

    async def _require_no_clock_offset(self) -> None:
        offset_ms = (await self._state()).clock_offset_ms
        if offset_ms and not self._allow_clock_offset:
            raise errors.StoreUnusable(
                f"the clock of {self.settings.label} was shifted by {offset_ms} ms in a test. "
                "Use a schema that no test has used."
            )

    async def attest(self) -> Durability:
        return await attest(self._connections, LEVELS[0], needs_writes=not self.for_reading)

    async def has_newer_format(self) -> bool:
        table = f"{quoted(self.settings.schema)}.migration"
        ((latest,),) = await self._connections.fetch(f"SELECT max(number) FROM {table}")
        return bool(latest > MIGRATIONS[-1].number)

    async def stored_format(self) -> int | None:
        applied = len(MIGRATIONS) - len(await pending(self.settings))
        return max((found for first, found in FORMATS.items() if first <= applied), default=None)

    async def migrations(self, *, apply: bool) -> tuple[str, ...]:
        found = await (migrate if apply else pending)(self.settings)
        return tuple(f"{migration.number} {migration.name}" for migration in found)

    async def close(self) -> None:
        changes, self._changes = self._changes, None
        self._server_time.forget()
        if changes is not None:
            await changes.close()
            await self._connections.close()

    # Reading

    async def now(self) -> int:
        return (await self._state()).now(self.clock)

    async def load(self, keys: Iterable[Key]) -> Loaded:
        wanted = dict.fromkeys(keys)
        cached_now = None if wanted else self._server_time.now(self.clock)
        if cached_now is not None:
            return Loaded(now=cached_now, rows=[])
        return self._loaded(wanted, await self._fetch_current(self._statements.load, by_table(wanted)))

    async def load_with_latest(self, keys: Collection[Key], latest: Latest) -> Loaded:
        """Load records, together with those that the last row of an index names; see ``Store``."""
        forms = [stored_key(f"{kind}/{latest.scope}/{records.ANY_MEMBER}") for kind in latest.kinds]
        values = [*by_table(keys), latest.index_name, latest.scope, forms, records.ANY_MEMBER]
        rows = await self._fetch_current(self._statements.load_with_latest, values)
        return self._loaded({*keys, *(restored_key(row[0]) for row in rows[:-1])}, rows)

    def _loaded(self, wanted: Iterable[Key], rows: list[Any]) -> Loaded:
        self._server_time.update(*rows[-1][3:6])
        self._waits_for_standby = records.waits_for_standby(rows)
        return records.loaded(wanted, rows, self.clock)

    async def load_data(self, kind: str, identities: Collection[str], containing: bytes) -> list[bytes]:
        sql = self._statements.load_data[TABLE_OF[kind]]
        ((data, _),) = await self._fetch_current(sql, ["\n".join(stored_keys(kind, identities)), containing])
        return list(data)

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
        if index in self._heads.followed and not descending:
            rows = await self._heads.read_index(
                self._fetch, index, scope, after=after, upto=upto, limit=limit
            )
            if rows is not None:
                return rows
        sql, values = self._statements.read_index(
            index, scope, after=after, upto=upto, limit=limit, descending=descending
        )
        return [(sort, member) for sort, member in await self._fetch(sql, values)]

    async def read_snapshot(self, indexes: Sequence[str], prefix: str, *, limit: int) -> list[IndexRow]:
        """Return rows of several indexes from one snapshot; see ``Store``."""
        rows = await self._fetch(*self._statements.read_snapshot(indexes, prefix, limit))
        return [(index, scope, sort, member) for index, scope, sort, member in rows]

    async def count_index(self, index: str, scope: str, *, limit: int | None = None) -> int:
        ((count,),) = await self._fetch(*self._statements.count_index(index, scope, limit))
        return int(count)

    async def index_scopes(
        self, index: str, prefix: str, *, after: str | None = None, limit: int = 1_000
    ) -> list[str]:
        if index in self._heads.followed:
            scopes = await self._heads.index_scopes(self._fetch, index, prefix, after=after, limit=limit)
            if scopes is not None:
                return scopes
        rows = await self._fetch(*self._statements.index_scopes(index, prefix, after, limit))
        return [scope for (scope,) in rows]

    async def list_keys(self, prefix: Key, *, after: Key | None = None, limit: int = 100) -> list[Key]:
        cursor, _ = stored_prefix_bounds(prefix)
        if after is not None:
            cursor = max(cursor, stored_key(after))
        keys: list[Key] = []
        while len(keys) < limit:
            rows = await self._fetch(*self._statements.list_keys(prefix, cursor, limit))
            keys += records.listed_keys(prefix, rows)
            if len(rows) < limit:
                break
            cursor = rows[-1][0]
        return keys[:limit]

    async def list_owned(self, identity: str, *, limit: int = 100) -> list[Key]:
        return (await self.list_owned_many([identity], limit=limit))[0]

    async def list_owned_many(self, identities: Sequence[str], *, limit: int) -> list[list[Key]]:
        owned: dict[str, list[Key]] = {identity: [] for identity in identities}
        ranges = {identity: owned_bounds(identity) for identity in identities}
        while ranges:
            rows = await self._fetch(
                self._statements.list_ranges, [*zip(*ranges.values(), strict=True), limit]
            )
            for identity, (names,) in zip(list(ranges), rows, strict=True):
                owned[identity] += [key for key in map(restored_key, names) if is_owned(key, identity)]
                _, high = ranges.pop(identity)
                if len(owned[identity]) < limit == len(names):
                    ranges[identity] = names[-1] + "\x01", high
        return [owned[identity][:limit] for identity in identities]

    async def record_sizes(self, keys: Sequence[Key]) -> dict[Key, int]:
        rows = await self._fetch(self._statements.record_sizes, [list(map(stored_key, keys))])
        return {key: size for key, (size,) in zip(keys, rows, strict=True) if size is not None}

    async def read_frames(
        self,
        stream: str,
        *,
        first: tuple[int, int] = (0, 0),
        last: tuple[int, int] | None = None,
        limit: int = 100,
    ) -> list[Frame]:
        rows = await self._fetch(*self._statements.read_frames(stream, first, last, limit))
        return [Frame(stream, ms, seq, data) for ms, seq, data in rows]

    async def take(self, takes: list[Take]) -> list[Taken]:
        if ELIGIBLE in self._heads.followed and (taken := await self._heads.take(self._fetch, takes)):
            return taken
        return records.taken(await self._fetch(self._statements.take, records.take_values(takes)))

    async def read_entries(self, topics: list[str] | None, after: int, limit: int) -> list[tuple[int, bytes]]:
        sql, values = self._statements.read_entries(topics, after, limit)
        rows = await self._fetch(self._statements.flag_pending(sql), values)
        entries = [row for row in rows if row[0] is not None]
        if len(entries) in (limit, len(rows)):
            return entries
        await self._pending.number()
        return await self._fetch(sql, values)

    async def last_event(self) -> int:
        ((last, has_pending, _),) = await self._fetch_current(self._statements.last_event, [])
        if has_pending:
            await self._pending.number()
            ((last, _, _),) = await self._fetch_current(self._statements.last_event, [])
        return int(last)

    async def trimmed_events(self) -> int:
        ((trimmed,),) = await self._fetch(self._statements.trimmed_events, [])
        return int(trimmed)

    async def skipped_events(self) -> int:
        ((skipped,),) = await self._fetch(self._statements.skipped_events, [])
        return int(skipped)

    async def _last_commit(self) -> int:
        if self._format == STORE_FORMAT and time.monotonic() >= self._heads.check_at:
            sql = self._statements.count_commits_with_horizon
            ((oldest_xid, newest_xid, numbered, pending, _),) = await self._fetch_current(sql, [])
            self._heads.note_horizon(oldest_xid, newest_xid)
        else:
            ((numbered, pending, _),) = await self._fetch_current(self._statements.count_commits, [])
        if pending > PENDING_MAX:
            await self._pending.number()
        return int(numbered + pending)

    async def _state(self) -> State:
        (row,) = await self._fetch_current(self._statements.read_state, [])
        state = State(*row)
        self._server_time.update(state.mark_ms, state.clock_offset_ms, state.clock_ms)
        return state

    async def _fetch_current(self, sql: str, values: list[Any]) -> list[Any]:
        """Run a query, and run it again after advancing the counters if they are out of date.

        The last column of the query's last row must be ``is_current``, which is false after a failover.
        Advancing the commit and event counters ensures that an event cursor issued by the former primary is
        never ahead of the log. If a pooler has switched to a standby, the standby rejects the update of the
        counters, so no stale data is returned.
        """
        rows = await self._fetch(sql, values)
        if rows[-1][-1]:
            return rows
        await self._connections.fetch(self._statements.skip_lost_numbers)
        return await self._fetch(sql, values)

    async def _fetch(self, sql: str, values: list[Any]) -> list[Any]:
        if sql is self._statements.write_commit or sql is self._statements.write_commit_with_hints:
            # Only the engine resends a commit, because a conflict may then be with the first try.
            return await self._connections.fetch_once(sql, *values)
        return await (self._merged_reads or self._connections).fetch(sql, *values)

    @property
    def pipelines_reads(self) -> bool:
        return self._merged_reads is not None

    def for_scan(self) -> PostgresStore:
        """Return a read-only view of this open store that merges concurrent reads into one statement."""
        view = copy.copy(self)
        view._merged_reads = MergedReads(self._connections)  # noqa: SLF001 - same class
        return view

    async def wait_for_change(self, timeout_ms: int) -> bool:
        return await self._open_changes().wait(timeout_ms)

    def pop_notice(self) -> Notice:
        return self._open_changes().notices.pop()

    # Writing

    @property
    def batches_at_once(self) -> int:
        return COMMITS_AT_ONCE

    def place_of(self, key: Key) -> int:
        return 0

    async def commit(self, commit: Commit) -> int:
        if self._format < STORE_FORMAT:
            raise needs_migration(self.settings.label)
        if not commit.takes:
            return await self._write(commit)
        # Read the queues in a separate statement. If they were read inside the commit, the server would hold
        # the commit's locks while it tries to send a large reply to a client that has stopped responding.
        return await take_beside(commit, self._write(commit), self.take(commit.takes))

    async def _write(self, commit: Commit) -> int:
        changes = self._open_changes()
        notice = notice_of(commit)
        notify = changes.notification(notice)
        timeout_ms = self.settings.lock_timeout_ms
        values = records.commit_values(
            commit, self.clock, timeout_ms, notify, suspects=self._suspects.current()
        )
        async with self._commit_permits:
            (row,) = await self._commit_with_retry(values)
        conflicts, held, mark_ms, offset_ms, clock_ms, version, has_notified = row
        if notify is not None and not has_notified:
            changes.withdraw_notification()
        if conflicts == []:
            self._era = version or self._era
            self.statistics.conflicts += 1
            raise Conflict(frozenset({ERA}))
        commit.reported_era = self._era or 0
        if conflicts or held:
            self.statistics.conflicts += 1
            keys = frozenset(map(restored_key, conflicts or held))
            if conflicts:
                raise Conflict(keys)
            self._suspects.add(keys)
            raise Held(keys, timeout_ms)
        self.statistics.commits += 1
        # Read the store's clock, which as a side effect reports any backward jump of the server's time.
        mark_ms = self.clock.read(mark_ms, offset_ms, server_ms=clock_ms)
        self._server_time.update(mark_ms, offset_ms, clock_ms)
        changes.committed(notice, has_notified=has_notified)
        return int(version)

    async def confirm(self, shard: int) -> None:
        if self._waits_for_standby:
            async with self._commit_permits:
                await self._connections.fetch(self._statements.confirm)

    async def _commit_with_retry(self, values: list[Any]) -> list[Any]:
        """Send a commit, retrying after a serialisation failure or a deadlock."""
        sql = self._statements.commit_statement(values)
        for _ in range(SENDS_MAX - 1):
            try:
                return await self._fetch(sql, values)
            except errors.StoreError as error:
                if error.__cause__ is None or not is_retryable(error.__cause__):
                    raise
            self.statistics.resends += 1
        return await self._fetch(sql, values)

    async def rewrite_entries(self, rewrites: list[Rewrite], trimmed: int, upto: int) -> None:
        if self._format < STORE_FORMAT:
            raise needs_migration(self.settings.label)
        await self._fetch(*self._statements.rewrite_entries(rewrites, trimmed, upto))

    def borrow(self, connection: object) -> BorrowedDatabase | None:
        """Return a view of this store that works inside the open transaction of ``connection``.

        Return None if the type of the connection is not supported.
        """
        client = client_of(connection)
        if client is None:
            return None
        created = None if self._changes is None else self._created_at
        return BorrowedDatabase(client, id(connection), self._connections.settings, self.clock, created)

    def fences(self) -> SchemaFences:
        """Return the access to this store's fence; see ``CopyableStore``."""
        return SchemaFences(self.settings)

    def pass_fence(self, fence_id: int) -> None:
        """Let the next ``open`` pass a target's fence; see ``CopyableStore``."""
        self._fence_id = fence_id

    async def set_clock_offset(self, offset_ms: int) -> None:
        """Shift the store's clock, persistently. Used only by tests."""
        await self._connections.fetch(self._statements.set_clock_offset, offset_ms)
        self._server_time.forget()

    def _open_changes(self) -> ChangeListener:
        if self._changes is None:
            raise errors.StoreUnreachable(
                f"the store {self.settings.label} is not open. Open it before using it."
            )
        return self._changes
