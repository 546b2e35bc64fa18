"""Backfill: adding executions stored by earlier releases to the indexes that those releases lacked.

The backfill proceeds from a namespace's newest execution to its oldest. It is therefore complete exactly when
the oldest execution is indexed, and needs no progress record to survive an interruption. Until it is
complete, searches use the older indexes.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from flowfabric.core.commands import IndexExecutionArgs
from flowfabric.core.indexes import CREATED
from flowfabric.engine.operations.lists import Row, load_executions, members, scopes_in
from flowfabric.engine.operations.registry import execute_all
from flowfabric.errors import StoreCorrupt

if TYPE_CHECKING:
    from flowfabric.engine.context import Context

log = logging.getLogger("flowfabric.scanners")

PAGE: Final = 200


async def is_indexed(engine: Context, namespace: str) -> bool:
    """Return whether every execution of the namespace is in all indexes."""
    rows = await engine.store.read_index(CREATED, namespace, limit=1)
    try:
        oldest = await load_executions(engine, members(rows), namespace)
    except StoreCorrupt:
        return False
    return len(oldest) == len(rows) and all(execution.indexed for execution in oldest)


async def backfill_indexes(engine: Context) -> int:
    """Index every execution that is not indexed yet, and return how many there were."""
    count = 0
    for namespace in await scopes_in(engine, CREATED, None):
        after: Row | None = None
        while not await is_indexed(engine, namespace):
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
                if not execution.indexed
            ]
            await execute_all(engine, commands)
            count += len(commands)
            after = rows[-1]
    return count
