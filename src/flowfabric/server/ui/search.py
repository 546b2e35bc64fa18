"""The search box, which takes an id, an idempotency key, a kind, a tenant, tags or words of a reason."""

import re
from contextlib import suppress
from itertools import islice
from typing import Any, Final

from starlette.responses import RedirectResponse, Response

from flowfabric import errors
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.ids import parse_any_execution_id, parse_uuid
from flowfabric.contracts.reads import DescribeExecutionArgs, FindIdsArgs, ListExecutionSummariesArgs
from flowfabric.contracts.tenants import TENANT_TAG
from flowfabric.core.payloads.celery_messages import ID_TAG, REPORT_PREFIX
from flowfabric.server.routes.views import convert_fields
from flowfabric.server.ui.executions import FILTERS, filter_query
from flowfabric.server.ui.request import PageRequest
from flowfabric.server.ui.routing import route
from flowfabric.server.ui.tags import with_tag

READINGS_MAX: Final = 5
"""The maximum number of tags in one term, and of places at which one tag is split."""
_SEPARATOR: Final = re.compile("[=:]")
_BETWEEN_TAGS: Final = re.compile(r"[\s,]+")


@route("GET", "search", "list_execution_summaries", query=(*FILTERS, "q"))
async def search(request: PageRequest) -> Response:
    """Redirect to the execution or the list of executions that a search term finds."""
    term, filters = (request.query("q") or "").strip(), filter_query(request)
    address = await _find(request, term, filters) if term else request.url("executions", **filters)
    return RedirectResponse(address, 303)


async def _find(request: PageRequest, term: str, filters: dict[str, Any]) -> str:
    """Return the URL for a term's first reading that matches: id, key, kind, tenant, tags, or else reason.

    An id, which may be a Celery task's, or a key names executions regardless of the list's filters. The other
    readings narrow the list.
    """
    execution_id = uuid = None
    with suppress(errors.InvalidInput):
        execution_id = parse_any_execution_id(term)
    with suppress(errors.InvalidInput):
        uuid = parse_uuid(term)
    if execution_id is not None:
        snapshot = await request.execute(DescribeExecutionArgs(execution_id=execution_id))
        if snapshot is not None:
            return request.execution_url(execution_id)
    if uuid and (ids := await request.execute(FindIdsArgs(uuid=uuid))):
        return request.execution_url(ids[0])
    keyed = await _first_matches(request, idempotency_key=term)
    if len(keyed) > 1:
        return request.url("executions", idempotency_key=term)
    if not keyed and (address := await _celery_task(request, term)):
        return address
    if found := (keyed[0] if keyed else execution_id):
        # The page of an unknown id says why the execution may be missing.
        return request.execution_url(found)
    if uuid and await _first_matches(request, flow_id=uuid):
        return request.url(f"flows/{uuid}")

    narrowed = await _narrowed_by(request, term, filters.get("tag", []))
    if narrowed and "reason" in filters and not await _first_matches(request, reason=filters["reason"]):
        # A term that found nothing stays behind as a reason, and would hide the new term's executions.
        narrowed["reason"] = None
    return request.url("executions", **{**filters, **(narrowed or {"reason": term})})


async def _celery_task(request: PageRequest, task_id: str) -> str | None:
    """Return the URL of a Celery task's run, or of the list of its runs if a retry has made several."""
    if not await _first_matches(request, tags={ID_TAG: task_id}):
        return None
    listed = await request.execute(ListExecutionSummariesArgs(filter=ExecutionFilter(tags={ID_TAG: task_id})))
    runs = [run for run in listed.executions if not run.execution_kind.startswith(REPORT_PREFIX)]
    if len(runs) == 1 and listed.next_cursor is None:
        return request.execution_url(runs[0].execution_id)
    return request.url("executions", tag=f"{ID_TAG}={task_id}")


async def _narrowed_by(request: PageRequest, term: str, parameters: list[str]) -> dict[str, Any]:
    """Return the query parameters for a term that is a kind, a tenant or tags, or else an empty dict."""
    if await _first_matches(request, kind=term):
        return {"kind": term}
    if await _first_matches(request, tags={TENANT_TAG: term}):
        return {"tenant": term}
    tags = [await _tag(request, term)]
    words = _BETWEEN_TAGS.split(term)
    if tags == [None] and 1 < len(words) <= READINGS_MAX and all(map(_SEPARATOR.search, words)):
        tags = [await _tag(request, word) for word in words]
    found = dict(filter(None, tags))
    if len(found) < len(tags):
        return {}
    for key, value in found.items():
        parameters = with_tag(parameters, key, value)
    return {"tag": parameters}


async def _tag(request: PageRequest, text: str) -> tuple[str, str] | None:
    """Return the key and value of a stored tag that is written ``key=value`` or ``key:value``, or None."""
    # Keys and values may contain colons, and values equals signs, so the stored tags decide where to split.
    for separator in islice(_SEPARATOR.finditer(text), READINGS_MAX):
        key, value = text[: separator.start()], text[separator.end() :]
        for tag in dict.fromkeys([(key, value), (key.strip(), value.strip())]):
            if "=" not in key and await _first_matches(request, tags=dict([tag])):
                return tag
    return None


async def _first_matches(request: PageRequest, **conditions: Any) -> list[str]:
    """Return the ids of up to two matching executions. A value that is no valid key or tag matches none."""
    try:
        criteria = convert_fields(ExecutionFilter, conditions, strict=False)
    except errors.InvalidInput:
        return []
    listed = await request.execute(ListExecutionSummariesArgs(filter=criteria, limit=2))
    return [row.execution_id for row in listed.executions]
