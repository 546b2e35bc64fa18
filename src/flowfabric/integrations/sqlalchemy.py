"""SQLAlchemy: submit and signal in the transaction of a session."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, overload

from sqlalchemy.ext.asyncio import AsyncSession

if TYPE_CHECKING:
    from collections.abc import Coroutine

    from sqlalchemy.orm import Session

    from flowfabric import FlowFabric, sync
    from flowfabric.transactions import SyncTransaction, Transaction

__all__ = ["within"]


@overload
def within(ff: FlowFabric, session: AsyncSession) -> Coroutine[Any, Any, Transaction]: ...


@overload
def within(ff: FlowFabric | sync.FlowFabric, session: Session) -> SyncTransaction: ...


def within(ff: FlowFabric | sync.FlowFabric, session: Session | AsyncSession) -> Any:
    """``ff.within`` for the current transaction of a session; await it for an ``AsyncSession``.

    The session is flushed first, so new rows have their ids and hold their locks before anything is
    submitted. Do not keep the result beyond the transaction: its connection returns to the pool.

    Raises:
        UnusableConnection: the session's driver cannot reach the store.
    """

    def join(blocking: Session) -> Any:
        blocking.flush()
        connection = blocking.connection()
        if connection.dialect.driver == "asyncpg":  # its adapter sends BEGIN only with a statement
            connection.exec_driver_sql("SELECT 1")
        driver_connection: Any = connection.connection.driver_connection
        return ff.within(driver_connection)

    return session.run_sync(join) if isinstance(session, AsyncSession) else join(session)
