"""The demand for workers, and the work that is left for one worker.

Both read only indexes, and of the runs that sleep only those that are due. A corrupt record therefore cannot
stop an autoscaler, and a million sleeping runs cost nothing.

A run that ``block_route`` has blocked counts as demand, because only a worker's registration unblocks it.
"""

from collections import Counter
from typing import Final, Protocol

from flowfabric.contracts.demand import Demand, PendingWork, ReadDemandArgs, ReadPendingWorkArgs
from flowfabric.core import indexes
from flowfabric.core.indexes import SEPARATOR, index_scope
from flowfabric.core.journal.journal_formats import claimed_formats
from flowfabric.core.vocabulary import BlockerKind
from flowfabric.engine.claims.queue_names import QueueMatcher, Requirements
from flowfabric.engine.notifications.topics import due_topic
from flowfabric.engine.operations.lists import LAST, Row, closed_lanes_among, group_of, index_scopes_in
from flowfabric.engine.operations.registry import operation
from flowfabric.stores.base import Store
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context

DEMAND_MAX: Final = 20_000

WAKING: Final = (
    indexes.DUE_WORKER_DEATH,
    indexes.DUE_EXECUTION,
    indexes.DUE_SUSPENSION,
    indexes.DUE_WAITPOINT,
    indexes.DUE_SCHEDULE,
    indexes.DUE_BULK,
    indexes.DUE_BUDGET_RESET,
    indexes.DUE_RESERVED_USAGE,
    indexes.DUE_ADMISSION,
    indexes.DUE_QUOTA_LIMITS,
    indexes.DUE_MESSAGE,
    indexes.DUE_MEMBER_CANCEL,
    indexes.DUE_WAITERS,
    indexes.DUE_PENDING_RELEASE,
    indexes.DUE_HEADROOM,
    indexes.DUE_LOCK,
)
"""The indexes of the duties that can make a run claimable.

The outbox is last, because the others add to it: work that moves on between two reads is found by the second.
"""


class IndexReader(Protocol):
    """Reads of indexes that stop at the reader's limit on rows."""

    async def scopes(self, index: str) -> list[str]:
        """Return the scopes to count, of an index whose scopes begin with a namespace and a lane."""

    async def of(self, index: str, scope: str) -> int:
        """Count the rows of a scope."""

    async def rows(self, index: str, scope: str, upto: int | None = None) -> list[Row]:
        """Return the rows of a scope, up to a sort value."""


@operation(ReadDemandArgs)
async def read_demand(engine: Context, args: ReadDemandArgs, envelope: Envelope) -> Demand:
    """Count the demand of one lane or all lanes, in the caller's namespace or in all."""
    reader = _LaneReader(engine, envelope.namespace, args.lane)
    demand = await count_demand(engine.store, reader, await engine.store.now())
    return Demand(demand=min(demand.total(), DEMAND_MAX))


async def count_demand(store: Store, reader: IndexReader, now: int) -> Counter[str]:
    """Count the runs that are running or could start now by lane, summed over the reader's namespaces.

    The reads follow a run's way to a worker, so that one which moves on meanwhile is not missed.
    """
    waiting: Counter[tuple[str, str]] = Counter()
    for index, timers in (
        (indexes.DELAYED, indexes.DUE_EXECUTION),
        (indexes.SUSPENDED, indexes.DUE_SUSPENSION),
    ):
        # Usually nothing is due, and the lanes in which runs only sleep need not be listed.
        if await store.read_index(timers, "", upto=now, limit=1):
            for scope in await reader.scopes(index):
                waiting[group_of(scope)] += len(await reader.rows(index, scope, now))
    for scope in await reader.scopes(indexes.BLOCKED):
        # A run that waits for a capable worker is unblocked when one registers, so one has to be started.
        # A held-back run has the same kind of blocker, but waits for its next try.
        if scope.split(SEPARATOR)[2] == BlockerKind.ROUTE:
            group = group_of(scope)
            blocked = set(await reader.rows(indexes.BLOCKED, scope))
            waiting[group] += len(
                blocked.difference(await reader.rows(indexes.HELD_BACK, index_scope(*group)))
            )
    for scope in await reader.scopes(indexes.ELIGIBLE):
        waiting[group_of(scope)] += await reader.of(indexes.ELIGIBLE, scope)

    demand: Counter[str] = Counter()
    closed = await closed_lanes_among(store, waiting)
    for group, count in waiting.items():
        demand[group[1]] += 0 if group in closed else count
    # A run whose lease has lapsed is listed as active too. It has been counted above if it can start.
    lapsed = await reader.rows(indexes.LAPSED, "")
    for scope in await reader.scopes(indexes.ACTIVE):
        count = await reader.of(indexes.ACTIVE, scope)
        if lapsed:
            count -= len(set(await reader.rows(indexes.ACTIVE, scope, lapsed[-1][0])).intersection(lapsed))
        demand[group_of(scope)[1]] += max(0, count)
    return demand


@operation(ReadPendingWorkArgs)
async def read_pending_work(engine: Context, args: ReadPendingWorkArgs, envelope: Envelope) -> PendingWork:
    """Look for due entries, then for runs in the worker's queues, and wake the duties that have work."""
    store = engine.store
    after = None if args.due_after_ms is None else (args.due_after_ms, LAST)
    first = {index: await store.read_index(index, "", after=after, limit=1) for index in WAKING}
    now = await store.now()
    due = {index: rows[0][0] for index, rows in first.items() if rows and rows[0][0] <= now}
    # The process that wrote an entry may have exited, and a duty's next regular sweep can be 30 seconds away.
    engine.notifier.publish(map(due_topic, due))

    queues = [
        scope
        for lane in args.lanes
        for scope in await index_scopes_in(engine, indexes.ELIGIBLE, envelope.namespace, lane)
    ]
    requirements = Requirements(store)
    await requirements.learn(queues)
    formats = claimed_formats(args.journal_formats)
    matcher = QueueMatcher(
        envelope.namespace, args.lanes, args.worker_capabilities, args.kinds, args.versions, formats
    )
    served = {group_of(scope) for scope in queues if matcher.serves(scope, requirements.known)}
    return PendingWork(
        now_ms=now,
        has_claimable=bool(served - await closed_lanes_among(store, served)),
        due_since_ms=min(due.values(), default=None),
    )


class _LaneReader:
    """An ``IndexReader`` for one lane or all, which reads at most ``DEMAND_MAX`` rows of each scope."""

    def __init__(self, engine: Context, namespace: str | None, lane: str | None) -> None:
        self._engine, self._namespace, self._lane = engine, namespace, lane

    async def scopes(self, index: str) -> list[str]:
        return await index_scopes_in(self._engine, index, self._namespace, self._lane)

    async def of(self, index: str, scope: str) -> int:
        return await self._engine.store.count_index(index, scope, limit=DEMAND_MAX)

    async def rows(self, index: str, scope: str, upto: int | None = None) -> list[Row]:
        return await self._engine.store.read_index(index, scope, upto=upto, limit=DEMAND_MAX)
