"""One server and its connections, which are made when they are needed."""

from __future__ import annotations

import asyncio
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, TypeVar

from flowfabric import errors
from flowfabric.stores.valkey.connect import connect
from flowfabric.stores.valkey.errors import checked, connection_error, denies_writes

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from flowfabric.stores.valkey.connection import Command, Connection
    from flowfabric.stores.valkey.settings import Settings

Address = tuple[str, int]
R = TypeVar("R")


class Use(Enum):
    """The purpose of a connection.

    A server carries out the commands of one connection in their order, and those of several in turn. So a
    large answer does not stand before a commit, nor a commit that waits for replicas before an answer.
    """

    READING = auto()
    WRITING = auto()


class Server:
    """One server, with a connection for each ``Use``. A lost one is made anew by the next command."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._lines = {use: _Line(settings) for use in Use}
        self._listener: Connection | None = None
        self.has_failed = False
        """The last command got no answer, or the answer of a replica."""

    @property
    def address(self) -> Address:
        """Where it is."""
        return self.settings.host, self.settings.port

    async def send(self, commands: Sequence[Command], use: Use = Use.READING) -> list[Any]:
        """Send some commands together and return their answers; errors of the server among them.

        Raises:
            StoreUnreachable: the connection broke. Whether the server acted is not known.
            StoreTimeout: no answer came in time.
        """
        try:
            connection = await self._lines[use].connection()
            replies = await connection.send(commands)
        except OSError as fault:
            self.has_failed = True
            raise connection_error(fault, self.settings.place) from fault
        except errors.StoreError:
            self.has_failed = True
            raise
        self.has_failed = any(map(denies_writes, replies))
        if self.has_failed:
            # It follows another server now, and would answer from the past. The address may lead to the
            # new primary by now; a connection that is there leads to the old one for ever.
            self.close()
        return replies

    async def listen(
        self, channel: str, hear: Callable[[bytes], None], on_lost: Callable[[], None]
    ) -> Connection:
        """A connection of its own that hears what is published. It is closed with the others.

        Raises:
            OSError: the server cannot be reached.
            StoreError: the server refuses us.
        """
        self._listener = connection = await connect(self.settings, hear, on_lost)
        try:
            checked(await connection.send([("SUBSCRIBE", channel)]), self.settings.place)
        except BaseException:
            connection.close()
            raise
        return connection

    def close(self) -> None:
        """Give the connections up."""
        for line in self._lines.values():
            line.close()
        if self._listener is not None:
            self._listener.close()

    def retire(self) -> bool:
        """Close the connections once their pending commands are answered. True if none is left."""
        idle = [line.retire() for line in self._lines.values()]  # each of them, also if one is busy
        return all(idle)


class _Line:
    """A connection that is made when it is needed."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._connecting: asyncio.Task[Connection] | None = None
        self._connection: Connection | None = None

    async def connection(self) -> Connection:
        """The connection; a new one if there is none that lives.

        Raises:
            OSError: it cannot be made.
            StoreError: the server refuses us.
        """
        connection = self._connection
        if connection is not None and not connection.closed:
            return connection
        if self._connecting is None:
            self._connecting = asyncio.create_task(connect(self._settings), name="flowfabric connect")
            self._connecting.add_done_callback(self._connected)
        return await shared(self._connecting)

    def _connected(self, task: asyncio.Task[Connection]) -> None:
        made = None if task.cancelled() or task.exception() is not None else task.result()
        if task is self._connecting:
            self._connecting, self._connection = None, made
        elif made is not None:  # given up while it was on its way
            made.close()

    def close(self) -> None:
        """Give the connection up."""
        if self._connecting is not None:
            self._connecting.cancel()
            self._connecting = None
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def retire(self) -> bool:
        """Close the connection once its pending commands are answered. True if there is none."""
        if self._connection is not None and not self._connection.closed:
            self._connection.close_when_idle()
        return self._connecting is None and (self._connection is None or self._connection.closed)


async def shared(task: asyncio.Task[R]) -> R:
    """The result of a task that others may wait for, too.

    Raises:
        ConnectionAbortedError: the task was cancelled. Whoever waits for it was not.
    """
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        waiter = asyncio.current_task()
        if task.cancelled() and waiter is not None and not waiter.cancelling():
            raise ConnectionAbortedError from None
        raise
