"""Retention of the event log and of the operator log, which are trimmed from their start."""

import asyncio
from itertools import takewhile
from typing import Final

from flowfabric import errors
from flowfabric.contracts.limits import DAY_MS, OPERATOR_LOG_RETENTION_MS
from flowfabric.core.commands import (
    LogActArgs,
)
from flowfabric.core.events import UNTRIMMED_FAMILIES, Family, StoredEvent
from flowfabric.engine.operations.registry import execute_all
lazy from flowfabric.engine.context import Context
lazy from flowfabric.engine.operations.retention_periods import PeriodSource
lazy from flowfabric.stores.base import Store

EVENTS_PER_STEP: Final = 10_000
FIRST_EVENTS: Final = 8
"""The size of the first page of a trim. Each further page is 16 times larger, up to a whole step."""
EVENTS_PER_PAGE: Final = 500


async def trim_log(engine: Context, retention_ms: int, source: PeriodSource | None = None) -> int:
    """Delete the events that are older than the retention period, and return how many there were.

    It stops before its next step once ``source`` has a longer period.
    """
    store, count, deleted, untrimmed, limit = engine.store, 0, 0, 0, FIRST_EVENTS
    horizon, upto = await store.now() - retention_ms, await store.trimmed_events()
    while True:
        page = await _readable_events(store, upto, limit=min(limit, EVENTS_PER_STEP - untrimmed))
        old = list(takewhile(lambda stored: stored.event.at_ms <= horizon, page))
        if old:
            upto, untrimmed = old[-1].sequence, untrimmed + len(old)
            count += sum(stored.event.family not in UNTRIMMED_FAMILIES for stored in old)
        is_last = not old or len(old) < len(page)
        if untrimmed and (is_last or untrimmed == EVENTS_PER_STEP):
            # Yield explicitly, because calls to an embedded store never yield to the event loop.
            await asyncio.sleep(0)
            if await _is_lengthened(store, retention_ms, source):
                return deleted
            await store.trim_events(upto, sparing=UNTRIMMED_FAMILIES)
            deleted, untrimmed = count, 0
        if is_last:
            return count + await trim_operator_log(engine, retention_ms, source)
        limit = min(16 * limit, EVENTS_PER_STEP)


async def trim_operator_log(engine: Context, retention_ms: int, source: PeriodSource | None) -> int:
    """Delete the operator log entries that have expired. This log is kept for longer than other events.

    A new log entry records how far the log was trimmed. That entry is committed before the deletion, so that
    readers of the log can detect the gap. Expired entries are deleted in groups, so that the log does not
    gain a new entry for each deleted entry.
    """
    store = engine.store
    kept_ms = max(retention_ms, OPERATOR_LOG_RETENTION_MS)
    oldest = await _readable_events(store, 0, UNTRIMMED_FAMILIES, limit=1)
    if not oldest or oldest[0].event.at_ms > (now := await store.now()) - kept_ms - DAY_MS:
        return 0
    trimmed = await store.trimmed_events()
    page = await _readable_events(store, 0, UNTRIMMED_FAMILIES)
    old = [stored for stored in page if stored.event.at_ms <= now - kept_ms and stored.sequence <= trimmed]
    if not old or await _is_lengthened(store, kept_ms, source):
        return 0
    upto = old[-1].sequence
    entry = LogActArgs(act="log_trimmed", namespace="", told={"entries": len(old), "upto": upto})
    await execute_all(engine, [entry])
    await store.forget_events(Family.OPERATOR, upto)
    return len(old)


async def first_to_trim(store: Store, retention_ms: int) -> list[tuple[int, str]]:
    """Return the start of the retention period and the number of the next event that ``trim_log`` deletes."""
    trimmed = await store.trimmed_events()
    if events := await _readable_events(store, trimmed, limit=1):
        return [(events[0].event.at_ms, str(events[0].sequence))]
    longer_ms = max(0, OPERATOR_LOG_RETENTION_MS - retention_ms) + DAY_MS
    spared = await _readable_events(store, 0, UNTRIMMED_FAMILIES, limit=1)
    return [(stored.event.at_ms + longer_ms, str(stored.sequence)) for stored in spared]


async def _is_lengthened(store: Store, retention_ms: int, source: PeriodSource | None) -> bool:
    return source is not None and (await source.read(store)).retention_ms > retention_ms


async def _readable_events(
    store: Store, after: int, families: frozenset[Family] | None = None, *, limit: int = EVENTS_PER_PAGE
) -> list[StoredEvent]:
    """Read the next page of events, skipping corrupt events.

    A corrupt event is deleted when the log is trimmed up to a later event.
    """
    size = limit
    while True:
        try:
            return await store.read_events(after, families=families, limit=size)
        except errors.StoreCorrupt as error:
            if "sequence" not in error.details:
                raise
            if size > 1:
                size //= 2
            else:
                after, size = int(error.details["sequence"]), limit
