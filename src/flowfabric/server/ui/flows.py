"""Flows: their progress, and one flow as a graph in which members that are alike share a box."""

from __future__ import annotations

from collections import Counter, defaultdict
from graphlib import TopologicalSorter
from typing import Final, NamedTuple

from flowfabric.client.runs import ENDED
from flowfabric.contracts.flows import (
    CancelFlowArgs,
    DescribeFlowArgs,
    FlowCancellationPolicy,
    FlowGraph,
    FlowMemberInfo,
    ListRecentFlowsArgs,
    ReadFlowGraphArgs,
    ReplayFlowArgs,
)
from flowfabric.server.ui.formats import STATES, look, number
from flowfabric.server.ui.request import Said, Visit
from flowfabric.server.ui.routing import JOURNAL, Context, Dialog, action, page

BOXES_MAX: Final = 60
"""A graph with more is drawn with one box for each kind in a layer."""
_URGENCY: Final = {state: rank for rank, state in enumerate(STATES)}


class Box(NamedTuple):
    """Members that are drawn as one."""

    members: list[FlowMemberInfo]
    states: Counter[str]
    after: list[int]
    """The positions of the boxes that it depends on."""


@page("flows", "flows", "list_recent_flows", query=("cursor",))
async def flows(visit: Visit) -> Context:
    """Read one page of flows, the newest first."""
    return {"listed": await visit.read(ListRecentFlowsArgs(cursor=visit.query("cursor")))}


@page("flows/{flow_id}", "flow", "read_flow_graph", query=("box",))
async def flow(visit: Visit) -> Context:
    """Read a flow with all its members and edges. ``box=`` lists the members of one box."""
    found = await visit.read(DescribeFlowArgs(flow_id=visit.path_id("flow_id")))
    graph = await visit.read(ReadFlowGraphArgs(flow_id=found.flow_id))
    boxes = boxes_of(graph)
    members = sorted(graph.members, key=lambda member: _URGENCY[member.public_state])
    chosen = visit.query_number("box", len(boxes))
    is_over = found.public_flow_state in ENDED and all(member.public_state in ENDED for member in members)
    return {
        "flow": found,
        "boxes": boxes,
        "states": Counter(member.public_state for member in members),
        "is_box": chosen < len(boxes),
        "members": boxes[chosen].members
        if chosen < len(boxes)
        else [one for one in members if look(one.public_state).tone],
        "is_over": is_over,
        "live": None if is_over else {},
    }


def boxes_of(graph: FlowGraph) -> list[Box]:
    """One box for the members that have the same kind and neighbours, each box behind those it depends on."""
    members = {member.execution_id: member for member in graph.members}
    before: dict[str, set[str]] = {key: set() for key in members}
    behind: dict[str, set[str]] = {key: set() for key in members}
    for edge in graph.edges:
        if edge.upstream in members and edge.downstream in members:
            before[edge.downstream].add(edge.upstream)
            behind[edge.upstream].add(edge.downstream)
    layer: dict[str, int] = {}
    for key in TopologicalSorter(before).static_order():
        layer[key] = 1 + max((layer[other] for other in before[key]), default=0)

    alike: dict[object, list[str]] = defaultdict(list)
    layered: dict[object, list[str]] = defaultdict(list)
    for key in sorted(members, key=layer.__getitem__):
        alike[members[key].execution_kind, frozenset(before[key]), frozenset(behind[key])].append(key)
        layered[members[key].execution_kind, layer[key]].append(key)
    groups = list((alike if len(alike) <= BOXES_MAX else layered).values())

    position = {key: index for index, group in enumerate(groups) for key in group}
    boxes = []
    for group in groups:
        inside = sorted((members[key] for key in group), key=lambda member: _URGENCY[member.public_state])
        after = sorted({position[other] for key in group for other in before[key]})
        boxes.append(Box(inside, Counter(member.public_state for member in inside), after))
    return boxes


@action("flows/{flow_id}/replay", "replay_flow", fields=JOURNAL)
async def replay(visit: Visit) -> Dialog:
    """Replay the members that failed."""
    found = await visit.read(DescribeFlowArgs(flow_id=visit.path_id("flow_id")))

    async def act(reason: str) -> Said:
        keep_journal = visit.form.get("journal") == "keep"
        done = await visit.execute(
            ReplayFlowArgs(flow_id=found.flow_id, keep_journal=keep_journal, reason=reason)
        )
        return Said(
            f"{number(done.replayed, 'member')} replayed"
            + (f", {done.refused:,} refused." if done.refused else ".")
        )

    failed = found.outcomes.get("failed", 0) + found.outcomes.get("expired", 0)
    return Dialog(
        title=f"Replay {number(failed, 'failed member')} of {found.flow_kind}?",
        text="Members that were skipped because of these failures run too.",
        button="Replay",
        act=act,
        template="replay_dialog",
    )


@action("flows/{flow_id}/cancel", "cancel_flow")
async def cancel(visit: Visit) -> Dialog:
    """Cancel a flow with its members."""
    found = await visit.read(DescribeFlowArgs(flow_id=visit.path_id("flow_id")))
    policy = FlowCancellationPolicy.CANCEL_ALL
    command = CancelFlowArgs(flow_id=found.flow_id, reason="", cancellation_policy=policy)
    act = visit.act(command, Said(f"{found.flow_kind} is cancelled."))
    text = "All unfinished members are cancelled. To run the flow again, you must resubmit it."
    return Dialog(title=f"Cancel {found.flow_kind}?", text=text, button="Cancel the flow", act=act)
