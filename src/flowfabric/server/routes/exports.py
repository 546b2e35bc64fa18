"""The route that exports runs with their inputs and results.

An export is entered in the operator log when it begins, with its format and filter, but without the text of
``contains``. If that entry fails or takes over two seconds, the export goes on, and the server logs a
warning.
"""

import logging

from starlette.responses import Response

from flowfabric import errors
from flowfabric.client.exports import FORMATS, export_runs, log_export
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.server.live.download import DownloadResponse
from flowfabric.server.request import ApiRequest
from flowfabric.server.routes.views import FILTER_QUERY, filter_of
from flowfabric.server.routing import ExportText, Parameter, plain_route

log = logging.getLogger("flowfabric.server")

FORMAT = Parameter("the file format; defaults to jsonl", {"type": "string", "enum": list(FORMATS)})


@plain_route(
    "GET", "/v1/view/export", "read_run", returns=ExportText, query={"format": FORMAT, **FILTER_QUERY}
)
async def export(request: ApiRequest) -> Response:
    """Download all runs that match a filter, with their inputs and results."""
    return await export_response(request, filter_of(request), request.query("format") or "jsonl")


async def export_response(
    request: ApiRequest,
    criteria: ExecutionFilter,
    format: str,  # noqa: A002 - the name of the query parameter
) -> Response:
    """Return a response that streams the runs that match a filter, as a file to save, and log the export.

    Raises:
        InvalidInput: the format or the filter is invalid.
        Refused: the server is shutting down.
    """
    if format not in FORMATS:
        raise errors.InvalidInput(field="format", value=repr(format[:64]), rule=" or ".join(FORMATS))
    request.service.require_open()
    chunks = export_runs(request.execute, criteria, FORMATS[format])
    header = await anext(chunks)
    if request.http.method != "HEAD" and (problem := await log_export(request.execute, criteria, format)):
        log.warning(
            "an export by %s may be missing from the operator log: %s", request.principal.name, problem
        )
    return DownloadResponse(request, header, chunks, FORMATS[format])
