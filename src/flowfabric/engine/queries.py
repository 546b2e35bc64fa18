"""Queries: those that come up in one turn of the event loop share their loads, and wait for no commit."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from flowfabric.core.work import Missing, Work, WorkingSet
from flowfabric.engine.decisions import FUTILE_LOADS_MAX, LOADS_MAX, Request, endless_loads

if TYPE_CHECKING:
    from flowfabric.contracts.base import Command
    from flowfabric.core.work import Envelope
    from flowfabric.engine.cache import RecordCache
    from flowfabric.stores.base import Store


class Queries:
    """Answers queries from the store, never from the cache, which only learns what is outdated in it."""

    def __init__(self, store: Store, cache: RecordCache) -> None:
        self._store = store
        self._cache = cache
        self._queue: list[Request] = []
        self._task: asyncio.Task[None] | None = None

    def submit(self, command: Command[Any], envelope: Envelope) -> asyncio.Future[Any]:
        """Ask one query. The future gets its answer, or the exception that refused it."""
        request = Request(command, envelope)
        waiter = request.waiter = asyncio.get_running_loop().create_future()
        self._queue.append(request)  # first, since an eager task factory runs the task at once
        if len(self._queue) == 1:
            self._task = asyncio.create_task(self._answer())
        return waiter

    async def _answer(self) -> None:
        """Load until every query is answered. Each load repeats the earlier keys: it is one snapshot."""
        wanted = {request: set(request.reads) for request in self._queue}
        self._queue = []
        furthest = dict.fromkeys(wanted, (0, 0))
        for loads in range(1, LOADS_MAX + 1):
            try:
                loaded = await self._store.load(set().union(*wanted.values()))
            except Exception as error:  # noqa: BLE001 - it is the answer to all of them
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
                except Exception as refusal:  # noqa: BLE001 - a broken query must not fail those beside it
                    request.finish(refusal)
            wanted = {request: keys for request, keys in wanted.items() if request.waiter is not None}
            if not wanted:
                return
