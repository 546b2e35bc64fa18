"""The overview: what has failed and why, what stands still, and what waits for a person."""

from __future__ import annotations

from typing import Final

from flowfabric.contracts.bulk import BulkState, ListBulksArgs
from flowfabric.contracts.counts import CountStatesArgs, ListFailureReasonsArgs
from flowfabric.contracts.filters import ExecutionFilter, parse_since
from flowfabric.contracts.questions import ListQuestionsArgs
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.tallies import ReadTalliesArgs
from flowfabric.server.ui.charts import MINUTE_MS, bars_of
from flowfabric.server.ui.lanes import OPEN_WORK, WORKERS, live_workers, standstills
from flowfabric.server.ui.request import Visit
from flowfabric.server.ui.routing import RECENT, Context, page

BARS_MAX: Final = 100
BAR_MINUTES: Final = (1, 5, 15, 60, 120, 720)


@page("", "overview", "list_failure_reasons", probe=live_workers, query=("since",))
async def overview(visit: Visit) -> Context:
    """Read what somebody on call needs first."""
    since = visit.query("since") or RECENT
    since_ms = parse_since(since, visit.now)
    charted_ms = min(visit.now - since_ms, BARS_MAX * BAR_MINUTES[-1] * MINUTE_MS)
    minutes = next(minutes for minutes in BAR_MINUTES if charted_ms <= BARS_MAX * minutes * MINUTE_MS)
    series = await visit.read(ReadTalliesArgs(since=visit.now - charted_ms, minutes=minutes))
    reasons = await visit.read(ListFailureReasonsArgs(since=since))
    bulks = (await visit.read(ListBulksArgs(limit=5))).bulks
    bars = bars_of(series, minutes, series.points)
    completions = ExecutionFilter(state=PublicState.COMPLETED, since=since_ms)
    completed = (await visit.read(CountStatesArgs(filter=completions, by_lane=False))).states["completed"]
    return {
        # Tallies are some seconds behind, so they only speak where there are too many rows to count.
        "completed": completed
        if completed.exact or sum(bars.completed) < completed.count
        else sum(bars.completed),
        "has_more_reasons": len(reasons) == ListFailureReasonsArgs().limit,
        "since": since,
        "reasons": reasons,
        "earlier": () if reasons else await visit.read(ListFailureReasonsArgs()),
        "bars": bars,
        "charted_ms": charted_ms,
        "counts": await visit.read(OPEN_WORK),
        "workers": sum(worker.alive for worker in (await visit.read(WORKERS)).workers),
        "standstills": await standstills(visit),
        "questions": (await visit.read(ListQuestionsArgs())).questions[:3],
        "bulks": [bulk for bulk in bulks if bulk.state is BulkState.RUNNING or bulk.started_at >= since_ms],
        "live": {"tallies": 1},
    }
