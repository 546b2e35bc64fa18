"""Flows: open, add members and edges, cancel."""

from __future__ import annotations

from typing import TYPE_CHECKING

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
from flowfabric.server.routing import route, text

if TYPE_CHECKING:
    from starlette.responses import Response

    from flowfabric.server.request import Call

FLOW = "/v1/flows/{flow_id}"


@route("POST", "/v1/flows", "create_flow", body=CreateFlowArgs, creates=True)
async def create_flow(call: Call) -> Response:
    """Open a flow; repeating it answers AlreadySatisfied."""
    return await call.relay(created=FlowCreated)


@route("POST", f"{FLOW}/members", "add_execution_to_flow", body=AddExecutionToFlowArgs, creates=True)
async def add_member(call: Call) -> Response:
    """Make an execution a member of a flow."""
    command = await call.command(AddExecutionToFlowArgs, flow_id=call.path_id("flow_id"))
    try:
        outcome = await call.execute(command)
    except errors.InvalidInput as error:
        raise refused(400, f"{error.code}: add_execution_to_flow: {error.rule}") from error
    return call.answer(outcome, 201 if isinstance(outcome, MemberAdded) else 200)


@route(
    "POST",
    f"{FLOW}/cancel",
    "cancel_flow",
    body=CancelFlowArgs,
    query={"wait": text("true or 1: respond only after all members are cancelled")},
)
async def cancel_flow(call: Call) -> Response:
    """Cancel a flow, and its members as the policy says."""
    wait = (call.query("wait") or "false").lower()
    if wait not in ("true", "1", "false", "0"):
        raise refused(400, "invalid query: wait must be true, false, 1 or 0")
    return await call.relay(wait=wait in ("true", "1"))


@route(
    "POST", f"{FLOW}/edges", "stage_dependency_edge", body=StageDependencyEdgeArgs, statuses={201: EdgeStaged}
)
async def stage_edge(call: Call) -> Response:
    """Add an edge to a flow's graph."""
    return await call.relay(created=EdgeStaged)


@route("POST", f"{FLOW}/edges/apply", "apply_dependency_to_child", body=ApplyDependencyToChildArgs)
async def apply_edge(call: Call) -> Response:
    """Let an edge that was added decide about its child."""
    return await call.relay()


@route("POST", f"{FLOW}/replay", "replay_flow", body=ReplayFlowArgs)
async def replay_flow(call: Call) -> Response:
    """Replay the members of a flow that have failed, expired or were skipped."""
    return await call.relay()
