"""Functions that read a whole store page by page, with few round trips."""

import asyncio
from collections.abc import AsyncIterator, Coroutine, Iterable
from typing import Any, Final

from flowfabric.core.indexes import NAMES, IndexRow
from flowfabric.core.records import Key, Record, RunLog, StreamMeta
from flowfabric.core.streams import stream_keys
from flowfabric.core.work import Frame
lazy from flowfabric.core.events import StoredEvent
lazy from flowfabric.stores.base import Store

PAGE: Final = 200


def scan_view(store: Store) -> Store:
    """Return a view of the store that pipelines concurrent reads, or the store if it has no such view."""
    view: Store = store.for_scan() if hasattr(store, "for_scan") else store
    return view


async def read_all[T](store: Store, reads: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Run independent reads and return their results, concurrently only if the store pipelines reads.

    Without pipelining, each concurrent read would cost a task or a connection and save nothing.
    """
    if getattr(store, "pipelines_reads", False):
        return await asyncio.gather(*reads)
    return [await read for read in reads]


async def key_pages(store: Store, prefix: Key = "") -> AsyncIterator[list[Key]]:
    """Yield pages of the record keys that start with ``prefix``."""
    after = None
    while keys := await store.list_keys(prefix, after=after, limit=PAGE):
        yield keys
        if len(keys) < PAGE:
            return
        after = keys[-1]


async def all_rows(store: Store) -> AsyncIterator[IndexRow]:
    """Yield the rows of every index, in no particular order."""
    cursors: dict[str, str | None] = dict.fromkeys(sorted(NAMES))
    while cursors:
        reads = (store.index_scopes(index, "", after=after, limit=PAGE) for index, after in cursors.items())
        pages = dict(zip(cursors, await read_all(store, reads), strict=True))
        scopes = [(index, scope) for index, page in pages.items() for scope in page]
        for start in range(0, len(scopes), PAGE):
            async for row in rows_of(store, scopes[start : start + PAGE]):
                yield row
        cursors = {index: page[-1] for index, page in pages.items() if len(page) == PAGE}


async def rows_of(store: Store, scopes: list[tuple[str, str]]) -> AsyncIterator[IndexRow]:
    """Yield the index rows of the given ``(index, scope)`` pairs."""
    cursors: dict[tuple[str, str], tuple[int, str] | None] = dict.fromkeys(scopes)
    while cursors:
        reads = (store.read_index(*scope, after=after, limit=PAGE) for scope, after in cursors.items())
        pages = dict(zip(cursors, await read_all(store, reads), strict=True))
        for scope, page in pages.items():
            for entry in page:
                yield scope + entry
        cursors = {scope: page[-1] for scope, page in pages.items() if len(page) == PAGE}


async def all_events(store: Store, execution_id: str | None = None) -> AsyncIterator[StoredEvent]:
    """Yield all events in the log, or only the events of one execution."""
    after = 0
    while page := await store.read_events(after, execution_id=execution_id, limit=PAGE):
        for stored in page:
            yield stored
        if len(page) < PAGE:
            return
        after = page[-1].sequence


def streams_of(record: Record) -> list[str]:
    """Return the keys of the streams that belong to a record. A store cannot list its streams."""
    if isinstance(record, StreamMeta):
        return list(stream_keys(record.execution_id, record.attempt_index))
    if isinstance(record, RunLog):
        return [record.stream(attempt.attempt_index) for attempt in record.attempts]
    return []


async def all_frames(store: Store, stream: str) -> AsyncIterator[Frame]:
    """Yield all frames of a stream."""
    first = (0, 0)
    while page := await store.read_frames(stream, first=first, limit=PAGE):
        for frame in page:
            yield frame
        first = (page[-1].ms, page[-1].seq + 1)
