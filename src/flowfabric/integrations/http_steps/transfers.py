"""A response on its way from the step that receives it to the code that reads it.

A stream is recorded decoded, so ``iter_raw`` of a compressed one raises ``InvalidInput``. If a stream is
repeated after a crash, even the same body may arrive in other chunks. A reader that makes a step for each
piece should therefore use ``aiter_lines`` or a fixed ``chunk_size``.
"""

import asyncio
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from types import ModuleType
from typing import Any

from flowfabric.integrations.http_steps.recordings import FailedResponse, Recording
from flowfabric.reruns.awaits import Join
lazy from flowfabric.task.integration import LibraryStep


class Transfer:
    """The parts of a response that have arrived. Its methods run in the worker's event loop.

    The step of a streamed response runs in a branch of its own and never waits for the reader. So the
    reader's calls are not nested in the step, and the response is recorded even if the reader waits for days.

    Attributes:
        response: the server's response, or None if there is none yet or it comes from the journal.
        sent: the number of requests that were sent for it, including redirects and those of ``auth``.
        latest: the response to the last of them, even if a hook has raised an exception for it.
        refusal: a copy of ``latest`` with its body, if it is a refusal for which a hook may raise.
        head: the status and headers for the reader, unless the response is an error.
        receiving: the asyncio task that receives a streamed response.
        step: the request's step, once it has its place in the journal.
        running: the asyncio task that runs the step of a streamed response.
    """

    step: LibraryStep | None = None
    running: asyncio.Task[Recording]

    def __init__(self, library: ModuleType, request: Any) -> None:
        self.response: Any = None
        self.sent = 0
        self.latest: Any = None
        self.refusal: Any = None
        self.head: Recording | None = None
        self.chunks: list[bytes] = []
        self.receiving: asyncio.Future[None] | None = None
        self.is_closed = False
        self._library, self._request = library, request
        self._position = 0
        self._has_reported = False
        self._waiting: list[Join] = []

    async def start(self, running: asyncio.Task[Recording]) -> Recording:
        """Wait for the response's head and return it, or raise the exception of the step's task."""
        self.running = running
        self.running.add_done_callback(self._step_ended)
        try:
            await self._until(lambda: self.head is not None)
        except asyncio.CancelledError:
            self.running.cancel()
            raise
        if self.head is None:
            self.running.result()
        assert self.head is not None
        return self.head

    @contextmanager
    def sending(self) -> Generator[None]:
        """Count the request that the block sends, unless it never leaves. Any thread may call this."""
        self.sent, self.refusal = self.sent + 1, None
        try:
            yield
        except unsent_errors(self._library):
            self.sent -= 1
            raise

    def keep_refusal(self, raw: bytes) -> None:
        """Keep the body of ``latest``, but leave it unread: a hook's error would store it unmasked."""
        library, response = self._library, self.latest
        response.stream = library.ByteStream(raw)
        with suppress(library.DecodingError):
            self.refusal = library.Response(response.status_code, headers=response.headers, content=raw)

    def add_head(self, head: Recording) -> None:
        """Pass the status and headers to the reader."""
        self.head = head
        self._wake()

    def add_chunk(self, chunk: bytes) -> None:
        """Pass a part of the body to the reader."""
        if chunk and not self.is_closed:
            self.chunks.append(chunk)
            self._wake()

    async def read(self) -> bytes:
        """Return the next chunk of the body. Return no bytes at its end, once the step has ended.

        Chunks that are waiting are not joined, because a re-run must get the same ones at any speed.
        """
        await self._until(lambda: self._position < len(self.chunks))
        if self._position < len(self.chunks):
            self._position += 1
            return self.chunks[self._position - 1]
        self._has_reported = True
        try:
            self.running.result()
        except FailedResponse as failure:
            self.raise_if_incomplete(failure)
        return b""

    def raise_if_incomplete(self, failure: FailedResponse) -> None:
        """Raise the client library's exception for a body that lacks its end."""
        if failure.error_name:
            error = getattr(self._library, failure.error_name, self._library.ReadError)
            raise error(str(failure), request=self._request) from failure

    def stop(self) -> None:
        """Stop receiving the response."""
        self.is_closed = True
        if self.receiving is not None and not self.receiving.done():
            self.receiving.cancel()

    async def close(self, raised: BaseException | None) -> None:
        """Stop receiving the response, and wait until the step has ended.

        Args:
            raised: the exception that is passing through the reader, if any.
        """
        self.stop()
        await self._until(lambda: False)
        if self.step is not None:
            self.step.pass_failure_on(raised)
        if self._has_reported or self.running.cancelled():
            return
        if (error := self.running.exception()) is not None and not isinstance(error, FailedResponse):
            raise error

    async def _until(self, is_ready: Callable[[], bool]) -> None:
        # Unlike an event or a queue, a `Join` lets the handler be suspended while the step waits for budget.
        while not (is_ready() or self.running.done()):
            self._waiting.append(join := Join())
            await join

    def _step_ended(self, step: asyncio.Task[Recording]) -> None:
        if not step.cancelled():
            step.exception()  # mark it as retrieved, since the reader may have abandoned the response
        self._wake()

    def _wake(self) -> None:
        while self._waiting:
            self._waiting.pop().wake()


def unsent_errors(library: ModuleType) -> tuple[type[Exception], ...]:
    """Return a client library's errors that mean that the server has received no request."""
    unconnected = library.ConnectError, library.ConnectTimeout, library.PoolTimeout
    return *unconnected, library.UnsupportedProtocol, library.LocalProtocolError
