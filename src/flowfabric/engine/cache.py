"""The record cache: an engine's latest records, and the lanes, declarations and sealed flows it has met.

What happens to an execution comes in quick succession, mostly from one process, so most batches load nothing.

The rules this module keeps:

- A record is kept with its version, which a commit compares: one that is outdated is a conflict.
- Records that others write too are not kept for a while, or each command would be a conflict.
- A record that a batch is just writing is not handed out; whoever needs it waits for that commit.
- What an execution waits for is dropped with it: whoever has ended a wait has changed its records too.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from contextlib import contextmanager
from functools import cache
from typing import TYPE_CHECKING, Final, get_origin

import msgspec

from flowfabric.core.records import (
    Execution,
    ExecutionResult,
    Flow,
    KindDeclarations,
    Lane,
    Payload,
    key_for,
    wait_keys,
)
from flowfabric.engine.sizes import payload_bytes
from flowfabric.stores.base import SMALL_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from flowfabric.core.records import Key, Record
    from flowfabric.stores.base import Commit

RECORDS_MAX: Final = 8_192
SHARED_S: Final = 5.0
"""How long a record is loaded each time after somebody else has changed it."""

_ALWAYS_KEPT: Final = (key_for(Lane, ""), key_for(KindDeclarations, ""))
"""Submissions and claims rest on these records, also on their absence."""


class RecordCache:
    """Records with their versions; the oldest is dropped first."""

    def __init__(self) -> None:
        # Unlike a plain dictionary it does not walk over gaps to find its oldest entry.
        self._records: OrderedDict[Key, tuple[int, Record | None]] = OrderedDict()
        self._shared: dict[Key, float] = {}
        """Records that others have changed, and until when they are not kept."""
        self.in_flight: dict[Key, asyncio.Event] = {}
        """Records that are on their way to the store, and what is set when they are not any more."""

    def recall(self, key: Key) -> tuple[int, Record | None] | None:
        """The version and the record, or None if it has to be loaded."""
        found = self._records.get(key)
        if found is None or key in self.in_flight:
            return None
        record = found[1]
        return found if record is None or type(record) is Payload else (found[0], _detached(record))

    def keep(self, commit: Commit, version: int | None) -> None:
        """Keep what was committed, if the store tells the version that it has now."""
        records = self._records
        for change in commit.changes:
            key, record = change.key, change.record
            records.pop(key, None)
            if record is None or version is None or type(record) is ExecutionResult:
                continue
            if type(record) is Execution and record.completed_at is not None:
                records.pop(key_for(Payload, record.execution_id), None)
                if record.flow_id is None and record.parent is None:
                    continue  # nothing follows its end
            elif record.LARGE and payload_bytes(record) > SMALL_BYTES_MAX:
                continue
            if key not in self._shared or self._shared[key] <= time.monotonic():
                records[key] = version, _detached(record)
        self._evict()

    def add(self, rows: Iterable[tuple[Key, int, Record | None]]) -> None:
        """Keep what was read, unless something newer is known."""
        for key, version, record in rows:
            if key in self._records:
                if self._records[key][0] >= version:
                    continue
                self._drop(key)
            self._records[key] = version, record
        self._evict()

    def _evict(self) -> None:
        while len(self._records) > RECORDS_MAX:
            self._records.popitem(last=False)

    @contextmanager
    def writing(self, keys: list[Key]) -> Iterator[None]:
        """While these records are on their way to the store."""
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
        """Wait for the writes of these records that are in flight now. Returns whether there were any."""
        writes = {self.in_flight[key] for key in keys if key in self.in_flight}
        for ended in writes:
            await ended.wait()
        return bool(writes)

    def _drop(self, key: Key) -> bool:
        """Forget a record, and with an execution its wait. Returns whether it was remembered."""
        found = self._records.pop(key, None)
        if found is not None and isinstance(found[1], Execution):
            for part in wait_keys(found[1]):
                self._records.pop(part, None)
        return found is not None

    def invalidate(self, keys: Iterable[Key]) -> None:
        """Take note that somebody else has changed these records, and may do so again."""
        now = time.monotonic()
        if len(self._shared) > RECORDS_MAX:
            self._shared = {key: until for key, until in self._shared.items() if until > now}
        for key in keys:
            if self._drop(key):
                self._shared[key] = now + SHARED_S

    def learn(self, rows: Iterable[tuple[Key, int, Record | None]]) -> None:
        """Compare what was loaded for any purpose, and forget what is newer than what is remembered."""
        records = self._records
        for key, version, record in rows:
            found = records.get(key)
            if key.startswith(_ALWAYS_KEPT):
                records[key] = version, record
                self._evict()
            elif type(record) is Flow and record.sealed_at and self._shared.get(key, 0) <= time.monotonic():
                self.add([(key, version, _detached(record))])  # every claim and end of a member reads it
            elif found is not None and found[0] < version:
                # Not taken for a sign of others: it may be a commit of our own that is not answered yet.
                self._drop(key)

    def clear(self) -> None:
        """Forget everything."""
        self._records.clear()
        self._shared.clear()


def _detached(record: Record) -> Record:
    """The record, or a copy if it has parts that whoever holds them could change in place."""
    if type(record) is Execution and not record.tags:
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
