"""Django's PostgreSQL pool, while a thread that has one of its connections waits in a call of ``task``.

The thread may be waiting for others that need the pool. It cannot return its connection, because nothing
shows whether it relies on the session's state. So the pool opens another in its place, if a thread of the
same run waits for the pool, or any thread has waited for half of the pool's timeout.

Above its ``max_size``, the pool closes each connection that returns. So that limit stays raised while the
thread waits.
"""

import sys
import threading
import time
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, Final

from flowfabric.frameworks.django import is_django_ready
from flowfabric.reruns.branches import active_branch

POLL_S: Final = 0.05
"""How often a waiting thread checks whether other threads are waiting for its connection's pool."""

_lock: Final = threading.Lock()


class WatchedPool:
    """A replacement for a pool's ``getconn``, which notes the threads that wait for a connection."""

    def __init__(self, pool: Any) -> None:
        self._pool, self._getconn = pool, pool.getconn
        self._requests: dict[int, tuple[object, float]] = {}
        self._holders = 0
        """The number of threads that have a connection and wait in a call of ``task``."""
        self._extra = 0
        """The amount by which the pool's ``max_size`` is raised."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Take a connection from the pool."""
        branch, thread = active_branch.get(), threading.get_ident()
        self._requests[thread] = None if branch is None else branch.run, time.monotonic()
        try:
            return self._getconn(*args, **kwargs)
        finally:
            del self._requests[thread]

    def count_holders(self, change: int) -> None:
        """Count a thread that begins or ends its wait. The pool may keep an extra connection for each."""
        pool = self._pool
        with _lock:
            self._holders += change
            max_size = pool.max_size - self._extra
            extra = min(self._holders, max(0, pool.get_stats()["pool_size"] - max_size))
            if extra != self._extra:
                pool.resize(pool.min_size, max_size + extra)
                self._extra = extra

    def make_room(self, run: object) -> None:
        """Open one more connection if a holder of this run stands in a request's way."""
        pool, overdue = self._pool, time.monotonic() - self._pool.timeout / 2
        if not any(other is run or since <= overdue for other, since in self._requests.copy().values()):
            return
        with _lock:
            statistics, min_size, max_size = pool.get_stats(), pool.min_size, pool.max_size - self._extra
            size = statistics["pool_size"]
            if statistics.get("requests_waiting") and max_size <= size < max_size + self._holders:
                pool.resize(size + 1)  # Only a higher minimum opens a connection at once.
                pool.resize(min_size, size + 1)
                self._extra = size + 1 - max_size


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


def wait_holding[T](pools: list[WatchedPool], run: object, inbox: SimpleQueue[T]) -> T:
    """Wait for an item, and meanwhile keep this thread's connections from starving other threads."""
    for pool in pools:
        pool.count_holders(1)
    try:
        while True:
            with suppress(Empty):
                return inbox.get(timeout=POLL_S if pools else None)
            for pool in pools:
                pool.make_room(run)
    finally:
        for pool in pools:
            pool.count_holders(-1)
