"""The client's connections to a single Valkey server, which are opened on demand.

- While one connection works, a refused login of the other fails no call: the calls share the first.
- If an idle connection turns out to be reset, the other is dropped too, but only once the reset one has been
  replaced. After a change of password, no login would succeed.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Any, Final

from flowfabric import errors
from flowfabric.stores.connection_faults import (
    SHARING_S,
    has_failed_login,
    mark_idle_reset,
    warn_of_refused_login,
)
from flowfabric.stores.valkey.connect import connect
from flowfabric.stores.valkey.connection import Command, Connection, PeerReset
from flowfabric.stores.valkey.errors import checked, connection_error, denies_writes
from flowfabric.stores.valkey.settings import Settings

Address = tuple[str, int]

_ABOUT_THE_SERVER: Final = ("INFO", "CONFIG", "FUNCTION")


class Use(Enum):
    """The purpose of a connection.

    A server executes one connection's commands in order, but interleaves connections. With separate
    connections, a large reply does not delay a commit, and a commit that waits for replicas does not delay
    reads.
    """

    READING = auto()
    WRITING = auto()


class Server:
    """The client's handle to one Valkey server.

    It keeps separate connections for separate purposes, such as reading and committing. A lost connection is
    reopened by the next command.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self._connections = {use: _LazyConnection(settings) for use in Use}
        self._listener: Connection | None = None
        self._suspects: dict[Use, Connection | None] = {}
        """For each purpose whose connection turned out to be reset, the other connection at that time."""
        self._sharing_until = 0.0
        self.has_failed = False
        """Whether the last command got no reply, or a reply showing that the server is now a replica."""

    @property
    def address(self) -> Address:
        """The server's host and port."""
        return self.settings.host, self.settings.port

    async def send(
        self, commands: Sequence[Command], use: Use = Use.READING, *, resend: bool = True
    ) -> list[Any]:
        """Pipeline commands and return their replies. Error replies are returned, not raised.

        If a reused connection turns out to be reset, the commands are sent once more, unless ``resend`` is
        false. So executing them twice must do no harm.

        Raises:
            StoreUnreachable: the connection broke. The commands may or may not have been executed.
            StoreTimeout: the server did not reply in time.
        """
        connection, is_reused = self._connections[use].current(), True
        try:
            if connection is None:
                connection, is_reused = await self._connect_or_share(use)
            if self._could_be_outdated(connection, commands, use):
                replies = await self._read_from_primary(connection, commands)
            else:
                replies = await connection.send(commands)
        except OSError as cause:
            self.has_failed = True
            error = connection_error(cause, self.settings.label)
            if not (connection and is_reused and isinstance(cause, PeerReset)):
                raise error from cause
            self._suspects[use] = self._other(use).current()
            if not resend:
                raise mark_idle_reset(error) from cause
            return await self.send(commands, use, resend=False)
        except errors.StoreError:
            self.has_failed = True
            raise
        self.has_failed = any(map(denies_writes, replies))
        if self.has_failed:
            # The server is now a replica and would return stale data. Its address may already point to the
            # new primary, but only a new connection would reach that primary.
            self.close()
        return replies

    def _could_be_outdated(self, connection: Connection, commands: Sequence[Command], use: Use) -> bool:
        """Return whether a server that was demoted to a replica would still answer these reads."""
        if connection.redirects_reads or use is not Use.READING:
            return False
        is_single = not self.settings.cluster and self.settings.primary is None
        return is_single and any(command[0] not in _ABOUT_THE_SERVER for command in commands)

    async def _read_from_primary(self, connection: Connection, commands: Sequence[Command]) -> list[Any]:
        """Pipeline reads, followed by a write without effect. If a replica refuses that, the reads fail too.

        ``ROLE`` would need a further permission, which hosted services may not grant.
        """
        *replies, write = await connection.send([*commands, ("DEL", f"{{{self.settings.prefix}:none}}")])
        return [write] * len(replies) if denies_writes(write) else replies

    async def _connect_or_share(self, use: Use) -> tuple[Connection, bool]:
        """Return a new connection and False, or the other one and True if the server refuses logins."""
        other = self._other(use)
        if time.monotonic() < self._sharing_until and (connection := other.current()):
            return connection, True
        try:
            connection = await self._connections[use].connect()
        except (errors.StoreError, ConnectionResetError) as error:
            # A server with too many clients hangs up during the login.
            is_refused = has_failed_login(error) or isinstance(error, ConnectionResetError)
            if not is_refused or (connection := other.current()) is None:
                raise
            self._sharing_until = time.monotonic() + SHARING_S
            if isinstance(error, errors.StoreError):
                warn_of_refused_login(error)
            return connection, True
        suspect = self._suspects.pop(use, None)
        if suspect is not None and suspect.is_idle:
            suspect.close()
        return connection, False

    def _other(self, use: Use) -> _LazyConnection:
        return self._connections[Use.WRITING if use is Use.READING else Use.READING]

    async def listen(
        self, channel: str, on_message: Callable[[bytes], None], on_lost: Callable[[], None]
    ) -> Connection:
        """Open a dedicated connection that subscribes to a channel. ``close`` closes it too.

        Raises:
            OSError: the server is unreachable.
            StoreError: the server rejects the connection.
        """
        self._listener = connection = await connect(self.settings, on_message, on_lost)
        try:
            checked(await connection.send([("SUBSCRIBE", channel)]), self.settings.label)
        except BaseException:
            connection.close()
            raise
        return connection

    def close(self) -> None:
        """Close all connections to the server."""
        for lazy in self._connections.values():
            lazy.close()
        if self._listener is not None:
            self._listener.close()

    def retire(self) -> bool:
        """Close each connection once it is idle. Return True if no connection remains open."""
        # Build a list, because all() over a generator would stop early and skip some connections.
        idle = [lazy.retire() for lazy in self._connections.values()]
        return all(idle)


class _LazyConnection:
    """A connection that is opened on first use and reopened after it is lost."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._connecting: asyncio.Task[Connection] | None = None
        self._connection: Connection | None = None

    def current(self) -> Connection | None:
        """Return the open connection, or None."""
        return None if self._connection is None or self._connection.closed else self._connection

    async def connect(self) -> Connection:
        """Open the connection. Concurrent callers share one login.

        Raises:
            OSError: the server is unreachable.
            StoreError: the server rejects the connection.
        """
        if self._connecting is None:
            self._connecting = asyncio.create_task(connect(self._settings), name="flowfabric connect")
            self._connecting.add_done_callback(self._connected)
        return await shared(self._connecting)

    def _connected(self, task: asyncio.Task[Connection]) -> None:
        opened = None if task.cancelled() or task.exception() is not None else task.result()
        if task is self._connecting:
            self._connecting, self._connection = None, opened
        elif opened is not None:  # The connection was closed while it was still being opened.
            opened.close()

    def close(self) -> None:
        """Close the connection, and cancel any connection attempt."""
        if self._connecting is not None:
            self._connecting.cancel()
            self._connecting = None
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def retire(self) -> bool:
        """Close the connection once it is idle. Return True if it is closed already."""
        if self._connection is not None and not self._connection.closed:
            self._connection.close_when_idle()
        return self._connecting is None and (self._connection is None or self._connection.closed)


async def shared[R](task: asyncio.Task[R]) -> R:
    """Await a task that has other waiters, without cancelling it if the caller is cancelled.

    Raises:
        ConnectionAbortedError: the task was cancelled, but the caller was not.
    """
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        waiter = asyncio.current_task()
        if task.cancelled() and waiter is not None and not waiter.cancelling():
            raise ConnectionAbortedError from None
        raise
