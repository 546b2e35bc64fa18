"""Migrating a store, unless that would lock out workers that are still running."""

from typing import Final, cast

from flowfabric import errors
from flowfabric.contracts.workers import ListWorkersArgs, WorkerInfo
from flowfabric.engine.engine import Engine
from flowfabric.stores.base import Store
from flowfabric.stores.formats import MIGRATE, STORE_FORMAT, MigratableStore

WORKERS_NAMED: Final = 10


async def migrate_store(store: Store, *, force: bool) -> tuple[str, ...]:
    """Apply a store's pending migrations, and return their descriptions.

    Raises:
        Conflict: older workers are alive, and ``force`` is false.
        StoreError: the store cannot be read or written, or was written by a newer FlowFabric version.
    """
    if not isinstance(store, MigratableStore):
        return ()
    if not force and (summary := await older_workers(store)):
        raise errors.Conflict(f"{summary} Stop them first, or pass force=True.")
    return await store.migrations(apply=True)


async def older_workers(store: MigratableStore) -> str:
    """Return sentences that name the live workers of a store of an earlier format, or an empty text."""
    try:
        if await store.stored_format() in (None, STORE_FORMAT):
            return ""
    except errors.StoreUnusable:  # The migration reports that. A Valkey user may only be loading functions.
        return ""
    workers: list[WorkerInfo] = []
    was_for_reading, store.for_reading = store.for_reading, True
    try:
        async with Engine(cast("Store", store)) as engine:
            cursor = None
            while True:
                page = await engine.execute(ListWorkersArgs(cursor=cursor))
                workers += (worker for worker in page.workers if worker.alive)
                if (cursor := page.next_cursor) is None:
                    break
    except errors.StoreUnusable as error:
        # Formats 1 and 2 cannot be read, nor can a store whose migration was interrupted.
        if error.details.get("remedy") != MIGRATE:
            raise
    finally:
        store.for_reading = was_for_reading
    if not workers:
        return ""
    names = [_name_of(worker) for worker in workers[:WORKERS_NAMED]]
    others = f", and {len(workers) - len(names)} more" if len(workers) > len(names) else ""
    return (
        f"Workers of an older FlowFabric version are alive: {', '.join(names)}{others}. A migration locks "
        "them out, and their runs wait for new workers."
    )


def _name_of(worker: WorkerInfo) -> str:
    place = f"process {worker.pid} on {worker.host}, " if worker.host else ""
    return f"{worker.worker_instance_id} ({place}namespace {worker.namespace})"
