"""Lanes with their load, workers, schedules, and open work by version."""

from __future__ import annotations

from typing import Final, NamedTuple

from flowfabric.contracts.counts import CountStatesArgs, CountVersionsArgs, LaneCounts
from flowfabric.contracts.explaining import ExplainExecutionArgs, Explanation, WaitingReason
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.lanes import DescribeLaneArgs, SetLaneStateArgs
from flowfabric.contracts.reads import ListExecutionSummariesArgs, ListLanesArgs
from flowfabric.contracts.schedules import ListSchedulesArgs
from flowfabric.contracts.states import LaneState, PublicState
from flowfabric.contracts.tallies import ReadTalliesArgs, TallyGrouping
from flowfabric.contracts.workers import ListWorkersArgs
from flowfabric.server.problems import refused
from flowfabric.server.ui.charts import bars_of
from flowfabric.server.ui.request import LANES_MAX, Said, Visit
from flowfabric.server.ui.routing import Context, Dialog, action, page

OPEN_WORK: Final = CountStatesArgs(filter=ExecutionFilter(open=True))
WORKERS: Final = ListWorkersArgs(limit=200)
BAR_MINUTES: Final = 5
EXPLAINED_MAX: Final = 8
"""For so many queues a page asks why they wait."""
NEEDS_SOMEBODY: Final = frozenset(
    {
        WaitingReason.PAUSED_BY_OPERATOR,
        WaitingReason.LANE_NOT_OPEN,
        WaitingReason.BUDGET_EXHAUSTED,
        WaitingReason.NO_CAPABLE_WORKER,
    }
)
_CHANGES: Final[dict[str, tuple[str, str, str]]] = {
    LaneState.ACTIVE: ("Open", "open", "The lane accepts submissions, and workers claim from it."),
    LaneState.PAUSED: (
        "Pause",
        "paused",
        "Workers stop claiming from the lane. Running executions continue, and new ones wait.",
    ),
    LaneState.DRAINING: ("Drain", "draining", "The lane rejects submissions. Existing executions still run."),
    LaneState.DISABLED: ("Disable", "disabled", "The lane rejects submissions, and workers stop claiming."),
}


class Standstill(NamedTuple):
    """Work in a lane that will not go on until somebody does something."""

    lane: LaneCounts
    state: PublicState
    why: Explanation


async def live_workers(visit: Visit) -> object:
    """Which workers there are. They come and go without an event."""
    return [(one.worker_instance_id, one.alive, one.draining) for one in (await visit.read(WORKERS)).workers]


async def standstills(visit: Visit) -> list[Standstill]:
    """Ask why the first execution of each of the oldest queues does not run."""
    by_age = sorted((await visit.read(OPEN_WORK)).lanes, key=lambda lane: lane.oldest_waiting_since or 0)
    states = (PublicState.WAITING, PublicState.RATE_LIMITED)
    queues = [(lane, state) for lane in by_age for state in states if lane.states[state].count]
    found = []
    for lane, state in queues[:EXPLAINED_MAX]:
        head = ListExecutionSummariesArgs(lane_id=lane.lane_id, public_state=state, limit=1)
        for first in (await visit.engine.execute(head, namespace=lane.namespace)).executions:
            why = await visit.execute(ExplainExecutionArgs(execution_id=first.execution_id))
            if why is not None and why.code in NEEDS_SOMEBODY:
                found.append(Standstill(lane, state, why))
    return found


@page("lanes", "lanes", "list_lanes", probe=live_workers, query=("cursor", "versions"))
async def lanes(visit: Visit) -> Context:
    """Read where work waits, and who does it. Versions are counted on request, since that loads open work."""
    listed = await visit.read(ListLanesArgs(limit=LANES_MAX))
    workers = await visit.read(ListWorkersArgs(limit=WORKERS.limit, count_leases=True))
    series = await visit.read(ReadTalliesArgs(by=TallyGrouping.LANE, minutes=BAR_MINUTES))
    loads = {(lane.namespace, lane.lane_id): lane for lane in (await visit.read(OPEN_WORK)).lanes}
    # Not from the tallies, which still have the failures that were replayed since.
    failures = await visit.read(CountStatesArgs(filter=ExecutionFilter(state=PublicState.FAILED, since="1h")))
    failed = {(lane.namespace, lane.lane_id): lane.states["failed"] for lane in failures.lanes}
    advice = {
        (one.lane.namespace, one.lane.lane_id): one.why.would_change_it for one in await standstills(visit)
    }
    rows = []
    for lane in listed.details:
        key = (lane.namespace, lane.lane_id)
        serving = [
            one
            for one in workers.workers
            if one.alive and one.namespace == lane.namespace and lane.lane_id in one.lanes
        ]
        bars = bars_of(
            series, BAR_MINUTES, (one for one in series.points if (one.namespace, one.lane_id) == key)
        )
        slots = sum(one.concurrency or 0 for one in serving)
        rows.append((lane, loads.get(key), slots, bars, failed.get(key, 0), advice.get(key)))
    return {
        "lanes": sorted(rows, key=lambda row: row[-1] is None),
        "more_lanes": listed.next_cursor is not None,
        "workers": workers,
        "schedules": await visit.read(ListSchedulesArgs(cursor=visit.query("cursor"), limit=25)),
        "versions": visit.query("versions") and await visit.read(CountVersionsArgs()),
        "live": {"tallies": 1},
    }


@action("lanes/set", "set_lane_state", query=("lane", "state"))
async def set_lane_state(visit: Visit) -> Dialog:
    """Pause or open a lane. Undo restores the state that it had."""
    lane = await visit.read(DescribeLaneArgs(namespace=visit.required("ns"), lane_id=visit.required("lane")))
    state = visit.required("state")
    if state not in _CHANGES:
        raise refused(400, f"The state of a lane is one of {', '.join(_CHANGES)}.")
    verb, outcome, effect = _CHANGES[state]
    change = SetLaneStateArgs(namespace=lane.namespace, lane_id=lane.lane_id, state=LaneState(state))
    act = visit.act(change, Said(f"Lane {lane.lane_id} is {outcome}.", undo=visit.here(state=lane.state)))
    return Dialog(title=f"{verb} lane {lane.lane_id}?", text=effect, button=verb, act=act)
