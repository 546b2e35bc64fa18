"""The ``kinds`` and ``cost`` subcommands."""

from argparse import Namespace

from flowfabric.cli.output import print_result, printable, table
from flowfabric.cli.session import open_engine
from flowfabric.cli.verbs.lists import filter_of
from flowfabric.client.bulk import sum_costs
from flowfabric.contracts.spending import CostsPage
from flowfabric.contracts.tallies import KindFigures, ListKindsArgs, Percentiles
from flowfabric.core.instants import shown_duration, shown_time


async def list_kinds(arguments: Namespace) -> int:
    """Run ``flowfabric kinds``."""
    async with open_engine(arguments) as engine:
        page = await engine.execute(ListKindsArgs(since=arguments.since))
    rows = []
    for row in page.kinds:
        rows.append([row.kind, *_cells(row)])
        if row.previous is not None and row.previous.completed + row.previous.failed:
            rows.append(["  previous", *_cells(row.previous)])
    headers = ["HANDLER", "COMPLETED", "FAILED", "FAILURE RATE", "WAITING P50/P95", "RUNNING P50/P95"]
    previous = (
        "the previous period is not covered, because figures are kept for 31 days"
        if page.previous_since is None
        else f"the previous period starts at {shown_time(page.previous_since)}"
    )
    note = f"since {shown_time(page.since)}; {previous}"
    return print_result(arguments, page, *table(headers, rows, flexible=0), note=note)


def _cells(figures: KindFigures) -> list[object]:
    rate = f"{figures.failure_rate:.1%}" if figures.completed + figures.failed else "-"
    return [figures.completed, figures.failed, rate, _pair(figures.waiting_ms), _pair(figures.running_ms)]


def _pair(percentiles: Percentiles) -> str:
    if percentiles.p50 is None or percentiles.p95 is None:
        return "-"
    return f"{shown_duration(percentiles.p50)} / {shown_duration(percentiles.p95)}"


async def show_costs(arguments: Namespace) -> int:
    """Run ``flowfabric cost``."""
    async with open_engine(arguments) as engine:
        costs = await sum_costs(engine, arguments.by, filter_of(arguments))
    dimensions = sorted({name for amounts in costs.values() for name in amounts})
    headers = [printable(name) for name in (arguments.by, *dimensions)]
    rows = [
        [value or "(no tag)", *(amounts.get(name, 0) for name in dimensions)]
        for value, amounts in costs.items()
    ]
    lines = table(headers, rows, flexible=0) if costs else []
    note = "" if costs else "the selected runs have no costs"
    return print_result(arguments, CostsPage(costs=costs), *lines, note=note)
