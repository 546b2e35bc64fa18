"""The worker registry: listing workers, and revoking the leases of dead workers.

A worker's death is stored in a separate record. The worker's leases are in other partitions, so they are
revoked one at a time, and each revocation checks the lease again. The death record is then deleted. If a
crash interrupts this work, a background duty finishes it.
"""

from typing import Final

from flowfabric.contracts.workers import (
    ListWorkersArgs,
    ListWorkersPage,
    MarkWorkerDeadArgs,
    MarkWorkerDeadResult,
    RegisterWorkerArgs,
    RegisterWorkerResult,
    WorkerInfo,
    WorkerMarkedDead,
    WorkerRegistered,
)
from flowfabric.core import indexes
from flowfabric.core.commands import (
    ForgetWorkerDeathArgs,
    RevokeDeadWorkersLeaseArgs,
    Settled,
    SettleWorkerDeathArgs,
    WorkerDeathSettled,
)
from flowfabric.core.indexes import index_scope
from flowfabric.core.projection import project
from flowfabric.core.records import WorkerDeath, WorkerRegistration, worker_identity
from flowfabric.engine.operations.cursors import format_cursor, parse_cursor
from flowfabric.engine.operations.lists import (
    Row,
    fill_page,
    index_pages,
    index_scopes_in,
    load_all,
    load_one,
    members,
    merged,
    namespaces_in,
)
from flowfabric.engine.operations.registry import decide_one, operation
from flowfabric.engine.operations.route_blockers import unblock_for_worker
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context

PAGE: Final = 100
PAGES_MAX: Final = 100
"""The maximum number of pages of a dead worker's leases that one call revokes.

A background duty revokes the rest.
"""


@operation(RegisterWorkerArgs)
async def register_worker(
    engine: Context, args: RegisterWorkerArgs, envelope: Envelope
) -> RegisterWorkerResult:
    """Register a worker, and unblock the executions that were waiting for a worker that can run them."""
    result = await decide_one(engine, args, envelope)
    if not args.draining:
        await unblock_for_worker(engine, args, is_new=isinstance(result, WorkerRegistered))
    return result


@operation(MarkWorkerDeadArgs)
async def mark_worker_dead(
    engine: Context, args: MarkWorkerDeadArgs, envelope: Envelope
) -> MarkWorkerDeadResult:
    """Remove a worker from the registry and revoke its leases."""
    if not isinstance(result := await decide_one(engine, args, envelope), WorkerMarkedDead):
        return result
    revoked, identity = 0, worker_identity(args.namespace, args.worker_instance_id)
    for key in await engine.store.list_keys(f"{WorkerDeath.KIND}/{identity}/", limit=PAGE):
        settling = SettleWorkerDeathArgs(death_id=key.partition("/")[2])
        revoked += (await settle_worker_death(engine, settling, envelope)).revoked_leases
    return WorkerMarkedDead(revoked_leases=revoked)


@operation(SettleWorkerDeathArgs)
async def settle_worker_death(
    engine: Context, args: SettleWorkerDeathArgs, envelope: Envelope
) -> WorkerDeathSettled:
    """Revoke a dead worker's leases, and then delete the record of the worker's death."""
    results = []
    if death := await load_one(engine.store, WorkerDeath, args.death_id):
        scope = index_scope(death.namespace, death.worker_instance_id)
        async for page in index_pages(engine.store, indexes.WORKER_LEASES, scope, PAGE):
            revoking = [
                project(RevokeDeadWorkersLeaseArgs, death, execution_id=member) for member in members(page)
            ]
            results += await engine.execute_unrestricted(revoking)
            if len(results) >= PAGE * PAGES_MAX:
                break
        else:
            if not any(isinstance(result, Exception) for result in results):
                await engine.execute_unrestricted([ForgetWorkerDeathArgs(death_id=args.death_id)])
    return WorkerDeathSettled(revoked_leases=results.count(Settled(action="revoked")))


@operation(ListWorkersArgs)
async def list_workers(engine: Context, args: ListWorkersArgs, envelope: Envelope) -> ListWorkersPage:
    """Return a page of registered workers, oldest registration first."""
    store, index, after = engine.store, indexes.WORKERS, parse_cursor(args.cursor)
    namespace = args.namespace if envelope.namespace is None else envelope.namespace
    if args.namespace not in (None, namespace):
        return ListWorkersPage(workers=())
    if args.lane_id is None:
        scopes = await namespaces_in(engine, index, namespace)
    else:
        index = indexes.WORKER_LANES
        scopes = await index_scopes_in(engine, index, namespace, args.lane_id)

    async def keep(rows: list[Row]) -> list[tuple[Row, WorkerRegistration]]:
        registrations = {
            worker.identity: worker for worker in await load_all(store, WorkerRegistration, members(rows))
        }
        return [(row, registrations[row[1]]) for row in rows if row[1] in registrations]

    page, more, _ = await fill_page(
        merged(engine, [(index, name) for name in scopes]), keep, after, args.limit
    )
    now, workers = await store.now(), []
    for _, worker in page:
        scope = index_scope(worker.namespace, worker.worker_instance_id)
        held = await store.count_index(indexes.WORKER_LEASES, scope) if args.count_leases else None
        info = project(
            WorkerInfo,
            worker,
            registered_at_ms=worker.registered_at,
            last_heartbeat_ms=worker.last_heartbeat_at,
            expires_at_ms=worker.expires_at,
            alive=worker.expires_at > now,
            held_leases=held,
        )
        workers.append(info)
    return ListWorkersPage(workers=tuple(workers), next_cursor=format_cursor(page[-1][0]) if more else None)
