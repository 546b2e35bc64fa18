"""The overview page: failing and failed runs by reason, lanes that wait, and open questions."""

import asyncio
from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.bulk import BulkState, ListBulksArgs
from flowfabric.contracts.counts import CountStatesArgs, ListFailureReasonsArgs
from flowfabric.contracts.filters import ExecutionFilter, parse_since
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.questions import ListQuestionsArgs
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.tallies import ReadTalliesArgs
from flowfabric.server.ui.charts import MINUTE_MS, Chart, bars_of, outcome_panels
from flowfabric.server.ui.formats import total
from flowfabric.server.ui.lanes import OPEN_WORK, WORKERS, workers_and_causes
from flowfabric.server.ui.request import PageRequest
from flowfabric.server.ui.routing import RECENT, Context, count_failures, page
from flowfabric.server.ui.waiting_lanes import lane_notices

BARS_MAX: Final = 100
BAR_MINUTES: Final = (1, 5, 15, 60, 120, 720)

FAILING: Final = ListFailureReasonsArgs(failing=True, limit=PAGE_ROWS_MAX)
FAILING_SHOWN: Final = 50


@page("", "overview", "list_failure_reasons", probe=workers_and_causes, query=("since",))
async def overview(request: PageRequest) -> Context:
    """Show the recent failures, current load and pending work that an on-call operator needs first."""
    since = request.query("since") or RECENT
    since_ms = parse_since(since, request.now)
    charted_ms = min(max(0, request.now - since_ms), BARS_MAX * BAR_MINUTES[-1] * MINUTE_MS)
    minutes = next(minutes for minutes in BAR_MINUTES if charted_ms <= BARS_MAX * minutes * MINUTE_MS)
    completions = ExecutionFilter(state=PublicState.COMPLETED, since=since_ms)
    series, reasons, failing, counted, notices, failures = await asyncio.gather(
        request.read(ReadTalliesArgs(since=request.now - charted_ms, minutes=minutes)),
        request.read(ListFailureReasonsArgs(since=since)),
        request.read(FAILING),
        request.read(CountStatesArgs(filter=completions, by_lane=False)),
        lane_notices(request),
        count_failures(request, None),
    )
    in_all, failed = total(failures.values()), await count_failures(request, since) if failures else {}
    has_older_failures = not in_all.exact or in_all.count > total(failed.values()).count
    bulks = (await request.read(ListBulksArgs(limit=5))).bulks
    bars, interval_ms = bars_of(series, minutes, series.points), minutes * MINUTE_MS
    # The chart also has failures that were replayed since, so its total would contradict the heading.
    panels = outcome_panels(bars, is_summed=False)
    chart = Chart(series.since - series.since % interval_ms, interval_ms, panels)
    completed = counted.states["completed"]
    return {
        # The precomputed totals lag by a few seconds, so use them only when there are too many completed
        # executions to count exactly.
        "completed": completed
        if completed.exact or sum(bars.completed) < completed.count
        else sum(bars.completed),
        "has_more_reasons": len(reasons) == ListFailureReasonsArgs().limit,
        "since": since,
        "reasons": reasons,
        "failed": failed,
        "failing": failing[:FAILING_SHOWN],
        "failing_count": replace(total(failing), exact=total(failing).exact and len(failing) < FAILING.limit),
        "all_failures": failures if has_older_failures else {},
        "chart": chart if any(bars.ended) else None,
        "counts": await request.read(OPEN_WORK),
        "workers": sum(worker.alive for worker in (await request.read(WORKERS)).workers),
        **notices,
        "questions": (await request.read(ListQuestionsArgs())).questions[:3],
        "bulks": [bulk for bulk in bulks if bulk.state is BulkState.RUNNING or bulk.started_at >= since_ms],
        "live": {"tallies": 1},
    }
