"""The dialogs that delete one execution or one flow. Deleting by filter is a bulk action."""

from contextlib import suppress

from msgspec.structs import replace
from starlette.responses import Response

from flowfabric import errors
from flowfabric.contracts.deletions import DeleteExecutionArgs, DeleteFlowArgs
from flowfabric.contracts.flows import DescribeFlowArgs
from flowfabric.contracts.runs import ReadRunArgs
from flowfabric.server.ui.formats import number
from flowfabric.server.ui.request import FlashMessage, PageRequest
from flowfabric.server.ui.routing import Dialog, action


@action("executions/{execution_id}/delete", "delete_execution")
async def delete_execution(request: PageRequest) -> Dialog:
    """Delete an execution with its attached descendants."""
    kind = "this run"
    with suppress(errors.ExecutionNotFound):
        kind = (await request.read(ReadRunArgs(execution_id=request.execution_id))).execution_kind
    return await _dialog(request, DeleteExecutionArgs(execution_id=request.execution_id), kind, "executions")


@action("flows/{flow_id}/delete", "delete_flow")
async def delete_flow(request: PageRequest) -> Dialog:
    """Delete an ended flow with its members."""
    flow = await request.read(DescribeFlowArgs(flow_id=request.path_id("flow_id")))
    return await _dialog(request, DeleteFlowArgs(flow_id=flow.flow_id), f"the flow {flow.flow_kind}", "flows")


async def _dialog(
    request: PageRequest, command: DeleteExecutionArgs | DeleteFlowArgs, subject: str, list_path: str
) -> Dialog:
    """Build a dialog that shows the count or the refusal of a dry run, and leads to a list afterwards."""
    count, is_merged, refusal, warning = 0, False, "", ""
    try:
        preview = await request.execute(replace(command, dry_run=True))
        count, is_merged = preview.executions, preview.is_merged
    except errors.StateRefusal as error:
        # Flows that keep each other can only be deleted in part, one after the other.
        refusal, warning = ("", error.message) if error.details.get("is_partial") else (error.message, "")

    async def act(reason: str) -> Response:
        deleted = await request.execute(replace(command, reason=reason))
        flash = FlashMessage(f"Deleted {subject}: {number(deleted.executions, 'run')} in total.")
        return request.go_back(flash, request.url(list_path))

    return Dialog(
        title=f"Cannot delete {subject}" if refusal else f"Delete {subject}?",
        button=f"Delete {number(count, 'run')}" if count else "Delete",
        act=act,
        template="delete_dialog",
        context={"count": count, "is_merged": is_merged, "refusal": refusal, "warning": warning},
    )
