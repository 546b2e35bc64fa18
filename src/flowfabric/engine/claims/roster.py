"""The order in which live workers try an execution.

Every process computes the same order from the worker registry by rendezvous hashing, so no process has to
assign the work. The order is only a hint: if the registry is outdated, a claim is late or conflicts.
"""

import hashlib
import logging
import time
from collections.abc import Iterable
from typing import Final

from flowfabric import errors
from flowfabric.core.indexes import SEPARATOR, WORKERS
from flowfabric.core.journal.journal_formats import registered_formats
from flowfabric.core.records import WorkerRegistration, key_for
from flowfabric.engine.claims.queue_names import QueueMatcher
from flowfabric.stores.base import Store
from flowfabric.stores.notifications import worker_digest

TURN_MS: Final = 40
"""The delay between two turns. It is long enough for a claim and its notice on a store in another zone."""
LAST_TURN: Final = 3
"""The turn, counted from 0, that all remaining workers share.

It starts well within ``ROWS_RESERVED_MS``, the time to which the order of claims holds between processes.
"""
TRUSTED_S: Final = 30.0
"""How long a copy of the registry is used, unless a notice reports a change."""
WORKERS_MAX: Final = 512
"""The maximum number of a namespace's workers that take turns. Further workers try all work at once."""
REMEMBERED_MAX: Final = 4_096

log = logging.getLogger("flowfabric.engine")


class Roster:
    """A cache of the live workers of each namespace. Workers are named by their instance ids."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._namespaces: dict[str, tuple[float, dict[str, QueueMatcher]]] = {}

    async def rank_for_execution(self, execution_id: str, scope: str, cached_by: str = "") -> list[str]:
        """Return the workers that serve a queue, in the order in which they try one of its executions.

        This is the only place that decides which process tries an execution first. A worker whose digest is
        ``cached_by`` has the execution in memory, and always comes first.
        """
        workers = await self.workers(scope.partition(SEPARATOR)[0])
        serving = [worker for worker, matcher in workers.items() if matcher.may_serve(scope)]
        ranking = _rank(execution_id, serving)
        if cached_by:
            ranking.sort(key=lambda worker: worker_digest(worker) != cached_by)
        return ranking

    def invalidate(self) -> None:
        """Discard the copy of the registry."""
        self._namespaces = {}

    async def workers(self, namespace: str) -> dict[str, QueueMatcher]:
        """Return the workers that are neither draining nor expired, or none if the registry is unreadable."""
        # An invalidation during the read replaces the dict, and so discards the outdated result.
        namespaces = self._namespaces
        trusted_until, workers = namespaces.get(namespace, (0.0, {}))
        if time.monotonic() < trusted_until:
            return workers
        try:
            rows = await self._store.read_index(WORKERS, namespace, limit=WORKERS_MAX)
            loaded = await self._store.load([key_for(WorkerRegistration, member) for _, member in rows])
        except errors.StoreError as error:
            log.debug("cannot read the worker registry, so workers do not take turns: %s", error)
            workers = {}
        else:
            workers = {
                worker.worker_instance_id: QueueMatcher(
                    namespace,
                    worker.lanes,
                    worker.capabilities,
                    worker.kinds,
                    worker.versions,
                    registered_formats(worker.journal_formats),
                )
                for _, _, worker in loaded.rows
                if isinstance(worker, WorkerRegistration)
                and not worker.draining
                and worker.expires_at > loaded.now
            }
        if len(namespaces) >= REMEMBERED_MAX:
            namespaces.clear()
        namespaces[namespace] = time.monotonic() + TRUSTED_S, workers
        return workers


def delay_ms(rank: int) -> int:
    """Return how long the worker of this rank waits before it tries."""
    return min(rank, LAST_TURN) * TURN_MS


def _rank(key: str, workers: Iterable[str]) -> list[str]:
    return sorted(workers, key=lambda worker: hashlib.blake2s(f"{key}/{worker}".encode()).digest())
