"""SQLAlchemy integration: submitting in a session's transaction, and steps that commit exactly once."""

from __future__ import annotations

import inspect
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Concatenate, Final, ParamSpec, TypeVar, overload

from sqlalchemy import Column, DateTime, LargeBinary, MetaData, String, Table, event, select
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker
from sqlalchemy.orm import scoped_session, sessionmaker

from flowfabric.contracts.limits import JOURNAL_BYTES_MAX
from flowfabric.errors import InvalidInput
from flowfabric.task.calls.database_steps import TABLE, DatabaseStep, ends_transaction

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine

    from sqlalchemy import Connection
    from sqlalchemy.orm import Session, SessionTransaction

    from flowfabric import FlowFabric, SyncTask, Task, sync
    from flowfabric.client.transactions import SyncTransaction, Transaction

__all__ = ["once", "step_table", "within"]

P = ParamSpec("P")
R = TypeVar("R")
S = TypeVar("S", bound="Session")
A = TypeVar("A", bound=AsyncSession)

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
    rows have their ids and hold their locks before anything is submitted. Do not use the result after the
    transaction has ended, because its connection returns to the pool.

    Raises:
        UnusableConnection: the session's driver cannot be used with the store.
    """

    def join(sync_session: Session) -> Any:
        sync_session.flush()
        connection = sync_session.connection()
        # Run a statement to start the transaction, because SQLAlchemy's asyncpg adapter defers BEGIN until
        # the first statement.
        if connection.dialect.driver == "asyncpg":
            connection.exec_driver_sql("SELECT 1")
        driver_connection: Any = connection.connection.driver_connection
        return ff.within(driver_connection)

    if isinstance(session, (scoped_session, async_scoped_session)):
        session = session()
    return session.run_sync(join) if isinstance(session, AsyncSession) else join(session)


@overload
def once(
    task: Task | SyncTask,
    sessions: async_sessionmaker[A],
    function: Callable[Concatenate[A, P], Awaitable[R]],
) -> Callable[P, Coroutine[object, None, R]]: ...


@overload
def once(
    task: Task | SyncTask, sessions: sessionmaker[S], function: Callable[Concatenate[S, P], R]
) -> Callable[P, R]: ...


def once(task: Task | SyncTask, sessions: Any, function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a step function whose database writes are committed exactly once, even after a crash.

    Use it as ``task.step("extend", once(task, sessions, extend), user)``. The function gets a new session
    before its other arguments. Its writes, the step's key and its result are committed together, so a later
    try of the step returns that result without calling the function.

    Args:
        task: the handler's task.
        sessions: a ``sessionmaker`` or an ``async_sessionmaker`` for a database that has ``step_table``.
        function: the function. It must not commit, roll back, wait or make steps.

    Raises:
        TypeError: ``sessions`` is not a session factory, or is sync although the function is async.
    """
    step = DatabaseStep(task, function)
    if not isinstance(sessions, (sessionmaker, async_sessionmaker)):
        raise TypeError(
            f"once takes a sessionmaker or an async_sessionmaker, not a {type(sessions).__name__}"
        )
    if isinstance(sessions, sessionmaker) and inspect.iscoroutinefunction(function):
        raise TypeError("an async function needs an async_sessionmaker")

    def run_sync(*args: Any, **kwargs: Any) -> Any:
        with step.running() as key, sessions() as session:
            transaction = _StepTransaction(step, key)
            if transaction.begin(session):
                transaction.commit(session, function(session, *args, **kwargs))
            return step.decode(transaction.result)

    async def run_async(*args: Any, **kwargs: Any) -> Any:
        with step.running() as key:
            transaction = _StepTransaction(step, key)
            async with sessions() as session:
                if await session.run_sync(transaction.begin):
                    value = function(session, *args, **kwargs)
                    value = await value if inspect.isawaitable(value) else value
                    await session.run_sync(transaction.commit, value)
            return step.decode(transaction.result)

    return step.wrap(run_sync) if isinstance(sessions, sessionmaker) else step.wrap(run_async)


class _StepTransaction:
    """The transaction of one try of a database step.

    Attributes:
        result: the encoded result, once this try or an earlier try has committed.
    """

    def __init__(self, step: DatabaseStep, key: str) -> None:
        self.result: bytes | None = None
        self._step, self._key = step, key
        self._is_ended = False

    def begin(self, session: Session) -> bool:
        """Insert the step's key, and return True. If another try has committed it, read that try's result.

        The insert waits for an open transaction that has inserted the same key.
        """
        connection = self._connection = _connection_of(session)
        if connection._is_autocommit_isolation():  # noqa: SLF001 - no public method reports this mode
            raise InvalidInput(field="sessions", rule="an engine with transactions, not AUTOCOMMIT")
        try:
            connection.execute(step_table.insert().values(step_key=self._key, created_at=datetime.now(UTC)))
        except IntegrityError:
            session.rollback()
            stored = select(step_table.c.result).where(step_table.c.step_key == self._key)
            if (row := _connection_of(session).execute(stored).first()) is None:
                raise
            self.result = row.result
            return False
        event.listen(session, "before_commit", self._refuse_commit)
        event.listen(session, "after_transaction_end", self._note_end)
        event.listen(connection, "commit", self._refuse_commit_of_connection)
        event.listen(connection, "rollback", self._note_rollback)
        return True

    def commit(self, session: Session, value: Any) -> None:
        """Store the function's result with the key, and commit."""
        if self._is_ended:
            raise ends_transaction()
        session.flush()
        data = self._step.encode(value)
        update = step_table.update().where(step_table.c.step_key == self._key).values(result=data)
        if self._connection.execute(update).rowcount != 1:
            raise ends_transaction()
        self.result = data
        session.commit()

    def _refuse_commit(self, session: Session) -> None:
        if self.result is None and not session.in_nested_transaction():
            self._is_ended = True
            raise ends_transaction()

    def _refuse_commit_of_connection(self, connection: Connection) -> None:
        if self.result is None:
            # SQLAlchemy sends no ROLLBACK after a commit that has raised, so the connection is discarded.
            connection.invalidate()
            self._is_ended = True
            raise ends_transaction()

    def _note_rollback(self, _connection: Connection) -> None:
        self._is_ended = True

    def _note_end(self, _session: Session, transaction: SessionTransaction) -> None:
        if transaction.parent is None:
            self._is_ended = True
            # The connection may belong to the caller, and outlive the session.
            if event.contains(self._connection, "commit", self._refuse_commit_of_connection):
                event.remove(self._connection, "commit", self._refuse_commit_of_connection)
                event.remove(self._connection, "rollback", self._note_rollback)


def _connection_of(session: Session) -> Connection:
    return session.connection(bind_arguments={"clause": step_table})
