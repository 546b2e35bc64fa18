"""The in-memory store, used in tests and as the reference that other stores are compared with.

Records are kept encoded, so callers cannot mutate committed data.
"""

import asyncio
import heapq
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice

from flowfabric.core.events import Event, Family, StoredEvent
from flowfabric.core.indexes import TURNS, IndexRow
from flowfabric.core.records import Key, encode_record
from flowfabric.core.work import Frame
from flowfabric.stores.base import ERA, Commit, Conflict, Durability, Loaded, is_owned, key_order, loaded_row
from flowfabric.stores.clock import StoreClock
from flowfabric.stores.keys import owned_bounds, stored_prefix_bounds


class MemoryStore:
    """A ``Store`` without durability (level D0).

    Args:
        clock: the store's clock. Defaults to this host's clock.
    """

    def __init__(self, clock: StoreClock | None = None) -> None:
        self.clock = clock or StoreClock()
        self._records: dict[Key, tuple[int, bytes]] = {}
        self._keys: list[tuple[tuple[str, str, str], Key]] = []
        """The keys of the records, sorted by ``key_order``."""
        self._indexes: dict[tuple[str, str], list[tuple[int, str]]] = {}
        self._events: list[Event] = []
        self._sequences: dict[str | None, list[int]] = {}
        """The sequence numbers of the untrimmed events, by execution id and by family."""
        self._trimmed_events = 0
        self._spared_events: list[StoredEvent] = []
        self._frames: dict[str, list[Frame]] = {}
        self.clock_offset_ms = 0
        self._mark_ms = 0
        self._last_commit = 0
        self.era = 1
        """The store loses no commits. A test that undoes some must raise this number."""

    async def open(self) -> Durability:
        return await self.attest()

    async def attest(self) -> Durability:
        return Durability(level="D0", store="memory", settings={})

    async def close(self) -> None:
        pass

    async def now(self) -> int:
        return self.clock.read(self._mark_ms, self.clock_offset_ms)

    async def set_clock_offset(self, offset_ms: int) -> None:
        """Shift the store's clock. Used only by tests."""
        self.clock_offset_ms = offset_ms
        self._mark_ms = 0

    async def load(self, keys: Iterable[Key]) -> Loaded:
        return Loaded(
            now=await self.now(), rows=[loaded_row(key, *self._records.get(key, ())) for key in keys]
        )

    async def load_data(self, kind: str, identities: Iterable[str], containing: bytes) -> list[bytes]:
        stored = (self._records.get(f"{kind}/{identity}") for identity in identities)
        return [data for _, data in filter(None, stored) if containing in data]

    @property
    def batches_at_once(self) -> int:
        return 1

    def place_of(self, key: Key) -> int:
        return 0

    async def commit(self, commit: Commit) -> int:
        self._compare_versions(commit)
        commit.reported_era = self.era
        # A record's version is the number of the commit that wrote it, so a version is never reused when a
        # record is deleted and recreated.
        self._last_commit += 1
        self._mark_ms = self.clock.read(self._mark_ms, self.clock_offset_ms)
        for change in commit.changes:
            if change.record is None:
                self._remove_record(change.key)
            else:
                self._put_record(change.key, self._last_commit, encode_record(change.record))
        for row in commit.rows_removed:
            if row[0] != TURNS or self._has_row(row):
                self._remove_row(row)
        for row in commit.rows_added:
            if row[0] != TURNS or not self._has_row(row):
                self._add_row(row)
        self._append_events(commit.events)
        for frame in commit.appends:
            self._frames.setdefault(frame.stream, []).append(frame)
        for trim in commit.trims:
            frames = self._frames.get(trim.stream, [])
            del frames[: max(0, len(frames) - trim.keep)]
        return self._last_commit

    def _compare_versions(self, commit: Commit) -> None:
        expected = [(change.key, change.version) for change in commit.changes] + commit.relied_on
        changed = [key for key, version in expected if self._records.get(key, (0, b""))[0] != version]
        if commit.era not in (0, self.era):
            changed.append(ERA)
        if changed:
            raise Conflict(frozenset(changed))

    def _put_record(self, key: Key, version: int, data: bytes) -> None:
        if key not in self._records:
            insort(self._keys, (key_order(key), key))
        self._records[key] = version, data

    def _remove_record(self, key: Key) -> None:
        del self._records[key]
        del self._keys[bisect_left(self._keys, (key_order(key), key))]

    def _append_events(self, events: list[Event]) -> None:
        for sequence, event in enumerate(events, self._trimmed_events + len(self._events) + 1):
            self._sequences.setdefault(event.execution_id, []).append(sequence)
            self._sequences.setdefault(event.family, []).append(sequence)
        self._events += events

    def _has_row(self, row: IndexRow) -> bool:
        rows = self._indexes.get(row[:2], [])
        position = bisect_left(rows, row[2:])
        return rows[position : position + 1] == [row[2:]]

    def _add_row(self, row: IndexRow) -> None:
        index, scope, sort, member = row
        rows = self._indexes.setdefault((index, scope), [])
        position = bisect_left(rows, (sort, member))
        assert rows[position : position + 1] != [(sort, member)], (
            f"cannot add index row {row}, because it already exists"
        )
        rows.insert(position, (sort, member))

    def _remove_row(self, row: IndexRow) -> None:
        index, scope, sort, member = row
        rows = self._indexes[index, scope]
        position = bisect_left(rows, (sort, member))
        assert rows[position : position + 1] == [(sort, member)], (
            f"cannot remove index row {row}, because it does not exist"
        )
        del rows[position]
        if not rows:
            del self._indexes[index, scope]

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
        rows = self._indexes.get((index, scope), [])
        if descending:
            end = len(rows) if after is None else bisect_left(rows, after)
            page = rows[max(0, end - limit) : end][::-1]
            return page if upto is None else [row for row in page if row[0] >= upto]
        start = 0 if after is None else bisect_right(rows, after)
        page = rows[start : start + limit]
        return page if upto is None else page[: bisect_left(page, (upto + 1, ""))]

    async def read_snapshot(self, indexes: Iterable[str], prefix: str, *, limit: int) -> list[IndexRow]:
        """Return rows of several indexes from one snapshot; see ``Store``."""
        wanted = set(indexes)
        rows = (
            (index, scope, *row)
            for (index, scope), in_scope in self._indexes.items()
            if index in wanted and scope.startswith(prefix)
            for row in in_scope
        )
        return list(islice(rows, limit))

    async def count_index(self, index: str, scope: str, *, limit: int | None = None) -> int:
        count = len(self._indexes.get((index, scope), ()))
        return count if limit is None else min(count, limit)

    async def index_scopes(
        self, index: str, prefix: str, *, after: str | None = None, limit: int = 1_000
    ) -> list[str]:
        scopes = (scope for name, scope in self._indexes if name == index and scope.startswith(prefix))
        return sorted(scope for scope in scopes if after is None or scope > after)[:limit]

    async def list_keys(self, prefix: Key, *, after: Key | None = None, limit: int = 100) -> list[Key]:
        keys = self._keys_between(*stored_prefix_bounds(prefix), after)
        return list(islice((key for key in keys if key.startswith(prefix)), limit))

    async def list_owned(self, identity: str, *, limit: int = 100) -> list[Key]:
        keys = self._keys_between(*owned_bounds(identity))
        return list(islice((key for key in keys if is_owned(key, identity)), limit))

    async def record_sizes(self, keys: Sequence[Key]) -> dict[Key, int]:
        return {key: len(self._records[key][1]) for key in keys if key in self._records}

    def _keys_between(self, low: str, high: str | None, after: Key | None = None) -> Iterator[Key]:
        start = 0 if after is None else bisect_right(self._keys, (key_order(after), after))
        end = len(self._keys) if high is None else bisect_left(self._keys, ((high,),))
        return (self._keys[position][1] for position in range(bisect_left(self._keys, ((low,),), start), end))

    async def read_frames(
        self,
        stream: str,
        *,
        first: tuple[int, int] = (0, 0),
        last: tuple[int, int] | None = None,
        limit: int = 100,
    ) -> list[Frame]:
        frames = self._frames.get(stream, [])
        start = bisect_left(frames, first, key=_frame_id)
        end = len(frames) if last is None else bisect_right(frames, last, key=_frame_id)
        return frames[start : min(end, start + limit)]

    async def read_events(
        self,
        after: int,
        *,
        families: frozenset[Family] | None = None,
        namespace: str | None = None,
        execution_id: str | None = None,
        limit: int = 100,
    ) -> list[StoredEvent]:
        topics = families if execution_id is None else (execution_id,)
        matches = (
            stored
            for stored in chain(self._spared_events, self._kept_events(after, topics))
            if stored.sequence > after
            and (families is None or stored.event.family in families)
            and namespace in (None, stored.event.namespace)
            and execution_id in (None, stored.event.execution_id)
        )
        return list(islice(matches, limit))

    def _kept_events(self, after: int, topics: Iterable[str] | None = None) -> Iterator[StoredEvent]:
        """Yield the untrimmed events after number ``after``: all, or those of some executions or families."""
        first = self._trimmed_events + 1
        sequences: Iterable[int] = range(max(first, after + 1), first + len(self._events))
        if topics is not None:
            lists = [self._sequences.get(topic, []) for topic in topics]
            sequences = heapq.merge(
                *(map(one.__getitem__, range(bisect_right(one, after), len(one))) for one in lists)
            )
        for sequence in sequences:
            yield StoredEvent(sequence=sequence, event=self._events[sequence - first])

    async def last_event(self) -> int:
        return self._trimmed_events + len(self._events)

    async def trimmed_events(self) -> int:
        return self._trimmed_events

    async def trim_events(self, upto: int, *, sparing: frozenset[Family] = frozenset()) -> None:
        count = min(max(0, upto - self._trimmed_events), len(self._events))
        trimmed = islice(self._kept_events(self._trimmed_events), count)
        self._spared_events += [stored for stored in trimmed if stored.event.family in sparing]
        for topic in {one for event in self._events[:count] for one in (event.execution_id, event.family)}:
            sequences = self._sequences.pop(topic)
            if remaining := sequences[bisect_right(sequences, upto) :]:
                self._sequences[topic] = remaining
        del self._events[:count]
        self._trimmed_events += count

    async def rewrite_events(self, execution_ids: Sequence[str], change: Callable[[Event], Event]) -> None:
        """Replace each event of the given executions by ``change(event)``; see ``Store``."""
        wanted = set(execution_ids)
        for execution_id in wanted:
            for sequence in self._sequences.get(execution_id, ()):
                position = sequence - self._trimmed_events - 1
                self._events[position] = change(self._events[position])
        for position, stored in enumerate(self._spared_events):
            if stored.event.execution_id in wanted:
                self._spared_events[position] = StoredEvent(
                    sequence=stored.sequence, event=change(stored.event)
                )

    async def forget_events(self, family: Family, upto: int) -> None:
        self._spared_events = [
            stored
            for stored in self._spared_events
            if stored.event.family is not family or stored.sequence > upto
        ]

    async def wait_for_change(self, timeout_ms: int) -> bool:
        await asyncio.sleep(timeout_ms / 1_000)
        return False


def _frame_id(frame: Frame) -> tuple[int, int]:
    return frame.ms, frame.seq
