"""Backfill: adding executions stored by earlier releases to the indexes that those releases lacked.

The backfill proceeds from a namespace's newest execution to its oldest. It is therefore complete exactly when
the oldest execution is indexed, and needs no progress record to survive an interruption. Until it is
complete, searches use the older indexes.
"""

import logging
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final, NamedTuple

from flowfabric.core.commands import IndexExecutionArgs, IndexKeyArgs
from flowfabric.core.indexes import CREATED, DUE_KEY_RESERVATION
from flowfabric.core.records import KeyReservation
from flowfabric.engine.operations.lists import (
    Row,
    index_pages,
    index_scopes_in,
    load_all,
    load_executions,
    members,
)
from flowfabric.engine.operations.registry import execute_all, unwrap
from flowfabric.errors import StoreCorrupt
from flowfabric.stores.base import Store
lazy from flowfabric.engine.context import Context

log = logging.getLogger("flowfabric.scanners")

PAGE: Final = 200


class Coverage(NamedTuple):
    """The indexes that list every execution of a namespace."""

    tags: bool
    """Whether the indexes of tags and failures do."""
    kinds: bool


async def coverage_of(engine: Context, namespace: str) -> Coverage:
    """Return which indexes are complete in a namespace."""
    rows = await engine.store.read_index(CREATED, namespace, limit=1)
    try:
        oldest = await load_executions(engine, members(rows), namespace)
    except StoreCorrupt:
        oldest = []
    if not oldest:
        return Coverage(tags=not rows, kinds=not rows)
    return Coverage(tags=oldest[0].indexed, kinds=oldest[0].kind_indexed)


async def backfill_indexes(engine: Context) -> int:
    """Index every execution that is not indexed yet, and return how many there were."""
    count, namespaces = 0, await index_scopes_in(engine, CREATED, None)
    incomplete = [namespace for namespace in namespaces if not (await coverage_of(engine, namespace)).kinds]
    if incomplete:
        await _copy_keys(engine)
    for namespace in incomplete:
        after: Row | None = None
        while not (await coverage_of(engine, namespace)).kinds:
            rows = await engine.store.read_index(CREATED, namespace, after=after, limit=PAGE, descending=True)
            if not rows:
                break
            # The last row may be the oldest execution, which must be indexed after all the others.
            rows = rows[:-1] or rows
            try:
                executions = await load_executions(engine, members(rows), namespace)
            except StoreCorrupt as error:
                # Only log the error, because raising it would restart the whole scan every second.
                log.warning(
                    "searches in namespace %r will stay slow until this corrupt record is repaired: %s",
                    namespace,
                    error,
                )
                break
            commands = [
                IndexExecutionArgs(execution_id=execution.execution_id)
                for execution in executions
                if not execution.kind_indexed
            ]
            await execute_all(engine, commands)
            count += len(commands)
            after = rows[-1]
    return count


async def _copy_keys(engine: Context) -> None:
    """Copy idempotency keys from their reservations, the only place where earlier releases stored them."""
    async for reservations in key_reservation_pages(engine.store):
        copies = [
            IndexKeyArgs(execution_id=reservation.execution_id, idempotency_key=reservation.idempotency_key)
            for reservation in reservations
        ]
        for result in await engine.execute_unrestricted(copies):
            if not isinstance(result, StoreCorrupt):
                unwrap(result)


async def key_reservation_pages(store: Store) -> AsyncIterator[list[KeyReservation]]:
    """Yield the readable reservations of all idempotency keys."""
    # Reservations only move from the first scope to the second, so this order misses none.
    for scope in ("open", "confirmed"):
        async for rows in index_pages(store, DUE_KEY_RESERVATION, scope, PAGE):
            try:
                page = await load_all(store, KeyReservation, members(rows))
            except StoreCorrupt:
                page = []
                for identity in members(rows):
                    with suppress(StoreCorrupt):
                        page += await load_all(store, KeyReservation, [identity])
            yield page
