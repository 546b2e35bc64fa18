"""The loop that runs each background duty."""

import asyncio
import logging
import math
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

from flowfabric import errors
from flowfabric.engine.duties.entries import entries_of
from flowfabric.engine.duties.periods import PeriodWatch
from flowfabric.engine.duties.ranks import Rank
from flowfabric.engine.duties.sweeps import process_entries, sweep_chore, sweep_index
from flowfabric.engine.duties.table import DUTIES, Duty, under_periods
from flowfabric.engine.duties.timers import OwnTimers
from flowfabric.engine.duties.watch import Watch
from flowfabric.engine.notifications.notifier import Subscription
from flowfabric.engine.notifications.topics import due_topic
from flowfabric.engine.outages import LOCKED_RETRY_S
from flowfabric.stores.scan import scan_view
lazy from flowfabric.engine.engine import Engine

log = logging.getLogger("flowfabric.scanners")

PAUSE_AFTER_FAULT_MS: Final = 1_000
STALLED_MS_MIN: Final = 60_000
"""The minimum time without a finished sweep after which a background duty counts as stalled.

The actual threshold is this value or three times the duty's interval, whichever is longer.
"""

_suspensions: Final[list[object]] = []


@contextmanager
def without_duties(*, until_exit: bool) -> Iterator[None]:
    """Suspend the duties of all engines of this process, whenever they were started.

    This is for a command that only reads, but runs an application's code. That code may start an app, which
    would remove runs by this machine's retention settings.

    Args:
        until_exit: whether they stay suspended after the block, because the process ends with the command.
    """
    _suspensions.append(suspension := object())
    try:
        yield
    finally:
        if not until_exit:
            _suspensions.remove(suspension)


def are_suspended() -> bool:
    """Return whether ``without_duties`` is in force."""
    return bool(_suspensions)


class DutyRunner:
    """Runs the duties of one engine until stopped."""

    def __init__(self, engine: Engine, duties: Iterable[Duty] = DUTIES) -> None:
        self._engine = engine
        self.duties = tuple(duties)
        self._tasks: list[asyncio.Task[None]] = []
        self.cycles: dict[str, int] = {duty.name: 0 for duty in self.duties}
        """The number of sweeps that each duty has finished."""
        self._swept_at: dict[str, float] = {}
        self.rank = Rank(engine)
        self._periods = PeriodWatch(engine, self.duties)
        self._watches = {duty.name: Watch(engine, duty, self.rank) for duty in self.duties}
        self._reads = engine.store
        """The store, or once started, a view of it in which duties that wake together share a round trip."""

    def start(self) -> None:
        """Start one task per duty. This method is idempotent."""
        if not self._tasks:
            self._swept_at = dict.fromkeys(self.cycles, time.monotonic())
            self._reads = scan_view(self._engine.store)
            self._tasks = [asyncio.create_task(self.rank.follow(self._reads), name="flowfabric rank")]
            if self._periods.own is not None:
                self._engine.own_retention = self._periods.own.given.periods
                following = self._periods.follow(self._reads, is_suspended=are_suspended)
                self._tasks.append(asyncio.create_task(following, name="flowfabric periods"))
            self._tasks += [
                asyncio.create_task(self._run(duty), name=f"flowfabric {duty.name}") for duty in self.duties
            ]

    async def stop(self) -> None:
        """Cancel the duties' tasks and wait for them to end."""
        self._engine.own_retention = None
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
                if _suspensions:
                    await asyncio.sleep(PAUSE_AFTER_FAULT_MS / 1_000)
                    continue
                try:
                    changes.is_informed = True
                    pause_ms = await self._sweep_if_due(duty)
                    if timers is None:
                        self._watches[duty.name].is_prompted |= await changes.wait(pause_ms)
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
        """Process the due entries unless they are left to others, and return the milliseconds to pause."""
        engine, began = self._engine, time.perf_counter()
        watch, entries, locked = self._watches[duty.name], Counter[str](), set[str]()
        if (current := under_periods(duty, self._periods.record)) is None:
            watch.is_prompted, self._swept_at[duty.name] = False, time.monotonic()
            return duty.interval_ms
        watch.duty = duty = current
        if duty.whole is not None and duty.first is None:
            entries[duty.name], pause_ms = await duty.whole(engine), duty.interval_ms
        elif not (pause_ms := await watch.before_sweep_ms(self._reads)):
            if duty.whole is not None:
                entries[duty.name] = await duty.whole(engine)
            elif duty.gather_ms:
                entries = await sweep_chore(engine, duty, watch.upto, locked, self.rank)
            else:
                entries = await sweep_index(engine, duty, watch.upto, locked, watch.stop_at)
            pause_ms = await watch.after_sweep_ms(int((time.perf_counter() - began) * 1_000))
        self.cycles[duty.name] += 1
        self._swept_at[duty.name] = time.monotonic()
        if engine.observer is not None:
            for part in duty.parts:
                engine.observer.swept(part.name, entries[part.name], time.perf_counter() - began)
        return min(pause_ms, int(LOCKED_RETRY_S * 1_000)) if locked else pause_ms

    async def _pause(self, duty: Duty, timers: OwnTimers, changes: Subscription, pause_ms: int) -> None:
        """Fire the timers that this engine has set, until the pause is over or a sweep is requested."""
        loop = asyncio.get_running_loop()
        ends_at = loop.time() + pause_ms / 1_000
        while changes.is_informed and not _suspensions:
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
            seen = await sweep_index(engine, duty, now, set())
        else:
            seen = await process_entries(engine, duty.parts, entries, now, set())
        if engine.observer is not None:
            for name, count in seen.items():
                engine.observer.swept(name, count, time.perf_counter() - began)
        return 0


async def sweep(engine: Engine, duty: Duty, *, upto: int | None = None) -> int:
    """Run a background duty once, and return the number of entries that it processed.

    It processes all entries that are due by the time ``upto``, which defaults to now.
    """
    if duty.whole is not None:
        return await duty.whole(engine)
    if upto is None:
        upto = await engine.store.now() - duty.grace_ms
    return (await sweep_index(engine, duty, upto, set())).total()
