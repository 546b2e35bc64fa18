"""The route that lists the handlers' published declarations."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
from starlette.responses import Response

from flowfabric.client.declarations import Declaration, declaration_view
from flowfabric.contracts.declarations import ListDeclarationsArgs
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.server.routing import CURSOR, plain_route, text, whole_number

if TYPE_CHECKING:
    from flowfabric.server.request import ApiRequest


class DeclarationList(msgspec.Struct):
    """A page of handler declarations, sorted by kind and then newest first."""

    declarations: list[Declaration]
    next_cursor: str | None


@plain_route(
    "GET",
    "/v1/declarations",
    "list_declarations",
    returns=DeclarationList,
    query={
        "kind": text("only the declarations of this kind"),
        "cursor": CURSOR,
        "limit": whole_number("maximum number of kinds", 1, PAGE_ROWS_MAX),
    },
)
async def list_declarations(request: ApiRequest) -> Response:
    """List the input, result and signal schemas of handlers, with their lanes, capabilities and policies."""
    command = ListDeclarationsArgs(
        namespace=request.own_namespace,
        kind=request.query("kind"),
        cursor=request.query("cursor"),
        limit=request.query_number("limit", 100, PAGE_ROWS_MAX),
    )
    page = await request.execute(command)
    return request.respond(DeclarationList(list(map(declaration_view, page.declarations)), page.next_cursor))
