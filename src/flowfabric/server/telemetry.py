"""Watches requests from outside the access middleware: counts them, and names each one.

Every request has an id, the client's own or a new one. It is in the answer and in every line that is
logged on the way, so that a complaint about one answer leads to its lines.
"""

from __future__ import annotations

import logging
import random
import re
import time
from collections.abc import Awaitable
from contextlib import nullcontext
from typing import TYPE_CHECKING, Final

from flowfabric.observability.logs import bound

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from flowfabric.server.service import Service

log = logging.getLogger("flowfabric.access")

TEMPLATE: Final = "flowfabric.template"
"""Where the route leaves the template of its path, in the scope of the request."""
REQUEST_ID: Final = b"x-request-id"
CLIENT_GONE: Final = 499
"""Stands for the answer that nobody waited for."""


SAFE_HEADERS: Final = [(b"x-content-type-options", b"nosniff"), (b"referrer-policy", b"no-referrer")]
INSECURE_HEADER: Final = (b"flowfabric-insecure", b"true")
_FITS_A_LOG_LINE: Final = re.compile(rb"[ -~]{1,128}")


class Watch:
    """Sees every request with its answer, and adds the headers that every answer has."""

    def __init__(self, app: ASGIApp, service: Service) -> None:
        self._app = app
        self._service = service
        self._headers = [*SAFE_HEADERS, INSECURE_HEADER] if service.options.insecure else SAFE_HEADERS

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass the request on."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        service, method, status, began = self._service, scope["method"], CLIENT_GONE, time.perf_counter()
        request_id = dict(reversed(list(scope["headers"]))).get(REQUEST_ID)
        if request_id is None or not _FITS_A_LOG_LINE.fullmatch(request_id):
            request_id = b"%016x" % random.getrandbits(64)  # it names, and guards nothing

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
                    who = getattr(scope.get("principal"), "name", "")
                    log.info("%s %s %d %.1f ms %s", method, path or "unknown", status, elapsed_s * 1_000, who)
