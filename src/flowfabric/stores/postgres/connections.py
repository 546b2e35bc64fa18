"""The PostgreSQL connection pool, which also translates driver exceptions to FlowFabric errors.

Only LISTEN uses session state, on a dedicated connection. An external pooler can therefore run each
transaction on a different server connection. With ``pooler`` set, no named prepared statements are used and
no planner settings are sent on connect.

- While the pool has working connections, a refused login fails no call: the call waits for one of them.
- If an idle connection turns out to be reset, the other ones are dropped too, but only once a login that
  began after the reset has succeeded. After a change of password they could not be replaced.
"""

import asyncio
import copy
import logging
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, Self

import asyncpg
import msgspec

from flowfabric import errors
from flowfabric.stores.connection_faults import (
    SHARING_S,
    has_failed_login,
    is_idle_reset,
    is_refused_login,
    mark_idle_reset,
    mark_refused_login,
    warn_of_refused_login,
)
from flowfabric.stores.postgres.demand import KEPT, WAITED_S_MAX, Demand
from flowfabric.stores.postgres.dialer import PoolerFound, connect
from flowfabric.stores.postgres.errors import DRIVER_ERRORS, is_reset, store_error
from flowfabric.stores.postgres.settings import Settings

CLOSE_TIMEOUT_S: Final = 5
IDLE_S_MAX: Final = 300
"""The idle time after which a connection is discarded, since the network may have silently dropped it."""
LOGIN_PAUSE_FACTOR: Final = 10
LOGIN_PAUSE_S_MAX: Final = 2.0
"""The maximum pause after a failed login before the next login is tried, if no connection is open.

TLS and SCRAM authentication block the event loop, so frequent logins are costly. Up to this maximum, the
pause is ``LOGIN_PAUSE_FACTOR`` times the duration of the failed login.
"""

_logger = logging.getLogger("flowfabric.stores")


class Connections:
    """A small connection pool. It holds the connections that are used (``demand``), and discards failed ones.

    asyncpg's own pool resets sessions and wraps connections in proxies, which costs more than a short
    statement. Neither is needed without session state.

    Use it as an async context manager, or call ``open`` and ``close``.

    Args:
        settings: the connection settings.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        """The connection settings. If ``pooler`` is unset, it is detected on the first connection."""
        self._idle: list[tuple[float, Any]] = []
        self._reused: set[Any] = set()
        """The connections that have been idle."""
        self._suspects: list[Any] = []
        """The unused connections that were open or being opened when another one turned out to be reset."""
        self._reset_count = 0
        self._size = 0
        """The number of connections in the pool, including connections still being opened."""
        self._returned = asyncio.Event()
        self._permits: asyncio.Semaphore | None = None
        self._dropping: set[asyncio.Task[None]] = set()
        self._login_error: BaseException | None = None
        """The error of the last failed login.

        If the pool is empty, it is re-raised without reconnecting until ``_login_retry_at``.
        """
        self._login_retry_at = 0.0
        self._sharing_until = 0.0
        """Until when a pool that has connections opens no more, or 0 if its last login has succeeded."""
        self._demand = Demand(time.monotonic())

    async def open(self) -> None:
        """Open the pool and verify that a connection can be established.

        Raises:
            StoreError: the server is unreachable or rejects the connection.
        """
        self._permits = asyncio.Semaphore(self.settings.connections_max)
        self._returned, self._login_error, self._sharing_until = asyncio.Event(), None, 0.0
        async with self.use():
            pass

    async def close(self) -> None:
        """Close the idle connections now. Connections that are in use are closed when they are returned."""
        self._permits = None
        self._drop_idle()
        await asyncio.gather(*self._dropping)

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @asynccontextmanager
    async def use(self) -> AsyncIterator[Any]:
        """Provide a connection for an ``async with`` block, translating driver errors to ``StoreError``."""
        permits = self._permits
        if permits is None:
            raise errors.StoreUnreachable(
                f"the store {self.settings.label} is not open. Open it before using it."
            )
        try:
            await self._wait_for(permits)
            try:
                async with self._acquired(permits) as connection:
                    yield connection
            finally:
                permits.release()
        except DRIVER_ERRORS as error:
            raise store_error(error, self.settings.label) from error

    @asynccontextmanager
    async def _acquired(self, permits: asyncio.Semaphore) -> AsyncIterator[Any]:
        connection = await self._acquire()
        reusable, acquired_at = False, time.monotonic()
        was_idle, reset_count = connection in self._reused, self._reset_count
        try:
            yield connection
            reusable = True
        except asyncpg.ReadOnlySQLTransactionError:
            # The server has become read-only, for example after a failover. Its address may now point to the
            # new primary, but the open connections are still to the old server, so drop the idle connections.
            self._drop_idle()
            raise
        except DRIVER_ERRORS as error:
            if was_idle and is_reset(error):
                self._suspects += [idle for _, idle in self._idle]
                self._idle = []
                self._reset_count += 1
                raise mark_idle_reset(store_error(error, self.settings.label)) from error
            reusable = isinstance(error, asyncpg.PostgresError)
            raise
        finally:
            keep = reusable and permits is self._permits
            self._release(connection, acquired_at, keep=keep, is_suspect=reset_count != self._reset_count)
            self._returned.set()

    async def fetch(self, sql: str, *values: Any) -> list[Any]:
        """Run one statement in its own transaction and return its rows.

        If its idle connection turns out to be reset, the statement is sent once more. So running it twice
        must do no harm.
        """
        try:
            return await self.fetch_once(sql, *values)
        except errors.StoreUnreachable as error:
            if not is_idle_reset(error):
                raise
        return await self.fetch_once(sql, *values)

    async def fetch_once(self, sql: str, *values: Any) -> list[Any]:
        """Run one statement in its own transaction and return its rows. It is never resent."""
        async with self.use() as connection:
            rows: list[Any] = await connection.fetch(sql, *values)
        return rows

    async def _wait_for(self, permits: asyncio.Semaphore) -> None:
        if not permits.locked():
            await permits.acquire()
            return
        async with asyncio.timeout(self.settings.timeout_ms / 1_000):
            await permits.acquire()

    async def _acquire(self) -> Any:
        """Return an idle connection, one that is released soon, or a new one."""
        if self._sharing_until:
            # Let waiting callers go first. The pool cannot grow, so a caller in a loop would starve them.
            await asyncio.sleep(0)
        connection = self._pop_idle() or await self._wait_briefly()
        if connection is not None:
            return connection
        self._demand.note_growth()
        async with asyncio.timeout(self.settings.timeout_ms / 1_000):
            while True:
                self._returned.clear()
                connection = self._pop_idle() or await self._connect_if_allowed() or await self._pop_suspect()
                if connection is not None:
                    return connection
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._sharing_until - time.monotonic()):
                        await self._returned.wait()

    async def _wait_briefly(self) -> Any:
        """Return a connection that another caller releases, or None if the pool should grow instead.

        Each caller has its own limit, so that silent connections cannot hold up the renewal of a lease.
        """
        connection, since = None, time.monotonic()
        is_scarce = self._demand.note_wait(since, since)
        with suppress(TimeoutError):
            async with asyncio.timeout(WAITED_S_MAX):
                while connection is None and self._size - len(self._suspects) >= KEPT and not is_scarce:
                    self._returned.clear()
                    await self._returned.wait()
                    now = time.monotonic()
                    is_scarce, since = self._demand.note_wait(since, now), now
                    connection = self._pop_idle()
        return connection

    async def _connect_if_allowed(self) -> Any:
        """Open a new connection, or return None if the caller should wait for a connection that is in use.

        None is returned if the pool has other connections and the server has refused a login recently, or if
        a reset during the login makes the new connection a suspect too.
        """
        began, reset_count = time.monotonic(), self._reset_count
        if self._size and began < self._sharing_until:
            return None
        if self._login_error is not None and began < self._login_retry_at:
            raise copy.copy(self._login_error)
        if self._sharing_until:
            self._sharing_until = began + SHARING_S  # The other callers wait for the result of this login.
        self._size += 1
        try:
            connection = await self._connect()
        except BaseException as cause:
            self._size -= 1
            self._returned.set()
            if not isinstance(cause, errors.StoreError | asyncpg.PostgresError):
                self._sharing_until = 0.0
                raise
            error = self._note_refusal(cause, began)
            if self._size:
                return None
            if error is cause:
                raise
            raise error from cause
        if self._sharing_until:
            self._login_error, self._sharing_until = None, 0.0
            self._returned.set()
        self._demand.used_s[connection] = 0.0
        if reset_count != self._reset_count:
            self._suspects.append(connection)
            return None
        self._drop_suspects()
        return connection

    def _note_refusal(self, cause: Exception, began: float) -> errors.StoreError:
        """Pause the logins after the server has refused one, and return the translated error."""
        now = time.monotonic()
        error = cause if isinstance(cause, errors.StoreError) else store_error(cause, self.settings.label)
        mark_refused_login(error)
        self._sharing_until = now + SHARING_S
        # A server that is starting or full may accept the very next login.
        if error is cause or is_refused_login(error):
            self._login_error = error
            self._login_retry_at = now + min(LOGIN_PAUSE_FACTOR * (now - began), LOGIN_PAUSE_S_MAX)
        if self._demand.used_s and (has_failed_login(error) or not error.retryable):
            warn_of_refused_login(error)
        return error

    async def _connect(self) -> Any:
        try:
            connection = await connect(self.settings, self.settings.url)
        except PoolerFound:
            _logger.info(
                "%s is reached through a pooler or proxy, so FlowFabric is using pooler=on",
                self.settings.label,
            )
            self.settings = msgspec.structs.replace(self.settings, pooler=True)
            return await connect(self.settings, self.settings.url)
        if self.settings.pooler is None:
            self.settings = msgspec.structs.replace(self.settings, pooler=False)
        return connection

    def _pop_idle(self) -> Any:
        while self._idle:
            since, connection = self._idle.pop()
            if time.monotonic() - since < IDLE_S_MAX and not connection.is_closed():
                return connection
            self._drop(connection)
        return None

    async def _pop_suspect(self) -> Any:
        """Return a suspected connection that still works, or None. Those that fail the test are dropped."""
        while self._suspects:
            connection, works = self._suspects.pop(), False
            try:
                with suppress(*DRIVER_ERRORS):
                    works = bool(await connection.execute("SELECT 1"))
                    return connection
            finally:
                if not works:
                    self._drop(connection)
                    self._returned.set()
        return None

    def _release(self, connection: Any, acquired_at: float, *, keep: bool, is_suspect: bool) -> None:
        now, used_s = time.monotonic(), self._demand.used_s
        used_s[connection] += now - acquired_at
        # After a timeout or cancellation the server may still be running the statement, and its reply must
        # not be mistaken for the next statement's.
        if keep and not connection.is_closed() and not connection.is_in_transaction():
            if is_suspect:
                self._suspects.append(connection)
            else:
                self._idle.append((now, connection))
            self._reused.add(connection)
        else:
            self._drop(connection)
        # The oldest connection is used first, so that the use of the others shows whether they are needed.
        idle = {entry[1]: entry for entry in self._idle}
        for spare in self._demand.review(now):
            if idle.pop(spare, None):
                self._drop(spare)
        self._idle = [idle[one] for one in reversed(used_s) if one in idle]

    def _drop_idle(self) -> None:
        idle, self._idle = self._idle, []
        for _, connection in idle:
            self._drop(connection)
        self._drop_suspects()

    def _drop_suspects(self) -> None:
        while self._suspects:
            self._drop(self._suspects.pop())

    def _drop(self, connection: Any) -> None:
        self._size -= 1
        del self._demand.used_s[connection]
        self._reused.discard(connection)
        task = asyncio.create_task(_close(connection), name="flowfabric close connection")
        self._dropping.add(task)
        task.add_done_callback(self._dropping.discard)


async def _close(connection: Any) -> None:
    try:
        await connection.close(timeout=CLOSE_TIMEOUT_S)
    except DRIVER_ERRORS:
        connection.terminate()


async def connect_listener(
    settings: Settings, url: str, channel: str, on_notification: Callable[[Any, int, str, str], None]
) -> Any:
    """Open a dedicated connection, outside the pool, that listens on a notification channel.

    Raises:
        StoreError: the server is unreachable or rejects the connection.
    """
    try:
        connection = await connect(settings, url)
        try:
            await connection.add_listener(channel, on_notification)
        except BaseException:
            connection.terminate()
            raise
        return connection
    except DRIVER_ERRORS as error:
        raise store_error(error, settings.label) from error


def quoted(identifier: str) -> str:
    """Quote an SQL identifier."""
    return '"' + identifier.replace('"', '""') + '"'
