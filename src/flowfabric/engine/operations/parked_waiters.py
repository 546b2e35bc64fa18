"""Finding the waiters of a budget that could not start if they were woken, and so must keep no room."""

from flowfabric.core.explain.facts import Facts
from flowfabric.core.indexes import WORKERS, eligible_scope
from flowfabric.core.records import Budget, Execution, Lane, budget_identity, lane_identity
from flowfabric.core.rules.lanes import GIVES_NO_WORK
from flowfabric.core.state import is_paused
from flowfabric.engine.operations.lists import load_one
from flowfabric.engine.operations.slots import WORKERS_MAX, lane_workers
from flowfabric.stores.base import Store
lazy from flowfabric.core.explain.workers import capable_workers


class ParkedWaiters:
    """The waiters that are paused, or whose lane is, or that have a closed budget or no worker.

    Each queue and budget is looked up once.
    """

    def __init__(self, store: Store, budget_id: str) -> None:
        self._store = store
        self._is_closed = {budget_id: False}
        self._is_unserved: dict[str, bool] = {}

    async def includes(self, execution: Execution) -> bool:
        """Return whether an execution could not start now."""
        if is_paused(execution):
            return True
        for budget_id in (execution.policy and execution.policy.budget_ids) or ():
            if budget_id not in self._is_closed:
                budget = await load_one(self._store, Budget, budget_identity(budget_id))
                self._is_closed[budget_id] = budget is not None and budget.closed_at is not None
            if self._is_closed[budget_id]:
                return True
        if (queue := eligible_scope(execution)) not in self._is_unserved:
            self._is_unserved[queue] = await self._lacks_worker(execution)
        return self._is_unserved[queue]

    async def _lacks_worker(self, execution: Execution) -> bool:
        store, namespace = self._store, execution.namespace
        lane = await load_one(store, Lane, lane_identity(namespace, execution.lane_id))
        if lane is not None and lane.state in GIVES_NO_WORK:
            return True
        # The newest worker of the lane can usually run it.
        now = await store.now()
        for limit in (1, WORKERS_MAX):
            live = await lane_workers(store, execution, now, limit)
            if capable_workers(Facts(execution=execution, now=now, workers=live)):
                return False
        # While no worker runs at all, the room is of no use to others, and the backlog should stay asleep.
        return bool(await store.read_index(WORKERS, namespace, limit=1))
