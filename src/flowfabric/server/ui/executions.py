"""The list of executions. Its filter is in its address, and bulk actions take the same one."""

from __future__ import annotations

from typing import Any, Final

from msgspec.structs import replace
from starlette.responses import RedirectResponse, Response

from flowfabric import errors
from flowfabric.contracts.counts import CappedCount, CountStatesArgs
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.ids import parse_any_execution_id
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.reads import ListExecutionSummariesArgs, ListLanesArgs
from flowfabric.server.routes.views import made
from flowfabric.server.ui.formats import STATES, total
from flowfabric.server.ui.lanes import WORKERS
from flowfabric.server.ui.request import LANES_MAX, Visit
from flowfabric.server.ui.routing import Context, page, route

FILTERS: Final = (
    "state",
    "kind",
    "lane",
    "since",
    "tag",
    "reason",
    "why",
    "flow",
    "version",
    "schedule",
    "open",
)
ROWS_COUNTED: Final = 200
"""Where no index narrows a filter, a count looks at so many executions and says that it is not exact."""
_FIELDS: Final = {"why": "reason_id", "flow": "flow_id"}


def filter_query(visit: Visit) -> dict[str, str]:
    """The parameters of the address that filter."""
    return {name: value for name in FILTERS if (value := visit.query(name))}


def filter_of(visit: Visit) -> ExecutionFilter:
    """The filter in the address.

    Raises:
        InvalidInput: a value is not one that its parameter can have.
    """
    fields: dict[str, Any] = {_FIELDS.get(name, name): value for name, value in filter_query(visit).items()}
    if "tag" in fields:
        key, _, value = fields.pop("tag").partition("=")
        fields["tags"] = {key: value}
    if fields.get("state") == "retrying":
        fields.update(state=None, retrying=True)
    return made(ExecutionFilter, fields, strict=False)


@page("executions", "executions", "list_execution_summaries", query=(*FILTERS, "cursor"))
async def executions(visit: Visit) -> Context:
    """Read one page of the list, and how many each state has under the same filter."""
    wanted, state, cursor = filter_of(visit).at(visit.now), visit.query("state") or "", visit.query("cursor")
    listed = await visit.read(
        ListExecutionSummariesArgs(filter=wanted, newest_first=True, with_input=True, cursor=cursor)
    )
    rows_max = PAGE_ROWS_MAX if wanted.required_tags or wanted.flow_id else ROWS_COUNTED
    counted = await visit.read(
        CountStatesArgs(filter=replace(wanted, state=None, retrying=False), by_lane=False, rows_max=rows_max)
    )
    counts = {"": total(counted.states.values()), **counted.states, "retrying": counted.retrying}
    is_whole = cursor is None and listed.next_cursor is None
    if is_whole or counts[state].count < len(listed.executions):  # the number never contradicts the rows
        counts[state] = CappedCount(count=len(listed.executions), exact=is_whole)
    kinds = {kind for worker in (await visit.read(WORKERS)).workers for kind in worker.kinds}
    return {
        "filters": filter_query(visit),
        "state": state,
        "listed": listed,
        "counts": {name: counts[name] for name in ("", *STATES)},
        "kinds": sorted(kinds | {row.execution_kind for row in listed.executions}),
        "lanes": (await visit.read(ListLanesArgs(limit=LANES_MAX))).lanes,
    }


@route("GET", "search", "list_execution_summaries", query=(*FILTERS, "q"))
async def search(visit: Visit) -> Response:
    """Turn what was typed into an address: an id, a tag such as ``order.id=7``, or words of a reason."""
    typed, filters = (visit.query("q") or "").strip(), filter_query(visit)
    try:
        return RedirectResponse(visit.execution_url(parse_any_execution_id(typed)), 303)
    except errors.InvalidInput:
        key, equals, _ = typed.partition("=")
    if typed:
        filters["tag" if equals and "." in key and " " not in key else "reason"] = typed
    return RedirectResponse(visit.url("executions", **filters), 303)
