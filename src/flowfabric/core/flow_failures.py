"""The failures in a flow's graph: which members a failed join depends on, and which make the flow fail."""

from typing import Final

from flowfabric.contracts.flows import (
    SIBLING_QUORUM_IMPOSSIBLE,
    SIBLING_QUORUM_SATISFIED,
    EdgeGroupState,
    FlowGraph,
    FlowMemberInfo,
)
from flowfabric.contracts.states import PublicState

_FAILED: Final = (PublicState.FAILED, PublicState.EXPIRED)


def failed_members(graph: FlowGraph) -> list[FlowMemberInfo]:
    """Return the members that make a flow fail, and then those whose failure every join tolerates.

    A skipped member is listed only if no upstream member accounts for the skip any more.
    """
    unsuccessful = {
        member.execution_id: member
        for member in graph.members
        if member.public_state in (*_FAILED, PublicState.CANCELLED, PublicState.SKIPPED)
        and member.failure_reason not in (SIBLING_QUORUM_SATISFIED, SIBLING_QUORUM_IMPOSSIBLE)
    }
    upstreams, causes = unmet_upstreams(graph), set()
    reached = unsuccessful.keys() - {edge.upstream for edge in graph.edges}
    unvisited = list(reached)
    while unvisited:
        member = unsuccessful[unvisited.pop()]
        blamed = unsuccessful.keys() & upstreams[member.execution_id]
        if member.public_state is PublicState.SKIPPED and blamed:
            unvisited += blamed - reached
            reached |= blamed
        else:
            causes.add(member.execution_id)
    listed = [
        member
        for member in unsuccessful.values()
        if member.execution_id in causes or member.public_state in _FAILED
    ]
    return sorted(listed, key=lambda member: member.execution_id not in causes)


def unmet_upstreams(graph: FlowGraph) -> dict[str, list[str]]:
    """Map each member to its upstream members, or to an empty list if its join is satisfied."""
    upstreams: dict[str, list[str]] = {member.execution_id: [] for member in graph.members}
    unmet = {
        member.execution_id
        for member in graph.members
        if member.join is not None and member.join.group_state is not EdgeGroupState.SATISFIED
    }
    for edge in graph.edges:
        if edge.downstream in unmet and edge.upstream in upstreams:
            upstreams[edge.downstream].append(edge.upstream)
    return upstreams
