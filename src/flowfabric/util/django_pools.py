"""Returning connections to Django's PostgreSQL pool before their thread has ended.

Django returns a connection at the end of a web request. A handler's thread may instead wait for other threads
that need the pool. Its connection can be returned meanwhile unless it is *pinned*: it has a transaction, a
cursor or session state that the thread's next connection would lack.
"""

from __future__ import annotations

import re
import sys
from importlib import import_module
from queue import Empty
from typing import TYPE_CHECKING, Any, Final, TypeVar
from weakref import WeakSet

from flowfabric.util.django_support import close_connection, idle_connections, is_django_ready

if TYPE_CHECKING:
    from collections.abc import Callable
    from queue import SimpleQueue

T = TypeVar("T")

POLL_S: Final = 0.05
"""How often a waiting thread checks whether other threads are waiting for its connection's pool."""

_SESSION_STATEMENT: Final = re.compile(
    r"(?:^|;|\*/|--.*\n)\s*(?:SET\s+(?!LOCAL\b|TRANSACTION\b|CONSTRAINTS\b)|(?:LISTEN|PREPARE|DECLARE|DO|CALL)\b)"
    r"|\b(?:CREATE|REPLACE|LOCAL|INTO)\s+TEMP(?:ORARY)?\b|\bset_config\b|_advisory_lock",
    re.IGNORECASE,
)


class _Session:
    """The use that a thread has made of a connection since it took it from the pool."""

    def __init__(self, connection: Any) -> None:
        self.has_state = False
        self.cursors: WeakSet[Any] = WeakSet()
        self._create_cursor, connection.create_cursor = connection.create_cursor, self._note_cursor
        # Django's `execute_wrapper` blocks remove the last item.
        connection.execute_wrappers.insert(0, self._note_statement)

    def _note_cursor(self, name: str | None = None) -> Any:
        cursor = self._create_cursor(name)
        self.cursors.add(cursor)
        return cursor

    def _note_statement(self, execute: Callable[..., Any], sql: object, *args: Any) -> Any:
        self.has_state = self.has_state or not isinstance(sql, str) or bool(_SESSION_STATEMENT.search(sql))
        return execute(sql, *args)


def watch_pools() -> None:
    """Track the pooled connections that this process takes from now on. Any others count as pinned."""
    if is_django_ready():
        import_module("django.db.backends.signals").connection_created.connect(_begin_session)


def wait_sharing_connections(inbox: SimpleQueue[T]) -> T:
    """Wait for an item, and meanwhile return this thread's unpinned connections if their pool runs out."""
    while "psycopg_pool" in sys.modules and (connections := _unpinned_connections()):
        try:
            return inbox.get(timeout=POLL_S)
        except Empty:
            for connection in connections:
                if connection.pool.get_stats().get("requests_waiting"):
                    close_connection(connection)
    return inbox.get()


def return_connections() -> None:
    """Return this thread's unpinned connections to their pools."""
    for connection in _unpinned_connections():
        close_connection(connection)


def _begin_session(connection: Any, **_: object) -> None:
    if connection.vendor == "postgresql" and getattr(connection, "pool", None):
        session = vars(connection).get("flowfabric_session") or _Session(connection)
        session.has_state, session.cursors = False, WeakSet()
        connection.flowfabric_session = session


def _unpinned_connections() -> list[Any]:
    return [
        connection
        for connection in idle_connections()
        if (session := vars(connection).get("flowfabric_session")) is not None
        and not session.has_state
        and all(cursor.closed for cursor in session.cursors)
        and connection.autocommit
        and connection.connection.info.transaction_status.name == "IDLE"
    ]
