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
    from flowfabric.server.request import Call


class DeclarationList(msgspec.Struct):
    """Declarations in the order of their kinds, the newest of each kind first."""

    declarations: list[Declaration]
    next_cursor: str | None


@plain_route(
    "GET",
    "/v1/declarations",
    "list_declarations",
    answers=DeclarationList,
    query={
        "kind": text("only the declarations of this kind"),
        "cursor": CURSOR,
        "limit": whole_number("maximum number of kinds", 1, PAGE_ROWS_MAX),
    },
)
async def list_declarations(call: Call) -> Response:
    """List the input, result and signal schemas of handlers, with their lanes, capabilities and policies."""
    asked = ListDeclarationsArgs(
        namespace=call.own_namespace,
        kind=call.query("kind"),
        cursor=call.query("cursor"),
        limit=call.query_number("limit", 100, PAGE_ROWS_MAX),
    )
    page = await call.execute(asked)
    return call.answer(DeclarationList(list(map(declaration_view, page.declarations)), page.next_cursor))
