"""The streaming response that sends server-sent events.

- Each message's id is a cursor. A client that reconnects with that cursor in ``Last-Event-ID`` misses nothing
  that is still stored, even on another server, because cursors come from the store.
- Nothing is queued for a client: the next page of messages is read only after the previous page was sent. A
  client that reads too slowly is disconnected.
- An idle stream sends heartbeats. They carry the current cursor too, so that an idle client's cursor does not
  fall into the part of the event log that has been trimmed.
- When the request's token becomes invalid, the stream ends with an ``error`` message.
- A finished stream's last message has the id ``end``. A request to resume from that id gets status 204, which
  stops browsers from reconnecting.
"""

import asyncio
import logging
from typing import Final, Protocol

from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from flowfabric import errors
from flowfabric.server.problems import Problem, access_ended, problem_of
from flowfabric.server.request import ApiRequest
from flowfabric.util.sse import Message, encoded, heartbeat

log = logging.getLogger("flowfabric.server")

EVENT_STREAM: Final = "text/event-stream"
RETRY_MS: Final = 1_000
"""How long a disconnected client should wait before it reconnects."""
STREAM_HEADERS: Final = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
ABORT: Final = "flowfabric.abort"
"""The ASGI scope key of a function that aborts the connection."""


class Source(Protocol):
    """A source of messages for a live stream."""

    is_finished: bool
    """Whether the source has produced its last message."""

    @property
    def cursor(self) -> str:
        """The cursor from which to resume after all messages returned so far."""

    async def poll(self, block_ms: int) -> list[Message]:
        """Return the next messages, waiting up to ``block_ms`` if there are none yet."""


class LiveResponse(Response):
    """A response that streams server-sent events from a source.

    The stream ends when the source is finished, the client disconnects, the server shuts down, or the
    request's token becomes invalid. With ``is_typed``, the data of an ``error`` message has a ``type`` field.
    """

    def __init__(
        self, source: Source, first: list[Message], request: ApiRequest, *, is_typed: bool = False
    ) -> None:
        super().__init__(media_type=EVENT_STREAM, headers=STREAM_HEADERS)
        self.raw_headers = [pair for pair in self.raw_headers if pair[0] != b"content-length"]
        self._source = source
        self._first = first
        self._error_fields = {"type": "error"} if is_typed else {}
        self._service = request.service
        self._tenant = request.permit.tenant
        self._grant = request.grant
        self._sent_cursor = ""
        """The cursor after the last message that was sent to the client. The source may have read further."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Stream messages until the response ends or is interrupted."""
        await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
        if scope["method"] == "HEAD":
            await send({"type": "http.response.body"})
            return
        service = self._service
        with service.live_streams.taking(self._tenant), service.interruptions(self._grant) as interruptions:
            sending = asyncio.ensure_future(self._send_messages(scope, send))
            disconnect = asyncio.ensure_future(wait_for_disconnect(receive))
            try:
                await asyncio.wait([sending, disconnect, *interruptions], return_when=asyncio.FIRST_COMPLETED)
            finally:
                sending.cancel()
                disconnect.cancel()
                await asyncio.gather(sending, disconnect, return_exceptions=True)
            if not sending.cancelled():
                sending.result()
            elif disconnect.cancelled():
                # A shutdown or an invalid token interrupted the stream. End the response cleanly, so that the
                # client reconnects.
                await self._send(scope, send, b"" if service.closing else self._token_error(), is_last=True)

    async def _send_messages(self, scope: Scope, send: Send) -> None:
        source, options = self._source, self._service.options
        opening, messages = b"retry: %d\n\n" % RETRY_MS, self._first
        while self._service.tokens.holds(self._grant):
            data = opening + (encoded(messages) if messages else heartbeat(source.cursor))
            if not await self._send(scope, send, data, is_last=source.is_finished) or source.is_finished:
                return
            self._sent_cursor = source.cursor
            try:
                messages = await source.poll(options.heartbeat_ms)
            except errors.FlowFabricError as error:
                # Send the error as the stream's last message, without advancing the cursor.
                messages, source.is_finished = [self._error(problem_of(error), source.cursor)], True
            opening = b""
        await self._send(scope, send, self._token_error(), is_last=True)

    async def _send(self, scope: Scope, send: Send, data: bytes, *, is_last: bool) -> bool:
        return await send_in_time(scope, send, data, self._service.options.send_timeout_ms, is_last=is_last)

    def _token_error(self) -> bytes:
        return encoded([self._error(access_ended(self._grant).problem, self._sent_cursor)])

    def _error(self, problem: Problem, cursor: str) -> Message:
        return Message("error", self._error_fields | problem.body, cursor)


async def send_in_time(
    scope: Scope, send: Send, data: bytes, timeout_ms: int, *, is_last: bool = False
) -> bool:
    """Send part of a body. If the client does not read it in time, abort the connection and return False."""
    try:
        async with asyncio.timeout(timeout_ms / 1_000):
            await send({"type": "http.response.body", "body": data, "more_body": not is_last})
    except TimeoutError:
        log.info("disconnected a live stream whose client stopped reading")
        if ABORT in scope:
            scope[ABORT]()
        return False
    return True


async def wait_for_disconnect(receive: Receive) -> None:
    """Wait until the client has disconnected or the response is complete."""
    while (await receive())["type"] != "http.disconnect":
        pass
