"""Django's PostgreSQL pool, while a thread that has one of its connections waits in a call of ``task``.

The thread may be waiting for others that need the pool. It cannot return its connection, because nothing
shows whether it relies on the session's state. So the pool opens another in its place, if a thread of the
same run waits for the pool, or any thread has waited for half of the pool's timeout.
"""

from __future__ import annotations

import sys
import threading
import time
from contextlib import suppress
from queue import Empty
from typing import TYPE_CHECKING, Any, Final, TypeVar

from flowfabric.reruns.branches import active_branch
from flowfabric.util.django_support import is_django_ready

if TYPE_CHECKING:
    from queue import SimpleQueue

T = TypeVar("T")

POLL_S: Final = 0.05
"""How often a waiting thread checks whether other threads are waiting for its connection's pool."""

_lock: Final = threading.Lock()


class WatchedPool:
    """A replacement for a pool's ``getconn``, which notes the threads that wait for a connection.

    Attributes:
        holders: the ids of the threads that have a connection and wait in a call of ``task``.
    """

    def __init__(self, pool: Any) -> None:
        self._pool, self._getconn = pool, pool.getconn
        self._requests: dict[int, tuple[object, float]] = {}
        self.holders: set[int] = set()

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Take a connection from the pool."""
        branch, thread = active_branch.get(), threading.get_ident()
        self._requests[thread] = None if branch is None else branch.run, time.monotonic()
        try:
            return self._getconn(*args, **kwargs)
        finally:
            del self._requests[thread]

    def make_room(self, run: object) -> None:
        """Open one more connection if a holder of this run stands in a request's way."""
        pool, overdue = self._pool, time.monotonic() - self._pool.timeout / 2
        if not any(other is run or since <= overdue for other, since in self._requests.copy().values()):
            return
        with _lock:
            statistics, limits = pool.get_stats(), (pool.min_size, pool.max_size)
            size = statistics["pool_size"]
            if statistics.get("requests_waiting") and pool.max_size <= size < pool.max_size + len(
                self.holders
            ):
                # With its limits restored, the pool closes the surplus connection by itself.
                pool.resize(size + 1)
                pool.resize(*limits)


def held_pools() -> list[WatchedPool]:
    """Return the pools from which this thread has a connection, and watch them from now on."""
    database = sys.modules.get("django.db") if "psycopg_pool" in sys.modules and is_django_ready() else None
    pools = []
    for connection in () if database is None else database.connections.all(initialized_only=True):
        is_open = connection.vendor == "postgresql" and connection.connection is not None
        if is_open and (pool := getattr(connection, "pool", None)):
            with _lock:
                if not isinstance(pool.getconn, WatchedPool):
                    pool.getconn = WatchedPool(pool)
            pools.append(pool.getconn)
    return pools


def wait_holding(pools: list[WatchedPool], run: object, inbox: SimpleQueue[T]) -> T:
    """Wait for an item, and meanwhile keep this thread's connections from starving other threads."""
    try:
        while True:
            with suppress(Empty):
                return inbox.get(timeout=POLL_S if pools else None)
            for pool in pools:
                pool.holders.add(threading.get_ident())
                pool.make_room(run)
    finally:
        for pool in pools:
            pool.holders.discard(threading.get_ident())
