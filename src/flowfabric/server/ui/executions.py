"""The page that lists executions. Its filter is in the query string, where bulk actions also read it."""

import asyncio
from collections.abc import Iterator
from typing import Any, Final

from msgspec.structs import replace
from starlette.responses import Response

from flowfabric.contracts.counts import CappedCount, CountStatesArgs
from flowfabric.contracts.filters import ExecutionFilter, parse_state
from flowfabric.contracts.ids import parse_any_execution_id
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.reads import ListExecutionSummariesArgs, ListLanesArgs
from flowfabric.contracts.tenants import tags_to_match
from flowfabric.server.routes.exports import export_response
from flowfabric.server.routes.views import convert_fields
from flowfabric.server.ui.formats import STATES, total
from flowfabric.server.ui.held_back import shown_states
from flowfabric.server.ui.lanes import WORKERS
from flowfabric.server.ui.request import LANES_MAX, PageRequest
from flowfabric.server.ui.retention import retention_sentence
from flowfabric.server.ui.routing import Context, page, route
from flowfabric.server.ui.tags import required_tags

FILTERS: Final = (
    "state",
    "kind",
    "lane",
    "since",
    "until",
    "contains",
    "tenant",
    "tag",
    "reason",
    "why",
    "flow",
    "version",
    "schedule",
    "open",
    "held_back",
    "failing",
    "idempotency_key",
    "parent",
    "budget",
    "quota",
)
ROWS_COUNTED: Final = 300
"""The number of executions that are scanned for each state, if no index covers the filter."""
_FIELDS: Final = {"why": "reason_id", "flow": "flow_id", "parent": "parent_id"}


def filter_query(request: PageRequest) -> dict[str, Any]:
    """Return the query parameters that belong to the filter. The value of ``tag`` is a list."""
    query: dict[str, Any] = {
        name: value
        for name in FILTERS
        if (value := (request.query_all if name == "tag" else request.query)(name))
    }
    if "state" in query:
        state = str(parse_state(query.pop("state")))
        query = ({"open": "true"} if state == "open" else {"state": state}) | query
    for name in ("held_back", "failing"):
        if query.get(name, "").lower() in ("false", "0"):
            del query[name]  # It is no condition, so the page must not show it as one.
    for name in ("contains", "since", "until"):
        if name in query:
            query[name] = query[name].strip()  # Pasted text often has a space at its end.
    return {name: value for name, value in query.items() if value}


def _chips(filters: dict[str, Any]) -> Iterator[tuple[str, str, dict[str, Any]]]:
    """Yield the name and value of each condition that has no field, and the filter without it."""
    for name, values in filters.items():
        if name == "tag":
            for tag in values:
                yield name, tag, filters | {"tag": [other for other in values if other != tag]}
        elif name not in ("state", "kind", "lane", "since", "until", "contains"):
            # With `failing`, `why` names a group of failing runs, which no other run belongs to.
            removed = ("failing", "why") if name == "failing" else (name,)
            yield name, values, filters | dict.fromkeys(removed)


def filter_of(request: PageRequest) -> ExecutionFilter:
    """Parse the execution filter from the query string.

    Raises:
        InvalidInput: a parameter has an invalid value.
    """
    fields: dict[str, Any] = {_FIELDS.get(name, name): value for name, value in filter_query(request).items()}
    fields["tags"] = tags_to_match(required_tags(fields.pop("tag", ())), fields.pop("tenant", None))
    if "parent_id" in fields:
        fields["parent_id"] = parse_any_execution_id(fields["parent_id"])
    if fields.get("state") == "retrying":
        fields.update(state=None, retrying=True)
    return convert_fields(ExecutionFilter, fields, strict=False)


@page(
    "executions",
    "executions",
    "list_execution_summaries",
    query=(*FILTERS, "cursor", "searched", "unreadable", "counted"),
)
async def executions(request: PageRequest) -> Context:
    """Show one page of executions, with the count for each state or the progress of a search for a text."""
    conditions, filters = filter_of(request).at(request.now), filter_query(request)
    state, cursor = filters.get("state", ""), request.query("cursor")
    listing = ListExecutionSummariesArgs(filter=conditions, newest_first=True, with_input=True, cursor=cursor)
    figures = await (_progress(request, listing) if conditions.contains else _counts(request, listing, state))
    listed = await request.read(listing)
    kinds = {kind for worker in (await request.read(WORKERS)).workers for kind in worker.kinds}
    gone = 0 if conditions.contains else _gone(request.query_number("counted", 0), figures["counts"], state)
    explains_retention = gone or (not listed.executions and (not filters or "until" in filters))
    return {
        "filters": filters,
        "chips": list(_chips(filters)),
        "is_unfinished": conditions.open or conditions.held_back or bool(conditions.unfinished_only),
        "gone": gone,
        "state": state,
        "listed": listed,
        "shown": await shown_states(request, listed.executions),
        "kinds": sorted(kinds | {row.execution_kind for row in listed.executions}),
        "lanes": (await request.read(ListLanesArgs(limit=LANES_MAX))).lanes,
        "retention": await retention_sentence(request) if explains_retention else "",
        **figures,
    }


async def _counts(request: PageRequest, listing: ListExecutionSummariesArgs, state: str) -> Context:
    """Count each state under the list's other conditions."""
    conditions = listing.filter
    rows_max = (
        PAGE_ROWS_MAX
        if conditions.required_tags or conditions.flow_id or conditions.failing
        else ROWS_COUNTED
    )
    counting = CountStatesArgs(
        filter=replace(conditions, state=None, retrying=False), by_lane=False, rows_max=rows_max
    )
    listed, counted = await asyncio.gather(request.read(listing), request.read(counting))
    counts = {"": total(counted.states.values()), **counted.states, "retrying": counted.retrying}
    is_complete = listing.cursor is None and listed.next_cursor is None
    # Replace the queried count with the number of listed rows if this page lists every match, or if it has
    # more rows than the query counted.
    if is_complete or counts[state].count < len(listed.executions):
        counts[state] = CappedCount(count=len(listed.executions), exact=is_complete)
    return {
        "counts": {name: counts[name] for name in ("", *STATES)},
        "held_back": counted.held_back,
        "failing": counted.failing,
    }


def _gone(counted: int, counts: dict[str, CappedCount], state: str) -> int:
    """Return how many of the endings that a statistic has counted are no longer those of stored runs."""
    # The statistics count expired runs as failed.
    listed = total([counts[state], counts["expired"]] if state == "failed" else [counts[state]])
    return max(0, counted - listed.count) if listed.exact else 0


async def _progress(request: PageRequest, listing: ListExecutionSummariesArgs) -> Context:
    """Add this page of a search for a text to the totals of the earlier pages, which the URL carries."""
    listed, unknown = await request.read(listing), CappedCount(count=0, exact=False)
    progress = {"searched": listed.searched, "unreadable": len(listed.unreadable)}
    if listing.cursor:
        progress = {name: count + request.query_number(name, 0) for name, count in progress.items()}
    # A live page would repeat the scan at every change in the store.
    return {
        "progress": progress,
        "counts": dict.fromkeys(("", *STATES), unknown),
        "held_back": unknown,
        "failing": unknown,
        "live": None,
    }


@route("GET", "export", "read_run", query=(*FILTERS, "format"))
async def export(request: PageRequest) -> Response:
    """Download the executions that match the filter in the query string."""
    return await export_response(request, filter_of(request), request.query("format") or "jsonl")
