"""The charts of what budgets have spent over time."""

from collections.abc import Sequence
from typing import Final

from flowfabric.contracts.spending import BudgetSummary
from flowfabric.contracts.tallies import ReadBudgetHistoryArgs
from flowfabric.server.routes.views import convert_fields
from flowfabric.server.ui.charts import Chart, Panel
from flowfabric.server.ui.request import PageRequest
from flowfabric.server.ui.routing import Context

PERIODS: Final = ("24h", "3d", "7d", "30d")
PANELS_MAX: Final = 4
"""The maximum number of dimensions in a budget's chart. Those with a hard limit come first."""


async def spending_charts(request: PageRequest, budgets: Sequence[BudgetSummary]) -> Context:
    """Return the charts of the budgets that have spent anything in the period in ``since``, by budget id."""
    since = request.query("since") or PERIODS[0]
    fields = {"budget_ids": [budget.budget_id for budget in budgets], "since": since}
    history = await request.read(convert_fields(ReadBudgetHistoryArgs, fields))
    charts = {}
    for budget in budgets:
        if spent := history.spent.get(budget.budget_id):
            names = dict.fromkeys([*(name for name in spent if budget.hard_limits.get(name)), *spent])
            panels = [Panel(f"{name} spent", spent[name]) for name in names][:PANELS_MAX]
            charts[budget.budget_id] = Chart(history.intervals.since, history.intervals.interval_ms, panels)
    return {"since": since, "periods": PERIODS, "charts": charts}
