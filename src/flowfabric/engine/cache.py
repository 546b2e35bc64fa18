"""The record cache, which holds recently written records and those that many commands only read.

An execution's commands come in quick succession, mostly from one process, so most batches need no load.

- Each record is cached with its version, which the commit checks, so a stale entry only causes a conflict.
- A record that other processes also write is not cached for a while, or every command on it would conflict.
- A record that a batch is currently writing is not served. Readers wait for that commit.
- When an execution is dropped from the cache, so are the records of its current wait. If another process has
  ended the wait, it has changed those records too. The same holds for a split record and its shares.
"""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Final, get_origin

import msgspec

from flowfabric.core.records import (
    EscrowShare,
    Execution,
    ExecutionResult,
    Flow,
    JournalRecord,
    Key,
    Keyring,
    KindDeclarations,
    Lane,
    Payload,
    Record,
    key_for,
    kind_of,
    share_keys,
    wait_keys,
)
from flowfabric.engine.shares import ConflictTracker
from flowfabric.engine.sizes import payload_bytes
from flowfabric.stores.base import ERA, SMALL_BYTES_MAX, Commit

RECORDS_MAX: Final = 8_192
SHARED_S: Final = 5.0
"""How long a record bypasses the cache after another process has changed it."""

_ALWAYS_KEPT: Final = (key_for(Lane, ""), key_for(KindDeclarations, ""), key_for(Keyring, ""))
"""The key prefixes of the lanes, handler declarations and key ring that submissions, claims and waits read.

These records are cached whenever they are loaded. If such a record does not exist, that fact is cached too.
"""


class RecordCache:
    """A cache of records and their versions, which evicts the oldest entry first."""

    def __init__(self) -> None:
        # Unlike a dict, an OrderedDict finds its oldest entry without scanning deleted slots.
        self._records: OrderedDict[Key, tuple[int, Record | None]] = OrderedDict()
        self._shared: dict[Key, float] = {}
        """The keys that other processes have changed, mapped to when they may be cached again."""
        self.in_flight: dict[Key, asyncio.Event] = {}
        """The keys being committed, each with an event that is set when its commit ends."""
        self.escrow = ConflictTracker()
        self.eras: dict[int, int] = {}
        """The era that each shard has reported with its latest commit."""

    def recall(self, key: Key) -> tuple[int, Record | None] | None:
        """Return a record's cached version and value, or None if it has to be loaded."""
        entry = self._records.get(key)
        if entry is None or key in self.in_flight:
            return None
        record = entry[1]
        if record is None or type(record) is Payload or (type(record) is Execution and not record.tags):
            return entry
        return entry[0], _detached(record)

    def keep(self, commit: Commit, version: int | None) -> None:
        """Cache the records of a commit, if the store returned their new version."""
        records = self._records
        self.escrow.note_commit(commit)
        for change in commit.changes:
            key, record = change.key, change.record
            records.pop(key, None)
            if record is None or version is None or type(record) is ExecutionResult:
                continue
            if type(record) is Execution and record.completed_at is not None:
                records.pop(key_for(Payload, record.execution_id), None)
                if record.flow_id is None and record.parent is None:
                    # A finished execution that has no flow or parent receives no further commands, so it is
                    # not cached.
                    continue
            elif record.LARGE and payload_bytes(record) > SMALL_BYTES_MAX:
                continue
            if key not in self._shared or self._shared[key] <= time.monotonic():
                records[key] = version, _detached(record)
        self._evict()

    def add(self, rows: Iterable[tuple[Key, int, Record | None]]) -> None:
        """Cache loaded records, unless the same or a newer version is already cached."""
        for key, version, record in rows:
            if key in self._records:
                if self._records[key][0] >= version:
                    continue
                self._drop(key)
            self._records[key] = version, record
            if self._shared and type(record) is Execution:
                # It was loaded for a claim, after which its worker is again the usual writer.
                self._shared.pop(key, None)
        self._evict()

    def _evict(self) -> None:
        while len(self._records) > RECORDS_MAX:
            self._records.popitem(last=False)

    @contextmanager
    def writing(self, keys: list[Key]) -> Iterator[None]:
        """Mark these keys as being committed for the duration of the block."""
        ended = asyncio.Event()
        self.in_flight.update(dict.fromkeys(keys, ended))
        try:
            yield
        finally:
            for key in keys:
                if self.in_flight.get(key) is ended:
                    del self.in_flight[key]
            ended.set()

    async def wait_for_writes(self, keys: Iterable[Key]) -> bool:
        """Wait for any commits of these records that are in flight, and return whether there were any."""
        writes = {self.in_flight[key] for key in keys if key in self.in_flight}
        for ended in writes:
            await ended.wait()
        return bool(writes)

    def _drop(self, key: Key) -> bool:
        """Remove a record from the cache, and return whether it was cached.

        For an execution, the records that describe its current wait are removed too. So are the shares of a
        split record.
        """
        entry = self._records.pop(key, None)
        if entry is not None and isinstance(entry[1], Execution):
            for part in wait_keys(entry[1]):
                self._records.pop(part, None)
        elif entry is not None and _is_split(entry[1]):
            for part in share_keys(key):
                self._records.pop(part, None)
        return entry is not None

    def invalidate(self, keys: Collection[Key]) -> None:
        """Drop records that another process has changed, and stop caching them for a while."""
        if ERA in keys:
            self.clear()  # Any record may have been lost.
            return
        self.escrow.note_conflict(keys)
        now = time.monotonic()
        if len(self._shared) > RECORDS_MAX:
            self._shared = {key: until for key, until in self._shared.items() if until > now}
        for key in keys:
            # A share stays cacheable, because an engine leaves a share that another process writes.
            if self._drop(key) and kind_of(key) != EscrowShare.KIND:
                self._shared[key] = now + SHARED_S

    def learn(self, rows: Iterable[tuple[Key, int, Record | None]]) -> None:
        """Update the cache with records that were just loaded from the store.

        Lanes, handler declarations, the key ring, sealed flows and split records are added to the cache. For
        any other record, an outdated cache entry is removed.
        """
        records = self._records
        for key, version, record in rows:
            entry = records.get(key)
            if key.startswith(_ALWAYS_KEPT):
                records[key] = version, record
                self._evict()
            elif type(record) is Flow and record.sealed_at and self._shared.get(key, 0) <= time.monotonic():
                # Cache the flow, because it is read whenever one of its members is claimed or ends.
                self.add([(key, version, _detached(record))])
            elif record is not None and _is_split(record):
                # A split record rarely changes, and is read whenever one of its shares is written.
                self.add([(key, version, _detached(record))])
            elif entry is not None and entry[0] < version:
                # Do not treat this as a change by another process: the newer version may come from a commit
                # of this engine that has not returned yet.
                self._drop(key)

    def clear(self) -> None:
        self._records.clear()
        self._shared.clear()
        self.eras.clear()


def _is_split(record: Record | None) -> bool:
    return getattr(record, "sharing", None) is not None


def _detached(record: Record) -> Record:
    """Return the record, or a copy if it has non-empty dicts that a caller could mutate."""
    if type(record) is JournalRecord or (type(record) is Execution and not record.tags):
        return record
    detached = record
    for name in _dict_fields(type(record)):
        if filled := getattr(record, name):
            detached = detached.__copy__()  # type: ignore[attr-defined]
            setattr(detached, name, dict(filled))
    return detached


@cache
def _dict_fields(record_type: type[Record]) -> tuple[str, ...]:
    fields = msgspec.structs.fields(record_type)
    return tuple(field.name for field in fields if get_origin(field.type) is dict)
