"""Routes below ``/v1/runs`` that list, read and follow runs. All values are plain JSON."""

from typing import Final

import msgspec
from starlette.responses import Response

from flowfabric import errors
from flowfabric.client.documents import RunAnswer, RunSummary, StepList, run_document, step_list
from flowfabric.client.runs import ENDED
from flowfabric.client.updates import ExecutionCursor
from flowfabric.contracts.check import check
from flowfabric.contracts.events import FROM_START
from flowfabric.contracts.explaining import ReadPositionArgs
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.logs import LogsPage, ReadLogsArgs
from flowfabric.contracts.reads import ListExecutionSummariesArgs
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.steps import ReadStepsArgs, StepOrder
from flowfabric.contracts.tenants import tenant_of
from flowfabric.core.filters import failing_try_of
from flowfabric.core.projection import project
from flowfabric.core.records import Execution
from flowfabric.core.state import public_state
from flowfabric.engine.operations.search import list_page
from flowfabric.server.live.response import Source
from flowfabric.server.live.runs import RunUpdateSource
from flowfabric.server.permissions import as_principal
from flowfabric.server.request import ApiRequest
from flowfabric.server.routes.live import AFTER, live_response
from flowfabric.server.routes.runs import WAIT, wait_for_run
from flowfabric.server.routes.views import FILTER_QUERY, PAGE_ROWS, convert_fields, filter_of
from flowfabric.server.routing import CURSOR, EventText, Parameter, plain_route, text, whole_number

PAGE: Final = {"cursor": CURSOR, "limit": whole_number("maximum number of rows", 1, PAGE_ROWS_MAX)}
ORDER: Final = Parameter(
    "the order; defaults to recorded", {"type": "string", "enum": [*map(str, StepOrder)]}
)
LEVEL: Final = text("the lowest level, such as warning")


class RunList(msgspec.Struct):
    """A page of runs. It may be short or empty although it has a cursor."""

    runs: list[RunSummary]
    next_cursor: str | None
    searched: int | msgspec.UnsetType = msgspec.UNSET
    """With ``contains``, the number of runs that this request examined."""
    unreadable: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """The ids of those that may have the text in a value that a codec has encoded."""
    looked_back_to: int | msgspec.UnsetType | None = msgspec.UNSET
    """With ``contains``, the time that the search has reached, if it has more runs to examine."""


@plain_route("GET", "/v1/runs", "list_execution_summaries", returns=RunList, query=FILTER_QUERY | PAGE)
async def list_runs(request: ApiRequest) -> Response:
    """List the runs that match a filter, without their inputs, results and positions."""
    engine, limit = request.engine, request.query_number("limit", PAGE_ROWS, PAGE_ROWS_MAX)
    if not limit:
        raise errors.InvalidInput(field="limit", value=limit, rule=f"from 1 to {PAGE_ROWS_MAX}")
    args = ListExecutionSummariesArgs(filter=filter_of(request), cursor=request.query("cursor"), limit=limit)
    check(args)
    engine.require_running()
    # Search directly: the command's summaries lack some fields, and reading each run would load its result.
    namespace = engine.envelope(None, request.namespace, "").namespace
    page = await list_page(engine, as_principal(request.principal, args), namespace)
    runs = RunList(list(map(_summary_of, page.executions)), page.next_cursor)
    if args.filter.contains is not None:
        runs.searched, runs.looked_back_to = page.searched, page.looked_back_to
        runs.unreadable = page.unreadable
    return request.respond(await request.masked_value(runs, RunList))


@plain_route("GET", "/v1/runs/{execution_id}", "read_run", returns=RunAnswer, query=WAIT)
async def read_run(request: ApiRequest) -> Response:
    """Read a run, and optionally wait for it to end."""
    return request.respond(await _whole_run(request, request.path_id("execution_id")))


@plain_route("GET", "/v1/runs/by-key/{key}", "read_run", returns=RunAnswer, query=WAIT)
async def read_run_by_key(request: ApiRequest) -> Response:
    """Read the newest run that was submitted with an idempotency key, and optionally wait for it to end."""
    key = request.path("key")
    search = ListExecutionSummariesArgs(filter=ExecutionFilter(idempotency_key=key), limit=1)
    page = await request.engine.execute(search, namespace=request.own_namespace)
    if not page.executions:
        raise errors.ExecutionNotFound(idempotency_key=key)
    return request.respond(await _whole_run(request, page.executions[0].execution_id))


@plain_route(
    "GET", "/v1/runs/{execution_id}/steps", "read_steps", returns=StepList, query={"order": ORDER} | PAGE
)
async def read_run_steps(request: ApiRequest) -> Response:
    """List a run's recorded steps, with their durations and results."""
    fields = _page_fields(request) | {"order": request.query("order") or StepOrder.RECORDED}
    return request.respond(step_list(await request.execute(convert_fields(ReadStepsArgs, fields))))


@plain_route(
    "GET", "/v1/runs/{execution_id}/logs", "read_logs", returns=LogsPage, query={"level": LEVEL} | PAGE
)
async def read_run_logs(request: ApiRequest) -> Response:
    """List a run's log records, oldest first."""
    fields = _page_fields(request) | {"level": request.query("level")}
    return request.respond(await request.execute(convert_fields(ReadLogsArgs, fields)))


@plain_route(
    "GET",
    "/v1/runs/{execution_id}/follow",
    "tail_frames",
    statuses={200: EventText, 204: None},
    query={"after": AFTER},
)
async def follow_run(request: ApiRequest) -> Response:
    """Stream a run's state, progress, notes, frames and approvals, and finally the run itself."""
    execution_id = request.path_id("execution_id")

    def source_at(cursor: str | None) -> Source:
        return RunUpdateSource(request, execution_id, ExecutionCursor.parse(cursor or FROM_START))

    return await live_response(request, source_at, is_typed=True)


async def _whole_run(request: ApiRequest, execution_id: str) -> RunAnswer:
    view = await wait_for_run(request, execution_id, with_input=True)
    run = run_document(view, with_input=True)
    may_wait = view.public_state not in ENDED and view.public_state is not PublicState.ACTIVE
    run.position = await request.execute(ReadPositionArgs(execution_id=execution_id)) if may_wait else None
    return run


def _page_fields(request: ApiRequest) -> dict[str, object]:
    return {
        "execution_id": request.path_id("execution_id"),
        "cursor": request.query("cursor"),
        "limit": request.query_number("limit", PAGE_ROWS_MAX, PAGE_ROWS_MAX),
    }


def _summary_of(execution: Execution) -> RunSummary:
    return project(
        RunSummary,
        execution,
        kind=execution.execution_kind,
        public_state=public_state(execution),
        idempotency_key=execution.idempotency_key or None,
        tenant=tenant_of(execution.tags),
        attempts=execution.attempt_count,
        failing=failing_try_of(execution),
    )
