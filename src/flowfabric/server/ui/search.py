"""The search box, which takes an id, an idempotency key, a tag or words of a reason."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from starlette.responses import RedirectResponse, Response

from flowfabric import errors
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.ids import parse_any_execution_id
from flowfabric.contracts.reads import DescribeExecutionArgs, ListExecutionSummariesArgs
from flowfabric.server.routes.views import convert_fields
from flowfabric.server.ui.executions import FILTERS, filter_query
from flowfabric.server.ui.request import PageRequest
from flowfabric.server.ui.routing import route


@route("GET", "search", "list_execution_summaries", query=(*FILTERS, "q"))
async def search(request: PageRequest) -> Response:
    """Redirect to the execution or the list of executions that a search term finds."""
    term, filters = (request.query("q") or "").strip(), filter_query(request)
    address = await _find(request, term, filters) if term else request.url("executions", **filters)
    return RedirectResponse(address, 303)


async def _find(request: PageRequest, term: str, filters: dict[str, str]) -> str:
    """Return the URL for the first reading of a term that matches: id, key, ``name=value``, or else reason.

    An id or a key names executions regardless of the list's filters. A tag or a reason narrows the list.
    """
    execution_id = None
    with suppress(errors.InvalidInput):
        execution_id = parse_any_execution_id(term)
    if execution_id is not None:
        snapshot = await request.execute(DescribeExecutionArgs(execution_id=execution_id))
        if snapshot is not None:
            return request.execution_url(execution_id)
    keyed = await _first_matches(request, idempotency_key=term)
    if len(keyed) > 1:
        return request.url("executions", idempotency_key=term)
    if found := (keyed[0] if keyed else execution_id):
        # The page of an unknown id says why the execution may be missing.
        return request.execution_url(found)
    name, equals, value = term.partition("=")
    is_tag = equals and await _first_matches(request, tags={name: value})
    if is_tag and "reason" in filters and not await _first_matches(request, reason=filters["reason"]):
        # A term that found nothing stays behind as a reason, and would hide the tag's executions.
        filters = {key: text for key, text in filters.items() if key != "reason"}
    return request.url("executions", **{**filters, "tag" if is_tag else "reason": term})


async def _first_matches(request: PageRequest, **conditions: Any) -> list[str]:
    """Return the ids of up to two matching executions. A value that is no valid key or tag matches none."""
    try:
        criteria = convert_fields(ExecutionFilter, conditions, strict=False)
    except errors.InvalidInput:
        return []
    listed = await request.execute(ListExecutionSummariesArgs(filter=criteria, limit=2))
    return [row.execution_id for row in listed.executions]
