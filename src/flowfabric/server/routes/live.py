"""Routes that stream live updates as server-sent events."""

from collections.abc import Callable

from msgspec.structs import replace
from starlette.responses import Response

from flowfabric import errors
from flowfabric.client.updates import ExecutionCursor
from flowfabric.contracts.cursors import BEGINNING, StreamCursor
from flowfabric.contracts.events import FROM_NOW, FROM_START, Family, TailEventsArgs
from flowfabric.contracts.ids import parse_any_execution_id, parse_uuid
from flowfabric.server.live.response import LiveResponse, Source
from flowfabric.server.live.sources import EventSource, ExecutionSource, FlowSource, FrameSource
from flowfabric.server.request import ApiRequest
from flowfabric.server.routes.streams import attempt_index_of
from flowfabric.server.routing import Endpoint, EventText, Parameter, plain_route, text
from flowfabric.util.sse import END

FAMILIES = Parameter(
    "comma-separated event families; defaults to all",
    {"type": "string", "pattern": f"^({'|'.join(Family)})(,({'|'.join(Family)}))*$"},
)
LOG_QUERY = {
    "families": FAMILIES,
    "execution_id": text("only events of this run"),
    "flow_id": text("only events of this flow and its members"),
    "tag": text("only events of runs that have this tag, as key=value"),
}
"""The query parameters that filter the event log."""
AFTER = text("where to resume, like Last-Event-ID: start, or the id of the last message received")


def _stream(path: str, operation: str, query: dict[str, Parameter]) -> Callable[[Endpoint], Endpoint]:
    statuses = {200: EventText, 204: None}
    return plain_route(
        "GET", f"/v1/live/{path}", operation, statuses=statuses, query=query | {"after": AFTER}
    )


@_stream("events", "tail_events", LOG_QUERY)
async def follow_events(request: ApiRequest) -> Response:
    """Stream the event log, from now or from a cursor."""
    command = events_command(request)
    return await live_response(
        request, lambda cursor: EventSource(request, replace(command, after=cursor or FROM_NOW))
    )


@_stream("executions/{execution_id}", "tail_events", {"families": FAMILIES})
async def follow_execution(request: ApiRequest) -> Response:
    """Stream a run's state, progress, notes, steps, events, frames and approvals until it ends."""
    execution_id, families = request.path_id("execution_id"), families_of(request)

    def source_at(cursor: str | None) -> Source:
        return ExecutionSource(request, execution_id, ExecutionCursor.parse(cursor or FROM_START), families)

    return await live_response(request, source_at)


@_stream("executions/{execution_id}/attempts/{attempt_index}", "tail_frames", {})
async def follow_attempt(request: ApiRequest) -> Response:
    """Stream one attempt's frames until its stream is closed."""
    execution_id, attempt_index = request.path_id("execution_id"), attempt_index_of(request)

    def source_at(cursor: str | None) -> Source:
        after = BEGINNING if cursor in (None, FROM_START) else StreamCursor(cursor)
        return FrameSource(request, execution_id, attempt_index, after)

    return await live_response(request, source_at)


@_stream("flows/{flow_id}", "tail_events", {"families": FAMILIES})
async def follow_flow(request: ApiRequest) -> Response:
    """Stream the events of a flow and its members, from now or from a cursor, until the flow ends."""
    flow_id, families = request.path_id("flow_id"), families_of(request)

    def source_at(cursor: str | None) -> Source:
        return FlowSource(request, flow_id, TailEventsArgs(families=families, after=cursor or FROM_NOW))

    return await live_response(request, source_at)


def events_command(request: ApiRequest) -> TailEventsArgs:
    """Build the command that reads the event log with the query's filters.

    Raises:
        InvalidInput: an id, the tag or an event family is invalid.
    """
    execution_id, flow_id, tag = request.query("execution_id"), request.query("flow_id"), request.query("tag")
    key, equals, value = (tag or "").partition("=")
    if tag and not (key and equals):
        raise errors.InvalidInput(field="tag", value=repr(tag[:64]), rule="key=value")
    return TailEventsArgs(
        families=families_of(request),
        execution_id=None if execution_id is None else parse_any_execution_id(execution_id),
        flow_id=None if flow_id is None else parse_uuid(flow_id, "flow_id"),
        tag=None if tag is None else (key, value),
    )


def families_of(request: ApiRequest) -> frozenset[Family]:
    """Return the event families in the query, or all families if it names none.

    Raises:
        InvalidInput: a family is unknown.
    """
    names = request.http.query_params.get("families")
    try:
        return frozenset(Family) if names is None else frozenset(Family(name) for name in names.split(","))
    except ValueError as error:
        raise errors.InvalidInput(
            field="families", value=repr(names[:64] if names else names), rule=f"of {', '.join(Family)}"
        ) from error


async def live_response(
    request: ApiRequest, source_from: Callable[[str | None], Source], *, is_typed: bool = False
) -> Response:
    """Return a response that streams from a source, starting at the client's cursor.

    The source is polled once before the response starts, so that an invalid request gets an error status.

    Raises:
        Refused: too many live streams are open, or the server is shutting down.
        FlowFabricError: the source cannot be read from the cursor.
    """
    # A reconnecting client's Last-Event-ID takes precedence over the cursor in the URL.
    cursor = request.http.headers.get("last-event-id") or request.query("after")
    if cursor == END:
        return Response(status_code=204)
    source = source_from(cursor)
    first = await source.poll(0)
    request.service.require_open()
    request.service.live_streams.require(request.permit.tenant)
    request.permit.wait()
    return LiveResponse(source, first, request, is_typed=is_typed)
