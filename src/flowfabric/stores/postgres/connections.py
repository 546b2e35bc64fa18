"""The connections, and the place where faults of the driver become our errors.

No state is kept in a session except for LISTEN, which has a connection of its own. So a pooler may
hand every transaction to another server connection: with ``pooler`` no statement is prepared by
name and no setting is sent at connecting.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import time
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, Self

import asyncpg
import msgspec

from flowfabric import errors
from flowfabric.stores.postgres.dialer import PoolerFound, connect
from flowfabric.stores.postgres.errors import FAULTS, store_error

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from flowfabric.stores.postgres.settings import Settings

CLOSE_TIMEOUT_S: Final = 5
IDLE_S_MAX: Final = 300
"""A connection that was idle for longer is not trusted: something between may have forgotten it."""
LOGIN_PAUSE_FACTOR: Final = 10
LOGIN_PAUSE_S_MAX: Final = 2.0
"""TLS and SCRAM block the event loop, so the pause after a failed login is a multiple of its duration."""

_logger = logging.getLogger("flowfabric.stores")


class Connections:
    """A small pool: connections are made when needed, kept while idle, dropped after a fault.

    The driver's own pool resets sessions and guards them behind proxies, which costs more than a
    short statement does; without session state neither is needed.

    Use it as an async context manager, or open and close it.

    Args:
        settings: how to connect.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        """After the first connection, they say whether there is a pooler."""
        self._idle: list[tuple[float, Any]] = []
        self._made = 0
        """How many connections there are, with those that are being made."""
        self._returned = asyncio.Event()
        self._room: asyncio.Semaphore | None = None
        self._dropping: set[asyncio.Task[None]] = set()
        self._refusal: BaseException | None = None
        """Why the latest login failed. Until ``_refused_until`` it is raised without another try."""
        self._refused_until = 0.0

    async def open(self) -> None:
        """Connect once, to learn that it works.

        Raises:
            StoreError: the server cannot be reached or refuses us.
        """
        self._room = asyncio.Semaphore(self.settings.connections_max)
        self._returned, self._refusal = asyncio.Event(), None
        async with self.use():
            pass

    async def close(self) -> None:
        """Close what is idle now, and what is in use as soon as it comes back."""
        self._room = None
        self._drop_idle()
        await asyncio.gather(*self._dropping)

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @asynccontextmanager
    async def use(self) -> AsyncIterator[Any]:
        """Borrow a connection. What fails while it is used becomes one of our errors."""
        room = self._room
        if room is None:
            raise errors.StoreUnreachable(
                f"the store {self.settings.place} is not open. Open it before using it."
            )
        try:
            await self._wait_for(room)
            try:
                async with self._taken(room) as connection:
                    yield connection
            finally:
                room.release()
        except FAULTS as fault:
            raise store_error(fault, self.settings.place) from fault

    @asynccontextmanager
    async def _taken(self, room: asyncio.Semaphore) -> AsyncIterator[Any]:
        connection = await self._take()
        sound = False
        try:
            yield connection
            sound = True
        except asyncpg.ReadOnlySQLTransactionError:
            # The address may lead to the new primary by now, but not over connections that are open.
            self._drop_idle()
            raise
        except asyncpg.PostgresError:
            sound = True
            raise
        finally:
            self._give_back(connection, keep=sound and room is self._room)
            self._returned.set()

    async def fetch(self, sql: str, *values: Any) -> list[Any]:
        """Run one statement in a transaction of its own and return its rows."""
        async with self.use() as connection:
            rows: list[Any] = await connection.fetch(sql, *values)
        return rows

    async def _wait_for(self, room: asyncio.Semaphore) -> None:
        if not room.locked():
            await room.acquire()
            return
        async with asyncio.timeout(self.settings.timeout_ms / 1_000):
            await room.acquire()

    async def _take(self) -> Any:
        """The connection that was used last, or a new one, or the next that comes back."""
        connection = self._take_idle()
        if connection is not None:
            return connection
        async with asyncio.timeout(self.settings.timeout_ms / 1_000):
            while True:
                self._returned.clear()
                connection = self._take_idle() or await self._connect_if_allowed()
                if connection is not None:
                    return connection
                await self._returned.wait()

    async def _connect_if_allowed(self) -> Any:
        """A new connection; None if the server gives none now, but others here have theirs."""
        began = time.monotonic()
        if self._refusal is not None and began < self._refused_until:
            if self._made:
                return None
            raise copy.copy(self._refusal)
        self._made += 1
        try:
            return await self._connect()
        except BaseException as fault:
            self._made -= 1
            if isinstance(fault, (errors.StoreError, asyncpg.InvalidAuthorizationSpecificationError)):
                now = time.monotonic()
                self._refused_until = now + min(LOGIN_PAUSE_FACTOR * (now - began), LOGIN_PAUSE_S_MAX)
                is_ours = isinstance(fault, errors.StoreError)
                self._refusal = fault if is_ours else store_error(fault, self.settings.place)
            if self._made and isinstance(fault, asyncpg.TooManyConnectionsError):
                return None
            self._returned.set()
            raise

    async def _connect(self) -> Any:
        try:
            connection = await connect(self.settings, self.settings.url)
        except PoolerFound:
            _logger.info("%s is reached through a pooler or proxy: using pooler=on", self.settings.place)
            self.settings = msgspec.structs.replace(self.settings, pooler=True)
            return await connect(self.settings, self.settings.url)
        if self.settings.pooler is None:
            self.settings = msgspec.structs.replace(self.settings, pooler=False)
        return connection

    def _take_idle(self) -> Any:
        while self._idle:
            since, connection = self._idle.pop()
            if time.monotonic() - since < IDLE_S_MAX and not connection.is_closed():
                return connection
            self._drop(connection)
        return None

    def _give_back(self, connection: Any, *, keep: bool) -> None:
        # After a timeout or a cancellation the server may still be at work; what it answers then
        # must not meet the next statement.
        if keep and not connection.is_closed() and not connection.is_in_transaction():
            self._idle.append((time.monotonic(), connection))
        else:
            self._drop(connection)

    def _drop_idle(self) -> None:
        idle, self._idle = self._idle, []
        for _, connection in idle:
            self._drop(connection)

    def _drop(self, connection: Any) -> None:
        self._made -= 1
        task = asyncio.create_task(_close(connection), name="flowfabric close connection")
        self._dropping.add(task)
        task.add_done_callback(self._dropping.discard)


async def _close(connection: Any) -> None:
    try:
        await connection.close(timeout=CLOSE_TIMEOUT_S)
    except FAULTS:
        connection.terminate()


async def connect_listener(
    settings: Settings, url: str, channel: str, hear: Callable[[Any, int, str, str], None]
) -> Any:
    """A connection outside the pool that hears what is told on the channel.

    Raises:
        StoreError: the server cannot be reached or refuses us.
    """
    try:
        connection = await connect(settings, url)
        try:
            await connection.add_listener(channel, hear)
        except BaseException:
            connection.terminate()
            raise
        return connection
    except FAULTS as fault:
        raise store_error(fault, settings.place) from fault


def quoted(identifier: str) -> str:
    """An identifier as SQL wants it."""
    return '"' + identifier.replace('"', '""') + '"'
