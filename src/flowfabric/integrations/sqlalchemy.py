"""SQLAlchemy integration: submitting executions and sending signals in a session's transaction."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, overload

from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session
from sqlalchemy.orm import scoped_session

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from sqlalchemy.orm import Session

    from flowfabric import FlowFabric, sync
    from flowfabric.client.transactions import SyncTransaction, Transaction

__all__ = ["within"]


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
