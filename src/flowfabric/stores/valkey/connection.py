"""A pipelined connection to one Valkey server. Replies arrive in the order in which commands were sent.

Commands sent during one event loop iteration are combined into one write, unless they are large. Nothing is
resent here: when the connection breaks, all commands in flight fail, since the server may have executed any
of them. The protocol is RESP2, which needs no negotiation. RESP3 is unnecessary, because subscriptions use a
separate connection.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, cast

import hiredis

Command = tuple[str | bytes | int, ...]

LARGE_BYTES: Final = 4_096
"""The size threshold for writing commands to the socket immediately instead of buffering them.

The server can then start to execute large commands while the client builds its next call.
"""


class PeerReset(ConnectionResetError):
    """The server, a proxy or the network has ended the connection, and no timeout has."""


class PendingReplies:
    """A group of commands that were sent together, with the replies received so far."""

    __slots__ = ("count", "deadline", "future", "replies")

    def __init__(self, count: int, deadline: float, future: asyncio.Future[list[Any]]) -> None:
        self.count = count
        self.deadline = deadline
        """The event loop time at which the replies are overdue."""
        self.future = future
        self.replies: list[Any] = []


class Connection(asyncio.Protocol):
    """Sends commands and matches replies to them.

    Args:
        timeout_ms: how long the server may send nothing while a reply is due. An overdue reply blocks all
            later replies, so the connection is then closed. A large reply may take longer while data keeps
            arriving.
        on_message: called with each message on a subscribed channel.
        on_lost: called once when the connection is closed or lost.
    """

    def __init__(
        self,
        timeout_ms: int,
        on_message: Callable[[bytes], None] | None = None,
        on_lost: Callable[[], None] | None = None,
    ) -> None:
        self._timeout_s = timeout_ms / 1_000
        self._on_message = on_message
        self._on_lost = on_lost
        self._reader = hiredis.Reader()
        self._waiting: deque[PendingReplies] = deque()
        self._unsent: list[bytes] = []
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._timer: asyncio.TimerHandle | None = None
        """The timer that detects overdue replies. One timer is enough, because replies arrive in order."""
        self._received_at = 0.0
        self._retired = False
        self.closed = False
        self.redirects_reads = False
        """Whether the server has agreed to refuse reads if it is demoted to a replica."""

    @property
    def is_idle(self) -> bool:
        """Whether no commands are in flight."""
        return not self._waiting

    async def send(self, commands: Sequence[Command]) -> list[Any]:
        """Pipeline commands and return their replies. Error replies are returned, not raised.

        Raises:
            TimeoutError: the server did not reply in time.
            OSError: the connection was lost. The commands may or may not have been executed.
        """
        if self.closed:
            raise ConnectionResetError
        if not commands:
            # Return early, because no reply would ever arrive for an empty list of commands.
            return []
        # Encode first, so that a command that cannot be encoded is never left waiting for a reply.
        packed = [hiredis.pack_command(command) for command in commands]  # type: ignore[arg-type]
        deadline = self._loop.time() + self._timeout_s
        waiting = PendingReplies(len(commands), deadline, self._loop.create_future())
        self._waiting.append(waiting)
        if self._timer is None:
            self._timer = self._loop.call_at(deadline, self._check_timeout)
        if not self._unsent:
            self._loop.call_soon(self._flush)
        self._unsent += packed
        if sum(map(len, packed)) >= LARGE_BYTES:
            self._flush()
        return await waiting.future

    def _check_timeout(self) -> None:
        """Close the connection if a reply is overdue, or reschedule the check for the next deadline."""
        self._timer = None
        if not self._waiting:
            return
        earliest = self._waiting[0]
        deadline = max(earliest.deadline, self._received_at + self._timeout_s)
        if deadline > self._loop.time():
            self._timer = self._loop.call_at(deadline, self._check_timeout)
            return
        if not earliest.future.done():
            earliest.future.set_exception(TimeoutError())
        self.close()

    def _flush(self) -> None:
        unsent, self._unsent = self._unsent, []
        if unsent and self._transport is not None and not self.closed:
            self._transport.write(b"".join(unsent))

    def close(self) -> None:
        """Close the connection immediately, failing all commands in flight."""
        if self._transport is not None:
            self._transport.abort()
        self._handle_close()

    def close_when_idle(self) -> None:
        """Close the connection as soon as no commands are in flight."""
        self._retired = True
        if not self._waiting:
            self.close()

    # The asyncio.Protocol methods, which the transport calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Use a cast, because uvloop's transports do not derive from asyncio.Transport.
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._received_at = self._loop.time()
        try:
            self._reader.feed(data)
            while (reply := self._reader.gets()) is not False:
                self._handle_reply(reply)
        except hiredis.ProtocolError:
            self.close()

    def connection_lost(self, error: Exception | None) -> None:
        self._handle_close(ConnectionResetError if isinstance(error, TimeoutError) else PeerReset)

    def _handle_reply(self, reply: Any) -> None:
        if self._on_message is not None and isinstance(reply, list) and reply[0] == b"message":
            self._on_message(reply[2])
            return
        if not self._waiting:
            # No command is waiting for this reply, so it must be an error that the server sends before it
            # disconnects.
            self.close()
            return
        waiting = self._waiting[0]
        waiting.replies.append(reply)
        if len(waiting.replies) == waiting.count:
            self._waiting.popleft()
            if not waiting.future.done():
                waiting.future.set_result(waiting.replies)
            if self._retired and not self._waiting:
                self.close()

    def _handle_close(self, error_type: type[OSError] = ConnectionResetError) -> None:
        if self.closed:
            return
        self.closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for waiting in self._waiting:
            if not waiting.future.done():
                waiting.future.set_exception(error_type())
        self._waiting.clear()
        if self._on_lost is not None:
            self._on_lost()
