"""An HTTP listener in threads of its own, for metrics and health probes. It needs no extra."""

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from socketserver import TCPServer, ThreadingMixIn
from typing import Final
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server
from wsgiref.types import WSGIApplication

from flowfabric.errors import InvalidInput
from flowfabric.util import platform
from flowfabric.util.forks import close_in_children

POLL_S: Final = 0.1
"""The longest time that closing a listener blocks its caller."""


class _Server(ThreadingMixIn, WSGIServer):
    """An HTTP server that uses one thread per request, so that a slow request does not block the others."""

    allow_reuse_address = platform.REUSES_ADDRESS
    daemon_threads = True
    request_queue_size = 128

    def server_bind(self) -> None:
        """Bind the socket without looking up the host's fully qualified name, which can be slow."""
        close_in_children(self.fileno())
        TCPServer.server_bind(self)
        self.server_name, self.server_port = str(self.server_address[0]), int(self.server_address[1])
        self.setup_environ()


class _Server6(_Server):
    """The server for IPv6 addresses."""

    address_family = socket.AF_INET6


class _QuietHandler(WSGIRequestHandler):
    """A request handler that does not log each request."""

    timeout = 10

    def handle(self) -> None:
        with suppress(TimeoutError, ConnectionError):  # The client has sent nothing, or has gone.
            super().handle()

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the base class's parameter name
        """Suppress the access log."""


@contextmanager
def listening(address: str, application: WSGIApplication, *, setting: str) -> Iterator[int]:
    """Serve an application at ``host:port`` while the context is open, and yield the port.

    Raises:
        InvalidInput: the address cannot be bound. The error names ``setting``.
    """
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    try:
        server = make_server(
            host, int(port), application, _Server6 if ":" in host else _Server, _QuietHandler
        )
    except OSError as error:
        raise InvalidInput(field=setting, value=address, rule=f"a free address ({error})") from error
    serving = threading.Thread(
        target=server.serve_forever, args=(POLL_S,), name=f"flowfabric {setting}", daemon=True
    )
    serving.start()
    try:
        yield server.server_address[1]
    finally:
        server.shutdown()
        server.server_close()
        serving.join()
