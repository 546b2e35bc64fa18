"""Lock requests that were made in an application's transaction.

A transaction that changed a lock's record would stop the holder from ending, so it leaves its requests in the
outbox. Before a batch commits a request for that lock, it dispatches them, so that none is overtaken.
"""

from msgspec.structs import replace

from flowfabric.core.indexes import DEFERRED_LOCKS, DUE_LOCK, lock_row
from flowfabric.core.records import Execution
from flowfabric.core.work import WorkingSet
from flowfabric.engine.ids import new_uuid7
from flowfabric.engine.operations.outbox import Entry
from flowfabric.engine.sizes import BATCH_MAX
from flowfabric.stores.base import Store


def defer_requests(working_set: WorkingSet) -> None:
    """List the lock requests that a transaction is about to write in ``DEFERRED_LOCKS``, in their order."""
    order = new_uuid7()
    for position, (execution, _) in enumerate(_requests(working_set)):
        if execution.lock is not None and not execution.lock.deferred_order:
            execution.lock = replace(execution.lock, deferred_order=f"/{order}/{position:06}")


class EarlierRequests:
    """The deferred requests that must reach their locks before those of one batch.

    Each is returned once, and none that was made after the first read, so the batch is not delayed for ever.
    """

    def __init__(self, store: Store) -> None:
        self._store, self._until = store, 0
        self._cursors: dict[str, tuple[int, str]] = {}

    async def next_page(self, working_set: WorkingSet) -> list[Entry]:
        """Return the next outbox entries to dispatch, or an empty list if the batch may commit."""
        store, due = self._store, dict[str, int]()
        if not hasattr(store, "borrow"):
            return []
        self._until = self._until or working_set.now
        for execution, due_since in _requests(working_set):
            due[execution.lock_id] = min(due_since, due.get(execution.lock_id, self._until))
        if len(due) > 1:  # Usually no lock has a deferred request, and one read shows that for all.
            listed = await store.index_scopes(DEFERRED_LOCKS, "", limit=len(due))
            if len(listed) < len(due):
                due = {lock_id: due[lock_id] for lock_id in listed if lock_id in due}
        entries: list[Entry] = []
        for lock_id, upto in due.items():
            after = self._cursors.get(lock_id)
            for row in await store.read_index(
                DEFERRED_LOCKS, lock_id, after=after, upto=upto, limit=BATCH_MAX
            ):
                self._cursors[lock_id] = row
                entries.append(Entry(DUE_LOCK, row[1]))
            if len(entries) >= BATCH_MAX:
                break
        return entries


def _requests(working_set: WorkingSet) -> list[tuple[Execution, int]]:
    """Return the executions that a batch writes and that are ready to join a lock, with their due times."""
    executions = (record for record in working_set.current.values() if type(record) is Execution)
    return [(execution, row[2]) for execution in executions if (row := lock_row(execution))]
