"""The overview's notice of lanes whose runs have waited long because their workers are full."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from flowfabric.contracts.counts import CountStatesArgs, LaneCounts
from flowfabric.contracts.explaining import ExplainExecutionArgs, Explanation
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.states import PublicState
from flowfabric.core.explain.slots import FULL_ADVICE, LONG_WAIT_MS
from flowfabric.server.ui.lanes import EXPLAINED_MAX, OPEN_WORK, live_workers

if TYPE_CHECKING:
    from flowfabric.server.ui.request import PageRequest

WAITING_WORK: Final = CountStatesArgs(filter=ExecutionFilter(state=PublicState.WAITING), rows_max=1)


class FullLane(NamedTuple):
    """A lane, and the explanation of one of its runs, which names the handlers that hold the slots."""

    lane: LaneCounts
    explanation: Explanation
    advice: str = FULL_ADVICE


async def full_lanes(request: PageRequest) -> list[FullLane]:
    """Return the lanes whose workers are full, among those that have waited longest."""
    full = []
    for lane in _slow_lanes((await request.read(OPEN_WORK)).lanes, request.now)[:EXPLAINED_MAX]:
        # The oldest run may wait for something else, such as a handler that no worker has.
        for execution_id in lane.queue_heads:
            explanation = await request.execute(ExplainExecutionArgs(execution_id=execution_id))
            if explanation is not None and "slot_holders" in explanation.details:
                full.append(FullLane(lane, explanation))
                break
    return full


async def workers_and_slow_lanes(request: PageRequest) -> object:
    """Return the status of each worker, and the lanes with a long wait. Both change without an event."""
    lanes = _slow_lanes((await request.read(WAITING_WORK)).lanes, await request.engine.store.now())
    return await live_workers(request), [(lane.namespace, lane.lane_id) for lane in lanes]


def _slow_lanes(lanes: tuple[LaneCounts, ...], now: int) -> list[LaneCounts]:
    """Return the lanes in which a run has waited long, the longest wait first."""
    slow = (lane for lane in lanes if now - (lane.oldest_waiting_since or now) >= LONG_WAIT_MS)
    return sorted(slow, key=lambda lane: lane.oldest_waiting_since or 0)
