"""Server-sent events: what happens, told to whoever keeps a connection open.

- Every message has a place as its id. A client that comes back with it in ``Last-Event-ID`` misses
  nothing that is still kept, also from another server, for places are those of the store.
- Nothing is queued for a client: the next page is read when the one before was taken. A client that
  does not take a message in good time is cut off.
- While nothing happens a heartbeat goes out, which carries the place as well, so that a quiet
  client is not overtaken by the trimming of the log.
- A stream ends with its token, and its last message is then an ``error``.
- A stream that is over says so, with the id ``end``; asked to go on behind it, the server answers
  204, which tells browsers to stop.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final, Protocol

from starlette.responses import Response

from flowfabric import errors
from flowfabric.server.problems import access_ended, problem_of
from flowfabric.util.sse import Message, encoded, heartbeat

if TYPE_CHECKING:
    from starlette.types import Receive, Scope, Send

    from flowfabric.server.request import Call

log = logging.getLogger("flowfabric.server")

EVENT_STREAM: Final = "text/event-stream"
RETRY_MS: Final = 1_000
"""How soon a client whose connection broke shall come back."""
ABORT: Final = "flowfabric.abort"
"""The key in a request's scope under which the protocol offers to cut the connection."""


class Source(Protocol):
    """Where messages come from."""

    over: bool
    """Whether nothing can follow."""

    @property
    def place(self) -> str:
        """Where to go on behind everything that was told."""

    async def look(self, block_ms: int) -> list[Message]:
        """What comes next; waits up to ``block_ms`` if there is nothing yet."""


class LiveResponse(Response):
    """An answer that goes on until its source is over, the client is gone, or the server or token ends."""

    def __init__(self, source: Source, first: list[Message], call: Call) -> None:
        super().__init__(
            media_type=EVENT_STREAM, headers={"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
        )
        self.raw_headers = [pair for pair in self.raw_headers if pair[0] != b"content-length"]
        self._source = source
        self._first = first
        self._service = call.service
        self._tenant = call.slot.tenant
        self._grant = call.grant
        self._place = ""
        """Behind the last message that was sent; the source may be further on."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send messages for as long as there is somebody to take them."""
        await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
        if scope["method"] == "HEAD":
            await send({"type": "http.response.body"})
            return
        service = self._service
        with service.live_streams.taking(self._tenant), service.interruptions(self._grant) as ends:
            sending = asyncio.ensure_future(self._send_messages(scope, send))
            leaving = asyncio.ensure_future(_until_left(receive))
            try:
                await asyncio.wait([sending, leaving, *ends], return_when=asyncio.FIRST_COMPLETED)
            finally:
                sending.cancel()
                leaving.cancel()
                await asyncio.gather(sending, leaving, return_exceptions=True)
            if not sending.cancelled():
                sending.result()
            elif leaving.cancelled():  # end in good order, so that the client comes back
                await self._send(scope, send, b"" if service.closing else self._refusal(), is_last=True)

    async def _send_messages(self, scope: Scope, send: Send) -> None:
        source, options = self._source, self._service.options
        opening, messages = b"retry: %d\n\n" % RETRY_MS, self._first
        while self._service.tokens.holds(self._grant):
            data = opening + (encoded(messages) if messages else heartbeat(source.place))
            if not await self._send(scope, send, data, is_last=source.over) or source.over:
                return
            self._place = source.place
            try:
                messages = await source.look(options.heartbeat_ms)
            except errors.FlowFabricError as error:  # it is the last message, and the place stays
                messages, source.over = [Message("error", problem_of(error).body, source.place)], True
            opening = b""
        await self._send(scope, send, self._refusal(), is_last=True)

    async def _send(self, scope: Scope, send: Send, data: bytes, *, is_last: bool) -> bool:
        """Send bytes. Returns False if the client did not take them in time, and was cut off."""
        try:
            async with asyncio.timeout(self._service.options.send_timeout_ms / 1_000):
                await send({"type": "http.response.body", "body": data, "more_body": not is_last})
        except TimeoutError:
            log.info("disconnected a live stream whose client stopped reading")
            if ABORT in scope:
                scope[ABORT]()
            return False
        return True

    def _refusal(self) -> bytes:
        return encoded([Message("error", access_ended().problem.body, self._place)])


async def _until_left(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
