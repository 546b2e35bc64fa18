"""Copying a store's content into another store, comparing the two, and removing an unfinished copy.

Memory is bounded by a page of records and by one unsent commit for each shard of the target.

Log entries keep their numbers, because events and cursors refer to them. Versions and eras are new, since no
record contains one.
"""

import hashlib
from collections import Counter
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

from flowfabric import errors
from flowfabric.core.indexes import TURNS, index_rows
from flowfabric.core.records import RECORD_TYPES, Key, Record, encode_record, kind_of
from flowfabric.core.work import Trim
from flowfabric.stores import scan
from flowfabric.stores.base import Change, Commit
from flowfabric.stores.copy import CopyableStore, LogEntry
from flowfabric.stores.log import EMPTY_ENTRY, ENTRIES_MAX, topics_of, unpack

type Progress = Callable[[str, int], None]
"""A function that receives the present activity, and the number of items that it has handled."""

BYTES_AT_ONCE: Final = 4 * 1024 * 1024
"""The size at which a load ends, and at which the unsent commits are sent."""
ITEMS_AT_ONCE: Final = 500
"""The number of records and frames at which a commit is sent."""


async def is_empty(store: CopyableStore) -> bool:
    """Return whether a store has no record and no event."""
    return not (await store.list_keys("", limit=1) or await store.read_entries(None, 0, 1))


async def copy_records(source: CopyableStore, target: CopyableStore, progress: Progress) -> Counter[str]:
    """Write all records with their index rows and frames to an empty target, and count them by kind."""
    commits, counts = _Commits(target, has_new_work=True), Counter[str]()
    async for page in _record_pages(source):
        for key, _, record in page:
            rows, commit = index_rows(record), commits.of(key)
            commit.changes.append(Change(key, 0, record, rows))
            commit.rows_added += rows
            counts[record.KIND] += 1
            await commits.added(key, len(encode_record(record)))
            # Frames never precede their record, through which `remove_records` finds them.
            for stream in scan.streams_of(record):
                async for frame in scan.all_frames(source, stream):
                    commits.of(key).appends.append(frame)
                    await commits.added(key, len(frame.data))
        progress("copying records", counts.total())
    await commits.send_all()
    return counts


async def remove_records(target: CopyableStore, progress: Progress) -> None:
    """Remove all that ``copy_records`` has written. A store that is full allows it."""
    commits, count = _Commits(target, has_new_work=False), 0
    async for page in _record_pages(target):
        for key, version, record in page:
            commit = commits.of(key)
            commit.changes.append(Change(key, version, None))
            commit.rows_removed += index_rows(record)
            commit.trims += [Trim(stream, 0) for stream in scan.streams_of(record)]
            await commits.added(key, 0)
        progress("removing the records of an unfinished copy", count := count + len(page))
    await commits.send_all()


class SourceLog:
    """A source's event log and clock; see ``Log``."""

    def __init__(
        self, source: CopyableStore, progress: Progress, *, last: int, trimmed: int, now: int
    ) -> None:
        self.last, self.trimmed, self.now = last, trimmed, now
        self.skipped: list[tuple[int, int]] = []
        self.events = 0
        self._source = source
        self._progress = progress

    async def pages(self) -> AsyncIterator[list[LogEntry]]:
        after, page, size = self.trimmed, [], 0
        async for sequence, data in _entries(self._source):
            events = unpack(data)
            if after < sequence - len(events):
                self.skipped.append((after, sequence - len(events)))
            after = max(after, sequence)
            page.append(entry := LogEntry(sequence, data, topics_of(events)))
            self.events += len(events) - events.count(None)
            size += len(data) + sum(map(len, entry.topics))
            if (
                len(page) == ITEMS_AT_ONCE or size >= BYTES_AT_ONCE // 8
            ):  # topics take several times their size
                yield page
                page, size = [], 0
                self._progress("copying events", self.events)
        if page:
            yield page
            self._progress("copying events", self.events)
        if after < self.last:
            self.skipped.append((after, self.last))


async def first_difference(source: CopyableStore, target: CopyableStore, progress: Progress) -> str | None:
    """Compare all records, frames, index rows and events, and name the first thing that differs."""
    if not await _are_equal(scan.key_pages(source), scan.key_pages(target)):
        return "the list of records"
    count = 0
    async for page in _record_pages(source):
        copies = {key: copy for key, _, copy in (await target.load(key for key, _, _ in page)).rows}
        for key, _, record in page:
            if record != copies[key]:
                return f"the record {key}"
            for stream in scan.streams_of(record):
                if not await _are_equal(scan.all_frames(source, stream), scan.all_frames(target, stream)):
                    return f"the stream {stream}"
        progress("comparing records", count := count + len(page))
    ours = await _index_digests(source, lambda rows: progress("reading the source's index rows", rows))
    theirs = await _index_digests(target, lambda rows: progress("comparing index rows", rows))
    if names := [name for name in ours.keys() | theirs.keys() if ours[name] != theirs[name]]:
        return f"the index {min(names)}"
    is_same_log = (
        await _are_equal(_entries(source), _entries(target))
        and await source.trimmed_events() == await target.trimmed_events()
        and await source.last_event() <= await target.last_event()
    )
    return None if is_same_log else "the event log"


class _Commits:
    """The unsent commits of a target, one for each shard."""

    def __init__(self, target: CopyableStore, *, has_new_work: bool) -> None:
        self._target = target
        self._has_new_work = has_new_work
        self._unsent: dict[int, Commit] = {}
        self._bytes: Counter[int] = Counter()

    def of(self, key: Key) -> Commit:
        """Return the commit for a record and its streams."""
        shard = self._target.place_of(key)
        if shard not in self._unsent:
            self._unsent[shard] = Commit(0, [], [], [], [], [], [], [], has_new_work=self._has_new_work)
        return self._unsent[shard]

    async def added(self, key: Key, size: int) -> None:
        """Count the bytes that were added to the commit ``of(key)``, and send the commits at their limits."""
        shard, commit = self._target.place_of(key), self.of(key)
        self._bytes[shard] += size
        if len(commit.changes) + len(commit.appends) >= ITEMS_AT_ONCE:
            await self._send(shard)
        elif self._bytes.total() >= BYTES_AT_ONCE:
            await self.send_all()

    async def send_all(self) -> None:
        """Send every unsent commit."""
        for shard in list(self._unsent):
            await self._send(shard)

    async def _send(self, shard: int) -> None:
        del self._bytes[shard]
        await self._target.commit(self._unsent.pop(shard))


async def _record_pages(store: CopyableStore) -> AsyncIterator[list[tuple[Key, int, Record]]]:
    """Yield all records with their keys and versions, in pages of bounded size."""
    async for keys in scan.key_pages(store):
        if unknown := {kind_of(key) for key in keys} - RECORD_TYPES.keys():
            raise errors.StoreUnusable(
                f"the store has records of the kind {min(unknown)!r}, which this version does not know. Copy "
                "it with the newest FlowFabric version that has used it."
            )
        sizes = await store.record_sizes([key for key in keys if RECORD_TYPES[kind_of(key)].LARGE])
        parts: list[list[Key]] = [[]]
        size = 0
        for key in keys:
            if size >= BYTES_AT_ONCE:
                parts.append([])
                size = 0
            parts[-1].append(key)
            size += sizes.get(key, 0)
        for part in parts:
            rows = (await store.load(part)).rows
            yield [(key, version, record) for key, version, record in rows if record is not None]


async def _entries(store: CopyableStore) -> AsyncIterator[tuple[int, bytes]]:
    """Yield the log's entries, except those that trimming has emptied, which only some stores list."""
    after = 0
    while page := await store.read_entries(None, after, ENTRIES_MAX):
        for sequence, data in page:
            if data != EMPTY_ENTRY:
                yield sequence, data
        after = page[-1][0]


async def _index_digests(store: CopyableStore, progress: Callable[[int], None]) -> Counter[str]:
    """Return a digest of each index that does not depend on the order of its rows.

    ``turns`` is left out: a copy derives it from the records, while the source's may be out of date.
    """
    digests, count = Counter[str](), 0
    async for row in scan.all_rows(scan.scan_view(store)):
        if row[0] != TURNS:
            digests[row[0]] += int.from_bytes(hashlib.blake2b(repr(row).encode(), digest_size=16).digest())
        if (count := count + 1) % scan.PAGE == 0:
            progress(count)
    return digests


async def _are_equal(ours: AsyncIterator[Any], theirs: AsyncIterator[Any]) -> bool:
    async for item in ours:
        if item != await anext(theirs, None):
            return False
    return await anext(theirs, None) is None
