"""Queries: those that come up in one turn of the event loop share their loads, and wait for no commit."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from flowfabric.core.work import Missing, Work, WorkingSet
from flowfabric.engine.batch import LOADS_MAX, Request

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
        requests, self._queue = self._queue, []
        working_set = WorkingSet()
        wanted = {key for request in requests for key in request.reads}
        fault: Exception = AssertionError(f"queries still ask for records after {LOADS_MAX} loads")
        for _ in range(LOADS_MAX):
            try:
                loaded = await self._store.load(wanted)
            except Exception as error:  # noqa: BLE001 - it is everybody's answer
                fault = error
                break
            working_set.put_loaded(loaded.now, loaded.rows)
            self._cache.learn(loaded.rows)
            wanted = set()
            for request in requests:
                try:
                    request.finish(request.rule.decide(Work(working_set, request.envelope), request.command))
                except Missing as missing:
                    wanted.update(missing.keys)
                except Exception as refusal:  # noqa: BLE001 - a broken query must not fail those beside it
                    request.finish(refusal)
            requests = [request for request in requests if request.waiter is not None]
            if not requests:
                return
        for request in requests:
            request.finish(fault)
