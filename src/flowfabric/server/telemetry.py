"""The outermost middleware: request ids, metrics, tracing and the access log.

Every request gets an id, either from the client or newly generated. The id appears in the response and in
every log line of the request, so that a response can be traced to its log lines.
"""

import logging
import random
import re
import time
from collections.abc import Awaitable
from contextlib import nullcontext
from typing import Final

from starlette.types import ASGIApp, Message, Receive, Scope, Send

from flowfabric.observability.logs import bound
lazy from flowfabric.server.service import Service

log = logging.getLogger("flowfabric.access")

TEMPLATE: Final = "flowfabric.template"
"""The ASGI scope key under which a route stores its path template."""
REQUEST_ID: Final = b"x-request-id"
CLIENT_GONE: Final = 499
"""The status recorded when the client disconnects before a response is sent."""


SAFE_HEADERS: Final = [(b"x-content-type-options", b"nosniff"), (b"referrer-policy", b"no-referrer")]
INSECURE_HEADER: Final = (b"flowfabric-insecure", b"true")
_FITS_A_LOG_LINE: Final = re.compile(rb"[ -~]{1,128}")


class TelemetryMiddleware:
    """Middleware that records every request and adds the headers common to all responses."""

    def __init__(self, app: ASGIApp, service: Service) -> None:
        self._app = app
        self._service = service
        self._headers = [*SAFE_HEADERS, INSECURE_HEADER] if service.options.insecure else SAFE_HEADERS

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        service, method, status, began = self._service, scope["method"], CLIENT_GONE, time.perf_counter()
        request_id = dict(reversed(list(scope["headers"]))).get(REQUEST_ID)
        if request_id is None or not _FITS_A_LOG_LINE.fullmatch(request_id):
            # The request id is only a label for logs, so it need not be cryptographically random.
            request_id = b"%016x" % random.getrandbits(64)

        def send_with_headers(message: Message) -> Awaitable[None]:
            nonlocal status
            if message["type"] == "http.response.start":
                status = message["status"]
                message["headers"] = [*message.get("headers", ()), (REQUEST_ID, request_id), *self._headers]
            return send(message)

        span = nullcontext() if service.tracing is None else service.tracing.serving(method, scope["headers"])
        with bound(request_id=request_id.decode()), span as end_span:
            try:
                await self._app(scope, receive, send_with_headers)
            finally:
                path, elapsed_s = scope.get(TEMPLATE), time.perf_counter() - began
                if end_span is not None:
                    end_span(path, status, request_id.decode())
                if service.watched is not None:
                    service.watched.metrics.requested(method, path, status, elapsed_s)
                if service.options.access_log:
                    caller = getattr(scope.get("principal"), "name", "")
                    log.info(
                        "%s %s %d %.1f ms %s", method, path or "unknown", status, elapsed_s * 1_000, caller
                    )
