"""Passing new work to idle workers one after another, so that they do not all claim the same execution.

The first worker in the roster's order is woken at once, and each of the others after a delay, unless a notice
has reported by then that the execution was taken. A worker that finds the execution earlier, by reading
its queues, waits for its turn only if it has a slot to spare. Workers of the committing process never wait,
and nobody waits for a worker that has missed its turn (see ``missed_turns``).
"""

import asyncio
import logging
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from flowfabric import errors
from flowfabric.core.indexes import SEPARATOR, eligible_scope
from flowfabric.core.records import Execution, key_for
from flowfabric.core.topics import REGISTRY
from flowfabric.engine.claims.missed_turns import MissedTurns
from flowfabric.engine.claims.roster import REMEMBERED_MAX, Roster, delay_ms
from flowfabric.engine.notifications.topics import CLAIMABLE, REMOTE_WORKERS
from flowfabric.stores.base import ROWS_RESERVED_MS, Commit, Store
from flowfabric.stores.notifications import (
    NO_CHANGE,
    Arrival,
    Notice,
    notice_of,
    queue_digest,
    row_digest,
    taken_by,
)
from flowfabric.stores.topics import topic_digest
lazy from flowfabric.engine.claims.arrivals import Candidate
lazy from flowfabric.engine.claims.planner import ClaimPlanner
lazy from flowfabric.engine.notifications.notifier import Notifier, Subscription

WAITING_MAX: Final = 512
"""The maximum number of executions that wait for a turn. Further executions are passed on at once."""

_REGISTRY: Final = topic_digest(REGISTRY)

log = logging.getLogger("flowfabric.engine")


class Turn(NamedTuple):
    """The time at which an execution is passed to a remote worker, or to this process's workers."""

    at: float
    arrival: Arrival
    remote: Subscription | None


class Turns:
    """Wakes the workers of one engine for new work, each in its turn."""

    def __init__(self, store: Store, notifier: Notifier, planner: ClaimPlanner) -> None:
        self._store = store
        self._notifier = notifier
        self._planner = planner
        self.reset()

    def reset(self) -> None:
        """Discard all state, since the engine may now run in another event loop or process."""
        self.roster = Roster(self._store)
        self._missed = MissedTurns()
        self._waiting: dict[int, list[Turn]] = {}
        """The turns that have not started, by the digest of the execution's queue row."""
        self._scopes: dict[str, str] = {}
        """A map from the digest of each known queue to its scope."""
        self._foreign: Notice | None = None
        self._own = NO_CHANGE
        self._changed = asyncio.Event()
        self._has_rivals = False
        """Whether another process has claimed work. A worker that is alone never reads the registry."""

    def subscribe(self, namespace: str | None, instance_id: str = "") -> Subscription:
        """Subscribe to the turns of a worker that claims through this process's server.

        A worker that is not in the registry is woken for all new work in the namespace, or in all namespaces
        if that is None.
        """
        return self._notifier.subscribe(REMOTE_WORKERS, namespace=namespace, remote_worker=instance_id)

    def note_foreign(self, notice: Notice) -> None:
        """Schedule the work that other processes have announced."""
        self._has_rivals |= bool(notice.taken)
        self._note_workers(notice)
        if notice.work == {} and not self._waiting and self._foreign is None:
            self._planner.note_foreign_commit()  # A busy rival's commits mostly add no work.
            return
        self._foreign = notice if self._foreign is None else self._foreign.merge(notice)
        self._changed.set()

    def note_commit(self, commit: Commit) -> None:
        """Cancel the turns for work that this engine has taken, and schedule new work for remote workers."""
        if self._notifier.subscribers(REMOTE_WORKERS):
            self._note_workers(notice := notice_of(commit))
            self._own = self._own.merge(notice)
            self._changed.set()
        elif self._waiting or self._missed.offers:
            self._cancel(taken := taken_by(commit))
            if not self._missed.offers.keys().isdisjoint(taken):
                self._missed.note(notice_of(commit), time.monotonic())

    def is_early(self, candidate: Candidate) -> bool:
        """Return whether this process's workers are still waiting for their turn to try an execution."""
        if not self._waiting:
            return False
        turns = self._waiting.get(row_digest(candidate.execution_id, candidate.order), ())
        return any(turn.remote is None for turn in turns)

    async def run(self) -> None:
        """Wake workers in their turns until cancelled."""
        while True:
            first = min((turn.at for turns in self._waiting.values() for turn in turns), default=None)
            with suppress(TimeoutError):
                async with asyncio.timeout(None if first is None else first - time.monotonic()):
                    await self._changed.wait()
            self._changed.clear()
            try:
                await self._pass_work_on()
            except Exception:
                # Catch every error, because if this task ended, workers would find new work only by polling.
                log.exception("passing new work to the workers failed unexpectedly")
                self._waiting.clear()
                self._wake_all()

    async def _pass_work_on(self) -> None:
        """Schedule the turns for newly announced work, and start the turns that are due."""
        foreign, own, self._foreign, self._own = self._foreign, self._own, None, NO_CHANGE
        for notice, is_foreign in ((own, False), (foreign or NO_CHANGE, True)):
            self._cancel(notice.taken)
            for row, arrival in (notice.work or {}).items():
                self._waiting[row] = await self._turns_for(row, arrival, is_foreign=is_foreign)
        due = self._pop_due()
        if own.work is None:
            self._notifier.publish([REMOTE_WORKERS])
        for turn in due:
            if turn.remote is not None:
                turn.remote.waker.set()
        arrivals = [turn.arrival for turn in due if turn.remote is None]
        if foreign is not None and foreign.work is None:
            self._wake_all()
        elif foreign is not None or arrivals:
            rows = await self._planner.note_foreign(arrivals)
            if rows is None:
                self._notifier.publish(set(self._notifier.waited_for(CLAIMABLE)) - {REMOTE_WORKERS})
            else:
                self._notifier.publish_work(rows)

    async def _turns_for(self, row: int, arrival: Arrival, *, is_foreign: bool) -> list[Turn]:
        """Return the turns of the workers that wait in this process for an execution."""
        now, local = time.monotonic(), self._notifier.workers if is_foreign else {}
        remote = self._notifier.subscribers(REMOTE_WORKERS)
        takes_turns = bool(remote or (local and self._has_rivals)) and len(self._waiting) < WAITING_MAX
        scope = await self._scope_of(arrival) if takes_turns else None
        if scope is None:
            at_once = [*remote, *([None] if is_foreign else [])]
            return [Turn(now, arrival, waiter) for waiter in at_once]
        namespace = scope.partition(SEPARATOR)[0]
        ranking = await self.roster.rank_for_execution(arrival.execution_id, scope, arrival.cached_by)
        registered = await self.roster.workers(namespace)
        if arrival.cached_by:  # The claim rule gives that worker a head start, even if it is full.
            ranks = {worker: rank for rank, worker in enumerate(ranking)}
        else:
            ranks = self._missed.offer(row, namespace, ranking, now)
        waiters: list[tuple[int, Subscription | None]] = [
            (ranks.get(waiter.remote_worker, 0), waiter)
            for waiter in remote
            if waiter.namespace in (None, namespace)
            and (waiter.remote_worker in ranks or waiter.remote_worker not in registered)
        ]
        if is_foreign:
            waiters.append((min((ranks[worker] for worker in local if worker in ranks), default=0), None))
        return [Turn(now + delay_ms(rank) / 1_000, arrival, waiter) for rank, waiter in waiters]

    def _pop_due(self) -> list[Turn]:
        """Remove and return the turns that start now.

        A worker whose turn starts is also given the waiting executions of a higher priority. It could
        otherwise fill its last slot while more urgent work waits for a worker that is full.
        """
        now, turns = time.monotonic(), [turn for turns in self._waiting.values() for turn in turns]
        urgent_before: dict[Subscription | None, int] = {}
        for turn in turns:
            if turn.at <= now:
                limit = turn.arrival.order - ROWS_RESERVED_MS
                urgent_before[turn.remote] = max(limit, urgent_before.get(turn.remote, limit))

        def starts(turn: Turn) -> bool:
            return turn.at <= now or turn.arrival.order < urgent_before.get(turn.remote, turn.arrival.order)

        self._waiting = {
            row: later
            for row, waiting in self._waiting.items()
            if (later := [turn for turn in waiting if not starts(turn)])
        }
        return list(filter(starts, turns))

    async def _scope_of(self, arrival: Arrival) -> str | None:
        """Return the scope of an execution's queue, loading the execution if the queue is new."""
        if arrival.queue not in self._scopes:
            if len(self._scopes) >= REMEMBERED_MAX:
                self._scopes.clear()
            with suppress(errors.StoreError):  # The claim hits the same error and reports it.
                [(_, _, record)] = (await self._store.load([key_for(Execution, arrival.execution_id)])).rows
                if isinstance(record, Execution):
                    scope = eligible_scope(record)
                    self._scopes[queue_digest(scope)] = scope
        return self._scopes.get(arrival.queue)

    def _cancel(self, rows: Iterable[int]) -> None:
        for row in rows:
            self._waiting.pop(row, None)

    def _note_workers(self, notice: Notice) -> None:
        self._missed.note(notice, time.monotonic())
        if notice.topics is not None and _REGISTRY in notice.topics:
            self.roster.invalidate()

    def _wake_all(self) -> None:
        """Make every worker read its queues."""
        self._planner.note_unknown_work()
        self._notifier.publish(self._notifier.waited_for(CLAIMABLE))
