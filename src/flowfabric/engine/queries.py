"""Running read-only queries.

Queries issued in the same event loop iteration share their store loads. A query never waits for a commit.
"""

import asyncio
from typing import Any

from flowfabric.contracts.base import Command
from flowfabric.core.work import Envelope, Missing, Work, WorkingSet
from flowfabric.engine.decisions import FUTILE_LOADS_MAX, LOADS_MAX, Request, endless_loads
from flowfabric.stores.base import Store
lazy from flowfabric.engine.cache import RecordCache


class Queries:
    """Runs read-only queries against the store.

    Queries never read from the record cache, but the records that they load are used to evict stale cache
    entries.
    """

    def __init__(self, store: Store, cache: RecordCache) -> None:
        self._store = store
        self._cache = cache
        self._queue: list[Request] = []
        self._task: asyncio.Task[None] | None = None

    def submit(self, command: Command[Any], envelope: Envelope) -> asyncio.Future[Any]:
        """Queue one query. The future's result is its outcome or the exception that refused it."""
        request = Request(command, envelope)
        waiter = request.waiter = asyncio.get_running_loop().create_future()
        # Queue the request before creating the task, because an eager task factory runs the task immediately.
        self._queue.append(request)
        if len(self._queue) == 1:
            self._task = asyncio.create_task(self._run_queued())
        return waiter

    async def _run_queued(self) -> None:
        """Run the queued queries, loading records until every query has its result.

        Each load also refetches the records that a query loaded earlier, so that all of the query's records
        come from one snapshot.
        """
        wanted = {request: set(request.reads) for request in self._queue}
        self._queue = []
        furthest = dict.fromkeys(wanted, (0, 0))
        for loads in range(1, LOADS_MAX + 1):
            try:
                loaded = await self._store.load(set().union(*wanted.values()))
            except Exception as error:  # noqa: BLE001 - passed on to all the queries
                for request in wanted:
                    request.finish(error)
                return
            working_set = WorkingSet()
            working_set.put_loaded(loaded.now, loaded.rows)
            self._cache.learn(loaded.rows)
            for request, keys in wanted.items():
                work = Work(working_set, request.envelope)
                try:
                    request.finish(request.rule.decide(work, request.command))
                except Missing as missing:
                    keys.update(work.seen, missing.keys)
                    if len(work.seen) > furthest[request][0]:
                        furthest[request] = len(work.seen), loads
                    if loads == LOADS_MAX or loads - furthest[request][1] >= FUTILE_LOADS_MAX:
                        request.finish(endless_loads(request, loads))
                except Exception as refusal:  # noqa: BLE001 - a faulty query must not fail the others
                    request.finish(refusal)
            wanted = {request: keys for request, keys in wanted.items() if request.waiter is not None}
            if not wanted:
                return
