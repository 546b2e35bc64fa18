"""Adapters that give the application's asyncpg and psycopg connections a common interface.

psycopg is not a dependency. It is taken from ``sys.modules``, since a caller with a psycopg connection has
already imported it.
"""

import sys
from typing import Any, Final, Protocol

import asyncpg

from flowfabric import errors
from flowfabric.stores.postgres.errors import DRIVER_ERRORS

TEXT_ONLY: Final = (
    "the connection does not return text as str. Remove the custom codec or loader for the type text."
)


class Client(Protocol):
    """The interface through which the store uses the application's own PostgreSQL connection."""

    error_types: tuple[type[BaseException], ...]
    """The exception types that the connection's driver raises."""
    is_awaited: bool
    """True for an async connection, False for a blocking connection."""

    def is_transactional(self) -> bool:
        """Return whether the next statement would run inside a transaction rather than autocommit."""

    def will_be_prepared(self) -> bool:
        """Return whether the transaction is known to use two-phase commit."""

    async def run(self, *statements: str) -> None:
        """Execute statements that take no parameters and return no rows."""

    async def text(self, sql: str, value: str) -> str:
        """Execute a query that has one ``%s`` placeholder and returns a single text value."""


class AsyncpgClient:
    """The adapter for an asyncpg connection, including a connection acquired from an asyncpg pool."""

    error_types: tuple[type[BaseException], ...] = DRIVER_ERRORS
    is_awaited = True

    def __init__(self, connection: Any) -> None:
        self._connection = connection

    def is_transactional(self) -> bool:
        # Report a closed connection as transactional, so that the next statement raises the driver's own
        # error about the closed connection.
        return bool(self._connection.is_closed() or self._connection.is_in_transaction())

    def will_be_prepared(self) -> bool:
        return False

    async def run(self, *statements: str) -> None:
        await self._connection.execute("; ".join(statements))

    async def text(self, sql: str, value: str) -> str:
        return _require_text(await self._connection.fetchval(sql.replace("%s", "$1"), value))


class PsycopgClient:
    """The adapter for a blocking psycopg connection. Its coroutines never suspend."""

    is_awaited = False

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self.error_types: tuple[type[BaseException], ...] = (sys.modules["psycopg"].Error, OSError)

    def is_transactional(self) -> bool:
        return _psycopg_is_transactional(self._connection)

    def will_be_prepared(self) -> bool:
        return _is_two_phase(self._connection)

    async def run(self, *statements: str) -> None:
        with self._cursor() as cursor:
            if not self._connection.pgconn.pipeline_status:
                cursor.execute("; ".join(statements), prepare=False)
                return
            # Leaving the pipeline block waits for the results of the statements.
            with self._connection.pipeline():
                for statement in statements:
                    cursor.execute(statement, prepare=False)

    async def text(self, sql: str, value: str) -> str:
        with self._cursor() as cursor:
            cursor.execute(sql, (value,), prepare=False)
            return _require_text(cursor.fetchone()[0])

    def _cursor(self) -> Any:
        return _plain_cursor(sys.modules["psycopg"].Cursor, self._connection)


class AsyncPsycopgClient:
    """The adapter for an async psycopg connection."""

    is_awaited = True

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self.error_types: tuple[type[BaseException], ...] = (sys.modules["psycopg"].Error, OSError)

    def is_transactional(self) -> bool:
        return _psycopg_is_transactional(self._connection)

    def will_be_prepared(self) -> bool:
        return _is_two_phase(self._connection)

    async def run(self, *statements: str) -> None:
        async with self._cursor() as cursor:
            if not self._connection.pgconn.pipeline_status:
                await cursor.execute("; ".join(statements), prepare=False)
                return
            async with self._connection.pipeline():
                for statement in statements:
                    await cursor.execute(statement, prepare=False)

    async def text(self, sql: str, value: str) -> str:
        async with self._cursor() as cursor:
            await cursor.execute(sql, (value,), prepare=False)
            return _require_text((await cursor.fetchone())[0])

    def _cursor(self) -> Any:
        return _plain_cursor(sys.modules["psycopg"].AsyncCursor, self._connection)


def client_of(connection: object) -> Client | None:
    """Return the adapter for a connection, or None if its type is not supported."""
    if isinstance(connection, (asyncpg.Connection, asyncpg.pool.PoolConnectionProxy)):
        return AsyncpgClient(connection)
    psycopg = sys.modules.get("psycopg")
    if psycopg is None:
        return None
    if isinstance(connection, psycopg.Connection):
        return PsycopgClient(connection)
    return AsyncPsycopgClient(connection) if isinstance(connection, psycopg.AsyncConnection) else None


def _psycopg_is_transactional(connection: Any) -> bool:
    # Without autocommit, psycopg begins a transaction implicitly at the next statement.
    status = sys.modules["psycopg"].pq.TransactionStatus
    return not connection.autocommit or connection.info.transaction_status != status.IDLE


def _is_two_phase(connection: Any) -> bool:
    """Return whether ``tpc_begin`` started the transaction. psycopg has no public attribute for this."""
    return getattr(connection, "_tpc", None) is not None


def _plain_cursor(cursor_type: Any, connection: Any) -> Any:
    """Return a cursor that bypasses the connection's custom factories and text adapters."""
    psycopg = sys.modules["psycopg"]
    cursor = cursor_type(connection, row_factory=psycopg.rows.tuple_row)
    cursor.adapters.register_dumper(str, psycopg.types.string.StrDumper)
    cursor.adapters.register_loader("text", psycopg.types.string.TextLoader)
    return cursor


def _require_text(value: object) -> str:
    if not isinstance(value, str):
        raise errors.UnusableConnection(TEXT_ONLY)
    return value
