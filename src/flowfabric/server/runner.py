"""The uvicorn server that runs the application, with connection limits and graceful shutdown.

On shutdown, the server stops accepting connections, interrupts waiting requests and gives the remaining
requests time to finish. Only then is the store closed.
"""

import asyncio
import logging
import socket
from collections.abc import Callable, Coroutine, Generator
from contextlib import contextmanager, suppress
from typing import Any, ClassVar, Final, cast

import httptools
import uvicorn
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

from flowfabric.server.app import make_app
from flowfabric.server.live.response import ABORT
from flowfabric.server.request import BODY_ARRIVED
from flowfabric.server.service import Service
from flowfabric.server.tokens_file import TokensFile
from flowfabric.util import platform
lazy from flowfabric.engine.duties import DutyRunner
lazy from flowfabric.engine.engine import Engine
lazy from flowfabric.observability.exporter import Exposed
lazy from flowfabric.observability.tracing import Tracing
lazy from flowfabric.server.settings import Settings

log = logging.getLogger("flowfabric.server")

HEAD_BYTES_MAX: Final = 64 * 1_024
BODY_IN_FIRST_READ: Final = 256 * 1_024
"""The allowance, in bytes, that is added to the size limit of request headers.

The start of the body may arrive in the same socket read as the headers, and is counted with them.
"""
VERSIONS: Final = ("1.0", "1.1")
INVALID_REQUEST: Final = "Invalid HTTP request received."


class CorkedTransport:
    """A transport that combines a response's headers and body, which uvicorn writes separately.

    Both can then be sent in one packet.
    """

    def __init__(self, transport: asyncio.Transport, loop: asyncio.AbstractEventLoop) -> None:
        self._transport = transport
        self._loop = loop
        self._buffer = b""
        self.is_closing = transport.is_closing

    def write(self, data: bytes) -> None:
        """Buffer the data until the next write or the end of this event loop iteration."""
        if self._buffer:
            self.flush(data)
        else:
            self._buffer = data
            self._loop.call_soon(self.flush)

    def flush(self, more: bytes = b"") -> None:
        """Send the buffered data, followed by ``more``."""
        data, self._buffer = self._buffer + more, b""
        if data and not self.is_closing():
            self._transport.write(data)

    def close(self) -> None:
        """Flush the buffer and close the transport."""
        self.flush()
        self._transport.close()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)


class GuardedProtocol(HttpToolsProtocol):
    """An HTTP protocol that limits the size of request headers and the time that they take to arrive.

    If a request is rejected before its body has arrived, the rest of the body must arrive within the timeout
    for headers, so that a client cannot keep a connection open by sending forever.

    An offer of another protocol, such as ``Upgrade: h2c``, is ignored. httptools skips the body of such a
    request, so a new parser reads the request again without that header.
    """

    head_timeout_s: ClassVar[float]

    def connection_made(self, transport: Any) -> None:
        """Start the header timeout for the first request."""
        super().connection_made(transport)
        self._abort = transport.abort
        self.transport = cast("asyncio.Transport", CorkedTransport(transport, self.loop))
        self._head_bytes = 0
        self._head_timer: asyncio.TimerHandle | None = None
        self._rest_timer: asyncio.TimerHandle | None = None
        self._is_arriving = self._is_in_head = False
        self._head_without_upgrade = b""
        self._expect_head()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the timers."""
        self._head_arrived()
        self._rest_arrived()
        super().connection_lost(exc)

    def data_received(self, data: bytes | memoryview) -> None:
        """Parse incoming data, or respond with 431 if the headers exceed the size limit."""
        if self._head_timer is not None:
            self._head_bytes += len(data)
            if self._head_bytes > HEAD_BYTES_MAX + BODY_IN_FIRST_READ:
                self._reject("431 Request Header Fields Too Large")
                return
        self._unset_keepalive_if_required()
        self._parse(data)
        # Start the header timeout only if the headers are still incomplete. They nearly always arrive in one
        # piece.
        if self._is_in_head:
            self._expect_head()
        elif not self._is_arriving and self.cycle is not None and self.cycle.response_complete:
            # The received data was only blank lines or the rest of a rejected request's body. uvicorn
            # cancelled its keep-alive timer when the data arrived, and normally restarts the timer after the
            # response. There will be no response, so restart the timer here.
            self.timeout_keep_alive_task = self.loop.call_later(self.timeout_keep_alive, self.transport.close)

    def _parse(self, data: bytes | memoryview) -> None:
        unparsed = [memoryview(data)]
        while unparsed:
            piece = unparsed.pop()
            try:
                self.parser.feed_data(piece)
            except httptools.HttpParserError:
                self.logger.warning(INVALID_REQUEST)
                self.send_400_response(INVALID_REQUEST)
                return
            except httptools.HttpParserUpgrade as upgrade:
                head, self._head_without_upgrade = self._head_without_upgrade, b""
                if not head:  # CONNECT, whose data is no request
                    return
                self.parser = httptools.HttpRequestParser(self)
                self.parser.set_dangerous_leniencies(lenient_data_after_close=True)  # as uvicorn's parser
                unparsed += [piece[upgrade.args[0] :], memoryview(head)]

    def on_message_begin(self) -> None:
        super().on_message_begin()
        self._is_arriving = self._is_in_head = True
        self.scope[ABORT] = self._abort  # type: ignore[typeddict-unknown-key]

    def on_header(self, name: bytes, value: bytes) -> None:
        """Ignore trailers. uvicorn would add them to the headers, which a sign-in proxy has vouched for."""
        if self._is_in_head:
            super().on_header(name, value)

    def on_headers_complete(self) -> None:
        """Cancel the header timeout and validate the HTTP version.

        Raises:
            HttpParserError: the version is neither 1.0 nor 1.1.
        """
        self._head_arrived()
        version = self.parser.get_http_version()
        if version not in VERSIONS:
            raise httptools.HttpParserError("unsupported HTTP version")
        if self.parser.should_upgrade() and any(name == b"upgrade" for name, _ in self.headers):
            start = b"%b %b HTTP/%b" % (self.parser.get_method(), self.url, version.encode())
            lines = [b"%b: %b" % header for header in self.headers if header[0] != b"upgrade"]
            self._head_without_upgrade = b"\r\n".join([start, *lines, b"", b""])
            return
        super().on_headers_complete()
        if version == "1.0":
            self.cycle.send = _ended_by_closing(self.cycle)  # type: ignore[assignment, method-assign]

    def on_message_complete(self) -> None:
        """Record that the whole body has arrived."""
        if self._head_without_upgrade:
            return
        self._is_arriving = False
        self.scope[BODY_ARRIVED] = True  # type: ignore[typeddict-unknown-key]
        self._rest_arrived()
        super().on_message_complete()

    def on_response_complete(self) -> None:
        """Start a timeout for the rest of the request body, if the response was sent before it arrived."""
        super().on_response_complete()
        is_body_on_the_way = self._is_arriving and self._head_timer is None
        if is_body_on_the_way and self.cycle.response_complete and self._rest_timer is None:
            self._rest_timer = self.loop.call_later(self.head_timeout_s, self.transport.close)

    def _rest_arrived(self) -> None:
        if self._rest_timer is not None:
            self._rest_timer.cancel()
            self._rest_timer = None

    def _expect_head(self) -> None:
        if self._head_timer is None:
            timeout = self.head_timeout_s
            self._head_timer = self.loop.call_later(timeout, self._reject, "408 Request Timeout")

    def _head_arrived(self) -> None:
        self._head_bytes, self._is_in_head = 0, False
        if self._head_timer is not None:
            self._head_timer.cancel()
            self._head_timer = None

    def _reject(self, status: str) -> None:
        self._head_arrived()
        if not self.transport.is_closing():
            head = f"HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n"
            self.transport.write(head.encode())
            self.transport.close()


def _ended_by_closing(cycle: RequestResponseCycle) -> Callable[[Any], Coroutine[Any, Any, None]]:
    """Return an ASGI ``send`` for an HTTP/1.0 client, which does not support chunked encoding.

    A response without ``Content-Length`` is ended by closing the connection.
    """
    send = cycle.send
    has_length = True

    async def send_plainly(message: Any) -> None:
        nonlocal has_length
        if message["type"] == "http.response.start":
            has_length = any(name.lower() == b"content-length" for name, _ in message.get("headers", ()))
            if not has_length:
                cycle.chunked_encoding = False
                message["headers"] = [*message.get("headers", ()), (b"connection", b"close")]
        elif not has_length:
            cycle.expected_content_length = len(message.get("body", b""))
        await send(message)

    return send_plainly


class Server(uvicorn.Server):
    """A uvicorn server that, at shutdown, interrupts waiting requests and lets the other requests finish.

    It installs no signal handlers. That is left to the caller, which has other components to shut down too.
    """

    def __init__(
        self, config: uvicorn.Config, service: Service, tokens_file: TokensFile | None = None
    ) -> None:
        super().__init__(config)
        self.service = service
        self.tokens_file = tokens_file
        self._listeners: list[tuple[Any, Any, asyncio.Server]] = []

    async def main_loop(self) -> None:
        """Serve until stopped, reloading the tokens file when it changes."""
        if self.tokens_file is None:
            await super().main_loop()
            return
        watch = asyncio.create_task(self.tokens_file.watch(), name="flowfabric tokens")
        try:
            await super().main_loop()
        finally:
            watch.cancel()

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Start listening, and remember the addresses."""
        platform.raise_descriptor_limit()
        await super().startup(sockets)
        self._listeners = [
            (one, one.getsockname(), server) for server in self.servers for one in server.sockets
        ]

    async def on_tick(self, counter: int) -> bool:
        """Listen again where Windows's event loop has closed a listener, after a reset during an accept."""
        for index, (listener, address, server) in enumerate(self._listeners):
            if listener.fileno() < 0 and not self.should_exit:
                log.warning("the event loop has closed the listener on port %d; listening again", address[1])
                protocol = server._protocol_factory  # type: ignore[attr-defined]  # noqa: SLF001 - no public way
                with suppress(OSError):  # The next tick tries again.
                    new = await asyncio.get_running_loop().create_server(protocol, *address[:2])
                    self.servers.append(new)
                    self._listeners[index] = new.sockets[0], address, new
        return await super().on_tick(counter)

    @contextmanager
    def capture_signals(self) -> Generator[None]:
        """Install no signal handlers, unlike uvicorn's default."""
        yield

    def stop(self) -> None:
        """Begin a graceful shutdown: accept no new requests, and interrupt the waiting ones."""
        self.service.close()
        self.should_exit = True

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Shut down, and log an error if requests were still running at the shutdown timeout."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + (self.config.timeout_graceful_shutdown or 0)
        await super().shutdown(sockets)
        if loop.time() >= deadline:
            log.error("requests were cut off, because they did not end in time")
            if self.service.watched is not None:
                self.service.watched.metrics.ended_late()


def make_server(
    engine: Engine,
    settings: Settings,
    scanners: DutyRunner | None = None,
    watched: Exposed | None = None,
    tracing: Tracing | None = None,
) -> Server:
    """Create a server for a started engine. Run it with ``await server.serve()``.

    Args:
        engine: the engine to serve.
        settings: the server's settings.
        scanners: the process's background duties. The server is not ready while any of them has stalled.
        watched: the process's metrics.
        tracing: creates a span for each request.
    """
    service = Service(engine, settings.options, scanners=scanners, watched=watched, tracing=tracing)
    if watched is not None:
        watched.metrics.watch_waiting(lambda: service.waiting)
    config = uvicorn.Config(
        make_app(service),
        host=settings.host,
        port=settings.port,
        http=type("Protocol", (GuardedProtocol,), {"head_timeout_s": settings.head_timeout_ms / 1_000}),
        ws="none",
        lifespan="on",
        log_config=None,
        access_log=False,
        server_header=False,
        proxy_headers=False,
        limit_concurrency=settings.connections_max,
        timeout_keep_alive=max(1, settings.idle_timeout_ms // 1_000),
    )
    # uvicorn annotates the shutdown timeout as an integer number of seconds, but a float works too.
    config.timeout_graceful_shutdown = settings.shutdown_timeout_ms / 1_000  # type: ignore[assignment]
    path = settings.tokens_file
    file = None if path is None else TokensFile(path, service.tokens, settings.fixed_tokens)
    return Server(config, service, file)
