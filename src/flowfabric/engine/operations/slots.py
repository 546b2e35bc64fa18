"""Gathering the facts about the slots of the workers that a queued execution waits for."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from flowfabric.contracts.states import LifecyclePhase
from flowfabric.core.explain.facts import Facts, KindSince, WorkerLoad
from flowfabric.core.explain.workers import capable_workers
from flowfabric.core.indexes import ELIGIBLE, WORKER_LEASES, index_scope
from flowfabric.engine.operations.lists import load_outlines, members

if TYPE_CHECKING:
    from collections.abc import Sequence

    from flowfabric.engine.context import Context

RUNS_MAX: Final = 1_000
"""The maximum number of running executions that are loaded to name their handlers."""


async def with_slots(engine: Context, facts: Facts, queues: Sequence[str]) -> Facts:
    """Add the workers' loads and the heads of their queues, unless one of the workers has a free slot."""
    store, namespace, workers = engine.store, facts.execution.namespace, capable_workers(facts)
    leased: list[list[str]] = []
    for worker in workers:
        if worker.concurrency is None:
            return facts
        # The rows are sorted by expiry, so this leaves out the leases that a dead worker has not renewed.
        rows = await store.read_index(
            WORKER_LEASES,
            index_scope(namespace, worker.worker_instance_id),
            after=(facts.now + 1, ""),
            limit=max(worker.concurrency, RUNS_MAX) + 1,
        )
        if len(rows) < worker.concurrency:
            return facts
        leased.append(members(rows))

    first = [row for queue in queues for row in await store.read_index(ELIGIBLE, queue, limit=1)]
    head_ids = [facts.execution.execution_id, *members(first)]
    running_ids = [execution_id for ids in leased for execution_id in ids][:RUNS_MAX]
    fields = "execution_kind phase lease last_transition_at"
    found = await load_outlines(engine, [*head_ids, *running_ids], namespace, fields)
    heads = tuple(
        KindSince(head.execution_kind, head.last_transition_at)
        for head in map(found.get, head_ids)
        if head is not None and head.phase is LifecyclePhase.RUNNABLE
    )
    loads = tuple(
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
    return replace(facts, loads=loads, heads=heads)
