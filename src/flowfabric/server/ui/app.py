"""The router for all paths under ``/ui``, and the sign-in routes.

The web page has its own authentication: the API ignores the session cookie, and the page ignores bearer
tokens. A user whom a proxy has signed in counts for both, and takes precedence over a session.
"""

from functools import cached_property
from typing import Final

from starlette.middleware.exceptions import ExceptionMiddleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route as StarletteRoute
from starlette.routing import Router
from starlette.types import ASGIApp

from flowfabric.contracts.reads import ServerTimeArgs
from flowfabric.server.auth import ANYONE, NOBODY, Grant
from flowfabric.server.problems import refused
from flowfabric.server.request import GRANT, NO_STORE, PERMIT
from flowfabric.server.routing import Route
from flowfabric.server.service import Service
from flowfabric.server.telemetry import TEMPLATE
from flowfabric.server.ui.assets import serve_asset
from flowfabric.server.ui.request import MISSING, PageRequest
from flowfabric.server.ui.retention import retention_sentence
from flowfabric.server.ui.routing import ROUTES, describe_error, route
from flowfabric.server.ui.sessions import (
    SESSION_COOKIE,
    SESSION_S,
    grant_of,
    open_session,
)

CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
)


class WebPage:
    """Serves the web page."""

    def __init__(self, service: Service) -> None:
        self._service = service

    @cached_property
    def router(self) -> ASGIApp:
        """The ASGI router for the page's routes, built on first use."""
        rows = sorted(ROUTES, key=lambda row: row.path.endswith(":path}"))
        routes = [StarletteRoute("/ui/static/{name:path}", serve_asset), *map(self._starlette_route, rows)]
        # Starlette's router reports status 405 by raising an exception. No outer middleware would catch it,
        # so ExceptionMiddleware converts it to a response.
        return ExceptionMiddleware(Router(routes, redirect_slashes=False))

    def _starlette_route(self, row: Route) -> StarletteRoute:
        async def endpoint(http: Request) -> ASGIApp:
            http.scope[TEMPLATE] = row.template
            request = PageRequest(http, row, self._service, NOBODY)
            try:
                response = await _admit(request)
            except Exception as error:  # noqa: BLE001 - logged and shown as an error page
                status, problem = describe_error(request, error)
                if problem == MISSING:
                    problem = f"{problem} {await retention_sentence(request)}".strip()
                response = request.render("error", status, status=status, problem=problem)
            response.headers.update({"Content-Security-Policy": CONTENT_SECURITY_POLICY, **NO_STORE})
            # A compressor may hold back a live stream's events, or the last line of a failed export.
            return (
                GZipMiddleware(response, compresslevel=6) if response.media_type == "text/html" else response
            )

        return StarletteRoute(row.path, endpoint, methods=[row.method])


async def _admit(request: PageRequest) -> Response:
    """Check the user, the origin, the session and the role, in that order, and call the route's function."""
    http, roles, service = request.http, request.route.roles, request.service
    user = service.user_of(http.scope)
    is_users_program = user is not None and request.headers.keys().isdisjoint((b"origin", b"sec-fetch-site"))
    if http.method == "POST" and not (is_users_program or service.site.is_same_origin(request.headers)):
        raise refused(403, "This form was rejected because it was not sent from one of this server's pages.")
    request.check_head()
    if user is not None:
        http.scope[GRANT] = Grant(user)
    elif roles and service.tokens:
        http.scope[GRANT] = await grant_of(service, http)
    if roles:
        grant = request.grant
        if service.tokens and grant is None:
            query = {"back": request.back, "lost": 1} if http.method == "POST" else {"back": request.here()}
            return RedirectResponse(request.url("sign-in", **query), 303)
        principal = ANYONE if grant is None else grant.entry.principal
        request.principal = http.scope["principal"] = principal
        # Reading the property rejects a namespace other than the one that the token is bound to.
        _ = request.namespace
        # A token with only the signal role may not view the overview, so redirect it to the inbox.
        if request.route.path == "/ui/" and not principal.may(roles):
            return RedirectResponse(request.url("inbox"), 303)
        principal.require(roles)
        http.scope[PERMIT] = service.permit_for(principal)
        request.now = (await request.engine.execute(ServerTimeArgs())).now_ms
    if http.method == "POST":
        await request.read_form()
    return await request.route.endpoint(request)


@route("GET", "sign-in", None, query=("reloaded", "lost"))
async def ask_for_token(request: PageRequest) -> Response:
    """Show the sign-in form, or redirect if the user is already signed in.

    When the user follows a link from another site, such as a chat, the browser omits the ``SameSite=Strict``
    session cookie. The form then reloads itself once, and the browser sends the cookie with that reload.
    """
    if request.grant or not request.service.tokens or await grant_of(request.service, request.http):
        return RedirectResponse(request.back, 303)
    is_from_here = request.http.headers.get("sec-fetch-site") in ("none", "same-origin")
    return request.render("sign_in", reload=not is_from_here and request.query("reloaded") is None)


@route("POST", "sign-in", None, query=("reloaded", "lost"), fields={"token": ()})
async def sign_in(request: PageRequest) -> Response:
    """Exchange a token for a session."""
    session = await open_session(request.service, request.form.get("token", "").strip())
    if session is None:
        return request.render("sign_in", 403, reload=False, problem="This token is unknown or has expired.")
    response = RedirectResponse(request.back, 303)
    request.set_cookie(response, SESSION_COOKIE, session, SESSION_S)
    return response


@route("POST", "sign-out", None)
async def sign_out(request: PageRequest) -> Response:
    """Delete the session cookie."""
    response = RedirectResponse(f"{request.root}sign-in", 303)
    request.set_cookie(response, SESSION_COOKIE, "", 0)
    return response


@route("GET", "{unknown:path}", "ping", ignores_query=True)
async def not_found(request: PageRequest) -> Response:
    """Respond with 404 to any path that no other route matches."""
    raise refused(404, "There is no page at this address.")
