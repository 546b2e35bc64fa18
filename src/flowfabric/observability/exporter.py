"""Metrics for whoever asks: as text for a route, or on an address of their own."""

from __future__ import annotations

import asyncio
import socket
import threading
from contextlib import contextmanager
from socketserver import TCPServer, ThreadingMixIn
from typing import TYPE_CHECKING, Final
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

from flowfabric.errors import InvalidInput
from flowfabric.observability.gauges import Readings
from flowfabric.observability.metrics import CONTENT_TYPE, Metrics

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from wsgiref.types import StartResponse, WSGIEnvironment

    from flowfabric.engine.duties.table import Duty
    from flowfabric.engine.engine import Engine

READING_S: Final = 10.0
"""How long a scrape waits for the store; after that it tells what is known."""


class Exposed:
    """The metrics of one process, with the gauges of its store where it has one.

    Args:
        metrics: what the process counts.
        engine: its engine; None if that is behind a server, which tells the store's gauges itself.
        duties: the background duties whose lag is told.
    """

    def __init__(self, metrics: Metrics, engine: Engine | None = None, duties: Iterable[Duty] = ()) -> None:
        self.metrics = metrics
        self._readings = None if engine is None else Readings(engine, duties)
        if self._readings is not None:
            self._readings.register(metrics.registry)

    async def render(self) -> bytes:
        """Everything, read now, in the text format 0.0.4."""
        if self._readings is not None:
            await self._readings.refresh()
        return self.metrics.render()


class _Server(ThreadingMixIn, WSGIServer):
    """Answers each scrape in a thread, so that one that waits for the store holds up no other."""

    daemon_threads = True

    def server_bind(self) -> None:
        """Bind without asking for the host's full name, which takes long where nobody knows it."""
        TCPServer.server_bind(self)
        self.server_name, self.server_port = str(self.server_address[0]), int(self.server_address[1])
        self.setup_environ()


class _Server6(_Server):
    """The same at an address of IPv6."""

    address_family = socket.AF_INET6


class _Quiet(WSGIRequestHandler):
    """Writes no line for each scrape."""

    timeout = 10

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the library's name
        """Say nothing."""


@contextmanager
def exposed_at(address: str, exposed: Exposed) -> Iterator[int]:
    """Answer ``GET /metrics`` at ``host:port`` for as long as the context is open. Yields the port.

    It runs in threads of its own, so that a busy event loop is late with the store's gauges only.

    Raises:
        InvalidInput: nobody can listen there.
    """
    loop = asyncio.get_running_loop()

    def answer(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
        if environ["REQUEST_METHOD"] != "GET" or environ["PATH_INFO"] != "/metrics":
            start_response("404 Not Found", [("Content-Length", "0")])
            return []
        reading = asyncio.run_coroutine_threadsafe(exposed.render(), loop)
        try:
            body = reading.result(READING_S)
        except TimeoutError:
            reading.cancel()
            body = exposed.metrics.render()
        start_response("200 OK", [("Content-Type", CONTENT_TYPE), ("Content-Length", str(len(body)))])
        return [body]

    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    try:
        server = make_server(host, int(port), answer, _Server6 if ":" in host else _Server, _Quiet)
    except OSError as error:
        raise InvalidInput(field="metrics_listen", value=address, rule=f"a free address ({error})") from error
    serving = threading.Thread(target=server.serve_forever, name="flowfabric metrics", daemon=True)
    serving.start()
    try:
        yield server.server_address[1]
    finally:
        server.shutdown()
        server.server_close()
        serving.join()
