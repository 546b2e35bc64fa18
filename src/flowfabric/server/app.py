"""The ASGI application: the access middleware in front of the routes.

Deny by default: a route exists only as a row of the table, every row names its role, and a request
without a known token goes no further, whatever its path. The web page checks its own sessions.
"""

from __future__ import annotations

import time
from contextlib import asynccontextmanager
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from starlette.applications import Starlette
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import BaseRoute, Route

from flowfabric.server.access import ANYONE, NOBODY, Principal, Tokens
from flowfabric.server.calls import SLOT, Call
from flowfabric.server.problems import Problem, Refused, report
from flowfabric.server.routes import ROUTES
from flowfabric.server.service import Service
from flowfabric.server.ui import WebPage
from flowfabric.server.watching import TEMPLATE, Watch

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.types import ASGIApp, Receive, Scope, Send

    from flowfabric.server import routing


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


def make_app(service: Service) -> Starlette:
    """The application that serves every route for this service."""

    @asynccontextmanager
    async def lifespan(app: Starlette) -> AsyncIterator[None]:
        yield
        service.close()

    app = Starlette(
        routes=[ApiRoute(row, service) for row in ROUTES],
        exception_handlers={404: lambda _request, _error: Response(status_code=404)},
        lifespan=lifespan,
    )
    app.router.redirect_slashes = False
    # From the inside out.
    app.add_middleware(Access, service=service, routes=app.routes)
    if service.options.cors_origins:
        app.add_middleware(
            CORSMiddleware,
            allow_origins=service.options.cors_origins,
            allow_methods=sorted({route.method for route in ROUTES}),
            allow_headers=[*SENT_BY_PAGES, "authorization"] if service.options.tokens else SENT_BY_PAGES,
            expose_headers=SHOWN_TO_PAGES,
        )
    app.add_middleware(Watch, service=service)
    return app


class ApiRoute(Route):
    """A row of the table as a Starlette route, named after the function that answers it."""

    def __init__(self, row: routing.Route, service: Service) -> None:
        path = row.path.replace("{key}", "{key:path}")  # only an idempotency key may have slashes
        super().__init__(path, self.answer, methods=[row.method], name=row.answer.__name__)
        self._row = row
        self._service = service

    async def answer(self, request: Request) -> Response:
        """The answer, whatever happens. What went wrong inside is in the log, not in the answer."""
        row, principal = self._row, request.scope["principal"] or NOBODY
        request.scope[TEMPLATE] = row.template
        try:
            if row.roles:
                principal.require(row.roles)
            call = Call(request, row, self._service, principal)
            call.check_head()
            return await row.answer(call)
        except Exception as error:  # noqa: BLE001 - it is logged, and answered
            return _respond(report(error, f"{row.method} {row.template}"))


class Access:
    """Authenticates a request and hands it to its route. Until it is answered, it holds a slot of its tenant.

    Our own routes are called from here: Starlette's router would try every route in turn for each request,
    and wrap the one that fits twice more. It gets unknown paths, and the routes that users add.
    """

    def __init__(self, app: ASGIApp, service: Service, routes: list[BaseRoute]) -> None:
        self._app = app
        self._service = service
        self._page = WebPage(service)
        self._tokens = Tokens(service.options.tokens) or None
        self._open = frozenset((route.method, route.path) for route in ROUTES if not route.roles)
        self._routes_at = lru_cache(256)(lambda path: _routes_at(routes, path))

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer the request, or pass it on."""
        try:
            answer = self._admit(scope) if scope["type"] == "http" else self._app
            if isinstance(answer, ApiRoute):
                answer = await answer.answer(Request(scope, receive))
            await answer(scope, receive, send)
        finally:
            if SLOT in scope:
                scope[SLOT].release()

    def _admit(self, scope: Scope) -> ASGIApp:
        """What answers a request: the web page, a refusal, one of our routes, or the router."""
        method, path, root = scope["method"], scope["path"], scope.get("root_path")
        if path in ("/", "/ui"):
            return RedirectResponse("/ui/", 303)
        if path.startswith("/ui/"):
            return self._page.router
        if root and path.startswith(root + "/"):
            path = path.removeprefix(root)

        principal: Principal | None = ANYONE
        if self._tokens is not None:
            given = [value for name, value in scope["headers"] if name == b"authorization"]
            principal = self._tokens.principal_of(given, time.time_ns() // 1_000_000)
        scope["principal"] = principal
        if (method, path) not in self._open:
            if principal is None:
                return _respond(Problem(401, {"error": "missing or invalid Authorization header"}))
            try:
                scope[SLOT] = self._service.slot_for(principal)
            except Refused as refusal:
                return _respond(refusal.problem)

        found = self._routes_at(path)
        if method not in found:
            return Response(None, 405, {"Allow": ", ".join(sorted(found))}) if found else self._app
        route, fields = found[method]
        if not isinstance(route, ApiRoute):
            return self._app
        scope.update(route=route, endpoint=route.endpoint, path_params=fields)
        return route


def _routes_at(routes: list[BaseRoute], path: str) -> dict[str, tuple[Route, dict[str, str]]]:
    """The first route of each method that has this path, with what the path says for its fields."""
    found: dict[str, tuple[Route, dict[str, str]]] = {}
    for route in routes:
        if isinstance(route, Route) and (fields := route.path_regex.fullmatch(path)):
            found = dict.fromkeys(route.methods or (), (route, fields.groupdict())) | found
    return found


def _respond(problem: Problem) -> Response:
    return Response(problem.encode(), problem.status, problem.headers, problem.media_type)
