"""The ASGI application, made of the access middleware and the routes that it protects.

Access is denied by default. Every route is an entry in the route table with its required roles, and a request
without a known token or user is rejected unless its route explicitly requires no token. The web page checks
its own sessions. This module validates a request's host, origin and parameters against the route's entry, so
a route's function never has to.
"""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import lru_cache
from typing import Final
from urllib.parse import quote

from starlette.applications import Starlette
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import BaseRoute, Route
from starlette.types import ASGIApp, Receive, Scope, Send
from starlette.websockets import WebSocketClose

from flowfabric.client.links import PAGE as ANSWER_LINKS
from flowfabric.contracts.schema import Form
from flowfabric.errors import Unauthorized
from flowfabric.server import routing
from flowfabric.server.auth import ANYONE, NOBODY, Grant
from flowfabric.server.problems import Problem, Refused, problem_of
from flowfabric.server.request import GRANT, PERMIT, ApiRequest
from flowfabric.server.routes import ROUTES
from flowfabric.server.service import Service
from flowfabric.server.telemetry import TEMPLATE, TelemetryMiddleware
from flowfabric.server.ui import WebPage

CORS_ALLOW_HEADERS: Final = (
    "content-type",
    "flowfabric-namespace",
    "idempotency-key",
    "last-event-id",
    "traceparent",
    "tracestate",
    "x-request-id",
)
"""The request headers that a page from an allowed CORS origin may send."""
CORS_EXPOSE_HEADERS: Final = ("flowfabric-insecure", "retry-after", "x-request-id")
"""The response headers that a page from an allowed CORS origin may read."""
POLICY_VIOLATION: Final = 1008
"""The close code for a rejected WebSocket. FlowFabric has no WebSocket routes, but users may add some."""


def make_app(service: Service) -> Starlette:
    """Create the ASGI application that serves all routes for ``service``."""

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
    # Each middleware wraps the ones added before it, so the innermost middleware is added first.
    app.add_middleware(AccessMiddleware, service=service, routes=app.routes)
    if service.options.cors_origins:
        app.add_middleware(
            CORSMiddleware,
            allow_origins=service.options.cors_origins,
            allow_methods=sorted({route.method for route in ROUTES}),
            allow_headers=[*CORS_ALLOW_HEADERS, "authorization"] if service.tokens else CORS_ALLOW_HEADERS,
            expose_headers=CORS_EXPOSE_HEADERS,
        )
    app.add_middleware(TelemetryMiddleware, service=service)
    return app


class ApiRoute(Route):
    """A Starlette route for one entry of the route table, named after the entry's function."""

    def __init__(self, row: routing.Route, service: Service) -> None:
        # Idempotency keys and signal names are the only path parameters that may contain slashes.
        path = row.path.replace("{key}", "{key:path}").replace("/signals/{name}", "/signals/{name:path}")
        super().__init__(path, self.respond, methods=[row.method], name=row.endpoint.__name__)
        self.path_regex = re.compile(self.path_regex.pattern, re.DOTALL)  # A key may contain a line break.
        self.row = row
        self._service = service

    async def respond(self, http: Request) -> Response:
        """Handle a request, converting any exception to an error response.

        The details of a server fault are logged, and are not sent to the client.
        """
        row, principal = self.row, http.scope["principal"] or NOBODY
        http.scope[TEMPLATE] = row.template
        request = ApiRequest(http, row, self._service, principal)
        try:
            if row.roles:
                principal.require(row.roles)
            request.check_head()
            if row.form is Form.PLAIN and row.body is None and row.path_operations is None:
                await request.require_no_body()
            return await row.endpoint(request)
        except Exception as error:  # noqa: BLE001 - logged and returned as an error response
            return _respond(request.report(error, f"{row.method} {row.template}"))


class AccessMiddleware:
    """Middleware that authenticates each request and dispatches it to its route.

    An authenticated request holds one of its tenant's concurrency permits until it completes.

    FlowFabric's own routes are called directly, because Starlette's router would try every route in turn and
    wrap the matching route in two more layers. That router only handles unknown paths and routes added by
    users.
    """

    def __init__(self, app: ASGIApp, service: Service, routes: list[BaseRoute]) -> None:
        self._app = app
        self._service = service
        self._page = WebPage(service)
        self._routes_at = lru_cache(256)(lambda path: _routes_at(routes, path))

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            target = self._app if scope["type"] == "lifespan" else self._admit(scope)
            if scope["type"] == "websocket" and isinstance(target, Response):
                target = WebSocketClose(POLICY_VIOLATION)
            if isinstance(target, ApiRoute):
                target = await target.respond(Request(scope, receive))
            await target(scope, receive, send)
        finally:
            if PERMIT in scope:
                scope[PERMIT].release()

    def _admit(self, scope: Scope) -> ASGIApp:
        """Check a request's access, and return the ASGI app that should handle the request.

        That app is the web page's router, an API route, a redirect, an error response, or Starlette's router.
        """
        service, headers = self._service, dict(scope["headers"])
        path = service.site.route_path(scope, headers)
        is_http = scope["type"] == "http"
        routes_by_method = self._routes_at(path) if is_http else {}
        route, fields = routes_by_method.get(scope.get("method", ""), (None, {}))
        row = route.row if isinstance(route, ApiRoute) else None
        try:
            if not service.tokens and (row is None or not row.is_probe):
                service.site.require_own(scope, headers)
                if row is None or not row.path.startswith(ANSWER_LINKS):
                    service.site.require_direct(headers)
            if is_http and path in ("/", "/ui"):
                return RedirectResponse(f"{quote(scope.get('root_path', '').rstrip('/'))}/ui/", 303)
            if is_http and path.startswith("/ui/"):
                return self._page.router
            self._authenticate(scope, is_open=row is not None and not row.roles)
        except Unauthorized as error:
            return _respond(problem_of(error))
        except Refused as refusal:
            return _respond(refusal.problem)

        if route is None and routes_by_method:
            return Response(None, 405, {"Allow": ", ".join(sorted(routes_by_method))})
        if not isinstance(route, ApiRoute):
            return self._app
        scope.update(route=route, endpoint=route.endpoint, path_params=fields)
        return route

    def _authenticate(self, scope: Scope, *, is_open: bool) -> None:
        """Authenticate a request, and store the caller's principal in the ASGI scope.

        If the route requires a token (``is_open`` is false), also store the request's ``Grant`` and a newly
        acquired concurrency permit in the scope. An open route ignores the proxy's headers, so that an answer
        link also works for a user who has no entry, or is bound to another namespace.

        Raises:
            Refused: there is no valid token or user, or the caller's tenant has no free permit.
            Unauthorized: the user has no entry, or the request comes from another origin.
        """
        service, entry = self._service, None
        scope["principal"] = ANYONE
        if service.tokens:
            entry = service.token_of(scope) or (None if is_open else service.user_of(scope))
            scope["principal"] = None if entry is None else entry.principal
        if is_open:
            return
        if scope["principal"] is None:
            raise Refused(Problem(401, {"error": "missing or invalid Authorization header"}))
        scope[GRANT] = None if entry is None else Grant(entry)
        scope[PERMIT] = service.permit_for(scope["principal"])


def _routes_at(routes: list[BaseRoute], path: str) -> dict[str, tuple[Route, dict[str, str]]]:
    """Return, for each HTTP method, the route that matches ``path`` and its path parameters.

    FlowFabric's routes come before those added by users. Among them, a fixed path segment such as ``by-key``
    comes before a parameter.
    """
    matches = [
        (route, fields.groupdict())
        for route in routes
        if isinstance(route, Route) and (fields := route.path_regex.fullmatch(path))
    ]
    matches.sort(key=lambda match: _precedence(match[0]))
    return {method: match for match in reversed(matches) for method in match[0].methods or ()}


def _precedence(route: Route) -> tuple[bool, ...]:
    if not isinstance(route, ApiRoute):
        return (True,)
    return tuple(segment.startswith("{") for segment in route.path.split("/"))


def _respond(problem: Problem) -> Response:
    return Response(problem.encode(), problem.status, problem.headers, problem.media_type)
