"""The loop that every duty runs in."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from typing import TYPE_CHECKING, Any, Final

from flowfabric import errors
from flowfabric.core.indexes import timers_of
from flowfabric.core.records import Execution, key_for
from flowfabric.engine.scanners.duties import DUTIES, Duty
from flowfabric.engine.topics import due_topic

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from flowfabric.contracts.base import Command
    from flowfabric.engine.engine import Engine
    from flowfabric.engine.notifier import Subscription
    from flowfabric.stores.base import Store

log = logging.getLogger("flowfabric.scanners")

PAUSE_AFTER_FAULT_MS: Final = 1_000
STALLED_MS_MIN: Final = 60_000
"""A duty that has not looked for this long, and for three of its intervals, has stalled."""


class Scanners:
    """Runs the duties of one engine until stopped."""

    def __init__(self, engine: Engine, duties: Iterable[Duty] = DUTIES) -> None:
        self._engine = engine
        self.duties = tuple(duties)
        self._tasks: list[asyncio.Task[None]] = []
        self.cycles: dict[str, int] = {duty.name: 0 for duty in self.duties}
        """How many sweeps each duty has made."""
        self._swept_at: dict[str, float] = {}

    def start(self) -> None:
        """Begin. Starting twice is harmless."""
        if not self._tasks:
            self._swept_at = dict.fromkeys(self.cycles, time.monotonic())
            self._tasks = [
                asyncio.create_task(self._run(duty), name=f"flowfabric {duty.name}") for duty in self.duties
            ]

    async def stop(self) -> None:
        """Stop after the commands in flight."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks = []

    def stalled(self) -> list[str]:
        """The duties that have ended, or have not finished a sweep for far too long."""
        ended = {task.get_name().rpartition(" ")[2] for task in self._tasks if task.done()}
        now = time.monotonic()
        return [
            duty.name
            for duty in self.duties
            if duty.name in ended
            or now - self._swept_at.get(duty.name, now) > max(3 * duty.interval_ms, STALLED_MS_MIN) / 1_000
        ]

    async def _run(self, duty: Duty) -> None:
        with self._engine.notifier.subscribe(due_topic(duty.index)) as changes:
            while True:
                try:
                    await self._sweep_and_wait(duty, changes)
                except errors.FlowFabricError as error:
                    self._report_failure(duty)
                    log.warning("%s: the sweep failed, trying again: %s", duty.name, error)
                    await asyncio.sleep(PAUSE_AFTER_FAULT_MS / 1_000)
                except Exception:  # a duty that ended unseen would leave its work undone for good
                    self._report_failure(duty)
                    log.exception("%s: the sweep failed unexpectedly", duty.name)
                    await asyncio.sleep(PAUSE_AFTER_FAULT_MS / 1_000)

    async def _sweep_and_wait(self, duty: Duty, changes: Subscription) -> None:
        began = time.perf_counter()
        store, entries, pause_ms = self._engine.store, Counter[str](), duty.interval_ms
        if duty.whole is not None:
            entries[duty.name] = await duty.whole(self._engine)
        elif upcoming := await store.read_index(duty.index, duty.scope, limit=1):
            upto = await store.now() - duty.grace_ms
            if upcoming[0][0] <= upto:
                entries = await _sweep(self._engine, duty, upto)
                # What became due meanwhile counts; what the sweep has seen and left where it was does not.
                upcoming = await store.read_index(duty.index, duty.scope, after=(upto, "\U0010ffff"), limit=1)
                upto = await store.now() - duty.grace_ms
            pause_ms = max(1, min(pause_ms, upcoming[0][0] - upto)) if upcoming else pause_ms
        self.cycles[duty.name] += 1
        self._swept_at[duty.name] = time.monotonic()
        if self._engine.observer is not None:
            for part in duty.parts:
                self._engine.observer.swept(part.name, entries[part.name], time.perf_counter() - began)
        await changes.wait(pause_ms)

    def _report_failure(self, duty: Duty) -> None:
        if self._engine.observer is not None:
            for part in duty.parts:
                self._engine.observer.sweep_failed(part.name)


async def sweep(engine: Engine, duty: Duty, *, upto: int | None = None) -> int:
    """Do the duty once for everything that is due. Returns how many entries were due.

    The sweep moves on behind each page, so entries that stay put never starve the others.

    Args:
        engine: a running engine.
        duty: what to do.
        upto: the last instant that counts, instead of now.
    """
    if duty.whole is not None:
        return await duty.whole(engine)
    if upto is None:
        upto = await engine.store.now() - duty.grace_ms
    return (await _sweep(engine, duty, upto)).total()


async def _sweep(engine: Engine, duty: Duty, upto: int) -> Counter[str]:
    seen: Counter[str] = Counter()
    after = None
    while page := await engine.store.read_index(
        duty.index, duty.scope, after=after, upto=upto, limit=duty.page
    ):
        entries = await entries_of(engine.store, duty, page)
        for part in duty.parts:
            if members := [member for at, name, member in entries if name == part.name and at <= upto]:
                seen[part.name] += len(members)
                done = await _carry_out(engine, part, part.command, members)
                if part.forget is not None:
                    await _carry_out(engine, part, part.forget, done)
        after = page[-1]
    return seen


async def entries_of(store: Store, duty: Duty, rows: list[tuple[int, str]]) -> list[tuple[int, str, str]]:
    """What some rows of a duty's index stand for: instants, each with a part of the duty and a member."""
    if not duty.timers or not rows:
        return [(at, duty.name, member) for at, member in rows]
    try:
        loaded = await store.load([key_for(Execution, member) for _, member in rows])
    except errors.StoreCorrupt as error:
        if len(rows) > 1:  # a damaged record stops no other's timers
            return [entry for row in rows for entry in await entries_of(store, duty, [row])]
        log.warning("%s: %s", duty.name, error)
        return []
    executions = [record for _, _, record in loaded.rows if isinstance(record, Execution)]
    return sorted((at, name, one.execution_id) for one in executions for at, name in timers_of(one))


async def _carry_out(
    engine: Engine, duty: Duty, command: Callable[[str], Command[Any]], members: list[str]
) -> list[str]:
    """Issue one command for each member. Returns the members whose command was carried out."""
    commands = [command(member) for member in members]
    answers = await (
        duty.execute(engine, commands) if duty.execute else engine.execute_unrestricted(commands)
    )
    for member, answer in zip(members, answers, strict=True):
        if isinstance(answer, Exception):
            log.warning("%s: %s: %s", duty.name, member, answer)
    return [
        member for member, answer in zip(members, answers, strict=True) if not isinstance(answer, Exception)
    ]
