"""The store on a Valkey server or cluster, which many processes on many hosts may share.

The rules this module keeps:

- A commit is one call of the function ``commit``, which compares the versions and applies everything
  or nothing. The server runs one function at a time, so nothing happens in between.
- Every key of a call is declared, and all keys of a shard share a hash tag and hence a slot. So a commit
  changes the records of one shard only; ``place_of`` tells which those are.
- What is read together of one shard is asked for together: commands of one connection are carried out
  in the order in which they were sent.
- No command is sent again after its answer was lost; the caller repeats with the same request id.
"""

from __future__ import annotations

import asyncio
import heapq
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

import msgspec

from flowfabric import errors
from flowfabric.core.records import RECORD_TYPES, kind_of
from flowfabric.stores.base import Conflict, Loaded, Take, Taken, is_owned, take_beside
from flowfabric.stores.clock import ServerTime, StoreClock
from flowfabric.stores.keys import owned_bounds, restored_key, stored_key, stored_prefix_bounds
from flowfabric.stores.log import PackedLog, Rewrite
from flowfabric.stores.notifications import NewWork, new_work
from flowfabric.stores.valkey import queues, records
from flowfabric.stores.valkey.client import Client
from flowfabric.stores.valkey.event_relay import Outboxes
from flowfabric.stores.valkey.keys import Shards, row_of, row_range, scope_range, scopes_range, text_range
from flowfabric.stores.valkey.library import library, list_scopes
from flowfabric.stores.valkey.notifications import Changes
from flowfabric.stores.valkey.preflight import LEVEL_UNLESS_STATED, attest, prepare, warn_of_risks
from flowfabric.stores.valkey.replication import require_confirmed, waiting

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from flowfabric.core.records import Key
    from flowfabric.core.work import Frame
    from flowfabric.stores.base import Commit, Durability
    from flowfabric.stores.valkey.connection import Command
    from flowfabric.stores.valkey.keys import Keys, Range
    from flowfabric.stores.valkey.settings import Settings

LISTED_PER_READ: Final = 1_000
"""How many keys are looked at in one go where only some of them may be wanted."""

BATCHES_AT_ONCE: Final = 3
"""The server decides one, while another is on its way to it and the answers of a third are on theirs."""


class Statistics(msgspec.Struct):
    """Counters since the store was opened."""

    commits: int = 0
    conflicts: int = 0


class ValkeyStore(PackedLog):
    """A ``Store`` below one prefix of a Valkey server or cluster.

    Args:
        settings: how it is reached, and what is asked of it.
        allow_clock_offset: accept a prefix whose clock a test has moved.
        clock: the clock to live by instead of the servers'.
    """

    def __init__(
        self, settings: Settings, *, allow_clock_offset: bool = False, clock: StoreClock | None = None
    ) -> None:
        self.settings = settings
        self.clock = clock or StoreClock()
        self.statistics = Statistics()
        self._allow_clock_offset = allow_clock_offset
        self._shards = Shards(settings.prefix, 1)
        self._server_time = ServerTime()
        self._client = Client(settings)
        self._changes: Changes | None = None
        self._outboxes: Outboxes | None = None
        self._mark_ms = 0
        self._comparing: dict[frozenset[Key], asyncio.Task[Loaded]] = {}
        self._opening = False

    # Opening and closing

    async def open(self) -> Durability:
        if self._opening or self._changes is not None:
            raise errors.StoreUnusable(
                f"{self.settings.place} is open already. Close this store before reopening it."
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
        durability = await attest(self._client, self.settings.durability or LEVEL_UNLESS_STATED)
        warn_of_risks(self.settings, durability.settings["valkey_version"])
        self._shards = await prepare(self._client, allow_clock_offset=self._allow_clock_offset)
        self._server_time.forget()
        changes = Changes(self._client, self._shards.home, self._commits)
        await changes.open()
        self.statistics = Statistics()
        self._mark_ms = 0
        self._comparing = {}
        self._outboxes = Outboxes(self._client, self._shards, changes.notices.format({}))
        self._outboxes.mark_unverified(self._shards.all)
        self._changes = changes
        return durability

    async def attest(self) -> Durability:
        return await attest(self._client, required_level="D0")

    async def close(self) -> None:
        changes, self._changes = self._changes, None
        if changes is None:
            return
        await self._open_outboxes().close()
        self._outboxes = None
        changes.close()
        self._client.close()

    # Reading

    async def now(self) -> int:
        return self._now([await self._read(self._shards.home, *_clock_commands(self._shards.home))])

    def _now(self, read: Iterable[list[Any]]) -> int:
        """The time by what some shards answered to the commands that read the clock.

        Each server has a clock of its own, so what this process has read or committed anywhere counts too: it
        may decide about such a record later without reading its shard again.
        """
        states = [records.state_of(fields, time) for *_, fields, time in read]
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
        shards = [self._shards.all[place] for place in wanted] or [self._shards.home]
        parts = list(wanted.values()) or [[]]
        loads = list(map(self._load_part, shards, parts))
        read = [await loads[0]] if len(loads) == 1 else await asyncio.gather(*loads)
        return Loaded(
            now=self._now(read),
            rows=[
                records.loaded_row(key, stored)
                for part, (*found, _, _) in zip(parts, read, strict=True)
                for key, stored in zip(part, found[0] if found else (), strict=True)
            ],
        )

    async def _load_part(self, shard: Keys, keys: list[Key]) -> list[Any]:
        """Records of one shard and its clock, which comes last: it is read after the records were reached."""
        # One MGET is one snapshot.
        reading: list[Command] = [("MGET", *map(shard.record, keys))] if keys else []
        return await self._read(shard, *reading, *_clock_commands(shard))

    async def _read(self, shard: Keys, *commands: Command) -> list[Any]:
        return await self._client.read(shard.slot, *commands)

    async def _read_each(self, shards: list[Keys], command: Callable[[Keys], Command]) -> list[Any]:
        """Ask each of some shards one thing."""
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
        wanted = row_range(scope, after, upto, descending=descending)
        found = await self._read_each(
            self._shards.within(scope),
            lambda shard: wanted.command(shard.index(index), limit, descending=descending),
        )
        merged = heapq.merge(*found, reverse=descending)
        return [row_of(stored) for stored in islice(merged, limit)]

    async def count_index(self, index: str, scope: str, *, limit: int | None = None) -> int:
        rows = scope_range(scope)
        counts = await self._read_each(
            self._shards.within(scope), lambda shard: ("ZLEXCOUNT", shard.index(index), rows.start, rows.end)
        )
        return sum(counts) if limit is None else min(sum(counts), limit)

    async def index_scopes(
        self, index: str, prefix: str, *, after: str | None = None, limit: int = 1_000
    ) -> list[str]:
        wanted = scopes_range(prefix, after)
        found = await self._read_each(
            self._shards.within(prefix), lambda shard: list_scopes(shard.index(index), wanted, limit)
        )
        return [scope.decode() for scope in sorted({scope for part in found for scope in part})[:limit]]

    async def take(self, takes: list[Take]) -> list[Taken]:
        if self._shards.are_one and not self.settings.cluster:
            home = self._shards.home
            return list(
                map(queues.taken, await self._read(home, *(queues.take_call(home, one) for one in takes)))
            )
        return await queues.take_from_shards(self, self._client, self._shards, takes)

    async def list_keys(self, prefix: Key, *, after: Key | None = None, limit: int = 100) -> list[Key]:
        kinds = (
            [kind_of(prefix)] if "/" in prefix else [kind for kind in RECORD_TYPES if kind.startswith(prefix)]
        )
        place = None if after is None else stored_key(after)
        reads = [self._list_kind(kind, prefix, place, limit) for kind in kinds]
        found = [await reads[0]] if len(reads) == 1 else await asyncio.gather(*reads)
        return [restored_key(name) for name in islice(heapq.merge(*found), limit)]

    async def _list_kind(self, kind: str, prefix: Key, place: str | None, limit: int) -> list[str]:
        """Stored keys of one kind that begin with the prefix, behind ``place``."""
        identity = prefix.partition("/")[2]
        shards = self._shards.within(identity)
        low, high = stored_prefix_bounds(prefix)
        # Where the bounds do not narrow, only some of what lies between them may begin with the prefix.
        page = limit if low or not identity else max(limit, LISTED_PER_READ)
        found: list[str] = []
        while len(found) < limit:
            read = await self._list_page(shards, kind, text_range(low, high, place), page)
            found += [name for name in read if restored_key(name).startswith(prefix)]
            if len(read) < page:
                break
            place = read[-1]
        return found[:limit]

    async def _list_page(self, shards: list[Keys], kind: str, wanted: Range, limit: int) -> list[str]:
        """Stored keys of one kind in some shards, in order."""
        parts = await self._read_each(shards, lambda shard: wanted.command(shard.listing(kind), limit))
        return [name.decode() for name in islice(heapq.merge(*parts), limit)]

    async def list_owned(self, identity: str, *, limit: int = 100) -> list[Key]:
        return (await self.list_owned_many([identity], limit=limit))[0]

    async def list_owned_many(self, identities: Sequence[str], *, limit: int) -> list[list[Key]]:
        asked: dict[Keys, list[str]] = {}
        for identity in identities:
            asked.setdefault(self._shards.of(identity), []).append(identity)

        def call(shard: Keys) -> Command:
            ranges = [text_range(*owned_bounds(identity), None) for identity in asked[shard]]
            head = ("FCALL_RO", library().function("read_ranges"), len(RECORD_TYPES))
            bounds = [bound for one in ranges for bound in (one.start, one.end)]
            return *head, *map(shard.listing, RECORD_TYPES), limit, *bounds

        found = {}
        for own, replies in zip(asked.values(), await self._read_each(list(asked), call), strict=True):
            for identity, names in zip(own, replies, strict=True):
                keys = [restored_key(name.decode()) for name in sorted(names)]
                found[identity] = [key for key in keys if is_owned(key, identity)][:limit]
        return [found[identity] for identity in identities]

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
        [found] = await self._read(shard, reading)
        return records.frames_of(stream, found)

    async def read_entries(self, topics: list[str] | None, after: int, limit: int) -> list[tuple[int, bytes]]:
        await self._open_outboxes().settle()
        home, function = self._shards.home, library().function("read_entries")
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
        await self._open_outboxes().settle()
        home = self._shards.home
        [last] = await self._read(home, ("FCALL_RO", library().function("last_event"), 1, home.state))
        if last is None:  # after a failover; a cursor of the former primary must not be ahead of the log
            [last] = await self._client.invoke(home.slot, "leap", [home.state], [])
        return int(last)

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
        return int(count or 0)

    async def _commits(self) -> int:
        counts = await self._read_each(self._shards.all, lambda shard: ("HGET", shard.state, "commits"))
        return sum(int(count or 0) for count in counts)

    async def wait_for_change(self, timeout_ms: int) -> bool:
        changed = await self._open_changes().wait(timeout_ms)
        if not changed:
            # What another process has put out and did not carry to the log before it ended.
            self._open_outboxes().mark_unverified(self._shards.all)
        return changed

    def pop_new_work(self) -> NewWork:
        return self._open_changes().notices.pop()

    # Writing

    @property
    def pipelines_reads(self) -> bool:
        return True

    @property
    def batches_at_once(self) -> int:
        return BATCHES_AT_ONCE

    def place_of(self, key: Key) -> int:
        return 0 if self._shards.are_one else self._shards.of_record(key).shard

    async def commit(self, commit: Commit) -> int | None:
        if commit.takes and (self.settings.cluster or not self._shards.are_one):
            writing = self._write(msgspec.structs.replace(commit, takes=[]))
            return await take_beside(commit, writing, self.take(commit.takes))
        return await self._write(commit)

    async def _write(self, commit: Commit) -> int:
        changes = self._open_changes()
        shard = self._shard_of(commit)
        home = self._shards.are_one
        if not home:
            commit = await self._compare_elsewhere(shard, commit)
        function, keys, arguments = records.commit_call(
            commit, shard, self.settings, self.clock, changes.notices.format(new_work(commit)), logs=home
        )
        takes = [queues.take_call(shard, one) for one in commit.takes]
        wait = waiting(self.settings)
        [done, *answer], *replies = await self._client.invoke(
            shard.slot, function, keys, arguments, *wait, optional=takes
        )
        if not done:
            self.statistics.conflicts += 1
            changed = {keys[number - 1] for number in answer}
            raise Conflict(frozenset(key for key in _compared(commit) if shard.record(key) in changed))
        self.statistics.commits += 1
        changes.committed()
        mark_ms, offset_ms, clock_ms, version, outbox_position = (int(number) for number in answer)
        self._mark_ms = self.clock.read(max(mark_ms, self._mark_ms), offset_ms, server_ms=clock_ms)
        self._server_time.update(self._mark_ms, offset_ms, clock_ms)
        if commit.events:
            self._open_outboxes().note(shard, outbox_position)
        require_confirmed(replies[: len(wait)], self.settings)
        commit.taken = list(map(queues.taken, replies[len(wait) :]))
        return version

    def _shard_of(self, commit: Commit) -> Keys:
        """The only shard that a commit changes."""
        if self._shards.are_one:
            return self._shards.home
        if commit.changes:
            places = {self.place_of(change.key) for change in commit.changes}
            assert len(places) == 1, f"a commit changes records of {len(places)} shards"
            return self._shards.all[places.pop()]
        named = [frame.stream for frame in commit.appends] + [trim.stream for trim in commit.trims]
        named += [event.execution_id for event in commit.events]
        return self._shards.of(named[0]) if named else self._shards.home

    async def _compare_elsewhere(self, shard: Keys, commit: Commit) -> Commit:
        """Compare what the commit relies on in other shards, as far as that can be done: right before it.

        Returns what is left to compare in the commit itself.
        """
        elsewhere = {key: version for key, version in commit.relied_on if self.place_of(key) != shard.shard}
        if not elsewhere:
            return commit
        keys = frozenset(elsewhere)
        if keys not in self._comparing:  # the commits of a batch in all shards rest on the same lane
            self._comparing[keys] = asyncio.create_task(self._load_shared(keys))
        found = (await asyncio.shield(self._comparing[keys])).rows
        changed = frozenset(key for key, version, _ in found if version != elsewhere[key])
        if changed:
            self.statistics.conflicts += 1
            raise Conflict(changed)
        here = [(key, version) for key, version in commit.relied_on if key not in elsewhere]
        return msgspec.structs.replace(commit, relied_on=here)

    async def _load_shared(self, keys: frozenset[Key]) -> Loaded:
        try:
            await asyncio.sleep(0)
        finally:
            del self._comparing[keys]  # whoever comes later needs a read that begins later
        return await self.load(keys)

    async def rewrite_entries(self, rewrites: list[Rewrite], trimmed: int, upto: int) -> None:
        home = self._shards.home
        arguments: list[records.Argument] = [trimmed, upto]
        for sequence, data, topics in rewrites:
            arguments += (sequence, data or b"", records.encode(topics))
        await self._client.invoke(
            home.slot, "rewrite_entries", [home.state, home.log, home.topics], arguments
        )

    async def set_clock_offset(self, offset_ms: int) -> None:
        """Shift the store's clock, on the servers themselves. Only tests do that."""
        for shard in self._shards.all:
            setting = ("HSET", shard.state, "clock_offset_ms", offset_ms, "mark_ms", 0)
            await self._client.write(shard.slot, setting)
        self._mark_ms = 0
        self._server_time.forget()

    def _open_changes(self) -> Changes:
        if self._changes is None:
            raise self._not_open()
        return self._changes

    def _open_outboxes(self) -> Outboxes:
        if self._outboxes is None:
            raise self._not_open()
        return self._outboxes

    def _not_open(self) -> errors.StoreUnreachable:
        return errors.StoreUnreachable(
            f"the store {self.settings.place} is not open. Open it before using it."
        )


def _clock_commands(shard: Keys) -> tuple[Command, Command]:
    return ("HMGET", shard.state, "mark_ms", "clock_offset_ms"), ("TIME",)


def _clock_of(state: records.State) -> int:
    return state.clock_ms


def _compared(commit: Commit) -> list[Key]:
    return [change.key for change in commit.changes] + [key for key, _ in commit.relied_on]
