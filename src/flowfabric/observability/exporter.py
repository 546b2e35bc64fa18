"""Exporting Prometheus metrics, either as text for a server route or on a dedicated HTTP listener."""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final
from wsgiref.types import StartResponse, WSGIEnvironment

from flowfabric.engine.duties.table import Duty
from flowfabric.observability.gauges import Readings
from flowfabric.observability.listener import listening
from flowfabric.observability.metrics import CONTENT_TYPE, Metrics
lazy from flowfabric.engine.engine import Engine

READING_S: Final = 10.0
"""How long a scrape waits for the store before it serves the last known values."""


class Exposed:
    """The metrics of one process, including the store's gauges if the process accesses the store directly.

    Args:
        metrics: the process's metrics.
        engine: the process's engine, or None if it uses a server, which exports the store's gauges itself.
        duties: the background duties whose lag is reported.
    """

    def __init__(self, metrics: Metrics, engine: Engine | None = None, duties: Iterable[Duty] = ()) -> None:
        self.metrics = metrics
        self._readings = None if engine is None else Readings(engine, duties)
        if self._readings is not None:
            self._readings.register(metrics.registry)

    async def render(self) -> bytes:
        """Refresh the store's gauges and return all metrics in the Prometheus text format 0.0.4."""
        if self._readings is not None:
            await self._readings.refresh()
            # Any process on the store may end an execution, for example when its lease expires.
            self.metrics.expect_kinds(self._readings.kinds)
        return self.metrics.render()


@contextmanager
def exposed_at(address: str, exposed: Exposed) -> Iterator[int]:
    """Serve ``GET /metrics`` at ``host:port`` while the context is open, and yield the port.

    The listener runs in its own threads, so a busy event loop delays only the store's gauges.

    Raises:
        InvalidInput: the address cannot be bound.
    """
    loop = asyncio.get_running_loop()

    def application(environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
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

    with listening(address, application, setting="metrics_listen") as port:
        yield port
