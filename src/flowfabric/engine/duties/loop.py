"""The loop that runs each background duty."""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections import Counter
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final

from flowfabric import errors
from flowfabric.core.indexes import ACTIVE
from flowfabric.engine.claims.roster import LAST_TURN, delay_ms
from flowfabric.engine.duties.entries import DueEntry, entries_of, in_batches
from flowfabric.engine.duties.table import DUTIES, Duty
from flowfabric.engine.duties.timers import OwnTimers
from flowfabric.engine.notifications.topics import due_topic
from flowfabric.engine.operations.lists import LAST, index_pages, index_scopes_in
from flowfabric.engine.outages import LOCKED_RETRY_S, is_locked

if TYPE_CHECKING:
    from collections.abc import Iterable

    from flowfabric.engine.engine import Engine
    from flowfabric.engine.notifications.notifier import Subscription

log = logging.getLogger("flowfabric.scanners")

PAUSE_AFTER_FAULT_MS: Final = 1_000
STALLED_MS_MIN: Final = 60_000
"""The minimum time without a finished sweep after which a background duty counts as stalled.

The actual threshold is this value or three times the duty's interval, whichever is longer.
"""


class DutyRunner:
    """Runs the duties of one engine until stopped."""

    def __init__(self, engine: Engine, duties: Iterable[Duty] = DUTIES) -> None:
        self._engine = engine
        self.duties = tuple(duties)
        self._tasks: list[asyncio.Task[None]] = []
        self.cycles: dict[str, int] = {duty.name: 0 for duty in self.duties}
        """The number of sweeps that each duty has finished."""
        self._swept_at: dict[str, float] = {}
        self._left_to_others: dict[str, tuple[int, str]] = {}
        """For each duty, the due entry that the last sweep left to a process with an earlier turn."""
        self._unranked_delay_ms = random.randint(delay_ms(1), delay_ms(LAST_TURN))  # noqa: S311 - jitter

    def start(self) -> None:
        """Start one task per duty. This method is idempotent."""
        if not self._tasks:
            self._swept_at = dict.fromkeys(self.cycles, time.monotonic())
            self._tasks = [
                asyncio.create_task(self._run(duty), name=f"flowfabric {duty.name}") for duty in self.duties
            ]

    async def stop(self) -> None:
        """Cancel the duties' tasks and wait for them to end."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks = []

    def stalled(self) -> list[str]:
        """Return the names of the duties whose task has ended or whose last sweep is long overdue."""
        ended = {task.get_name().rpartition(" ")[2] for task in self._tasks if task.done()}
        now = time.monotonic()
        return [
            duty.name
            for duty in self.duties
            if duty.name in ended
            or now - self._swept_at.get(duty.name, now) > max(3 * duty.interval_ms, STALLED_MS_MIN) / 1_000
        ]

    async def _run(self, duty: Duty) -> None:
        with self._engine.notifier.subscribe(due_topic(duty.index)) as changes, ExitStack() as stack:
            timers = OwnTimers(changes) if duty.timers else None
            if timers is not None:
                self._engine.commit_listeners.append(timers.note_commit)
                stack.callback(self._engine.commit_listeners.remove, timers.note_commit)
            while True:
                try:
                    changes.is_informed = True
                    pause_ms = await self._sweep_if_due(duty)
                    if timers is None:
                        await changes.wait(pause_ms)
                    else:
                        await self._pause(duty, timers, changes, pause_ms)
                    continue
                except errors.FlowFabricError as error:
                    self._engine.fault_log.warn(log, f"{duty.name}: the sweep failed, trying again", error)
                except Exception:
                    # Catch every error, because if this task ended, the duty would silently stop for good.
                    log.exception("%s: the sweep failed unexpectedly", duty.name)
                if self._engine.observer is not None:
                    for part in duty.parts:
                        self._engine.observer.sweep_failed(part.name)
                await asyncio.sleep(PAUSE_AFTER_FAULT_MS / 1_000)

    async def _sweep_if_due(self, duty: Duty) -> int:
        """Process the entries that are due, and return the milliseconds until the next sweep."""
        began = time.perf_counter()
        store, entries, pause_ms = self._engine.store, Counter[str](), duty.interval_ms
        if duty.whole is not None:
            entries[duty.name] = await duty.whole(self._engine)
        elif upcoming := await store.read_index(duty.index, duty.scope, limit=1):
            upto = await store.now() - duty.grace_ms
            delay = await self._delay_ms(duty, upcoming[0], upto)
            # The second condition ends the delay even if the store's clock stands still.
            has_waited = self._left_to_others.pop(duty.name, None) == upcoming[0]
            if upcoming[0][0] + delay <= upto or has_waited:
                locked: set[str] = set()
                entries = await _sweep(self._engine, duty, upto, locked)
                if locked:
                    pause_ms = min(pause_ms, int(LOCKED_RETRY_S * 1_000))
                # Find the next entry that is due after this sweep's cutoff. Older entries that the sweep
                # could not remove are skipped.
                upcoming = await store.read_index(duty.index, duty.scope, after=(upto, LAST), limit=1)
                upto = await store.now() - duty.grace_ms
                delay = await self._delay_ms(duty, upcoming[0], upto) if upcoming else 0
            elif upcoming[0][0] <= upto:
                self._left_to_others[duty.name] = upcoming[0]
            pause_ms = max(1, min(pause_ms, upcoming[0][0] + delay - upto)) if upcoming else pause_ms
        self.cycles[duty.name] += 1
        self._swept_at[duty.name] = time.monotonic()
        if self._engine.observer is not None:
            for part in duty.parts:
                self._engine.observer.swept(part.name, entries[part.name], time.perf_counter() - began)
        return pause_ms

    async def _pause(self, duty: Duty, timers: OwnTimers, changes: Subscription, pause_ms: int) -> None:
        """Fire the timers that this engine has set, until the pause is over or a sweep is requested."""
        loop = asyncio.get_running_loop()
        ends_at = loop.time() + pause_ms / 1_000
        while changes.is_informed:
            next_ms = await self._fire(duty, timers) if timers.has_any else math.inf
            if (left_ms := (ends_at - loop.time()) * 1_000) <= 0:
                return
            if not await changes.wait(min(left_ms, next_ms)):
                changes.is_informed = not changes.event.is_set()

    async def _fire(self, duty: Duty, timers: OwnTimers) -> float:
        """Process the engine's own timers that are due, and return the milliseconds until the next check."""
        engine, began = self._engine, time.perf_counter()
        # A load without keys returns the time by which the rules decide, mostly without a round trip.
        now = (await engine.store.load(())).now
        if not (rows := timers.pop_due(now, duty.page)):
            return timers.first_at - now
        entries = await entries_of(engine.store, duty, rows, engine.cache)
        if any(entry.lock_id for entry in entries):
            # Only the index knows the executions that are due for the same lock, and come first.
            seen = await _sweep(engine, duty, now, set())
        else:
            seen = await _process_entries(engine, duty.parts, entries, now, set())
        if engine.observer is not None:
            for name, count in seen.items():
                engine.observer.swept(name, count, time.perf_counter() - began)
        return 0

    async def _delay_ms(self, duty: Duty, entry: tuple[int, str], upto: int) -> int:
        """Return how long this process leaves an entry to other processes once it is due.

        The process that has just added the entry does not wait, because the others may not know the entry
        yet. Processes without a worker are not in the registry, and follow at a random time.
        """
        engine = self._engine
        if not engine.planner.is_shared or entry[0] > upto + duty.interval_ms:
            return 0
        if (duty.index, entry[0]) in engine.notifier.own_due:
            return 0
        workers = engine.notifier.workers
        namespace = next((worker.namespace for worker in workers.values()), None)
        if namespace is None:
            return self._unranked_delay_ms
        ranking = await engine.turns.roster.rank_for_duty(duty.name, namespace)
        return delay_ms(next((rank for rank, worker in enumerate(ranking) if worker in workers), 0))


async def sweep(engine: Engine, duty: Duty, *, upto: int | None = None) -> int:
    """Run a background duty once, and return the number of entries that it processed.

    It processes all entries that are due by the time ``upto``, which defaults to now.
    """
    if duty.whole is not None:
        return await duty.whole(engine)
    if upto is None:
        upto = await engine.store.now() - duty.grace_ms
    return (await _sweep(engine, duty, upto, set())).total()


async def _sweep(engine: Engine, duty: Duty, upto: int, locked: set[str]) -> Counter[str]:
    """Process a background duty's due entries page by page.

    The cursor always moves forward, so entries that cannot be processed do not block later entries.
    The names of the duties whose entries an open transaction has blocked are added to ``locked``.
    """
    store, seen = engine.store, Counter[str]()
    urgent = [timer for timer in duty.timers if timer.name != "delayed_promoter"]
    overtaken_upto = overtake_at = upto
    async for page in index_pages(store, duty.index, duty.scope, duty.page, upto=upto):
        seen += await _process_entries(engine, duty.parts, await entries_of(store, duty, page), upto, locked)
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
                    seen += await _process_entries(engine, urgent, entries, now, locked)
                    # Yield explicitly, because calls to an embedded store never yield to the event loop.
                    await asyncio.sleep(0)
            overtaken_upto, overtake_at = now, await store.now() + duty.interval_ms
    return seen


async def _process_entries(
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
