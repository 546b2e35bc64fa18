"""Following what happens, as server-sent events."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace
from starlette.responses import Response

from flowfabric import errors
from flowfabric.client.updates import ExecutionPlace
from flowfabric.contracts.cursors import BEGINNING, StreamCursor
from flowfabric.contracts.events import FROM_NOW, FROM_START, Family, TailEventsArgs
from flowfabric.contracts.ids import parse_any_execution_id, parse_uuid
from flowfabric.server.live.response import LiveResponse
from flowfabric.server.live.sources import EventSource, ExecutionSource, FlowSource, FrameSource
from flowfabric.server.routes.streams import attempt_index_of
from flowfabric.server.routing import Answer, EventText, Parameter, plain_route, text
from flowfabric.util.sse import END

if TYPE_CHECKING:
    from collections.abc import Callable

    from flowfabric.server.live.response import Source
    from flowfabric.server.request import Call

FAMILIES = Parameter(
    "comma-separated event families; defaults to all",
    {"type": "string", "pattern": f"^({'|'.join(Family)})(,({'|'.join(Family)}))*$"},
)
LOG_QUERY = {
    "families": FAMILIES,
    "execution_id": text("only events of this execution"),
    "flow_id": text("only events of this flow and its members"),
    "tag": text("only events of executions that have this tag, as key=value"),
}
"""Which events of the log are asked for."""
AFTER = text("where to resume, like Last-Event-ID: start, or the id of the last message received")


def _stream(path: str, operation: str, query: dict[str, Parameter]) -> Callable[[Answer], Answer]:
    statuses = {200: EventText, 204: None}
    return plain_route(
        "GET", f"/v1/live/{path}", operation, statuses=statuses, query=query | {"after": AFTER}
    )


@_stream("events", "tail_events", LOG_QUERY)
async def follow_events(call: Call) -> Response:
    """Follow the log of events, from now on or from a place."""
    asked = log_asked(call)
    return await followed(call, lambda place: EventSource(call, replace(asked, after=place or FROM_NOW)))


@_stream("executions/{execution_id}", "tail_events", {"families": FAMILIES})
async def follow_execution(call: Call) -> Response:
    """Follow an execution's life: state, progress, notes, steps, events and frames, until it ends."""
    execution_id, families = call.path_id("execution_id"), families_of(call)

    def from_place(place: str | None) -> Source:
        return ExecutionSource(call, execution_id, ExecutionPlace.parse(place or FROM_START), families)

    return await followed(call, from_place)


@_stream("executions/{execution_id}/attempts/{attempt_index}", "tail_frames", {})
async def follow_attempt(call: Call) -> Response:
    """Follow the frames of one attempt until its stream is closed."""
    execution_id, attempt_index = call.path_id("execution_id"), attempt_index_of(call)

    def from_place(place: str | None) -> Source:
        after = BEGINNING if place in (None, FROM_START) else StreamCursor(place)
        return FrameSource(call, execution_id, attempt_index, after)

    return await followed(call, from_place)


@_stream("flows/{flow_id}", "tail_events", {"families": FAMILIES})
async def follow_flow(call: Call) -> Response:
    """Follow a flow and its members until it has ended, from now on or from a place."""
    flow_id, families = call.path_id("flow_id"), families_of(call)

    def from_place(place: str | None) -> Source:
        return FlowSource(call, flow_id, TailEventsArgs(families=families, after=place or FROM_NOW))

    return await followed(call, from_place)


def log_asked(call: Call) -> TailEventsArgs:
    """Which events of the log the query asks for.

    Raises:
        InvalidInput: an id, a tag or a kind is none.
    """
    execution_id, flow_id, tag = call.query("execution_id"), call.query("flow_id"), call.query("tag")
    key, equals, value = (tag or "").partition("=")
    if tag and not (key and equals):
        raise errors.InvalidInput(field="tag", value=repr(tag[:64]), rule="key=value")
    return TailEventsArgs(
        families=families_of(call),
        execution_id=None if execution_id is None else parse_any_execution_id(execution_id),
        flow_id=None if flow_id is None else parse_uuid(flow_id, "flow_id"),
        tag=None if tag is None else (key, value),
    )


def families_of(call: Call) -> frozenset[Family]:
    """The kinds of events that are asked for.

    Raises:
        InvalidInput: there is no such kind.
    """
    told = call.request.query_params.get("families")
    try:
        return frozenset(Family) if told is None else frozenset(Family(name) for name in told.split(","))
    except ValueError as error:
        raise errors.InvalidInput(
            field="families", value=repr(told[:64] if told else told), rule=f"of {', '.join(Family)}"
        ) from error


async def followed(call: Call, source_from: Callable[[str | None], Source]) -> Response:
    """The answer that follows a source from the place that was asked for.

    What is wrong with the request is found before the answer begins.

    Raises:
        Refused: too many are followed already, or the server is shutting down.
        FlowFabricError: the source cannot be read from this place.
    """
    # What a client says that comes back counts more than the address.
    place = call.request.headers.get("last-event-id") or call.query("after")
    if place == END:
        return Response(status_code=204)
    source = source_from(place)
    first = await source.look(0)
    call.service.require_open()
    call.service.live_streams.require(call.slot.tenant)
    call.slot.wait()
    return LiveResponse(source, first, call)
