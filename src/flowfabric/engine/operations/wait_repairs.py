"""Finding lost wake-ups, and the duty that sends them again. See ``core.rules.wait_repairs``."""

import asyncio
import logging
import time
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from flowfabric import errors
from flowfabric.core.commands import AdvanceWaitScanArgs
from flowfabric.core.indexes import BLOCKED, SUSPENDED
from flowfabric.core.records import WAIT_SCAN_ID, Execution, Key, Message, ScannedRow, WaitScan, key_for
from flowfabric.core.rules.wait_repairs import PASS_INTERVAL_MS, TAKEOVER_MS, WakeUp, missing_wake_ups
from flowfabric.core.work import Envelope, Missing, Work, WorkingSet
from flowfabric.engine.observer import RepairObserver
from flowfabric.engine.operations.lists import index_scopes_in
from flowfabric.engine.operations.registry import unwrap
from flowfabric.stores.base import Store
lazy from flowfabric.engine.context import Context

log = logging.getLogger("flowfabric.scanners")

PAGE: Final = 200
PAGE_PAUSE_S: Final = 0.1
"""The pause between two pages, which bounds the rate of a pass."""
SWEEP_S_MAX: Final = 60
"""The time after which the rest of a pass is left to the next sweep, so that the duty never seems stalled."""
KEYS_PER_LOAD: Final = 1_000
REPAIRED: Final = "repaired a lost wake-up"

_ENVELOPE: Final = Envelope(request_id="wait_repair")


async def repair_waits(engine: Context) -> int:
    """Begin or continue the pass over the waiting executions if it is due. Return the number of repairs.

    A process gets the pass by being the first to store a page's progress. If it took the pass beforehand,
    short-lived processes could keep it from the others without ever advancing it.
    """
    scan, due_in_ms = await _read_scan(engine.store)
    if scan.cursor is not None and due_in_ms:
        # The process that began the pass may have been a short script.
        await asyncio.sleep(min(due_in_ms, TAKEOVER_MS) / 1_000 + PAGE_PAUSE_S)
        scan, due_in_ms = await _read_scan(engine.store)
    if due_in_ms:
        return 0
    scopes = [
        (index, scope)
        for index in (BLOCKED, SUSPENDED)
        for scope in await index_scopes_in(engine, index, None)
    ]
    if not scopes and scan.cursor is None:
        return 0
    revision, cursor, repairs = scan.revision, scan.cursor, 0
    stop_at = time.monotonic() + SWEEP_S_MAX
    while True:
        rows = await _next_page(engine.store, scopes, cursor)
        repairs += await _repair(engine, [row.member for row in rows])
        cursor = rows[-1] if len(rows) == PAGE else None
        [saved] = await engine.execute_unrestricted([AdvanceWaitScanArgs(revision=revision, cursor=cursor)])
        if not unwrap(saved) or cursor is None or time.monotonic() >= stop_at:
            return repairs
        revision += 1
        await asyncio.sleep(PAGE_PAUSE_S)


async def lost_wait(store: Store, execution: Execution) -> str:
    """Return the kind of wait whose wake-up an execution has lost, or an empty string."""
    lost = await _lost_wake_ups(store, [execution], WorkingSet())
    return lost[0][1].wait if lost else ""


async def _read_scan(store: Store) -> tuple[WaitScan, int]:
    """Return the progress of the pass, and the milliseconds until this process may continue it."""
    loaded = await store.load([key_for(WaitScan, WAIT_SCAN_ID)])
    stored = loaded.rows[0][2]
    scan = stored if isinstance(stored, WaitScan) else WaitScan()
    due_in_ms = scan.due_at - loaded.now
    # A time further ahead was stored before the store's clock was set back.
    return scan, due_in_ms if 0 < due_in_ms <= PASS_INTERVAL_MS else 0


async def _next_page(
    store: Store, scopes: list[tuple[str, str]], cursor: ScannedRow | None
) -> list[ScannedRow]:
    rows: list[ScannedRow] = []
    first = ("", "") if cursor is None else (cursor.index, cursor.scope)
    for scope in sorted(scopes):
        if len(rows) < PAGE and scope >= first:
            after = (cursor.sort, cursor.member) if cursor is not None and scope == first else None
            page = await store.read_index(*scope, after=after, limit=PAGE - len(rows))
            rows += [ScannedRow(*scope, *row) for row in page]
    return rows


async def _repair(engine: Context, execution_ids: list[str]) -> int:
    """Send the lost wake-ups of some executions, and return how many were still needed."""
    records = WorkingSet()
    await _load(engine.store, {key_for(Execution, one) for one in execution_ids}, records)
    executions = [record for record in records.loaded.values() if isinstance(record, Execution)]
    # Several executions can lack the same wake-up, such as the release of their lock.
    lost = {wake_up: waiter for waiter, wake_up in await _lost_wake_ups(engine.store, executions, records)}
    results = await engine.execute_unrestricted([wake_up.command for wake_up in lost]) if lost else []
    observer: object = engine.observer
    repairs = 0
    for (wake_up, waiter), result in zip(lost.items(), results, strict=True):
        if isinstance(result, Exception):
            engine.fault_log.warn(log, f"wait_repair: {waiter.execution_id}", result)
        elif result.action != "gone":
            repairs += 1
            log.warning(
                "%s: run %s was still waiting for a %s. Unless the store has lost commits, as in a failover, "
                "report this as a bug.",
                REPAIRED,
                waiter.execution_id,
                wake_up.wait,
            )
            if isinstance(observer, RepairObserver):
                observer.wait_repaired()
    return repairs


async def _lost_wake_ups(
    store: Store, executions: Sequence[Execution], records: WorkingSet
) -> list[tuple[Execution, WakeUp]]:
    """Return the wake-ups that are missing both before and after a look at the outbox, and are not in it.

    The reads are not one snapshot. But an entry leaves the outbox only once it has taken effect, so the
    second check sees the effect of every delivery that the earlier reads have missed.
    """
    suspects = await _evaluate(store, executions, records)
    owners = {wake_up.message_owner for _, wake_up in suspects} - {""}
    queued = {owner for owner in owners if await store.list_keys(key_for(Message, f"{owner}/"), limit=1)}
    suspects = [(waiter, wake_up) for waiter, wake_up in suspects if wake_up.message_owner not in queued]
    if not suspects:
        return []
    waiters, fresh = {waiter.key: waiter for waiter, _ in suspects}, WorkingSet()
    await _load(store, waiters.keys() | records.loaded.keys(), fresh)
    unchanged = [waiter for key, waiter in waiters.items() if fresh.loaded.get(key) == waiter]
    confirmed = {(waiter.key, wake_up) for waiter, wake_up in await _evaluate(store, unchanged, fresh)}
    return [(waiter, wake_up) for waiter, wake_up in suspects if (waiter.key, wake_up) in confirmed]


async def _evaluate(
    store: Store, executions: Collection[Execution], records: WorkingSet
) -> list[tuple[Execution, WakeUp]]:
    """Return the missing wake-ups of several executions, loading their related records together.

    An execution that depends on a corrupt record is skipped, and the audit reports that record.
    """
    found: list[tuple[Execution, WakeUp]] = []
    while executions:
        lacking: list[tuple[Execution, tuple[Key, ...]]] = []
        for execution in executions:
            try:
                found += [(execution, one) for one in missing_wake_ups(Work(records, _ENVELOPE), execution)]
            except Missing as missing:
                lacking.append((execution, missing.keys))
            except errors.StoreCorrupt:
                continue
        await _load(store, {key for _, keys in lacking for key in keys}, records)
        executions = [execution for execution, keys in lacking if all(map(records.has, keys))]
    return found


async def _load(store: Store, keys: Iterable[Key], records: WorkingSet) -> None:
    """Load records past the engine's cache, which a pass would flush. Corrupt records are left out."""
    wanted = sorted(keys)
    for start in range(0, len(wanted), KEYS_PER_LOAD):
        page = wanted[start : start + KEYS_PER_LOAD]
        try:
            loaded = await store.load(page)
        except errors.StoreCorrupt:
            for key in page if len(page) > 1 else ():
                await _load(store, [key], records)
        else:
            records.put_loaded(loaded.now, loaded.rows)
