"""Responses that may be too large to keep in memory, and are then sent while they are produced."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from flowfabric.server.live.download import SEND_BYTES
from flowfabric.server.live.response import ABORT, send_in_time, wait_for_disconnect
from flowfabric.server.request import ApiRequest

BUFFERED_BYTES_MAX: Final = 8 * 1_024 * 1_024
"""The size up to which a body is collected first, so that it has a length and an error has a status."""


async def respond_in_parts(request: ApiRequest, parts: AsyncGenerator[bytes], media_type: str) -> Response:
    """Return a response whose body is ``parts``: an ordinary one if it is small, and otherwise a stream."""
    first = bytearray()
    async for part in parts:
        first += part
        if len(first) > BUFFERED_BYTES_MAX:
            return StreamedResponse(request, bytes(first), parts, media_type)
    return Response(bytes(first), media_type=media_type)


class StreamedResponse(Response):
    """A response that sends ``first`` and then ``rest``. Unlike a download, it is finished at shutdown."""

    def __init__(
        self, request: ApiRequest, first: bytes, rest: AsyncGenerator[bytes], media_type: str
    ) -> None:
        super().__init__(media_type=media_type)
        del self.headers["content-length"]
        self._request = request
        self._first = first
        self._rest = rest

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the body, or drop the connection if a part fails or the client stops reading.

        Raises:
            ConnectionAbortedError: the body is incomplete, and the ASGI server must drop the connection.
        """
        async with aclosing(self._rest):
            await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
            try:
                if await self._send_body(scope, send):
                    return
            except Exception as error:  # noqa: BLE001 - logged; it is too late for an error response
                self._request.report(error, "a large response")
        if ABORT not in scope:
            raise ConnectionAbortedError("the response is incomplete")
        scope[ABORT]()
        await wait_for_disconnect(receive)

    async def _send_body(self, scope: Scope, send: Send) -> bool:
        timeout_ms = self._request.service.options.send_timeout_ms
        part: bytes | None = self._first
        while part is not None:
            for start in range(0, len(part), SEND_BYTES):
                if not await send_in_time(scope, send, part[start : start + SEND_BYTES], timeout_ms):
                    return False
            part = await anext(self._rest, None)
        return await send_in_time(scope, send, b"", timeout_ms, is_last=True)
