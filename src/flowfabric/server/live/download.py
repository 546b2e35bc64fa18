"""The streaming response that sends an export.

The status is sent before the export is known to succeed. An export that stops early therefore gets a
malformed last line, and its response is never completed, so that neither a client nor a parser accepts it.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from flowfabric.server.live.response import ABORT, STREAM_HEADERS, send_in_time, wait_for_disconnect
from flowfabric.server.request import ApiRequest
lazy from flowfabric.client.exports import Chunk, ExportFormat

SEND_BYTES: Final = 64 * 1024
"""The most that is sent at once, so that the send timeout does not end a slow but steady download."""


class DownloadResponse(Response):
    """A response that sends ``first`` and then ``chunks`` as a file, reading each after the last was sent."""

    def __init__(
        self,
        request: ApiRequest,
        first: Chunk,
        chunks: AsyncGenerator[Chunk],
        file_format: ExportFormat,
    ) -> None:
        file_name = f"runs.{file_format.extension}"
        headers = {**STREAM_HEADERS, "Content-Disposition": f'attachment; filename="{file_name}"'}
        super().__init__(media_type=file_format.media_type, headers=headers)
        del self.headers["content-length"]
        self._request = request
        self._first = first
        self._chunks = chunks
        self._failure_mark = file_format.failure_mark
        self._timeout_ms = request.service.options.send_timeout_ms

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the file until it ends, the client leaves, the server stops or the token becomes invalid.

        Raises:
            ConnectionAbortedError: the export stopped early, and the ASGI server must drop the connection.
        """
        request = self._request
        async with aclosing(self._chunks):
            await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
            if scope["method"] == "HEAD":
                await send({"type": "http.response.body"})
                return
            with request.service.interruptions(request.grant) as interruptions:
                sending = asyncio.ensure_future(self._send_file(scope, send))
                disconnect = asyncio.ensure_future(wait_for_disconnect(receive))
                try:
                    await asyncio.wait(
                        [sending, disconnect, *interruptions], return_when=asyncio.FIRST_COMPLETED
                    )
                finally:
                    sending.cancel()
                    disconnect.cancel()
                    outcome, _ = await asyncio.gather(sending, disconnect, return_exceptions=True)
        if outcome is True or not disconnect.cancelled():
            return
        if isinstance(outcome, Exception):
            request.report(outcome, "an export")
        if outcome is not False:
            await send_in_time(scope, send, self._failure_mark, self._timeout_ms)
        if ABORT not in scope:
            raise ConnectionAbortedError("the export is incomplete")
        await asyncio.sleep(0)  # The transport writes the mark in the next iteration of the event loop.
        scope[ABORT]()
        await wait_for_disconnect(receive)

    async def _send_file(self, scope: Scope, send: Send) -> bool:
        """Send all chunks and complete the response. Return False if the client stops reading."""
        chunk: Chunk | None = self._first
        while chunk is not None:
            for start in range(0, len(chunk.data), SEND_BYTES):
                if not await send_in_time(
                    scope, send, chunk.data[start : start + SEND_BYTES], self._timeout_ms
                ):
                    return False
            chunk = await anext(self._chunks, None)
        return await send_in_time(scope, send, b"", self._timeout_ms, is_last=True)
