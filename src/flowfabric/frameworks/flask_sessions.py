"""The warnings about the Flask-SQLAlchemy session of a handler's own code, outside its steps.

Each step has a session of its own. So a connection that the handler's session holds is missing in the pool
while the step needs one, and a step's commit does not save a row that the handler has loaded.

A session does not tell whether it is connected or has flushed, so SQLAlchemy's events note that.
"""

from __future__ import annotations

import logging
import sys
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from flask import Flask
    from sqlalchemy.orm import Session, SessionTransaction

log = logging.getLogger("flowfabric.worker")

_own_contexts: Final[ContextVar[tuple[Context, ...]]] = ContextVar("flowfabric_flask_contexts", default=())
"""The contexts in which the sessions of the current handler and its enclosing branches are found."""
_connected: Final[WeakSet[SessionTransaction]] = WeakSet()
_flushed: Final[WeakSet[SessionTransaction]] = WeakSet()
_committed: Final[WeakSet[SessionTransaction]] = WeakSet()


def watch_sessions() -> None:
    """Listen to the events of sessions, if the program uses Flask-SQLAlchemy."""
    if "flask_sqlalchemy" not in sys.modules:
        return
    from sqlalchemy import event, orm  # noqa: PLC0415 - an optional dependency

    listeners = {"after_begin": _note_begin, "after_flush": _note_flush, "after_commit": _note_commit}
    for name, listener in listeners.items():
        if not event.contains(orm.Session, name, listener):
            event.listen(orm.Session, name, listener)


@contextmanager
def own_app_context(app: Flask) -> Iterator[None]:
    """Open the application context of a handler or a branch, and warn if it ends with unsaved changes.

    After an exception, they are meant to be dropped.
    """
    with app.app_context():
        context = copy_context()
        token = _own_contexts.set((*_own_contexts.get(), context))
        try:
            yield
        finally:
            _own_contexts.reset(token)
        session = _session_in(context, app)
        transaction = None if session is None else session.get_transaction()
        is_changed = session is not None and (transaction in _flushed or _has_changes(session))
    # The app may commit when the context is torn down.
    if is_changed and transaction not in _committed:
        warn(
            log,
            Code.SESSION_UNSAVED,
            "the handler's own db.session ends with changes that were not committed, so they are lost",
            "A step has another session: pass it ids instead of rows, and load, change and commit them there",
        )


def warn_of_held_connection(app: Flask, describe_step: Callable[[], str]) -> None:
    """Warn if a step starts while the session of its handler, or of a branch around it, is connected."""
    for context in _own_contexts.get():
        if (session := _session_in(context, app)) is not None and session.get_transaction() in _connected:
            warn(
                log,
                Code.SESSION_HELD,
                f"{describe_step()} starts while the handler's own db.session holds a connection, so "
                "concurrent runs can empty the pool and wait for each other",
                "Read rows inside steps, or call db.session.close() after reading in the handler or a "
                "dependency",
                place="",
            )


def _session_in(context: Context, app: Flask) -> Session | None:
    """Return the session of an application context, without creating one."""
    registry = getattr(getattr(app.extensions.get("sqlalchemy"), "session", None), "registry", None)
    if registry is None or not context.copy().run(registry.has):
        return None
    session: Session = context.copy().run(registry)
    return session


def _has_changes(session: Session) -> bool:
    return bool(session.new or session.deleted) or any(map(session.is_modified, session.dirty))


def _note_begin(session: Session, *_: Any) -> None:
    if _own_contexts.get() and (transaction := session.get_transaction()) is not None:
        _connected.add(transaction)


def _note_flush(session: Session, *_: Any) -> None:
    is_watched = _own_contexts.get() and not session.in_nested_transaction()  # A savepoint may be undone.
    if is_watched and (transaction := session.get_transaction()) is not None and _has_changes(session):
        _flushed.add(transaction)


def _note_commit(session: Session) -> None:
    if not session.in_nested_transaction() and (transaction := session.get_transaction()) is not None:
        _committed.add(transaction)
