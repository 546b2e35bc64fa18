"""The overview's notices of the lanes whose runs are kept waiting."""

from typing import Final, NamedTuple

from flowfabric.contracts.counts import CappedCount
from flowfabric.contracts.explaining import ExplainLanesArgs, WaitingCause, WaitingLane
from flowfabric.core.waiting_causes import HELD_BACK, needs_operator
from flowfabric.server.ui.lanes import OPEN_WORK
from flowfabric.server.ui.request import PageRequest
from flowfabric.server.ui.routing import Context

LANES_EXPLAINED: Final = 8
"""The number of lanes whose causes the overview spells out. It only names the others."""


class LaneNotice(NamedTuple):
    """A lane, and the causes that the overview shows for it."""

    lane: WaitingLane
    counts: dict[str, CappedCount]
    """The number of runs in each state. Empty if the lane is not among those that are counted."""
    causes: list[WaitingCause]
    needs_operator: bool


async def lane_notices(request: PageRequest) -> Context:
    """Return the notices of the first lanes, and the other lanes that have a cause."""
    found, load = await request.read(ExplainLanesArgs()), await request.read(OPEN_WORK)
    counts = {(lane.namespace, lane.lane_id): lane.states for lane in load.lanes}
    notices = []
    for lane in found.lanes:
        # Held-back runs have a notice of their own.
        if causes := [one for one in lane.causes if one.subject != HELD_BACK or not load.held_back.count]:
            is_urgent = any(needs_operator(cause.example) for cause in causes)
            notices.append(
                LaneNotice(lane, counts.get((lane.namespace, lane.lane_id), {}), causes, is_urgent)
            )
    return {
        "lane_notices": notices[:LANES_EXPLAINED],
        "other_lanes": [notice.lane for notice in notices[LANES_EXPLAINED:]],
        "has_all_lanes": found.exact,
    }
