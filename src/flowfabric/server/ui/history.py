"""The pages that list all steps and all log records of an execution."""

from collections import Counter
from typing import Final

from flowfabric.client.runs import ENDED
from flowfabric.contracts.logs import ReadLogsArgs
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.contracts.steps import ReadStepsArgs
from flowfabric.server.routes.views import convert_fields
from flowfabric.server.ui.held_back import shown_states
from flowfabric.server.ui.request import PageRequest
from flowfabric.server.ui.routing import Context, page

STEPS_PER_PAGE: Final = 100
RECORDS_PER_PAGE: Final = 500


@page("executions/{execution_id}/steps", "steps", "read_steps", query=("order", "cursor"))
async def steps(request: PageRequest) -> Context:
    """Show an execution's recorded steps, by default the slowest first.

    The page is not live, because sorting reads the whole journal.
    """
    fields = {"order": request.query("order") or "slowest", "cursor": request.query("cursor")}
    command = convert_fields(
        ReadStepsArgs, {"execution_id": request.execution_id, "limit": STEPS_PER_PAGE, **fields}, strict=False
    )
    run = await request.read(ReadRunArgs(execution_id=request.execution_id))
    return {
        "run": run,
        "shown": await shown_states(request, [run]),
        "order": command.order,
        "listed": await request.read(command),
        "live": None,
    }


async def _records(request: PageRequest) -> Context:
    return await read_logs(request, RECORDS_PER_PAGE, request.query("cursor"))


@page("executions/{execution_id}/logs", "logs", "read_logs", probe=_records, query=("level", "cursor"))
async def logs(request: PageRequest) -> Context:
    """Show an execution's log records, starting with the latest page."""
    run = await request.read(ReadRunArgs(execution_id=request.execution_id))
    is_final = run.public_state in ENDED or request.query("cursor")
    return {
        "run": run,
        "shown": await shown_states(request, [run]),
        "live": None if is_final else {"level": request.query("level")},
        **await _records(request),
    }


async def read_logs(request: PageRequest, limit: int, cursor: str | None = None) -> Context:
    """Build the template context for the latest log records at or above the ``level`` query parameter."""
    fields = {"level": request.query("level"), "from_end": True, "cursor": cursor, "limit": limit}
    listed = await request.read(
        convert_fields(ReadLogsArgs, {"execution_id": request.execution_id, **fields}, strict=False)
    )
    # Records have no ids, but an opened traceback must stay with its record when new ones arrive.
    seen, records = Counter[int](), {}
    for record in listed.logs:
        seen[record.at] += 1
        records[f"{record.at}-{seen[record.at]}"] = record
    return {"logs": listed, "records": records}
