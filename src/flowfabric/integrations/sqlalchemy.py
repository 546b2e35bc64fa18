"""SQLAlchemy integration: submitting in a session's transaction, and steps that commit exactly once.

A sync function of ``once`` that has a result is refused on the event loop if a codec has an ``async def
encode``. ``asyncio.to_thread`` avoids that.
"""

import inspect
import re
import sqlite3
from collections import UserDict
from collections.abc import Awaitable, Callable, Coroutine, Generator
from datetime import UTC, datetime
from functools import partial
from typing import Any, Concatenate, Final, overload

lazy from sqlalchemy import ColumnClause
lazy from sqlalchemy.orm import Session, SessionTransaction

from flowfabric.contracts.limits import JOURNAL_BYTES_MAX
from flowfabric.errors import InvalidInput, TransactionRequired, UnusableConnection
from flowfabric.task.calls.database_steps import (
    READ_SETTINGS,
    SETTINGS,
    TABLE,
    DatabaseStep,
    ends_transaction,
    have_settings_changed,
    needs_transactions,
    sqlstate_of,
)
from flowfabric.util.blocks import transparent_context
from flowfabric.util.extras import install_advice
lazy from flowfabric import FlowFabric, SyncTask, Task, sync
lazy from flowfabric.client.transactions import SyncTransaction, Transaction

try:
    from sqlalchemy import (
        Column,
        Connection,
        DateTime,
        LargeBinary,
        MetaData,
        String,
        Table,
        event,
        false,
        func,
        literal_column,
        select,
        true,
    )
    from sqlalchemy.dialects import postgresql
    from sqlalchemy.exc import DBAPIError, IntegrityError, UnboundExecutionError
    from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker
    from sqlalchemy.orm import scoped_session, sessionmaker
    from sqlalchemy.orm.session import SessionTransactionState
    from sqlalchemy.util import await_only, greenlet_spawn
except ImportError as error:
    # SQLAlchemy itself reports a missing greenlet as a plain ImportError.
    raise (ModuleNotFoundError if isinstance(error, ModuleNotFoundError) else ImportError)(
        f"This integration needs SQLAlchemy and greenlet. {install_advice('sqlalchemy')}", name=error.name
    ) from error


__all__ = ["once", "step_table", "within"]


_NO_ACTIVE_TRANSACTION: Final = "25P01"
_ABSENT = sentinel("_ABSENT")
_CURRENT_SETTINGS: Final[list[ColumnClause[Any]]] = list(map(literal_column, READ_SETTINGS))
_SQLITE_WRITE: Final = re.compile(r"\s*(insert|update|delete|replace)\b", re.IGNORECASE)
"""The statements before which sqlite3 begins a transaction."""
_SET_FOREIGN_KEYS: Final = re.compile(
    r"\s*pragma\s+(?:\w+\.)?foreign_keys\s*[=(]\s*['\"]?(\w+)", re.IGNORECASE
)

step_table: Final = Table(
    TABLE,
    MetaData(),
    Column("step_key", String(36), primary_key=True),
    Column("result", LargeBinary(JOURNAL_BYTES_MAX)),
    Column("created_at", DateTime(timezone=True), nullable=False, index=True),
)
"""The table in which ``once`` records steps. Create it in your own migration."""


@overload
def within(
    ff: FlowFabric, session: AsyncSession | async_scoped_session[Any]
) -> Coroutine[Any, Any, Transaction]: ...


@overload
def within(ff: FlowFabric | sync.FlowFabric, session: Session | scoped_session[Any]) -> SyncTransaction: ...


def within(ff: FlowFabric | sync.FlowFabric, session: Any) -> Any:
    """Return ``ff.within`` for a session's current transaction. Await the result for an ``AsyncSession``.

    For a scoped session, the session of the current scope is used. The session is flushed first, so new
    rows have their ids and hold their locks before anything is submitted. Each call on the result belongs to
    the savepoint that is open at that time, and raises ``TransactionRequired`` after the transaction.

    Raises:
        TypeError: ``session`` is not a session.
        UnusableConnection: the session has no ``bind``, or its driver cannot be used with the store.
    """
    if not hasattr(session, "flush"):
        raise TypeError(
            f"within takes a Session or an AsyncSession, but got a value of type {type(session).__name__}. "
            "For a connection, pass Session(connection) or AsyncSession(connection)."
        )

    def join(sync_session: Session) -> Any:
        sync_session.flush()
        try:
            connection = sync_session.connection()
        except UnboundExecutionError as error:
            raise UnusableConnection(
                "The session of within(...) has no default database. Give it the store's database as its "
                "bind, in addition to any binds."
            ) from error
        # Run a statement to start the transaction, because SQLAlchemy's asyncpg adapter defers BEGIN until
        # the first statement.
        if connection.dialect.driver == "asyncpg":
            connection.exec_driver_sql("SELECT 1")
        driver_connection: Any = connection.connection.driver_connection
        joined: Any = ff.within(driver_connection)
        core, transaction = joined._core, sync_session.get_transaction()  # noqa: SLF001

        def follow_session() -> None:
            if sync_session.get_transaction() is not transaction or not sync_session.is_active:
                raise TransactionRequired(
                    "the session's transaction has ended or failed since within(...) was called. Call "
                    "within(ff, session) again in each transaction."
                )
            # A session sends the SAVEPOINT of `begin_nested` only when it is next asked for the connection.
            sync_session.connection(bind_arguments={"bind": connection})

        async def prepare() -> None:
            if core.is_awaited:
                await greenlet_spawn(follow_session)
            else:
                follow_session()

        core.before_each_call(prepare)
        return joined

    if isinstance(session, (scoped_session, async_scoped_session)):
        session = session()
    return session.run_sync(join) if isinstance(session, AsyncSession) else join(session)


@overload
def once[A: AsyncSession, **P, R](
    task: Task | SyncTask,
    sessions: async_sessionmaker[A],
    function: Callable[Concatenate[A, P], Awaitable[R]],
) -> Callable[P, Coroutine[object, None, R]]: ...


@overload
def once[S: Session, **P, R](
    task: Task | SyncTask, sessions: sessionmaker[S], function: Callable[Concatenate[S, P], R]
) -> Callable[P, R]: ...


def once(task: Task | SyncTask, sessions: Any, function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a step function whose database writes are committed exactly once, even after a crash.

    Call it inside a step, as ``once(task, sessions, extend)(user)``. The function gets a new session
    before its other arguments. Its writes, the step's key and its result are committed together, so a later
    try of the step returns that result without calling the function.

    Args:
        task: the handler's task.
        sessions: a ``sessionmaker`` or an ``async_sessionmaker`` for a database that has ``step_table``.
        function: the function. It must not commit, roll back, wait or make steps. Its first use of the
            session may be ``session.connection(execution_options=...)``, to choose an isolation level.

    Raises:
        TypeError: ``sessions`` is not a session factory, or is sync although the function is async.
    """
    step = DatabaseStep(task, function, await_only if isinstance(sessions, async_sessionmaker) else None)
    if not isinstance(sessions, (sessionmaker, async_sessionmaker)):
        raise TypeError(
            f"once takes a sessionmaker or an async_sessionmaker, not a {type(sessions).__name__}"
        )
    if isinstance(sessions, sessionmaker) and inspect.iscoroutinefunction(function):
        raise TypeError("an async function needs an async_sessionmaker")

    def run_sync(*args: Any, **kwargs: Any) -> Any:
        with step.running() as key, sessions() as session:
            transaction = _StepTransaction(step, key, session)
            if transaction.begin():
                with transaction.unless_taken():
                    transaction.commit(function(session, *args, **kwargs))
            return step.decode(transaction.result)

    async def run_async(*args: Any, **kwargs: Any) -> Any:
        with step.running() as key:
            async with sessions() as session:
                transaction = await session.run_sync(partial(_StepTransaction, step, key))
                if await session.run_sync(lambda _: transaction.begin()):
                    with transaction.unless_taken():
                        value = function(session, *args, **kwargs)
                        value = await value if inspect.isawaitable(value) else value
                        await session.run_sync(lambda _: transaction.commit(value))
            return step.decode(transaction.result)

    return step.wrap(run_sync) if isinstance(sessions, sessionmaker) else step.wrap(run_async)


class _WatchedInfo(UserDict[Any, Any]):
    """A view of ``Session.info`` that notes which keys are read."""

    def __init__(self, info: dict[Any, Any]) -> None:
        self.data = info
        self.read: set[Any] = set()

    def __getitem__(self, key: Any) -> Any:
        self.read.add(key)
        return self.data[key]

    def __contains__(self, key: object) -> bool:
        self.read.add(key)
        return key in self.data


class _StepTransaction:
    """The transaction of one try of a database step.

    The key is inserted before the function is called, so that a second try waits and then skips the function.
    SQLAlchemy ignores execution options for a transaction that has begun. So if the function passes any
    in its first use of the session, the transaction is begun again with them. Other set-up that
    comes too late is refused.

    Attributes:
        result: the encoded result, once this try or another try has committed.
    """

    def __init__(self, step: DatabaseStep, key: str, session: Session) -> None:
        self.result: bytes | None = None
        self._step, self._key, self._session = step, key, session
        self._get_connection = session.connection
        try:
            # A session that routes by statement must choose the database that takes writes.
            self._bind = session.get_bind(clause=step_table.insert())
        except UnboundExecutionError as error:
            raise InvalidInput(
                "The sessions of once(...) have no database for step_table. Give them a bind, or add "
                "step_table to their binds.",
                field="sessions",
            ) from error
        # A transaction that the caller has opened cannot be begun again.
        self._is_used = isinstance(self._bind, Connection) and self._bind.in_transaction()
        self._is_ended = self._is_committing = self._is_taken = False
        self._own_options: dict[str, Any] = {}
        self._info_at_begin: dict[Any, Any] = {}
        self._has_written = False
        self._settings: tuple[Any, ...] = ()

    def begin(self) -> bool:
        """Insert the step's key, and return True. If another try has committed it, read that try's result."""
        read_keys = self._begin_and_watch_info()
        schemas = self._connect().get_execution_options().get("schema_translate_map")
        # The statements for the key must not follow the schema or the cursors that the function chooses.
        self._own_options = {"schema_translate_map": schemas, "stream_results": False, "yield_per": None}
        if not self._insert_key():
            return False
        self._info_at_begin = {key: self._session.info.get(key, _ABSENT) for key in read_keys}
        event.listen(self._session, "after_begin", self._note_begin)
        event.listen(self._session, "before_commit", self._refuse_commit)
        event.listen(self._session, "after_transaction_end", self._note_end)
        # No event reports the options that a session ignores.
        self._session.connection = self._connection_for_function  # type: ignore[method-assign]
        return True

    @transparent_context
    def unless_taken(self) -> Generator[None]:
        """Discard the block's error if another try has committed, because that try's result counts."""
        try:
            yield
        except Exception:
            if not self._is_taken:
                raise

    def commit(self, value: Any) -> None:
        """Store the function's result with the key, and commit."""
        transaction = self._session.get_transaction()
        if self._is_ended or transaction is None:
            raise ends_transaction()
        self._session.flush()
        self._info_at_begin = {}
        data = self._step.encode(value)
        if not self._store_result(self._step.to_row(data)):
            raise ends_transaction()
        self._step.require_awaited()
        self._is_committing = True
        # No public attribute says whether every bind has committed. The state changes again when the
        # transaction closes, which a listener that raises in `after_commit` prevents.
        states: list[object] = []
        event.listen(self._session, "after_commit", lambda _: states.append(transaction._state))  # noqa: SLF001
        event.listen(self._session, "before_commit", self._commit_other_binds)
        try:
            self._session.commit()
        except Exception as error:
            if SessionTransactionState.COMMITTED not in (*states, transaction._state):  # noqa: SLF001
                raise
            self._step.log_failed_callback(error)
        self.result = data

    def _store_result(self, data: bytes) -> bool:
        """Return False if the key's row is gone, which means that the function has rolled back."""
        connection, columns = self._connection, step_table.c
        if connection.dialect.name != "postgresql":
            update = step_table.update().where(columns.step_key == self._key).values(result=data)
            return connection.execute(update, execution_options=self._own_options).rowcount == 1
        # An UPDATE reads the table, which makes unrelated SERIALIZABLE steps conflict. An upsert does not.
        upsert = (
            postgresql.insert(step_table)
            .values(step_key=self._key, created_at=datetime.now(UTC))
            .on_conflict_do_update(index_elements=[columns.step_key], set_={"result": data})
            .returning(columns.result.is_not(None))
        )
        current = tuple(
            connection.execute(select(*_CURRENT_SETTINGS), execution_options=self._own_options).one()
        )
        if has_changed := have_settings_changed(self._settings, current):
            self._set_locally(self._settings)
        is_stored = bool(connection.scalar(upsert, execution_options=self._own_options))
        if has_changed:
            self._set_locally(current)
        return is_stored

    def _set_locally(self, settings: tuple[Any, ...]) -> None:
        calls = [func.set_config(*setting, true()) for setting in zip(SETTINGS, settings[:-1], strict=True)]
        self._connection.execute(select(*calls), execution_options=self._own_options)

    def _commit_other_binds(self, session: Session) -> None:
        """Commit the session's other connections first, so that a committed key implies all writes.

        SQLAlchemy commits them in an arbitrary order, and its own commit then finds nothing to do.
        """
        transaction = session.get_transaction()
        if transaction is None or session.twophase or session.in_nested_transaction():
            return
        session.flush()
        for connection, _, _, is_own in set(transaction._connections.values()):  # noqa: SLF001
            if is_own and connection is not self._connection:
                dialect = connection.dialect
                try:
                    dialect.do_commit(connection.connection)
                except dialect.loaded_dbapi.Error as error:
                    raise DBAPIError.instance(
                        None, None, error, dialect.loaded_dbapi.Error, dialect=dialect
                    ) from error

    def _begin_and_watch_info(self) -> set[Any]:
        """Begin the transaction, and return the keys of ``Session.info`` that its listeners have read."""
        session: Any = self._session
        if not session.dispatch.after_begin:
            return set()
        watched = session.info = _WatchedInfo(session.info)
        try:
            self._connect()
        finally:
            if session.info is watched:
                session.info = watched.data
        return watched.read

    def _refuse_late_info(self) -> None:
        """Raise if the function has set a value for the listeners, which have run without it."""
        for key, seen in self._info_at_begin.items():
            if (value := self._session.info.get(key, _ABSENT)) is not seen and value != seen:
                raise InvalidInput(
                    f"The function of once(...) set session.info[{key!r}], but an after_begin listener had "
                    "read it already, because once(...) begins the transaction first. Pass the value as "
                    "sessionmaker(..., info=...), or run the listener's statements in the function.",
                    field="once",
                )
        # After the first use of the connection, a plain session would not call the listeners either.
        self._info_at_begin = {}

    def _connect(self, options: Any = None) -> Connection:
        if not (self._session.autobegin or self._session.in_transaction()):
            self._session.begin()
        return self._get_connection(bind_arguments={"clause": step_table.insert()}, execution_options=options)

    def _insert_key(self, options: Any = None) -> bool:
        """Return whether the key was free. This waits for an open transaction that has inserted it."""
        connection = self._connection = self._connect(options)
        if connection.get_execution_options().get("postgresql_readonly"):
            raise InvalidInput(
                "The transaction of once(...) cannot be read-only, because it stores the step's key. Run a "
                "function that only reads as a plain step.",
                field="sessions",
            )
        if _commits_by_itself(connection, self._own_options):
            raise needs_transactions(field="sessions", rule="an engine with transactions, not AUTOCOMMIT")
        insert = step_table.insert().values(step_key=self._key, created_at=datetime.now(UTC))
        try:
            if connection.dialect.name == "postgresql":
                returning = insert.returning(*_CURRENT_SETTINGS)
                self._settings = tuple(
                    connection.execute(returning, execution_options=self._own_options).one()
                )
            else:
                connection.execute(insert, execution_options=self._own_options)
        except IntegrityError:
            self._session.rollback()
            stored = select(step_table.c.result).where(step_table.c.step_key == self._key)
            if (row := self._connect().execute(stored, execution_options=self._own_options).first()) is None:
                raise
            self.result, self._is_taken = self._step.from_row(row.result), True
            return False
        self._watch(connection)
        return True

    def _connection_for_function(
        self, bind_arguments: Any = None, execution_options: Any = None
    ) -> Connection:
        """Act as ``Session.connection``, and apply the options although the transaction has begun."""
        session, arguments = self._session, bind_arguments or {}
        as_usual = partial(
            self._get_connection, bind_arguments=bind_arguments, execution_options=execution_options
        )
        was_used, self._is_used = self._is_used or session.in_nested_transaction(), True
        if self._is_ended:
            return as_usual()
        if not execution_options:
            if (connection := as_usual()) is self._connection:
                self._refuse_late_info()
            return connection
        if (arguments.get("bind") or session.get_bind(**arguments)).engine is not self._bind.engine:
            return as_usual()
        if was_used:
            level = execution_options.get("isolation_level")
            if level and level.replace("_", " ").upper() != self._connection.get_isolation_level():
                raise InvalidInput(
                    f"The transaction of once(...) is in use, so it cannot become {level}. Ask for the level "
                    "in the function's first use of the session, or set it on the engine.",
                    field="once",
                )
            return as_usual()

        # Unlike a rollback, a reset leaves the changes of the objects that the function has added.
        objects, deleted = list(session), list(session.deleted)
        session.reset()
        self._info_at_begin = {}
        is_inserted = False
        try:
            is_inserted = self._insert_key(execution_options)
        finally:
            if not is_inserted:
                session.reset()  # a function that catches the error must not write in AUTOCOMMIT mode
        if not is_inserted:
            raise InvalidInput("Another try of this step has committed; its result is used.", field="once")
        self._is_ended = False
        session.add_all(objects)
        for instance in deleted:
            session.delete(instance)
        return self._connection

    def _watch(self, connection: Connection) -> None:
        for name, listener in self._connection_listeners():
            if not event.contains(connection, name, listener):
                event.listen(connection, name, listener)

    def _connection_listeners(self) -> list[tuple[str, Callable[..., None]]]:
        return [
            ("before_cursor_execute", self._note_use),
            ("commit", self._refuse_commit_of_connection),
            ("rollback", self._note_rollback),
        ]

    def _refuse_commit(self, session: Session) -> None:
        if not self._is_committing and not session.in_nested_transaction():
            self._is_ended = True
            raise ends_transaction()

    def _refuse_commit_of_connection(self, connection: Connection) -> None:
        if not self._is_committing:
            # SQLAlchemy sends no ROLLBACK after a commit that has raised, so the connection is discarded.
            connection.invalidate()
            self._is_ended = True
            raise ends_transaction()

    def _note_begin(
        self, _session: Session, _transaction: SessionTransaction, connection: Connection
    ) -> None:
        self._is_used = True
        # After a rollback the session takes a new connection, which would commit writes without the key.
        if self._is_ended and connection.engine is self._bind.engine:
            self._connection = connection
            self._watch(connection)

    def _note_use(self, connection: Connection, _cursor: Any, statement: str, *_arguments: Any) -> None:
        self._is_used = True
        self._refuse_late_info()
        if connection.dialect.name != "sqlite" or self._has_written:
            return
        self._has_written = _SQLITE_WRITE.match(statement) is not None
        if pragma := _SET_FOREIGN_KEYS.match(statement):
            value = pragma[1].lower()
            is_wanted = int(value) != 0 if value.isdecimal() else value in ("on", "yes", "true")
            if is_wanted != bool(connection.exec_driver_sql("PRAGMA foreign_keys").scalar()):
                raise InvalidInput(
                    "SQLite ignores PRAGMA foreign_keys in a transaction, and once(...) has begun one. Send "
                    "it from a listener for the engine's connect event.",
                    field="once",
                )

    def _note_rollback(self, _connection: Connection) -> None:
        self._is_ended = True

    def _note_end(self, _session: Session, transaction: SessionTransaction) -> None:
        if transaction.parent is None:
            self._is_ended = True
            # The connection may belong to the caller, and outlive the session.
            for name, listener in self._connection_listeners():
                if event.contains(self._connection, name, listener):
                    event.remove(self._connection, name, listener)


def _commits_by_itself(connection: Connection, options: dict[str, Any]) -> bool:
    """Return whether the connection's writes would escape its ``commit`` and ``rollback``. Write nothing.

    SQLite and PostgreSQL are asked, because a listener may send ``BEGIN`` for a driver that sends none.
    """
    dialect, pooled = connection.dialect, connection.connection
    if connection._is_autocommit_isolation():  # noqa: SLF001 - no public method reports this mode
        return True
    # In this mode only psycopg ends a transaction that it has not begun; other drivers ignore `commit`.
    if dialect.driver != "psycopg" and _has_autocommit_on(pooled.dbapi_connection):
        return True
    if dialect.name == "sqlite":
        # By default, sqlite3 begins a transaction only before a statement that could write.
        connection.execute(step_table.update().where(false()).values(result=None), execution_options=options)
        return getattr(pooled.driver_connection, "in_transaction", True) is False
    if dialect.name == "postgresql":
        try:
            for statement in ("SAVEPOINT flowfabric", "RELEASE SAVEPOINT flowfabric"):
                connection.exec_driver_sql(statement, execution_options=options)
        except DBAPIError as error:
            if sqlstate_of(error) == _NO_ACTIVE_TRANSACTION:
                return True
            raise
        return False
    try:
        return bool(dialect.detect_autocommit_setting(pooled.dbapi_connection))  # type: ignore[arg-type]
    except AttributeError, NotImplementedError:  # before SQLAlchemy 2.0.43, or the dialect cannot tell
        return False


def _has_autocommit_on(connection: Any) -> bool:
    # Neither aiosqlite nor its adapter passes on this attribute of sqlite3's connection.
    connection = getattr(getattr(connection, "driver_connection", None), "_conn", connection)
    try:
        return getattr(connection, "autocommit", None) is True
    except sqlite3.ProgrammingError:  # only aiosqlite's thread may read it
        return False
