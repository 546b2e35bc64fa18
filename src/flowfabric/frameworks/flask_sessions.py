"""The checks of the Flask-SQLAlchemy session of a handler's own code, outside its steps.

Each step has a session of its own. So a connection that the handler's session holds is missing in the pool
while the step needs one, and a step's commit does not save a row that the handler has loaded.

A session does not tell whether it is connected or what it has flushed, so SQLAlchemy's events note that.
"""

import logging
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final, TypeAlias
from weakref import WeakKeyDictionary, WeakSet, ref

lazy from flask import Flask
lazy from sqlalchemy import event, inspect, orm
lazy from sqlalchemy.orm import Session, SessionTransaction

from flowfabric.util.user_warnings import warn
from flowfabric.util.warning_codes import Code

log = logging.getLogger("flowfabric.worker")

Write: TypeAlias = tuple[Any, ...]
"""An unsaved write: its row's ``InstanceState``, or None for a statement, and the change's identity."""

_own_contexts: Final[ContextVar[tuple[tuple[Context, Flask], ...]]] = ContextVar(
    "flowfabric_flask_contexts", default=()
)
"""The contexts and apps in which the sessions of the current handler and its enclosing branches are found."""
_connected: Final[WeakSet[SessionTransaction]] = WeakSet()
_flushed: Final[WeakKeyDictionary[SessionTransaction, list[Write]]] = WeakKeyDictionary()
"""The writes that the open transaction of a handler or a branch has sent to the database."""
_committed: Final[WeakSet[SessionTransaction]] = WeakSet()


def watch_sessions() -> None:
    """Listen to the events of sessions, if the program uses Flask-SQLAlchemy."""
    if "flask_sqlalchemy" not in sys.modules:
        return
    listeners: dict[str, Any] = {
        "after_begin": _note_begin,
        "before_flush": _note_flush,
        "after_commit": _note_commit,
    }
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
        token = _own_contexts.set((*_own_contexts.get(), (context, app)))
        try:
            yield
        finally:
            _own_contexts.reset(token)
        session = _session_in(context, app)
        transaction = None if session is None else session.get_transaction()
        is_changed = session is not None and bool(_unsaved(session))
    # The app may commit when the context is torn down.
    if is_changed and transaction not in _committed:
        warn(
            log,
            Code.SESSION_UNSAVED,
            "the handler's own db.session ends with changes that were not committed, so they are lost",
            "Make these changes in a step, and commit there",
        )


def warn_of_held_connection(describe_step: Callable[[], str]) -> None:
    """Warn if a step starts while the session of its handler, or of a branch around it, is connected."""
    for context, app in _own_contexts.get():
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


def unsaved_writes(exempt: Iterable[object], among: Sequence[object] | None) -> set[Write]:
    """Return the unsaved writes in the sessions of the current handler and its enclosing branches.

    Args:
        exempt: the values of the handler's dependencies. A session among them is its provider's concern.
        among: the rows and sessions whose writes count, or None for all. In the session of the current
            branch all count, because no other branch uses it.
    """
    writes, exempt_ids = set[Write](), set(map(id, exempt))
    contexts = _own_contexts.get()
    for position, (context, app) in enumerate(contexts):
        if (session := _session_in(context, app)) is not None and id(session) not in exempt_ids:
            is_of_branch = 0 < position == len(contexts) - 1
            is_whole = among is None or is_of_branch or any(value is session for value in among)
            writes |= _unsaved(session, None if is_whole else among)
    return writes


def _session_in(context: Context, app: Flask) -> Session | None:
    """Return the session of an application context, without creating one."""
    registry = getattr(getattr(app.extensions.get("sqlalchemy"), "session", None), "registry", None)
    if registry is None or not context.copy().run(registry.has):
        return None
    session: Session = context.copy().run(registry)
    return session


def _unsaved(session: Session, among: Iterable[object] | None = None) -> set[Write]:
    """Return a session's unsaved writes, or only those of the rows among some values."""
    transaction = session.get_transaction()
    flushed = () if transaction is None else _flushed.get(transaction, ())
    if among is None:
        return {*flushed, *_unflushed(session)}
    states = {one for value in among if isinstance(one := inspect(value, False), orm.InstanceState)}  # noqa: FBT003
    rows = [state.obj() for state in states if state.session is session]
    return {*(write for write in flushed if write[0] in states), *_unflushed(session, rows)}


def _unflushed(session: Session, rows: Iterable[Any] | None = None) -> Iterator[Write]:
    """Yield the writes that a flush would send. Reading a row's history loads nothing."""
    deleted = session.deleted
    for row in (*session.new, *session.dirty, *deleted) if rows is None else rows:
        state = inspect(row)
        if state.pending or row in deleted:
            yield state, state.pending
        for attribute in state.attrs:
            if (history := attribute.history).has_changes():
                yield state, attribute.key, len(history.deleted or ()), *map(id, history.added or ())


def _is_own(session: Session) -> bool:
    return any(_session_in(context, app) is session for context, app in _own_contexts.get())


def _note_begin(session: Session, begun: SessionTransaction, connection: Any) -> None:
    if begun.nested or not _is_own(session) or (transaction := session.get_transaction()) is None:
        return
    _connected.add(transaction)
    reference = ref(transaction)

    def note_statement(
        _connection: Any, cursor: Any, _sql: str, _values: Any, context: Any, _many: Any
    ) -> None:
        own = reference()
        has_written = context.is_crud or (cursor.description is None and cursor.rowcount > 0)
        # The statements of a flush have been noted by row. Only a private attribute tells them apart.
        if has_written and own is not None and not getattr(own.session, "_flushing", True):
            _note_writes(own.session, [(None, object())])

    if not getattr(connection, "_is_autocommit_isolation", bool)():
        event.listen(connection, "after_cursor_execute", note_statement)


def _note_flush(session: Session, *_: Any) -> None:
    if _is_own(session):
        _note_writes(session, _unflushed(session))


def _note_writes(session: Session, writes: Iterable[Write]) -> None:
    # A savepoint may be undone.
    if not session.in_nested_transaction() and (transaction := session.get_transaction()) is not None:
        _flushed.setdefault(transaction, []).extend(writes)


def _note_commit(session: Session) -> None:
    if not session.in_nested_transaction() and (transaction := session.get_transaction()) is not None:
        _committed.add(transaction)
