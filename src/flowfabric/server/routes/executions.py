"""Routes to create, read, cancel, signal and replay executions, and to manage their leases."""

from contextlib import suppress
from typing import Any

from starlette.responses import Response

from flowfabric import errors
from flowfabric.contracts.executions import (
    CancelExecutionArgs,
    ChangePriorityArgs,
    CreateExecutionArgs,
    ExecutionCreated,
    ExecutionReplayed,
    ReplayExecutionArgs,
)
from flowfabric.contracts.ids import parse_any_execution_id
from flowfabric.contracts.leases import (
    ClaimForWorkerArgs,
    ClaimGrant,
    IssueReclaimGrantArgs,
    RevokeLeaseArgs,
    RevokeLeaseResult,
    WorkGranted,
)
from flowfabric.contracts.limits import PAGE_ROWS_MAX, U16_MAX, U64_MAX
from flowfabric.contracts.reads import (
    ExecutionInfo,
    GetExecutionResultArgs,
    ListExecutionsArgs,
    ListExecutionsPage,
    ReadExecutionInfoArgs,
    ReadExecutionStateArgs,
)
from flowfabric.contracts.signals import DeliverSignalArgs
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.suspensions import (
    ListPendingWaitpointsArgs,
    PendingWaitpointInfo,
    ReadWaitpointTokenArgs,
)
from flowfabric.contracts.wire import reclaim_grant_to_wire
from flowfabric.server.problems import refused
from flowfabric.server.request import NO_STORE, ApiRequest
from flowfabric.server.routing import EXECUTION_BODY_BYTES, SIGNAL_BODY_BYTES, route, text, whole_number

EXECUTION = "/v1/executions/{execution_id}"


@route(
    "GET",
    "/v1/executions",
    "list_executions",
    statuses={200: ListExecutionsPage},
    query={
        "partition": whole_number("which partition to list", 0, U16_MAX, required=True),
        "cursor": text("the last id of the previous page"),
        "limit": whole_number("maximum number of rows, capped at 1000", 0, U64_MAX),
    },
)
async def list_executions(request: ApiRequest) -> Response:
    """List the ids of one partition's runs."""
    cursor = request.query("cursor")
    try:
        after = None if cursor is None else parse_any_execution_id(cursor)
    except errors.InvalidInput as error:
        raise refused(400, f"invalid cursor: {error.rule}") from error
    limit = min(request.query_number("limit", 50), PAGE_ROWS_MAX)
    page = await request.execute(
        ListExecutionsArgs(
            partition=request.query_number("partition", maximum=U16_MAX), cursor=after, limit=limit
        )
    )
    return request.respond(page)


@route(
    "POST",
    "/v1/executions",
    "create_execution",
    body=CreateExecutionArgs,
    creates=True,
    body_bytes_max=EXECUTION_BODY_BYTES,
)
async def create_execution(request: ApiRequest) -> Response:
    """Create a run. Repeating the request returns Duplicate."""
    return await request.relay(created=ExecutionCreated)


@route("GET", EXECUTION, "read_execution_info", statuses={200: ExecutionInfo})
async def read_execution(request: ApiRequest) -> Response:
    """Read one run."""
    return request.respond(await _read(request, ReadExecutionInfoArgs, "execution"))


@route("GET", f"{EXECUTION}/state", "read_execution_state", statuses={200: PublicState})
async def read_state(request: ApiRequest) -> Response:
    """Read a run's public state."""
    return request.respond(await _read(request, ReadExecutionStateArgs, "execution"))


@route(
    "GET",
    f"{EXECUTION}/pending-waitpoints",
    "list_pending_waitpoints",
    statuses={200: list[PendingWaitpointInfo]},
)
async def list_pending_waitpoints(request: ApiRequest) -> Response:
    """List a run's pending waitpoints, without their tokens."""
    page = await request.execute(ListPendingWaitpointsArgs(execution_id=request.path_id("execution_id")))
    return request.respond(page.entries)


@route(
    "GET",
    f"{EXECUTION}/waitpoints/{{waitpoint_id}}/token",
    "read_waitpoint_token",
    statuses={200: dict[str, str]},
)
async def read_waitpoint_token(request: ApiRequest) -> Response:
    """Read the token that is needed to signal a waitpoint."""
    waitpoint_id = request.path_id("waitpoint_id")
    command = ReadWaitpointTokenArgs(execution_id=request.path_id("execution_id"), waitpoint_id=waitpoint_id)
    with suppress(errors.NotFound):
        if (token := await request.execute(command)) is not None:
            return request.respond({"token": token}, headers=NO_STORE)
    return request.respond(
        {"error": "waitpoint token not found (consumed, expired, or unknown id)"}, 404, NO_STORE
    )


@route("GET", f"{EXECUTION}/result", "get_execution_result", statuses={200: bytes})
async def read_result(request: ApiRequest) -> Response:
    """Read the raw result of a completed run."""
    result = await _read(request, GetExecutionResultArgs, "execution result")
    return Response(result, media_type="application/octet-stream")


@route("POST", f"{EXECUTION}/cancel", "cancel_execution", body=CancelExecutionArgs)
async def cancel_execution(request: ApiRequest) -> Response:
    """Cancel a run. A worker that holds the lease must include the lease's fencing token."""
    return await request.relay()


@route(
    "POST", f"{EXECUTION}/signal", "deliver_signal", body=DeliverSignalArgs, body_bytes_max=SIGNAL_BODY_BYTES
)
async def deliver_signal(request: ApiRequest) -> Response:
    """Deliver a signal to a waitpoint, using the waitpoint's token."""
    return await request.relay()


@route("PUT", f"{EXECUTION}/priority", "change_priority", body=ChangePriorityArgs)
async def change_priority(request: ApiRequest) -> Response:
    """Change the priority of a waiting run."""
    return await request.relay()


@route("POST", f"{EXECUTION}/replay", "replay_execution", statuses={200: ExecutionReplayed})
async def replay_execution(request: ApiRequest) -> Response:
    """Replay a run that has ended."""
    return request.respond(
        await request.execute(ReplayExecutionArgs(execution_id=request.path_id("execution_id")))
    )


@route("POST", f"{EXECUTION}/revoke-lease", "revoke_lease", statuses={200: RevokeLeaseResult})
async def revoke_lease(request: ApiRequest) -> Response:
    """Revoke the lease of the worker that has claimed a run."""
    command = RevokeLeaseArgs(execution_id=request.path_id("execution_id"), reason="operator_revoke")
    return request.respond(await request.execute(command))


@route(
    "POST",
    f"{EXECUTION}/reclaim",
    "issue_reclaim_grant",
    body=IssueReclaimGrantArgs,
    statuses={200: dict[str, Any]},
)
async def issue_reclaim_grant(request: ApiRequest) -> Response:
    """Request a grant to take over a run from a lost worker."""
    body = await request.json()
    _require_grant_ttl(body)
    command = await request.command(IssueReclaimGrantArgs, execution_id=request.path_id("execution_id"))
    return request.respond(reclaim_grant_to_wire(await request.execute(command)))


@route(
    "POST",
    "/v1/workers/{worker_id}/claim",
    "claim_for_worker",
    body=ClaimForWorkerArgs,
    statuses={200: ClaimGrant, 204: None},
)
async def claim_for_worker(request: ApiRequest) -> Response:
    """Request a claim grant for a lane's highest-priority run that this worker can take."""
    worker_id = request.path("worker_id")
    length = len(worker_id.encode(errors="replace"))
    if not worker_id.isprintable() or any(map(str.isspace, worker_id)) or length > _WORKER_ID_BYTES:
        raise refused(400, "worker_id must be 1 to 256 bytes without whitespace or control characters")
    body = await request.json()
    _require_grant_ttl(body)
    command = await request.command(
        ClaimForWorkerArgs, worker_id=worker_id, worker_capabilities=body.get("capabilities", [])
    )
    outcome = await request.execute(command)
    if not isinstance(outcome, WorkGranted):
        return Response(status_code=204)
    return request.respond(outcome.grant)


_WORKER_ID_BYTES = 256
_GRANT_TTL_MS_MAX = 60_000


def _require_grant_ttl(body: dict[str, Any]) -> None:
    ttl = body.get("grant_ttl_ms")
    if isinstance(ttl, int) and not 1 <= ttl <= _GRANT_TTL_MS_MAX:
        raise refused(400, f"grant_ttl_ms must be in 1..={_GRANT_TTL_MS_MAX}")


async def _read(request: ApiRequest, kind: Any, label: str) -> Any:
    """Execute a read command for the execution in the path, raising a 404 error if it finds nothing."""
    execution_id = request.path_id("execution_id")
    with suppress(errors.NotFound):
        if (outcome := await request.execute(kind(execution_id=execution_id))) is not None:
            return outcome
    raise refused(404, f"{label} not found: {execution_id}")
