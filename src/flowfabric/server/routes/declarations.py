"""The routes that describe the published handlers: their declarations, and the typed OpenAPI document."""

import msgspec
from starlette.responses import Response

from flowfabric.client.declarations import Declaration, declaration_view, read_declarations
from flowfabric.client.run_calls import Sender
from flowfabric.contracts.declarations import ListDeclarationsArgs
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.server.request import ApiRequest
from flowfabric.server.routing import CURSOR, plain_route, text, whole_number
from flowfabric.server.runs_openapi import runs_document


class DeclarationList(msgspec.Struct):
    """A page of handler declarations, sorted by handler name and then newest first."""

    declarations: list[Declaration]
    next_cursor: str | None


@plain_route(
    "GET",
    "/v1/declarations",
    "list_declarations",
    returns=DeclarationList,
    query={
        "kind": text("only the declarations of this handler"),
        "cursor": CURSOR,
        "limit": whole_number("maximum number of handlers", 1, PAGE_ROWS_MAX),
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


@plain_route("GET", "/v1/openapi.json", "list_declarations", returns=dict[str, object])
async def read_runs_openapi(request: ApiRequest) -> Response:
    """Read the OpenAPI document of /v1/runs, with the types of the published handlers."""
    declarations = await read_declarations(Sender(lambda: request.engine, request.own_namespace), None)
    return request.respond(runs_document(map(declaration_view, declarations)))
