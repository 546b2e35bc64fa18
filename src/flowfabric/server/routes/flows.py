"""Routes to create, build, cancel and replay flows."""

from starlette.responses import Response

from flowfabric import errors
from flowfabric.contracts.flows import (
    AddExecutionToFlowArgs,
    ApplyDependencyToChildArgs,
    CancelFlowArgs,
    CreateFlowArgs,
    EdgeStaged,
    FlowCreated,
    MemberAdded,
    ReplayFlowArgs,
    StageDependencyEdgeArgs,
)
from flowfabric.server.problems import refused
from flowfabric.server.request import ApiRequest
from flowfabric.server.routing import route, text

FLOW = "/v1/flows/{flow_id}"


@route("POST", "/v1/flows", "create_flow", body=CreateFlowArgs, creates=True)
async def create_flow(request: ApiRequest) -> Response:
    """Create an empty flow. Repeating the request returns AlreadySatisfied."""
    return await request.relay(created=FlowCreated)


@route("POST", f"{FLOW}/members", "add_execution_to_flow", body=AddExecutionToFlowArgs, creates=True)
async def add_member(request: ApiRequest) -> Response:
    """Add a run to a flow."""
    command = await request.command(AddExecutionToFlowArgs, flow_id=request.path_id("flow_id"))
    try:
        outcome = await request.execute(command)
    except errors.InvalidInput as error:
        raise refused(400, f"{error.code}: add_execution_to_flow: {error.rule}") from error
    return request.respond(outcome, 201 if isinstance(outcome, MemberAdded) else 200)


@route(
    "POST",
    f"{FLOW}/cancel",
    "cancel_flow",
    body=CancelFlowArgs,
    query={"wait": text("if true or 1, respond only after all members are cancelled")},
)
async def cancel_flow(request: ApiRequest) -> Response:
    """Cancel a flow, and cancel its members according to the cancellation policy."""
    wait = (request.query("wait") or "false").lower()
    if wait not in ("true", "1", "false", "0"):
        raise refused(400, "invalid query: wait must be true, false, 1 or 0")
    return await request.relay(wait=wait in ("true", "1"))


@route(
    "POST", f"{FLOW}/edges", "stage_dependency_edge", body=StageDependencyEdgeArgs, statuses={201: EdgeStaged}
)
async def stage_edge(request: ApiRequest) -> Response:
    """Add an edge to a flow's graph."""
    return await request.relay(created=EdgeStaged)


@route("POST", f"{FLOW}/edges/apply", "apply_dependency_to_child", body=ApplyDependencyToChildArgs)
async def apply_edge(request: ApiRequest) -> Response:
    """Apply a staged edge to its downstream run, which then depends on it."""
    return await request.relay()


@route("POST", f"{FLOW}/replay", "replay_flow", body=ReplayFlowArgs)
async def replay_flow(request: ApiRequest) -> Response:
    """Replay a flow's failed, expired and skipped members."""
    return await request.relay()
