"""Routes that read a range of an attempt's frames, or wait for new frames."""

from starlette.responses import Response

from flowfabric import errors
from flowfabric.contracts.cursors import StreamCursor
from flowfabric.contracts.limits import TAIL_BLOCK_MS_MAX, U32_MAX
from flowfabric.contracts.streams import ReadFramesArgs, StreamFrames, TailFramesArgs
from flowfabric.contracts.wire import to_wire
from flowfabric.server.problems import refused
from flowfabric.server.request import ApiRequest, invalid_number, parse_unsigned
from flowfabric.server.routes.executions import EXECUTION
from flowfabric.server.routing import route, text, whole_number

STREAM = f"{EXECUTION}/attempts/{{attempt_index}}/stream"
ROWS_MAX = 1_000


def attempt_index_of(request: ApiRequest) -> int:
    """Return the attempt index in the path.

    Raises:
        Refused: the index is not a valid number.
    """
    index = parse_unsigned(request.path("attempt_index"), U32_MAX)
    if index is None:
        raise invalid_number("attempt index must be a whole number", request.route)
    return index


def cursor_of(request: ApiRequest, name: str, default: str) -> StreamCursor:
    """Return a query parameter as a stream cursor.

    Raises:
        Refused: the parameter is not a valid cursor.
    """
    try:
        return StreamCursor(value=request.query(name) or default)
    except errors.InvalidInput as error:
        raise refused(400, f"invalid {name}: {error.rule}") from error


def limit_of(request: ApiRequest, default: int) -> int:
    """Return the ``limit`` query parameter.

    Raises:
        Refused: the limit is zero or exceeds ``ROWS_MAX``.
    """
    limit = request.query_number("limit", default)
    if not 1 <= limit <= ROWS_MAX:
        raise refused(400, f"limit must be in 1..={ROWS_MAX}")
    return limit


@route(
    "GET",
    STREAM,
    "read_frames",
    statuses={200: StreamFrames},
    query={
        "from": text("the id of the first frame, or start"),
        "to": text("the id of the last frame, or end"),
        "limit": whole_number("maximum number of frames", 1, ROWS_MAX),
    },
)
async def read_stream(request: ApiRequest) -> Response:
    """Read a range of an attempt's frames."""
    command = ReadFramesArgs(
        execution_id=request.path_id("execution_id"),
        attempt_index=attempt_index_of(request),
        from_id=cursor_of(request, "from", "start"),
        to_id=cursor_of(request, "to", "end"),
        count_limit=limit_of(request, 100),
    )
    with request.service.stream_permit(request.permit.tenant):
        return _frames_response(request, await request.execute(command))


@route(
    "GET",
    f"{STREAM}/tail",
    "tail_frames",
    statuses={200: StreamFrames},
    query={
        "after": text("the id of the last frame received"),
        "block_ms": whole_number("how long to wait for frames", 0, TAIL_BLOCK_MS_MAX),
        "limit": whole_number("maximum number of frames", 1, ROWS_MAX),
    },
)
async def tail_stream(request: ApiRequest) -> Response:
    """Wait for the next frames of an attempt."""
    block_ms = request.query_number("block_ms", 0)
    if block_ms > TAIL_BLOCK_MS_MAX:
        raise refused(400, f"block_ms must be in 0..={TAIL_BLOCK_MS_MAX}")
    command = TailFramesArgs(
        execution_id=request.path_id("execution_id"),
        attempt_index=attempt_index_of(request),
        after=cursor_of(request, "after", "0-0"),
        block_ms=block_ms,
        count_limit=limit_of(request, 50),
    )
    with request.service.stream_permit(request.permit.tenant):
        return _frames_response(request, await request.wait_for(request.execute(command)))


def _frames_response(request: ApiRequest, page: StreamFrames) -> Response:
    """Return a response with the frames and their count."""
    return request.respond({**to_wire(page), "count": len(page.frames)})
