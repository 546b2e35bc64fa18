"""Statistics by execution kind, read from the tallies of whole days and of the remaining hours."""

from collections import Counter

from msgspec.structs import asdict

from flowfabric.contracts.filters import parse_since
from flowfabric.contracts.limits import DAY_MS, TALLY_RETENTION_MS
from flowfabric.contracts.tallies import (
    KINDS_MAX,
    OTHER_KINDS,
    KindFigures,
    KindsPage,
    KindSummary,
    ListKindsArgs,
    Percentiles,
)
from flowfabric.core.histograms import percentile
from flowfabric.core.indexes import TALLIES
from flowfabric.core.records import (
    KindTally,
    StoredKindTally,
    Tally,
    day_tally_id,
    hour_tally_id,
    tally_identity,
)
from flowfabric.core.rules.tallies import sum_by_kind
from flowfabric.engine.operations.lists import load_all, namespaces_in
from flowfabric.engine.operations.registry import operation
from flowfabric.engine.tallies import HOUR_MS
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context


@operation(ListKindsArgs)
async def list_kinds(engine: Context, args: ListKindsArgs, envelope: Envelope) -> KindsPage:
    """Return the statistics of each kind for a period and for the preceding period.

    They include the counts that all processes have saved, and this process's unsaved counts.
    """
    now = await engine.store.now()
    asked = min(parse_since(args.since, now), now)
    next_hour = now - now % HOUR_MS + HOUR_MS
    oldest = max(0, next_hour - TALLY_RETENTION_MS)
    since = max(asked - asked % HOUR_MS, oldest)
    previous_since = since - max(1, (now - asked + HOUR_MS - 1) // HOUR_MS) * HOUR_MS
    has_previous = previous_since >= oldest

    namespaces = set(await namespaces_in(engine, TALLIES, envelope.namespace))
    if envelope.namespace is None:
        namespaces.update(namespace for namespace, _ in engine.tallies.hours)
    current = await _read_period(engine, namespaces, since, next_hour)
    previous = await _read_period(engine, namespaces, previous_since, since) if has_previous else []

    ended, ended_before = _ended_by_kind(current), _ended_by_kind(previous)
    names = sorted(
        {*ended, *ended_before} - {OTHER_KINDS}, key=lambda kind: (-ended[kind], -ended_before[kind], kind)
    )[:KINDS_MAX]
    sums, previous_sums = sum_by_kind(current, set(names)), sum_by_kind(previous, set(names))
    if OTHER_KINDS in sums or OTHER_KINDS in previous_sums:
        names.append(OTHER_KINDS)
    kinds = tuple(
        KindSummary(
            kind=kind,
            previous=_figures(previous_sums.get(kind, KindTally(kind))) if has_previous else None,
            **asdict(_figures(sums.get(kind, KindTally(kind)))),
        )
        for kind in names
    )
    return KindsPage(
        kinds=kinds, since=since, until=now, previous_since=previous_since if has_previous else None
    )


async def _read_period(engine: Context, namespaces: set[str], start: int, end: int) -> list[StoredKindTally]:
    """Return the saved and unsaved counts of the hours from ``start`` up to ``end``."""
    ids: list[str] = []
    at = start
    while at < end:
        is_whole_day = at % DAY_MS == 0 and at + DAY_MS <= end
        ids += [(day_tally_id if is_whole_day else hour_tally_id)(namespace, at) for namespace in namespaces]
        at += DAY_MS if is_whole_day else HOUR_MS
    # An addition may be saved during the load. Its hour's tally, which is loaded too, shows whether it was.
    unsaved = [
        (hour_tally_id(namespace, hour_at), addition)
        for (namespace, hour_at), hour in engine.tallies.hours.items()
        if namespace in namespaces and start <= hour_at < end
        for addition in hour.unsaved()
    ]
    identities = map(tally_identity, sorted({*ids, *(tally_id for tally_id, _ in unsaved)}))
    stored = {tally.tally_id: tally for tally in await load_all(engine.store, Tally, identities)}
    rows = [row for tally_id in ids if tally_id in stored for row in stored[tally_id].kinds]
    for tally_id, addition in unsaved:
        if tally_id not in stored or stored[tally_id].last_addition(addition.writer) < addition.number:
            rows += addition.kinds
    return rows


def _ended_by_kind(rows: list[StoredKindTally]) -> Counter[str]:
    ended = Counter[str]()
    for row in rows:
        ended[row.kind] += row.completed + row.failed
    return ended


def _figures(row: KindTally) -> KindFigures:
    return KindFigures(
        completed=row.completed,
        failed=row.failed,
        failure_rate=row.failed / max(1, row.completed + row.failed),
        waiting_ms=Percentiles(p50=percentile(row.waiting, 50), p95=percentile(row.waiting, 95)),
        running_ms=Percentiles(p50=percentile(row.running, 50), p95=percentile(row.running, 95)),
    )
