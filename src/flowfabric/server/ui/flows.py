"""The flow list, and the flow page, whose graph groups similar members into one box."""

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
from flowfabric.server.ui.cancelling import UNDOES_STEPS
from flowfabric.server.ui.formats import STATES, look, number
from flowfabric.server.ui.held_back import HELD_BACK, shown_states
from flowfabric.server.ui.replay_choices import keep_journal_of, with_replay_choices
from flowfabric.server.ui.request import FlashMessage, PageRequest
from flowfabric.server.ui.routing import JOURNAL, Context, Dialog, action, page

BOXES_MAX: Final = 60
"""The maximum number of boxes in a flow's detailed graph.

A graph with more boxes is simplified to one box per execution kind at each dependency depth.
"""
_URGENCY: Final = {
    state: rank for rank, state in enumerate(dict.fromkeys(("failed", "expired", HELD_BACK, *STATES)))
}


class Box(NamedTuple):
    """A group of flow members drawn as one node of the graph."""

    members: list[FlowMemberInfo]
    states: Counter[str]
    after: list[int]
    """The indexes of the boxes that this box depends on."""


@page("flows", "flows", "list_recent_flows", query=("cursor",))
async def flows(request: PageRequest) -> Context:
    """Show one page of flows, newest first."""
    return {"listed": await request.read(ListRecentFlowsArgs(cursor=request.query("cursor")))}


@page("flows/{flow_id}", "flow", "read_flow_graph", query=("box",))
async def flow(request: PageRequest) -> Context:
    """Show a flow's graph, in which similar members are grouped into boxes.

    The ``box`` query parameter selects the box whose members are listed.
    """
    snapshot = await request.read(DescribeFlowArgs(flow_id=request.path_id("flow_id")))
    graph = await request.read(ReadFlowGraphArgs(flow_id=snapshot.flow_id))
    shown = await shown_states(request, graph.members)
    boxes = boxes_of(graph, shown)
    members = sorted(graph.members, key=lambda member: _URGENCY[shown[member.execution_id]])
    chosen = request.query_number("box", len(boxes))
    is_over = snapshot.public_flow_state in ENDED and all(member.public_state in ENDED for member in members)
    return {
        "flow": snapshot,
        "boxes": boxes,
        "shown": shown,
        # As in the lists that the numbers lead to, a held-back member also counts under its state.
        "states": Counter(str(member.public_state) for member in members)
        + Counter(state for state in shown.values() if state == HELD_BACK),
        "is_box": chosen < len(boxes),
        "members": boxes[chosen].members
        if chosen < len(boxes)
        else [member for member in members if look(shown[member.execution_id]).tone],
        "is_over": is_over,
        "live": None if is_over else {},
    }


def boxes_of(graph: FlowGraph, shown: dict[str, str] | None = None) -> list[Box]:
    """Group a flow's members into the boxes of its graph, and return the boxes in topological order.

    Members share a box if they have the same kind, the same upstream members and the same downstream members.
    ``shown`` has the members' states by id, if they differ from those in the graph.
    """
    shown = shown or {member.execution_id: member.public_state for member in graph.members}
    members = {member.execution_id: member for member in graph.members}
    upstreams: dict[str, set[str]] = {key: set() for key in members}
    downstreams: dict[str, set[str]] = {key: set() for key in members}
    for edge in graph.edges:
        if edge.upstream in members and edge.downstream in members:
            upstreams[edge.downstream].add(edge.upstream)
            downstreams[edge.upstream].add(edge.downstream)
    layer: dict[str, int] = {}
    for key in TopologicalSorter(upstreams).static_order():
        layer[key] = 1 + max((layer[other] for other in upstreams[key]), default=0)

    alike: dict[object, list[str]] = defaultdict(list)
    layered: dict[object, list[str]] = defaultdict(list)
    for key in sorted(members, key=layer.__getitem__):
        alike[members[key].execution_kind, frozenset(upstreams[key]), frozenset(downstreams[key])].append(key)
        layered[members[key].execution_kind, layer[key]].append(key)
    groups = list((alike if len(alike) <= BOXES_MAX else layered).values())

    position = {key: index for index, group in enumerate(groups) for key in group}
    boxes = []
    for group in groups:
        inside = sorted(
            (members[key] for key in group), key=lambda member: _URGENCY[shown[member.execution_id]]
        )
        after = sorted({position[other] for key in group for other in upstreams[key]})
        boxes.append(Box(inside, Counter(shown[member.execution_id] for member in inside), after))
    return boxes


@action("flows/{flow_id}/replay", "replay_flow", fields=JOURNAL)
async def replay(request: PageRequest) -> Dialog:
    """Replay a flow's failed members."""
    snapshot = await request.read(DescribeFlowArgs(flow_id=request.path_id("flow_id")))

    async def act(reason: str) -> FlashMessage:
        journal = request.form.get("journal")
        outcome = await request.execute(
            ReplayFlowArgs(
                flow_id=snapshot.flow_id,
                keep_journal=keep_journal_of(journal),
                trust_journal=journal == "trust",
                reason=reason,
            )
        )
        return FlashMessage(
            f"{number(outcome.replayed, 'member')} replayed"
            + (f", {outcome.refused:,} refused." if outcome.refused else ".")
        )

    failed = snapshot.outcomes.get("failed", 0) + snapshot.outcomes.get("expired", 0)
    if not failed:
        text = "No member has failed, or the failed ones were replayed already. Go back to see the flow."
        return Dialog(title="Nothing to replay", text=text, button="", act=act)
    dialog = Dialog(
        title=f"Replay {number(failed, 'failed member')} of {snapshot.flow_kind}?",
        text="Members that were skipped because of these failures run too.",
        button="Replay",
        act=act,
        template="replay_dialog",
    )
    graph = await request.read(ReadFlowGraphArgs(flow_id=snapshot.flow_id))
    ids = [member.execution_id for member in graph.members if member.public_state in ("failed", "expired")]
    return await with_replay_choices(request, dialog, ids)


@action("flows/{flow_id}/cancel", "cancel_flow")
async def cancel(request: PageRequest) -> Dialog:
    """Cancel a flow and its members."""
    snapshot = await request.read(DescribeFlowArgs(flow_id=request.path_id("flow_id")))
    policy = FlowCancellationPolicy.CANCEL_ALL
    command = CancelFlowArgs(flow_id=snapshot.flow_id, reason="", cancellation_policy=policy, escalate=True)
    act = request.act(command, FlashMessage(f"{snapshot.flow_kind} is cancelled."))
    has_open_members = sum(snapshot.outcomes.values()) < snapshot.node_count
    if snapshot.cancelled_at and (snapshot.cancellation_policy == policy or not has_open_members):
        text = f"{snapshot.flow_kind} is cancelled already. Go back to see the flow."
        return Dialog(title="Nothing to cancel", text=text, button="", act=act)
    if snapshot.sealed and snapshot.public_flow_state in ("completed", "failed"):
        text = f"{snapshot.flow_kind} has already {snapshot.public_flow_state}."
        return Dialog(
            title="Nothing to cancel", text=text, button="", act=request.act(command, FlashMessage(text))
        )
    text = (
        f"All unfinished members are cancelled. {UNDOES_STEPS} To run the flow again, you must resubmit it."
    )
    return Dialog(title=f"Cancel {snapshot.flow_kind}?", text=text, button="Cancel the flow", act=act)
