"""Django's PostgreSQL pool: the connection of a thread that waits in a call of ``task`` does not count.

A handler's thread may wait for other threads that need the pool. It cannot return its connection meanwhile,
because nothing shows whether it relies on the session's state, so the pool opens another one.
"""

from __future__ import annotations

import sys
import threading
from collections import Counter
from contextlib import suppress
from queue import Empty
from typing import TYPE_CHECKING, Any, Final, TypeVar

from flowfabric.util.django_support import is_django_ready

if TYPE_CHECKING:
    from queue import SimpleQueue

T = TypeVar("T")

POLL_S: Final = 0.05
"""How often a waiting thread checks whether other threads are waiting for its connection's pool."""

_held_pools: Final[dict[int, list[Any]]] = {}
"""The pools from which each waiting thread has a connection, by the thread's id."""
_lock: Final = threading.Lock()


def wait_outside_pools(inbox: SimpleQueue[T]) -> T:
    """Wait for an item, and meanwhile let the pools replace this thread's connections if they run out."""
    if "psycopg_pool" not in sys.modules or not (pools := _own_pools()):
        return inbox.get()
    try:
        while True:
            with suppress(Empty):
                return inbox.get(timeout=POLL_S)
            with _lock:
                _held_pools[threading.get_ident()] = pools
                held = Counter(pool for others in _held_pools.values() for pool in others)
                for pool in pools:
                    _make_room(pool, held[pool])
    finally:
        with _lock:
            _held_pools.pop(threading.get_ident(), None)


def _own_pools() -> list[Any]:
    if not is_django_ready() or (database := sys.modules.get("django.db")) is None:
        return []
    return [
        connection.pool
        for connection in database.connections.all(initialized_only=True)
        if connection.vendor == "postgresql" and connection.connection and getattr(connection, "pool", None)
    ]


def _make_room(pool: Any, held: int) -> None:
    """Open one more connection if a request waits only because ``held`` connections count in the pool."""
    statistics, limits = pool.get_stats(), (pool.min_size, pool.max_size)
    size = statistics["pool_size"]
    if statistics.get("requests_waiting") and pool.max_size <= size < pool.max_size + held:
        # With its limits restored, the pool closes the surplus connection by itself.
        pool.resize(size + 1)
        pool.resize(*limits)
