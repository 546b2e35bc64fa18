"""The router of everything below ``/ui``, and signing in.

The page has its own way in: a cookie opens nothing of the API, and a bearer token nothing here.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Final

from starlette.middleware.exceptions import ExceptionMiddleware
from starlette.responses import RedirectResponse, Response
from starlette.routing import Route as StarletteRoute
from starlette.routing import Router

from flowfabric.contracts.reads import ServerTimeArgs
from flowfabric.server.auth import ANYONE, NOBODY
from flowfabric.server.problems import refused
from flowfabric.server.request import GRANT, NO_STORE, SLOT
from flowfabric.server.telemetry import TEMPLATE
from flowfabric.server.ui.assets import serve_asset
from flowfabric.server.ui.request import Visit
from flowfabric.server.ui.routing import ROUTES, describe_error, route
from flowfabric.server.ui.sessions import (
    SESSION_COOKIE,
    SESSION_S,
    grant_of,
    open_session,
)

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.types import ASGIApp

    from flowfabric.server.routing import Route
    from flowfabric.server.service import Service


POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
)


class WebPage:
    """Serves the web page."""

    def __init__(self, service: Service) -> None:
        self._service = service

    @cached_property
    def router(self) -> ASGIApp:
        """The routes of the page, made at the first visit."""
        rows = sorted(ROUTES, key=lambda row: row.path.endswith(":path}"))
        routes = [StarletteRoute("/ui/static/{name:path}", serve_asset), *map(self._served, rows)]
        # Starlette raises a 405 as an exception, which nothing above this router would catch.
        return ExceptionMiddleware(Router(routes, redirect_slashes=False))

    def _served(self, row: Route) -> StarletteRoute:
        async def endpoint(request: Request) -> Response:
            request.scope[TEMPLATE] = row.template
            visit = Visit(request, row, self._service, NOBODY)
            try:
                response = await _admit(visit)
            except Exception as error:  # noqa: BLE001 - it is logged, and answered
                status, problem = describe_error(visit, error)
                response = visit.render("error", status, status=status, problem=problem)
            response.headers.update({"Content-Security-Policy": POLICY, **NO_STORE})
            return response

        return StarletteRoute(row.path, endpoint, methods=[row.method])


async def _admit(visit: Visit) -> Response:
    """Check origin, session and role, in this order, and then let the route answer."""
    request, roles = visit.request, visit.route.roles
    if request.method == "POST" and not visit.service.site.is_same_origin(visit.headers):
        raise refused(403, "This form was not sent from a page of this server.")
    visit.check_head()
    if roles:
        grant = request.scope[GRANT] = (
            await grant_of(visit.service, request) if visit.service.tokens else None
        )
        if visit.service.tokens and grant is None:
            return RedirectResponse(
                visit.url("sign-in", back=visit.back if request.method == "POST" else visit.here()), 303
            )
        principal = ANYONE if grant is None else grant.entry.principal
        visit.principal = request.scope["principal"] = principal
        _ = visit.namespace  # refuses another one than the token's
        if visit.route.path == "/ui/" and not principal.may(roles):  # a token that only answers questions
            return RedirectResponse(visit.url("inbox"), 303)
        principal.require(roles)
        request.scope[SLOT] = visit.service.slot_for(principal)
        visit.now = (await visit.engine.execute(ServerTimeArgs())).now_ms
    if request.method == "POST":
        await visit.read_form()
    return await visit.route.answer(visit)


@route("GET", "sign-in", None, query=("reloaded",))
async def ask_for_token(visit: Visit) -> Response:
    """Show the form, unless the visitor is signed in.

    A link on another site, such as a chat, arrives without the strict cookie. Then the form reloads
    itself once, which the browser does with the cookie.
    """
    if not visit.service.tokens or await grant_of(visit.service, visit.request) is not None:
        return RedirectResponse(visit.back, 303)
    is_from_here = visit.request.headers.get("sec-fetch-site") in ("none", "same-origin")
    return visit.render("sign_in", reload=not is_from_here and visit.query("reloaded") is None)


@route("POST", "sign-in", None, query=("reloaded",), fields={"token": ()})
async def sign_in(visit: Visit) -> Response:
    """Exchange a token for a session."""
    session = await open_session(visit.service, visit.form.get("token", "").strip())
    if session is None:
        return visit.render("sign_in", 403, reload=False, problem="This token is unknown or has expired.")
    response = RedirectResponse(visit.back, 303)
    visit.set_cookie(response, SESSION_COOKIE, session, SESSION_S)
    return response


@route("POST", "sign-out", None)
async def sign_out(visit: Visit) -> Response:
    """Make the browser forget its session."""
    response = RedirectResponse(f"{visit.root}sign-in", 303)
    visit.set_cookie(response, SESSION_COOKIE, "", 0)
    return response


@route("GET", "{unknown:path}", "ping", ignores_query=True)
async def not_found(visit: Visit) -> Response:
    """Answer every address that no other route has."""
    raise refused(404, "There is no page at this address.")
