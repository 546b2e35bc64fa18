"""Routes for bulk actions, which apply to every execution that matches a filter."""

import uuid

import msgspec
from starlette.responses import Response

from flowfabric.contracts.bulk import (
    BulkAct,
    BulkPreview,
    BulkView,
    DescribeBulkArgs,
    ListBulksArgs,
    ShownIds,
    StartBulkArgs,
    StopBulkArgs,
)
from flowfabric.contracts.check import check
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.ids import Text, TimestampMs
from flowfabric.engine.ids import new_uuid4
from flowfabric.server.permissions import as_principal
from flowfabric.server.request import ApiRequest
from flowfabric.server.routes.views import convert_fields, outcome_response, view
from flowfabric.server.routing import plain_route, text


class BulkDocument(msgspec.Struct, forbid_unknown_fields=True):
    """A bulk action and the filter that selects its runs."""

    act: BulkAct
    filter: ExecutionFilter
    keep_journal: bool | None = None
    """By default as in the replay of one run, and a filter without a state then skips completed runs."""
    trust_journal: bool = False
    at_once: int | None = None
    skip_sleep: bool = False
    reason: Text = ""
    as_of: TimestampMs | None = None
    only_ids: ShownIds | None = None
    """If set, only these runs are affected, such as the ``execution_ids`` of a dry run."""
    dry_run: bool = False
    """Whether to only count the matching executions, and return their ids and three examples."""


@plain_route("POST", "/v1/bulk", "start_bulk", body=BulkDocument, statuses={200: BulkPreview, 202: BulkView})
async def start_bulk(request: ApiRequest) -> Response:
    """Replay, cancel, pause, unpause, run now, waive or delete all matching runs, or preview the action."""
    fields = msgspec.structs.asdict(convert_fields(BulkDocument, await request.json()))
    namespace, is_dry_run = request.own_namespace, fields.pop("dry_run")
    key = request.request_id
    bulk_id = new_uuid4() if key is None else str(uuid.uuid5(uuid.NAMESPACE_OID, f"bulk\n{namespace}\n{key}"))
    command = StartBulkArgs(bulk_id=bulk_id, namespace=namespace, **fields)
    if is_dry_run:
        check(as_principal(request.principal, command))
        preview = msgspec.structs.replace(command.preview(), with_ids=True)
        outcome = await request.engine.execute(preview, namespace=namespace)
        return outcome_response(request, await request.masked(preview, outcome))
    response = outcome_response(request, await request.execute(command))
    response.status_code, response.headers["Location"] = 202, f"{request.prefix}/v1/bulk/{bulk_id}"
    return response


@plain_route(
    "POST",
    "/v1/bulk/{bulk_id}/stop",
    "stop_bulk",
    returns=BulkView,
    query={"reason": text("the reason, recorded in the operator log")},
)
async def stop_bulk(request: ApiRequest) -> Response:
    """Stop a bulk action after its current batch."""
    stop = StopBulkArgs(bulk_id=request.path_id("bulk_id"), reason=request.query("reason") or "")
    return outcome_response(request, await request.execute(stop))


view("/v1/bulk", ListBulksArgs, "List bulk actions, newest first.")
view("/v1/bulk/{bulk_id}", DescribeBulkArgs, "Read a bulk action's progress and refusals.")
