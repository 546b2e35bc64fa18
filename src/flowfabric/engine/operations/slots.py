"""Gathering the facts about the workers that a queued execution waits for, and their slots."""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.states import LifecyclePhase
from flowfabric.core.explain.facts import Facts, KindSince, WorkerLoad
from flowfabric.core.indexes import ELIGIBLE, WORKER_LANES, WORKER_LEASES, index_scope
from flowfabric.core.records import Execution, WorkerRegistration
from flowfabric.engine.operations.lists import load_all, load_outlines, members
from flowfabric.stores.base import Store
lazy from flowfabric.core.explain.workers import capable_workers
lazy from flowfabric.engine.context import Context

WORKERS_MAX: Final = 200
"""The maximum number of a lane's workers that are examined to explain an execution's state."""
RUNS_MAX: Final = 1_000
"""The maximum number of running executions that are loaded to name their handlers."""


async def live_workers(engine: Context, execution: Execution, now: int) -> tuple[WorkerRegistration, ...]:
    """Return the live workers that claim from the execution's lane."""
    if execution.phase not in (LifecyclePhase.RUNNABLE, LifecyclePhase.ACTIVE):
        return ()
    return await lane_workers(engine.store, execution, now, WORKERS_MAX)


async def lane_workers(
    store: Store, execution: Execution, now: int, limit: int
) -> tuple[WorkerRegistration, ...]:
    """Return the unexpired workers among the newest ``limit`` registrations on an execution's lane."""
    scope = index_scope(execution.namespace, execution.lane_id)
    rows = await store.read_index(WORKER_LANES, scope, limit=limit, descending=True)
    workers = await load_all(store, WorkerRegistration, members(rows))
    return tuple(worker for worker in workers if worker.expires_at > now)


async def with_slots(engine: Context, facts: Facts, queues: Sequence[str]) -> Facts:
    """Add the workers' loads and the heads of their queues, unless one of the workers has a free slot."""
    loads = await read_loads(engine, capable_workers(facts), facts.now)
    if not loads:
        return facts
    first = [row for queue in queues for row in await engine.store.read_index(ELIGIBLE, queue, limit=1)]
    head_ids = [facts.execution.execution_id, *members(first)]
    fields = "execution_kind phase last_transition_at"
    heads = tuple(
        KindSince(head.execution_kind, head.last_transition_at)
        for head in (await load_outlines(engine, head_ids, facts.execution.namespace, fields)).values()
        if head.phase is LifecyclePhase.RUNNABLE
    )
    return replace(facts, loads=loads, heads=heads)


async def read_loads(
    engine: Context, workers: Sequence[WorkerRegistration], now: int, *, only_if_full: bool = True
) -> tuple[WorkerLoad, ...]:
    """Return each worker's load. With ``only_if_full``, return none if a worker may have a free slot."""
    leased: list[list[str]] = []
    for worker in workers:
        # The rows are sorted by expiry, so this leaves out the leases that a dead worker has not renewed.
        rows = await engine.store.read_index(
            WORKER_LEASES,
            index_scope(worker.namespace, worker.worker_instance_id),
            after=(now + 1, ""),
            limit=max(worker.concurrency or 0, RUNS_MAX) + 1,
        )
        if worker.concurrency is None or (only_if_full and not WorkerLoad(worker, len(rows), ()).is_full):
            return ()
        leased.append(members(rows))

    running_ids = [execution_id for ids in leased for execution_id in ids][:RUNS_MAX]
    found = await load_outlines(engine, running_ids, None, "execution_kind lease")
    return tuple(
        WorkerLoad(
            worker,
            leases=len(ids),
            runs=tuple(
                KindSince(run.execution_kind, run.lease.acquired_at)
                for run in map(found.get, ids)
                if run is not None and run.lease is not None
            ),
        )
        for worker, ids in zip(workers, leased, strict=True)
    )
