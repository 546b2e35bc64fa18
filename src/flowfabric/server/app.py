"""The ASGI application: the access middleware in front of the routes.

Deny by default: a route exists only as a row of the table, every row names its role, and a request
without a known token goes no further, whatever its path. The web page checks its own sessions.
Host, origin and parameters are checked here and by the row, never by a route's function.
"""

from __future__ import annotations

from contextlib import asynccontextmanager
from functools import lru_cache
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from starlette.applications import Starlette
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import BaseRoute, Route
from starlette.websockets import WebSocketClose

from flowfabric.contracts.schema import Form
from flowfabric.errors import Unauthorized
from flowfabric.server.auth import ANYONE, NOBODY, Grant, wall_clock_ms
from flowfabric.server.problems import Problem, Refused, problem_of
from flowfabric.server.request import GRANT, SLOT, Call
from flowfabric.server.routes import ROUTES
from flowfabric.server.service import Service
from flowfabric.server.telemetry import TEMPLATE, Watch
from flowfabric.server.ui import WebPage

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
POLICY_VIOLATION: Final = 1008
"""The close code for a refused WebSocket. We have no such route, but users may add one."""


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
        self.row = row
        self._service = service

    async def answer(self, request: Request) -> Response:
        """The answer, whatever happens. What went wrong inside is in the log, not in the answer."""
        row, principal = self.row, request.scope["principal"] or NOBODY
        request.scope[TEMPLATE] = row.template
        call = Call(request, row, self._service, principal)
        try:
            if row.roles:
                principal.require(row.roles)
            call.check_head()
            if row.form is Form.PLAIN and row.body is None and row.path_operations is None:
                await call.require_no_body()
            return await row.answer(call)
        except Exception as error:  # noqa: BLE001 - it is logged, and answered
            return _respond(call.report(error, f"{row.method} {row.template}"))


class Access:
    """Authenticates a request and hands it to its route. Until it is answered, it holds a slot of its tenant.

    Our own routes are called from here: Starlette's router would try every route in turn for each request,
    and wrap the one that fits twice more. It gets unknown paths, and the routes that users add.
    """

    def __init__(self, app: ASGIApp, service: Service, routes: list[BaseRoute]) -> None:
        self._app = app
        self._service = service
        self._page = WebPage(service)
        self._routes_at = lru_cache(256)(lambda path: _routes_at(routes, path))

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer the request, or pass it on."""
        try:
            answer = self._app if scope["type"] == "lifespan" else self._admit(scope)
            if scope["type"] == "websocket" and isinstance(answer, Response):
                answer = WebSocketClose(POLICY_VIOLATION)
            if isinstance(answer, ApiRoute):
                answer = await answer.answer(Request(scope, receive))
            await answer(scope, receive, send)
        finally:
            if SLOT in scope:
                scope[SLOT].release()

    def _admit(self, scope: Scope) -> ASGIApp:
        """What answers a request: the web page, a refusal, one of our routes, or the router."""
        service, headers = self._service, dict(scope["headers"])
        path = service.site.route_path(scope, headers)
        is_http = scope["type"] == "http"
        found = self._routes_at(path) if is_http else {}
        route, fields = found.get(scope.get("method", ""), (None, {}))
        row = route.row if isinstance(route, ApiRoute) else None
        try:
            if not service.tokens and (row is None or not row.is_probe):
                service.site.require_own(scope, headers)
            if is_http and path in ("/", "/ui"):
                return RedirectResponse(f"{quote(scope.get('root_path', '').rstrip('/'))}/ui/", 303)
            if is_http and path.startswith("/ui/"):
                return self._page.router
            self._authenticate(scope, is_open=row is not None and not row.roles)
        except Unauthorized as error:
            return _respond(problem_of(error))
        except Refused as refusal:
            return _respond(refusal.problem)

        if route is None and found:
            return Response(None, 405, {"Allow": ", ".join(sorted(found))})
        if not isinstance(route, ApiRoute):
            return self._app
        scope.update(route=route, endpoint=route.endpoint, path_params=fields)
        return route

    def _authenticate(self, scope: Scope, *, is_open: bool) -> None:
        """Put the principal into the scope, and for a route that needs a token also the grant and a slot.

        Raises:
            Refused: there is no valid token, or its tenant has no free slot.
        """
        tokens, entry = self._service.tokens, None
        scope["principal"] = ANYONE
        if tokens:
            given = [value for name, value in scope["headers"] if name == b"authorization"]
            entry = tokens.entry_of(given, wall_clock_ms())
            scope["principal"] = None if entry is None else entry.principal
        if is_open:
            return
        if scope["principal"] is None:
            raise Refused(Problem(401, {"error": "missing or invalid Authorization header"}))
        scope[GRANT] = None if entry is None else Grant(entry)
        scope[SLOT] = self._service.slot_for(scope["principal"])


def _routes_at(routes: list[BaseRoute], path: str) -> dict[str, tuple[Route, dict[str, str]]]:
    """The first route of each method that has this path, with what the path says for its fields."""
    found: dict[str, tuple[Route, dict[str, str]]] = {}
    for route in routes:
        if isinstance(route, Route) and (fields := route.path_regex.fullmatch(path)):
            found = dict.fromkeys(route.methods or (), (route, fields.groupdict())) | found
    return found


def _respond(problem: Problem) -> Response:
    return Response(problem.encode(), problem.status, problem.headers, problem.media_type)
