"""The store implementation for a Valkey server or cluster, which many processes on many hosts can share.

Invariants:

- A commit is one call of the Lua function ``commit``, which checks the versions and applies all changes or
  none. The server runs one function at a time, so the call is atomic.
- The keys of a shard share a hash tag and hence a cluster slot, so a commit changes only one shard.
- A call declares all its keys, except that ``take`` and ``load_with_latest`` read the records that index rows
  name. They do so only in a store with one shard that is not on a cluster.
- Related reads of one shard are pipelined on one connection, where they execute in the order sent.
- Only the engine resends a commit whose reply was lost, because a conflict may then be with the first try.

Declaring the keys that ``take`` and ``load_with_latest`` find would add a round trip to claims and signals.
Those keys are only read, and have the hash tag and ACL prefix of the declared ones.
"""

import asyncio
import heapq
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import islice
from typing import Any, Final

import msgspec

from flowfabric import errors
from flowfabric.core.indexes import TURNS, IndexRow
from flowfabric.core.records import RECORD_TYPES, Key, kind_of
from flowfabric.core.work import Frame
from flowfabric.stores.base import (
    ERA,
    Commit,
    Conflict,
    Durability,
    Loaded,
    Take,
    Taken,
    is_owned,
    take_beside,
)
from flowfabric.stores.clock import ServerTime, StoreClock
from flowfabric.stores.formats import needs_migration
from flowfabric.stores.keys import owned_bounds, restored_key, stored_key, stored_prefix_bounds
from flowfabric.stores.log import PackedLog, Rewrite
from flowfabric.stores.notifications import Notice, notice_of
from flowfabric.stores.valkey import queues, records
from flowfabric.stores.valkey.client import Client
from flowfabric.stores.valkey.connection import Command
from flowfabric.stores.valkey.copy import ShardFences, fenced_shards
from flowfabric.stores.valkey.errors import OUT_OF_MEMORY
from flowfabric.stores.valkey.event_relay import EventRelay
from flowfabric.stores.valkey.keys import (
    SCOPE_END,
    Keys,
    Range,
    Shards,
    row_member,
    row_of,
    row_range,
    scope_range,
    scopes_range,
    text_range,
)
from flowfabric.stores.valkey.notifications import ChangeListener
from flowfabric.stores.valkey.preflight import (
    EXISTING_STORE_LEVEL,
    attest,
    migrate,
    pending,
    prepare,
    store_format,
    warn_of_risks,
)
from flowfabric.stores.valkey.replication import require_confirmed, wait_commands
from flowfabric.stores.valkey.settings import Settings
from flowfabric.stores.valkey.upgrade import LAYOUT
lazy from flowfabric.core.registry import Latest

LISTED_PER_READ: Final = 1_000
"""The minimum page size for listing keys when only some of the keys may match the prefix."""

BATCHES_AT_ONCE: Final = 3
"""The number of command batches to process concurrently.

One batch can be sent while a second executes on the server and the reply to a third travels back.
"""


class Statistics(msgspec.Struct):
    """Counts of the store's operations since it was opened."""

    commits: int = 0
    conflicts: int = 0


class ValkeyStore(PackedLog):
    """A ``Store`` under one key prefix of a Valkey server or cluster.

    Args:
        settings: the connection and durability settings.
        allow_clock_offset: accept a prefix whose clock was shifted by a test.
        for_reading: whether ``open`` accepts an earlier format; see ``stores/formats.py``.
        clock: a clock to use instead of the servers' clocks.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        allow_clock_offset: bool = False,
        for_reading: bool = False,
        clock: StoreClock | None = None,
    ) -> None:
        self.settings = settings
        self.clock = clock or StoreClock()
        self.statistics = Statistics()
        self._allow_clock_offset = allow_clock_offset
        self.for_reading = for_reading
        self._fence_id = 0
        self._shards = Shards(settings.prefix, 1)
        self._server_time = ServerTime()
        self._client = Client(settings)
        self._changes: ChangeListener | None = None
        self._relay: EventRelay | None = None
        self._mark_ms = 0
        self._comparing: dict[frozenset[Key], asyncio.Task[Loaded]] = {}
        self._opening = False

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
            self._client.close()
            raise
        finally:
            self._opening = False

    async def _open(self) -> Durability:
        self._client.open()
        default_level = EXISTING_STORE_LEVEL if self._fence_id else None
        durability = await attest(self._client, self.settings.durability or default_level)
        warn_of_risks(self.settings, durability.settings["valkey_version"])
        if self._fence_id:
            self._shards = await fenced_shards(self._client, self._fence_id)
        else:
            self._shards = await prepare(
                self._client,
                allow_clock_offset=self._allow_clock_offset,
                for_reading=self.for_reading,
                is_durable=durability.level != "D0",
            )
        self._server_time.forget()
        changes = ChangeListener(self._client, self._shards.home, self._commits)
        await changes.open()
        self.statistics = Statistics()
        self._mark_ms = 0
        self._comparing = {}
        self._relay = EventRelay(self._client, self._shards, changes.notices.origin)
        self._relay.mark_unverified(self._shards.all)
        self._changes = changes
        return durability

    async def attest(self) -> Durability:
        return await attest(self._client, required_level="D0")

    async def has_newer_format(self) -> bool:
        # An upgrade leaves its layout number at the key that it retires.
        home = self._shards.home
        [[layout]] = await self._client.read(home.slot, ("HMGET", home.state, "layout"))
        return int(layout or 0) > LAYOUT

    async def stored_format(self) -> int | None:
        return await store_format(self.settings)

    async def migrations(self, *, apply: bool) -> tuple[str, ...]:
        return await (migrate if apply else pending)(self.settings)

    async def close(self) -> None:
        changes, self._changes = self._changes, None
        if changes is None:
            return
        await self._open_relay().close()
        self._relay = None
        changes.close()
        self._client.close()

    # Reading

    async def now(self) -> int:
        return self._now([await self._read(self._shards.home, *_clock_commands(self._shards.home))])

    def _now(self, replies: Iterable[list[Any]]) -> int:
        """Compute the store's time from the shards' replies to ``_clock_commands``.

        Each server has its own clock. The result therefore also takes into account the latest time that this
        process has seen on any other shard, because a rule may use a record from that shard without reading
        the shard again.
        """
        states = [records.state_of(fields, time) for *_, fields, time in replies]
        mark_ms = max(self._mark_ms, *(state.mark_ms for state in states))
        latest = max(states, key=_clock_of)
        self._server_time.update(mark_ms, latest.clock_offset_ms, latest.clock_ms)
        now = self.clock.read(mark_ms, latest.clock_offset_ms, server_ms=latest.clock_ms)
        self._mark_ms = min(mark_ms, now)
        return now

    async def load(self, keys: Iterable[Key]) -> Loaded:
        wanted: dict[int, list[Key]] = {}
        for key in dict.fromkeys(keys):
            wanted.setdefault(self.place_of(key), []).append(key)
        if not wanted and self._changes and (now := self._server_time.now(self.clock)) is not None:
            return Loaded(now=now, rows=[])
        shards = [self._shards.all[number] for number in wanted] or [self._shards.home]
        parts = list(wanted.values()) or [[]]
        loads = list(map(self._load_part, shards, parts, strict=True))
        replies = [await loads[0]] if len(loads) == 1 else await asyncio.gather(*loads)
        return Loaded(
            now=self._now(replies),
            rows=[
                records.loaded_row(key, stored)
                for part, (*values, _, _) in zip(parts, replies, strict=True)
                for key, stored in zip(part, values[0] if values else (), strict=True)
            ],
        )

    async def load_with_latest(self, keys: Collection[Key], latest: Latest) -> Loaded:
        """Load records, together with those that the last row of an index names; see ``Store``."""
        # The function reads keys that it cannot declare, which fails while their slot migrates.
        if self.settings.cluster or not self._shards.is_single or self._shards.is_earlier_format:
            return await self.load(keys)
        home, rows = self._shards.home, scope_range(latest.scope)
        prefixes = [f"{kind}/{latest.scope}/" for kind in latest.kinds]
        call: Command = (
            *("FCALL_RO", self._client.library.function("load_with_latest"), 1 + len(keys)),
            *(home.index(latest.index_name), *map(home.record, keys)),
            *(rows.start, rows.end, len(row_member(latest.scope, 0, "")) + 1),
            *map(home.record, prefixes),
        )
        replies = await self._read(home, call, *_clock_commands(home))
        member, values = replies[0]
        found = [*keys, *(prefix + member.decode() for prefix in prefixes if member)]
        return Loaded(
            now=self._now([replies]), rows=list(map(records.loaded_row, found, values, strict=True))
        )

    async def _load_part(self, shard: Keys, keys: list[Key]) -> list[Any]:
        """Read records from one shard, and then read the shard's clock. The clock must be read last."""
        # A single MGET reads from one snapshot.
        reading: list[Command] = [("MGET", *map(shard.record, keys))] if keys else []
        return await self._read(shard, *reading, *_clock_commands(shard))

    async def _read(self, shard: Keys, *commands: Command) -> list[Any]:
        return await self._client.read(shard.slot, *commands)

    async def _read_each(self, shards: list[Keys], command: Callable[[Keys], Command]) -> list[Any]:
        """Run one read command on each of the given shards, and return the replies in the same order."""
        if len(shards) == 1:
            return await self._read(shards[0], command(shards[0]))
        return await self._client.read_each([(shard.slot, command(shard)) for shard in shards])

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
        bounds = row_range(scope, after, upto, descending=descending)
        pages = await self._read_each(
            self._shards.within(scope),
            lambda shard: bounds.command(shard.index(index), limit, descending=descending),
        )
        merged = heapq.merge(*pages, reverse=descending)
        return [row_of(stored) for stored in islice(merged, limit)]

    async def read_snapshot(self, indexes: Sequence[str], prefix: str, *, limit: int) -> list[IndexRow]:
        """Return rows of several indexes from one snapshot of each shard; see ``Store``."""
        bounds = scopes_range(prefix, None)
        replies = await self._read_each(
            self._shards.within(prefix),
            lambda shard: self._client.library.read_snapshot(list(map(shard.index, indexes)), bounds, limit),
        )
        rows = (
            (index, stored.partition(SCOPE_END)[0].decode(), *row_of(stored))
            for reply in replies
            for index, page in zip(indexes, reply, strict=True)
            for stored in page
        )
        return list(islice(rows, limit))

    async def count_index(self, index: str, scope: str, *, limit: int | None = None) -> int:
        rows = scope_range(scope)
        counts = await self._read_each(
            self._shards.within(scope), lambda shard: ("ZLEXCOUNT", shard.index(index), rows.start, rows.end)
        )
        return sum(counts) if limit is None else min(sum(counts), limit)

    async def index_scopes(
        self, index: str, prefix: str, *, after: str | None = None, limit: int = 1_000
    ) -> list[str]:
        bounds = scopes_range(prefix, after)
        pages = await self._read_each(
            self._shards.within(prefix),
            lambda shard: self._client.library.list_scopes(shard.index(index), bounds, limit),
        )
        return [scope.decode() for scope in sorted({scope for part in pages for scope in part})[:limit]]

    async def take(self, takes: list[Take]) -> list[Taken]:
        if self._shards.is_single and not self.settings.cluster:
            home = self._shards.home
            return list(
                map(queues.taken, await self._read(home, *(queues.take_call(home, take) for take in takes)))
            )
        return await queues.take_from_shards(self, self._client, self._shards, takes)

    async def list_keys(self, prefix: Key, *, after: Key | None = None, limit: int = 100) -> list[Key]:
        kinds = (
            [kind_of(prefix)] if "/" in prefix else [kind for kind in RECORD_TYPES if kind.startswith(prefix)]
        )
        cursor = None if after is None else stored_key(after)
        reads = [self._list_kind(kind, prefix, cursor, limit) for kind in kinds]
        pages = [await reads[0]] if len(reads) == 1 else await asyncio.gather(*reads)
        return [restored_key(name) for name in islice(heapq.merge(*pages), limit)]

    async def _list_kind(self, kind: str, prefix: Key, cursor: str | None, limit: int) -> list[str]:
        """Return the stored keys of one record kind that start with ``prefix``, after ``cursor``."""
        identity = prefix.partition("/")[2]
        shards = self._shards.within(identity)
        low, high = stored_prefix_bounds(prefix)
        # If the prefix does not narrow the range, only some keys in the range match, so read larger pages.
        page = limit if low or not identity else max(limit, LISTED_PER_READ)
        matches: list[str] = []
        while len(matches) < limit:
            names = await self._list_page(shards, kind, text_range(low, high, cursor), page)
            matches += [name for name in names if restored_key(name).startswith(prefix)]
            if len(names) < page:
                break
            cursor = names[-1]
        return matches[:limit]

    async def _list_page(self, shards: list[Keys], kind: str, bounds: Range, limit: int) -> list[str]:
        """Return one page of the stored keys of a record kind, merged in order across shards."""
        parts = await self._read_each(shards, lambda shard: bounds.command(shard.listing(kind), limit))
        return [name.decode() for name in islice(heapq.merge(*parts), limit)]

    async def list_owned(self, identity: str, *, limit: int = 100) -> list[Key]:
        return (await self.list_owned_many([identity], limit=limit))[0]

    async def list_owned_many(self, identities: Sequence[str], *, limit: int) -> list[list[Key]]:
        by_shard: dict[Keys, list[str]] = {}
        for identity in identities:
            by_shard.setdefault(self._shards.of(identity), []).append(identity)

        def call(shard: Keys) -> Command:
            ranges = [text_range(*owned_bounds(identity), None) for identity in by_shard[shard]]
            head = ("FCALL_RO", self._client.library.function("read_ranges"), len(RECORD_TYPES))
            bounds = [bound for key_range in ranges for bound in (key_range.start, key_range.end)]
            return *head, *map(shard.listing, RECORD_TYPES), limit, *bounds

        owned = {}
        for shard_identities, replies in zip(
            by_shard.values(), await self._read_each(list(by_shard), call), strict=True
        ):
            for identity, names in zip(shard_identities, replies, strict=True):
                keys = [restored_key(name.decode()) for name in sorted(names)]
                owned[identity] = [key for key in keys if is_owned(key, identity)][:limit]
        return [owned[identity] for identity in identities]

    async def record_sizes(self, keys: Sequence[Key]) -> dict[Key, int]:
        shards = [self._shards.all[self.place_of(key)] for key in keys]
        sizes = await self._client.read_each(
            [(shard.slot, ("STRLEN", shard.record(key))) for shard, key in zip(shards, keys, strict=True)]
        )
        return {key: size for key, size in zip(keys, sizes, strict=True) if size}

    async def read_frames(
        self,
        stream: str,
        *,
        first: tuple[int, int] = (0, 0),
        last: tuple[int, int] | None = None,
        limit: int = 100,
    ) -> list[Frame]:
        end = "+" if last is None else f"{last[0]}-{last[1]}"
        shard = self._shards.of(stream)
        reading = ("XRANGE", shard.frames(stream), f"{first[0]}-{first[1]}", end, "COUNT", limit)
        [entries] = await self._read(shard, reading)
        return records.frames_of(stream, entries)

    async def read_entries(self, topics: list[str] | None, after: int, limit: int) -> list[tuple[int, bytes]]:
        await self._open_relay().settle()
        home, function = self._shards.home, self._client.library.function("read_entries")
        reading: Command = (
            "FCALL_RO",
            function,
            3,
            home.state,
            home.log,
            home.topics,
            after,
            limit,
            *(topics or [""]),
        )
        [[numbers, entries]] = await self._read(home, reading)
        return list(zip(map(int, numbers), entries, strict=True))

    async def last_event(self) -> int:
        await self._open_relay().settle()
        home = self._shards.home
        [last] = await self._read(
            home, ("FCALL_RO", self._client.library.function("last_event"), 1, home.state)
        )
        if last is None:
            # A failover has happened. Advance the event counter, so that no cursor issued by the former
            # primary is ahead of the log.
            [last] = await self._client.invoke(home.slot, "leap", [home.state], [])
        return self._counter(last)

    async def trimmed_events(self) -> int:
        return await self._read_counter("trimmed")

    async def skipped_events(self) -> int:
        home = self._shards.home
        [[gaps, trimmed]] = await self._read(home, ("HMGET", home.state, "skipped", "trimmed"))
        bounds = [gap.split(b":") for gap in (gaps or b"").split()]
        return sum(max(0, int(upto) - max(int(after), int(trimmed or 0))) for after, upto in bounds)

    async def _read_counter(self, name: str) -> int:
        home = self._shards.home
        [count] = await self._read(home, ("HGET", home.state, name))
        return self._counter(count)

    async def _commits(self) -> int:
        counts = await self._read_each(self._shards.all, lambda shard: ("HGET", shard.state, "commits"))
        return sum(map(self._counter, counts))

    def _counter(self, count: bytes | None) -> int:
        try:
            return int(count or 0)
        except ValueError:
            # An upgrade or a fence turns the counters into text.
            raise errors.StoreUnusable(f"the counters of {self.settings.label} are not numbers.") from None

    async def wait_for_change(self, timeout_ms: int) -> bool:
        changed = await self._open_changes().wait(timeout_ms)
        if not changed:
            # Another process may have exited before relaying its events from the outboxes to the log.
            self._open_relay().mark_unverified(self._shards.all)
        return changed

    def pop_notice(self) -> Notice:
        return self._open_changes().notices.pop()

    # Writing

    @property
    def pipelines_reads(self) -> bool:
        return True

    @property
    def batches_at_once(self) -> int:
        return BATCHES_AT_ONCE

    def place_of(self, key: Key) -> int:
        return 0 if self._shards.is_single else self._shards.of_record(key).shard

    async def commit(self, commit: Commit) -> int | None:
        if self._shards.is_earlier_format:
            raise needs_migration(self.settings.label)
        if commit.takes and (self.settings.cluster or not self._shards.is_single):
            return await take_beside(commit, self._write(commit, []), self.take(commit.takes))
        return await self._write(commit, commit.takes)

    async def _write(self, commit: Commit, takes: list[Take]) -> int:
        changes = self._open_changes()
        shard = self._commit_shard(commit)
        is_unsharded = self._shards.is_single
        function, keys, arguments = records.commit_call(
            commit if is_unsharded else await self._compare_elsewhere(shard, commit),
            shard,
            self.settings,
            self.clock,
            changes.notices.format(notice_of(commit)),
            logs=is_unsharded,
        )
        reads = [queues.take_call(shard, take) for take in takes]
        wait = wait_commands(self.settings)
        try:
            [done, *answer], *replies = await self._client.invoke(
                shard.slot, function, keys, arguments, *wait, optional=reads, resend=False
            )
        except errors.StoreFull as error:
            if commit.has_new_work and str(error.__cause__).startswith(OUT_OF_MEMORY):
                await self._require_absent(commit)
                error.details["refused"] = "new_work"
            raise
        if not done:
            self.statistics.conflicts += 1
            if not answer:
                raise Conflict(frozenset({ERA}))
            changed = {keys[number - 1] for number in answer}
            raise Conflict(frozenset(key for key in _compared(commit) if shard.record(key) in changed))
        self.statistics.commits += 1
        changes.committed()
        mark_ms, offset_ms, clock_ms, version, outbox_position, commit.reported_era = map(int, answer)
        self._mark_ms = self.clock.read(max(mark_ms, self._mark_ms), offset_ms, server_ms=clock_ms)
        self._server_time.update(self._mark_ms, offset_ms, clock_ms)
        if commit.events:
            self._open_relay().note(shard, outbox_position)
        require_confirmed(replies[: len(wait)], self.settings)
        commit.taken = list(map(queues.taken, replies[len(wait) :]))
        return version

    async def _require_absent(self, commit: Commit) -> None:
        """Raise ``Conflict`` if a record that a commit creates exists, as it does for a repeated submission.

        A server at its memory limit refuses a commit without comparing any version.
        """
        loaded = await self.load(change.key for change in commit.changes if not change.version)
        if existing := frozenset(key for key, version, _ in loaded.rows if version):
            self.statistics.conflicts += 1
            raise Conflict(existing)

    async def confirm(self, shard: int) -> None:
        if wait := wait_commands(self.settings):
            keys = self._shards.all[shard]
            _, *replies = await self._client.invoke(keys.slot, "confirm", [keys.state], [], *wait)
            require_confirmed(replies, self.settings)

    def _commit_shard(self, commit: Commit) -> Keys:
        """Return the single shard that a commit writes to."""
        if self._shards.is_single:
            return self._shards.home
        if commit.changes:
            numbers = {self.place_of(change.key) for change in commit.changes}
            assert len(numbers) == 1, (
                f"a commit must change records in only one shard, but this commit spans {len(numbers)} shards"
            )
            return self._shards.all[numbers.pop()]
        names = [frame.stream for frame in commit.appends] + [trim.stream for trim in commit.trims]
        names += [event.execution_id for event in commit.events]
        # A stale turn is removed without a record. Its member begins with an execution's id.
        names += [member for index, _, _, member in commit.rows_removed if index == TURNS]
        return self._shards.of(names[0]) if names else self._shards.home

    async def _compare_elsewhere(self, shard: Keys, commit: Commit) -> Commit:
        """Check the versions of the commit's ``relied_on`` records in other shards, just before committing.

        The check cannot be atomic with the commit. Return the commit without the records that were checked.
        """
        elsewhere = {key: version for key, version in commit.relied_on if self.place_of(key) != shard.shard}
        if not elsewhere:
            return commit
        keys = frozenset(elsewhere)
        # Share one read between concurrent commits: the commits of a batch go to different shards, but all
        # rely on the same lane record.
        if keys not in self._comparing:
            self._comparing[keys] = asyncio.create_task(self._load_shared(keys))
        rows = (await asyncio.shield(self._comparing[keys])).rows
        changed = frozenset(key for key, version, _ in rows if version != elsewhere[key])
        if changed:
            self.statistics.conflicts += 1
            raise Conflict(changed)
        local = [(key, version) for key, version in commit.relied_on if key not in elsewhere]
        return msgspec.structs.replace(commit, relied_on=local)

    async def _load_shared(self, keys: frozenset[Key]) -> Loaded:
        try:
            await asyncio.sleep(0)
        finally:
            # Stop sharing this read before it starts, because a caller that arrives later needs newer data
            # than it would return.
            del self._comparing[keys]
        return await self.load(keys)

    async def rewrite_entries(self, rewrites: list[Rewrite], trimmed: int, upto: int) -> None:
        if self._shards.is_earlier_format:
            raise needs_migration(self.settings.label)
        home = self._shards.home
        arguments: list[records.Argument] = [trimmed, upto]
        for sequence, data, topics, before in rewrites:
            arguments += (sequence, data or b"", records.encode(topics), before if data else b"")
        await self._client.invoke(
            home.slot, "rewrite_entries", [home.state, home.log, home.topics], arguments
        )

    def fences(self) -> ShardFences:
        """Return the access to this store's fence; see ``CopyableStore``."""
        return ShardFences(self.settings)

    def pass_fence(self, fence_id: int) -> None:
        """Let the next ``open`` pass a target's fence; see ``CopyableStore``."""
        self._fence_id = fence_id

    async def set_clock_offset(self, offset_ms: int) -> None:
        """Shift the store's clock, persistently. Used only by tests."""
        for shard in self._shards.all:
            setting = ("HSET", shard.state, "clock_offset_ms", offset_ms, "mark_ms", 0)
            await self._client.write(shard.slot, setting)
        self._mark_ms = 0
        self._server_time.forget()

    def _open_changes(self) -> ChangeListener:
        if self._changes is None:
            raise self._not_open()
        return self._changes

    def _open_relay(self) -> EventRelay:
        if self._relay is None:
            raise self._not_open()
        return self._relay

    def _not_open(self) -> errors.StoreUnreachable:
        return errors.StoreUnreachable(
            f"the store {self.settings.label} is not open. Open it before using it."
        )


def _clock_commands(shard: Keys) -> tuple[Command, Command]:
    return ("HMGET", shard.state, "mark_ms", "clock_offset_ms"), ("TIME",)


def _clock_of(state: records.State) -> int:
    return state.clock_ms


def _compared(commit: Commit) -> list[Key]:
    return [change.key for change in commit.changes] + [key for key, _ in commit.relied_on]
