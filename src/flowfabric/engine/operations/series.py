"""Time series for charts: the ends of each kind's runs and the spending of budgets, read from tallies."""

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from flowfabric.contracts.filters import Since, parse_since
from flowfabric.contracts.limits import DAY_MS, SAFE_INTEGER_MAX, TALLY_RETENTION_MS
from flowfabric.contracts.tallies import (
    BudgetHistory,
    Intervals,
    KindHistory,
    KindSeries,
    ReadBudgetHistoryArgs,
    ReadKindHistoryArgs,
)
from flowfabric.core.histograms import combined, percentile
from flowfabric.core.indexes import TALLIES
from flowfabric.core.records import Tally, budget_tally_id, day_tally_id, hour_tally_id, tally_identity
from flowfabric.engine.operations.lists import load_all, namespaces_in
from flowfabric.engine.operations.registry import operation
from flowfabric.engine.tallies import HOUR_MS
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context

HOURLY_MS_MAX: Final = 3 * DAY_MS


@operation(ReadKindHistoryArgs)
async def read_kind_history(engine: Context, args: ReadKindHistoryArgs, envelope: Envelope) -> KindHistory:
    """Return the counts that all processes have saved, and this process's unsaved counts."""
    intervals = _intervals(args.since, await engine.store.now())
    since, interval_ms, count = intervals.since, intervals.interval_ms, intervals.count
    namespaces = set(await namespaces_in(engine, TALLIES, envelope.namespace))
    if envelope.namespace is None:
        namespaces.update(namespace for namespace, _ in engine.tallies.hours)
    tally_id = hour_tally_id if interval_ms == HOUR_MS else day_tally_id
    positions = {
        tally_id(namespace, since + position * interval_ms): position
        for namespace in namespaces
        for position in range(count)
    }
    # An addition may be saved during the load. Its hour's tally, which is loaded too, shows whether it was.
    unsaved = [
        (hour_tally_id(namespace, hour_at), positions[tally_id(namespace, hour_at)], addition)
        for (namespace, hour_at), hour in engine.tallies.hours.items()
        if tally_id(namespace, hour_at) in positions
        for addition in hour.unsaved()
    ]
    stored = await _load(engine, {*positions, *(hour_id for hour_id, _, _ in unsaved)})
    parts = [(position, stored[one].kinds) for one, position in positions.items() if one in stored]
    parts += [
        (position, addition.kinds)
        for hour_id, position, addition in unsaved
        if hour_id not in stored or stored[hour_id].last_addition(addition.writer) < addition.number
    ]

    counts: dict[str, tuple[list[int], list[int]]] = defaultdict(lambda: ([0] * count, [0] * count))
    running: list[list[int]] = [[] for _ in range(count if args.timed_kind else 0)]
    for position, rows in parts:
        for row in rows:
            completed, failed = counts[row.kind]
            completed[position] += row.completed
            failed[position] += row.failed
            if row.kind == args.timed_kind:
                running[position] = combined((running[position], row.running))
    return KindHistory(
        intervals=intervals,
        kinds=tuple(
            KindSeries(kind=kind, completed=tuple(completed), failed=tuple(failed))
            for kind, (completed, failed) in sorted(counts.items())
        ),
        running_p95_ms=tuple(percentile(histogram, 95) for histogram in running),
    )


@operation(ReadBudgetHistoryArgs)
async def read_budget_history(
    engine: Context, args: ReadBudgetHistoryArgs, envelope: Envelope
) -> BudgetHistory:
    """Return the spending that all processes have saved, and this process's unsaved spending."""
    intervals = _intervals(args.since, await engine.store.now())
    since, interval_ms, count = intervals.since, intervals.interval_ms, intervals.count
    days = {
        budget_tally_id(budget_id, day_at): (budget_id, day_at)
        for budget_id in args.budget_ids
        for day_at in range(since - since % DAY_MS, since + count * interval_ms, DAY_MS)
    }
    # An addition may be saved during the load. Its tally then shows that it was.
    unsaved = [(budget_tally_id(one.budget_id, one.day_at), one) for one in engine.tallies.budgets.unsaved()]
    stored = await _load(engine, days)
    parts = [(tally_id, tally.namespace, tally.spending) for tally_id, tally in stored.items()]
    parts += [
        (tally_id, addition.namespace, addition.spending)
        for tally_id, addition in unsaved
        if tally_id in days
        and (tally_id not in stored or stored[tally_id].last_addition(addition.writer) < addition.number)
    ]

    spent: dict[str, dict[str, list[int]]] = defaultdict(lambda: defaultdict(lambda: [0] * count))
    for tally_id, namespace, spending in parts:
        if envelope.namespace not in (None, namespace):
            continue
        budget_id, day_at = days[tally_id]
        for dimension, hours in spending.items():
            amounts = hours if interval_ms == HOUR_MS else [sum(hours)]
            for position, amount in enumerate(amounts, (day_at - since) // interval_ms):
                if amount and 0 <= position < count:
                    series = spent[budget_id][dimension]
                    series[position] = min(series[position] + amount, SAFE_INTEGER_MAX)
    return BudgetHistory(
        intervals=intervals,
        spent={
            budget_id: {dimension: tuple(series) for dimension, series in sorted(dimensions.items())}
            for budget_id, dimensions in spent.items()
        },
    )


def _intervals(since: Since, now: int) -> Intervals:
    """Return the hours or days from the one that contains ``since``, as far as tallies are kept."""
    asked = min(parse_since(since, now), now - DAY_MS + HOUR_MS)
    interval_ms = HOUR_MS if now - asked <= HOURLY_MS_MAX else DAY_MS
    first = max(0, asked, now - TALLY_RETENTION_MS + DAY_MS) // interval_ms
    return Intervals(since=first * interval_ms, interval_ms=interval_ms, count=now // interval_ms - first + 1)


async def _load(engine: Context, tally_ids: Iterable[str]) -> dict[str, Tally]:
    tallies = await load_all(engine.store, Tally, map(tally_identity, sorted(tally_ids)))
    return {tally.tally_id: tally for tally in tallies}
