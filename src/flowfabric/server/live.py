"""Server-sent events: what happens, told to whoever keeps a connection open.

- Every message has a place as its id. A client that comes back with it in ``Last-Event-ID`` misses
  nothing that is still kept, also from another server, for places are those of the store.
- Nothing is queued for a client: the next page is read when the one before was taken. A client that
  does not take a message in good time is cut off.
- While nothing happens a heartbeat goes out, which carries the place as well, so that a quiet
  client is not overtaken by the trimming of the log.
- A stream that is over says so, with the id ``end``; asked to go on behind it, the server answers
  204, which tells browsers to stop.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final, Protocol

from starlette.responses import Response

from flowfabric import errors
from flowfabric.server.problems import problem_of
from flowfabric.sse import Message, encoded, heartbeat

if TYPE_CHECKING:
    from starlette.types import Receive, Scope, Send

    from flowfabric.server.service import Service
    from flowfabric.server.slots import Tenant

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
    """An answer that goes on until its source is over, the client is gone, or the server ends."""

    def __init__(self, source: Source, first: list[Message], service: Service, tenant: Tenant) -> None:
        super().__init__(
            media_type=EVENT_STREAM, headers={"Cache-Control": "no-store", "X-Accel-Buffering": "no"}
        )
        self.raw_headers = [pair for pair in self.raw_headers if pair[0] != b"content-length"]
        self._source = source
        self._first = first
        self._service = service
        self._tenant = tenant

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send messages for as long as there is somebody to take them."""
        await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
        if scope["method"] == "HEAD":
            await send({"type": "http.response.body"})
            return
        with self._service.live_streams.taking(self._tenant):
            sending = asyncio.ensure_future(self._send_messages(scope, send))
            leaving = asyncio.ensure_future(_until_left(receive))
            ending = asyncio.ensure_future(self._service.until_close())
            tasks = (sending, leaving, ending)
            try:
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                if sending.done():
                    sending.result()
                elif ending.done():  # end in good order, so that the client comes back to another server
                    sending.cancel()
                    await asyncio.gather(sending, return_exceptions=True)
                    await send({"type": "http.response.body"})
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)

    async def _send_messages(self, scope: Scope, send: Send) -> None:
        source, options = self._source, self._service.options
        opening, messages = b"retry: %d\n\n" % RETRY_MS, self._first
        while True:
            data = opening + (encoded(messages) if messages else heartbeat(source.place))
            try:
                async with asyncio.timeout(options.send_timeout_ms / 1_000):
                    await send({"type": "http.response.body", "body": data, "more_body": not source.over})
            except TimeoutError:
                log.info("a client that took no message for too long was cut off")
                if ABORT in scope:
                    scope[ABORT]()
                return
            if source.over:
                return
            try:
                messages = await source.look(options.heartbeat_ms)
            except errors.FlowFabricError as error:  # it is the last message, and the place stays
                messages, source.over = [Message("error", problem_of(error).body, source.place)], True
            opening = b""


async def _until_left(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
