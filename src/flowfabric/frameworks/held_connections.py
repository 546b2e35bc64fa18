"""The database connections that keep a sync handler from staying in memory during a wait.

Django and SQLAlchemy's ``scoped_session`` bind a connection to a thread, and rely on the thread's end to
release it. The thread of a resident handler does not end. So its Django connections are closed, which loses
nothing unless the handler's own code depends on the session, and no SQLAlchemy connection may be checked out.
Nor may a session keep rows past its commit, because a later step would get them instead of current ones.

These functions import neither library.
"""

import sys
import traceback
from collections.abc import Callable
from contextvars import ContextVar
from functools import cache
from typing import Any, Final
from weakref import WeakSet

lazy from django.db.backends.signals import connection_created
lazy from sqlalchemy import event, orm, pool

from flowfabric.frameworks.django import is_django_ready

_ORM: Final = frozenset({"django.db.models.sql.compiler", "django.db.transaction"})
"""The modules that run the SQL that Django itself writes, which that of ``raw()`` or a receiver is not."""
_CALLBACK_RUNNERS: Final = frozenset(
    {"BaseDatabaseWrapper.on_commit", "BaseDatabaseWrapper.run_and_clear_commit_hooks"}
)
"""The methods through which ``django.db.transaction`` calls the application's ``on_commit`` callbacks."""

_current: Final[ContextVar[HeldConnections | None]] = ContextVar("flowfabric_connections", default=None)


class HeldConnections:
    """One handler run's use of connections. Creating it watches the current context and its copies.

    Args:
        is_inside_step: a function that tells whether the caller is a step. A re-run would not repeat a step
            either, so no later code can rely on the session state that it sets.
    """

    def __init__(self, is_inside_step: Callable[[], bool]) -> None:
        self._is_inside_step = is_inside_step
        self._checkouts: WeakSet[Any] = WeakSet()
        self._cursors: WeakSet[Any] = WeakSet()
        self._sessions: WeakSet[Any] = WeakSet()
        self._has_session_state = False
        _current.set(self)
        if "sqlalchemy.pool" in sys.modules:
            _watch_sqlalchemy()
        if "sqlalchemy.orm" in sys.modules:
            _watch_sessions()
        if is_django_ready():
            _watch_django()

    @property
    def needs_django_session(self) -> bool:
        """Whether the handler has an open Django cursor, or may have set session state outside steps."""
        return self._has_session_state or bool(self._cursors)

    def obstacle(self) -> str:
        """Describe the connection that the run holds, or return an empty text if there is none."""
        if any(checkout.dbapi_connection is not None for checkout in self._checkouts):
            return "a SQLAlchemy session or connection of it is open"
        if any(not session.expire_on_commit and session.identity_map for session in self._sessions):
            return "a SQLAlchemy session of it has expire_on_commit=False, and is not closed"
        if self.needs_django_session:
            return "it uses raw SQL or an open cursor of Django outside steps"
        return ""

    def note_checkout(self, connection: Any) -> None:
        """Note a connection from one of SQLAlchemy's pools."""
        self._checkouts.add(connection)

    def note_session(self, session: Any) -> None:
        """Note a SQLAlchemy session that has begun a transaction."""
        self._sessions.add(session)

    def note_statement(self, connection: Any, cursor: Any) -> None:
        """Note a statement on one of Django's connections."""
        if not (self._has_session_state or self._is_inside_step()):
            self._cursors.add(cursor)  # The ORM drops it at once, except for `iterator()`.
            is_managed = connection.autocommit or connection.in_atomic_block
            self._has_session_state = not (is_managed and _is_called_by_orm())


def _is_called_by_orm() -> bool:
    """Return whether Django, and not the application, wrote the statement that is being executed."""
    for frame, _ in traceback.walk_stack(None):
        if frame.f_code.co_qualname in _CALLBACK_RUNNERS:
            return False
        if frame.f_globals.get("__name__") in _ORM:
            return True
    return False


@cache
def _watch_sqlalchemy() -> None:
    def note(_connection: object, _record: object, proxy: Any) -> None:
        if (held := _current.get()) is not None:
            held.note_checkout(proxy)

    event.listen(pool.Pool, "checkout", note)


@cache
def _watch_sessions() -> None:
    def note(session: Any, _transaction: object, _connection: object) -> None:
        if (held := _current.get()) is not None:
            held.note_session(session)

    event.listen(orm.Session, "after_begin", note)


@cache
def _watch_django() -> None:
    def wrap(connection: Any, **_: object) -> None:
        if _current.get() is not None and _execute not in connection.execute_wrappers:
            connection.execute_wrappers.insert(0, _execute)  # Django's context manager pops the last one.

    connection_created.connect(wrap, weak=False)


def _execute(execute: Callable[..., Any], sql: Any, params: Any, many: Any, context: dict[str, Any]) -> Any:
    if (held := _current.get()) is not None:
        held.note_statement(context["connection"], context["cursor"])
    return execute(sql, params, many, context)
