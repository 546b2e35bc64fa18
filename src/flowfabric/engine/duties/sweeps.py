"""One sweep of a background duty: a command for each entry that is due."""

import asyncio
import logging
import math
import time
from collections import Counter
from collections.abc import Iterable
from typing import Final

from flowfabric.core.indexes import ACTIVE
from flowfabric.engine.duties.entries import DueEntry, entries_of, in_batches
from flowfabric.engine.duties.ranks import Rank
from flowfabric.engine.duties.table import Duty
from flowfabric.engine.operations.lists import LAST, index_pages, index_scopes_in
from flowfabric.engine.outages import is_locked
lazy from flowfabric.engine.engine import Engine

BACKLOG_MS: Final = 4_000
BACKLOG_ROWS: Final = 250
"""A chore has a *backlog* if this many entries are due, and the first has been due for ``BACKLOG_MS``."""

log = logging.getLogger("flowfabric.scanners")


async def sweep_index(
    engine: Engine, duty: Duty, upto: int, locked: set[str], stop_at: float = math.inf
) -> Counter[str]:
    """Process a background duty's due entries page by page, until the monotonic time ``stop_at``.

    The cursor always moves forward, so entries that cannot be processed do not block later entries.
    The names of the duties whose entries an open transaction has blocked are added to ``locked``.
    """
    store, seen = engine.store, Counter[str]()
    urgent = [timer for timer in duty.timers if timer.name != "delayed_promoter"]
    overtaken_upto = overtake_at = upto
    async for page in index_pages(store, duty.index, duty.scope, duty.page, upto=upto):
        seen += await process_entries(engine, duty.parts, await entries_of(store, duty, page), upto, locked)
        if time.monotonic() >= stop_at:
            break
        if urgent and len(page) == duty.page and (now := await store.now()) >= overtake_at:
            # A huge number of delayed executions can become due together, and lease expiries and timeouts
            # must not wait until they are all processed. Look for these urgent timers in two small sets: the
            # running executions, whose number is limited by the workers' slots, and the entries that became
            # due during this sweep.
            sources = [
                index_pages(store, ACTIVE, lane, duty.page)
                for lane in await index_scopes_in(engine, ACTIVE, None)
            ]
            sources.append(
                index_pages(store, duty.index, "", duty.page, after=(overtaken_upto, LAST), upto=now)
            )
            for source in sources:
                async for rows in source:
                    entries = await entries_of(store, duty, rows)
                    seen += await process_entries(engine, urgent, entries, now, locked)
                    # Yield explicitly, because calls to an embedded store never yield to the event loop.
                    await asyncio.sleep(0)
            overtaken_upto, overtake_at = now, await store.now() + duty.interval_ms
    return seen


async def sweep_chore(engine: Engine, duty: Duty, upto: int, locked: set[str], rank: Rank) -> Counter[str]:
    """Process a chore's due entries, and from where they are a backlog, only this process's share."""
    store, seen, is_shared = engine.store, Counter[str](), False
    size = max(duty.page, BACKLOG_ROWS * rank.workers)
    async for page in index_pages(store, duty.index, duty.scope, size, upto=upto):
        rows = page
        if is_shared or (rank.positions and len(page) >= BACKLOG_ROWS):
            now = await store.now()
            if is_shared := is_shared or page[0][0] + duty.grace_ms + BACKLOG_MS <= now:
                rows = rank.share_of(page, now)
        for first in range(0, len(rows), duty.page):
            entries = await entries_of(store, duty, rows[first : first + duty.page])
            seen += await process_entries(engine, duty.parts, entries, upto, locked)
        if len(page) < size:
            break
    return seen


async def process_entries(
    engine: Engine, parts: Iterable[Duty], entries: list[DueEntry], upto: int, locked: set[str]
) -> Counter[str]:
    """Issue a command for each due entry, and return the number of entries by duty or sub-duty name."""
    seen = Counter[str]()
    for part in parts:
        for members in in_batches(one for one in entries if one.name == part.name and one.at <= upto):
            seen[part.name] += len(members)
            await _process_members(engine, part, members, locked)
    return seen


async def _process_members(engine: Engine, duty: Duty, members: list[str], locked: set[str]) -> None:
    for command in filter(None, (duty.command, duty.forget)):
        commands = [command(member) for member in members]
        results = await (
            duty.execute(engine, commands) if duty.execute else engine.execute_unrestricted(commands)
        )
        for member, result in zip(members.copy(), results, strict=True):
            if isinstance(result, Exception):
                engine.fault_log.warn(log, f"{duty.name}: {member}", result)
                members.remove(member)
            if is_locked(result):
                locked.add(duty.name)
