"""The ASGI application: the access middleware in front of the routes.

Deny by default: a route exists only as a row of the table, every row names its role, and a request
without a known token goes no further, whatever its path. The web page checks its own sessions.
"""

from __future__ import annotations

import logging
import time
from contextlib import asynccontextmanager
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.responses import Response

from flowfabric import errors
from flowfabric.server.access import ANYONE, NOBODY, Principal, Tokens, role_missing
from flowfabric.server.calls import SLOT, Call
from flowfabric.server.problems import UNEXPECTED, Problem, Refused, problem_of, refused
from flowfabric.server.routes import ROUTES
from flowfabric.server.service import Service
from flowfabric.server.ui import WebPage
from flowfabric.server.watching import TEMPLATE, Watch

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from flowfabric.server.routing import Route

log = logging.getLogger("flowfabric.server")

INSECURE_HEADER: Final = (b"flowfabric-insecure", b"true")
SENT_BY_PAGES: Final = (
    "content-type",
    "flowfabric-namespace",
    "idempotency-key",
    "last-event-id",
    "traceparent",
    "tracestate",
    "x-request-id",
)
"""What a web page of an allowed origin may say in the head of a request."""
SHOWN_TO_PAGES: Final = ("flowfabric-insecure", "retry-after", "x-request-id")
"""What such a page may read in the head of an answer."""
SAFE_HEADERS: Final = [(b"x-content-type-options", b"nosniff"), (b"referrer-policy", b"no-referrer")]


def make_app(service: Service) -> Starlette:
    """The application that serves every route for this service."""

    @asynccontextmanager
    async def lifespan(app: Starlette) -> AsyncIterator[None]:
        yield
        service.close()

    cors = []
    if service.options.cors_origins:
        headers = [*SENT_BY_PAGES, "authorization"] if service.options.tokens else SENT_BY_PAGES
        cors.append(
            Middleware(
                CORSMiddleware,
                allow_origins=service.options.cors_origins,
                allow_methods=sorted({route.method for route in ROUTES}),
                allow_headers=headers,
                expose_headers=SHOWN_TO_PAGES,
            )
        )
    middleware = [
        Middleware(Outermost, insecure=service.options.insecure),
        *cors,
        Middleware(Watch, service=service),
        Middleware(WebPage, service=service),
        Middleware(Api, service=service),
    ]
    not_found = {404: lambda _request, _error: Response(status_code=404)}
    return Starlette(middleware=middleware, exception_handlers=not_found, lifespan=lifespan)


class Outermost:
    """Adds the headers that every answer has."""

    def __init__(self, app: ASGIApp, *, insecure: bool) -> None:
        self._app = app
        self._headers = [*SAFE_HEADERS, INSECURE_HEADER] if insecure else SAFE_HEADERS

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass the request on."""

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [*message.get("headers", []), *self._headers]
            await send(message)

        await self._app(scope, receive, send_with_headers if scope["type"] == "http" else send)


class Api:
    """Authenticates a request, finds its route and answers it. Unknown paths are passed on.

    Starlette's router is not used: it tries every route in turn, and wraps the one that fits twice more.
    """

    def __init__(self, app: ASGIApp, service: Service) -> None:
        self._app = app
        self._service = service
        self._tokens = Tokens(service.options.tokens)
        self._open = frozenset((route.method, route.path) for route in ROUTES if not route.roles)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer the request, which holds a slot of its tenant until the answer is on the way."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        try:
            await (await self._answer(scope, receive))(scope, receive, send)
        finally:
            if SLOT in scope:
                scope[SLOT].release()

    async def _answer(self, scope: Scope, receive: Receive) -> ASGIApp:
        """The answer, whatever happens. What went wrong inside is in the log, not in the answer."""
        method, path, root = scope["method"], scope["path"], scope.get("root_path", "")
        path = path.removeprefix(root) if path.startswith(root + "/") else path
        try:
            principal = self._admit(scope)
            found = routes_at(path)
            if method not in found:
                return Response(None, 405, {"Allow": ", ".join(sorted(found))}) if found else self._app
            route, scope["path_params"] = found[method]
            scope[TEMPLATE] = route.template
            if route.roles and not principal.may(route.roles):
                return _respond(problem_of(role_missing(route.roles)))
            call = Call(Request(scope, receive), route, self._service, principal)
            call.check_head()
            if route.body_bytes_max:
                call.check_declared_length()
            return await route.answer(call)
        except Refused as refusal:
            return _respond(refusal.problem)
        except errors.FlowFabricError as error:
            problem = problem_of(error)
            if problem.is_fault:
                log.warning("%s %s failed: %s", method, scope.get(TEMPLATE), error)
            return _respond(problem)
        except Exception:
            log.exception("%s %s failed unexpectedly", method, scope.get(TEMPLATE))
            return _respond(UNEXPECTED)

    def _admit(self, scope: Scope) -> Principal:
        """Find out who asks, and take a slot for them unless the path is open to everybody.

        Raises:
            Refused: the token is unknown, or its tenant has too many requests under way.
        """
        principal: Principal | None = ANYONE
        if self._tokens:
            given = [value for name, value in scope["headers"] if name == b"authorization"]
            principal = self._tokens.principal_of(given, time.time_ns() // 1_000_000)
        scope["principal"] = principal
        if (scope["method"], scope["path"]) in self._open:
            return principal or NOBODY
        if principal is None:
            raise refused(401, "missing or invalid Authorization header")
        scope[SLOT] = self._service.slot_for(principal)
        return principal


@lru_cache(256)
def routes_at(path: str) -> dict[str, tuple[Route, dict[str, str]]]:
    """The routes that have this path, by method, with what the path says for their fields."""
    found: dict[str, tuple[Route, dict[str, str]]] = {}
    for route in ROUTES:
        if fields := route.pattern.fullmatch(path):
            found.setdefault(route.method, (route, fields.groupdict()))
    return {"HEAD": found["GET"], **found} if "GET" in found else found


def _respond(problem: Problem) -> Response:
    return Response(problem.encode(), problem.status, problem.headers, problem.media_type)
