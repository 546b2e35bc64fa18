"""Counting executions. Where an index answers the whole filter its rows are counted, without a load."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from flowfabric.contracts.counts import (
    CappedCount,
    CountExecutionsArgs,
    CountStatesArgs,
    CountVersionsArgs,
    ExecutionCount,
    FailureReason,
    LaneCounts,
    ListFailureReasonsArgs,
    StateCounts,
    VersionCount,
    VersionCounts,
)
from flowfabric.contracts.filters import ExecutionFilter, parse_since
from flowfabric.contracts.reads import ListLanesArgs
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.tallies import ReadTalliesArgs, TallyPoint, TallySeries
from flowfabric.core import filters, indexes
from flowfabric.core.indexes import TALLIES
from flowfabric.core.records import Tally, spread_identity
from flowfabric.core.state import public_state
from flowfabric.engine.operations.cursors import format_cursor
from flowfabric.engine.operations.lists import (
    INDEXES_OF_STATE,
    PLACES_PER_CALL,
    Row,
    list_lanes,
    load_executions,
    newest_records,
)
from flowfabric.engine.operations.registry import operation
from flowfabric.engine.operations.search import FAILED_STATES, Plan, Search, row_of
from flowfabric.engine.tallies import HOUR_MS, MINUTE_MS

if TYPE_CHECKING:
    from flowfabric.core.work import Envelope
    from flowfabric.engine.context import Context

TALLIES_READ_MAX: Final = 5_000
COUNT_MAX: Final = 10_000
LOADED_MAX: Final = 1_000
LANES_MAX: Final = 100
REASONS_MAX: Final = 100
"""Up to so many reasons are read one by one. If there are more, the latest failures are grouped instead."""
EXAMPLES: Final = 4
"""How many of the latest failures of a reason are compared with its first one, to see which words differ."""


@operation(CountExecutionsArgs)
async def count_executions(engine: Context, args: CountExecutionsArgs, envelope: Envelope) -> ExecutionCount:
    """Count a stretch of what fits a filter."""
    wanted = args.filter.at(await engine.store.now())
    search = await Search.begin(engine, envelope.namespace)
    plan = await search.plan(wanted, args.cursor)
    if _is_covered(wanted, plan):
        rows = await search.reader(plan)(row_of(args.cursor), COUNT_MAX)
        cursor = plan.order + format_cursor(rows[-1]) if len(rows) == COUNT_MAX else None
        return ExecutionCount(count=len({member for _, member in rows}), next_cursor=cursor)
    found = await search.page(wanted, args.cursor, LOADED_MAX)
    return ExecutionCount(count=len(found.executions), next_cursor=found.next_cursor)


@operation(CountStatesArgs)
async def count_states(engine: Context, args: CountStatesArgs, envelope: Envelope) -> StateCounts:
    """Count what fits a filter by state, and in each lane."""
    wanted = args.filter.at(await engine.store.now())
    search = await Search.begin(engine, envelope.namespace)
    searches, lanes = {envelope.namespace: search}, []
    known = (
        (await list_lanes(engine, ListLanesArgs(limit=LANES_MAX), envelope)).details if args.by_lane else ()
    )
    for lane in known:
        if wanted.lane not in (None, lane.lane_id):
            continue
        if lane.namespace not in searches:
            searches[lane.namespace] = await Search.begin(engine, lane.namespace)
        lanes.append(
            LaneCounts(
                namespace=lane.namespace,
                lane_id=lane.lane_id,
                states=await _by_state(
                    searches[lane.namespace], replace(wanted, lane=lane.lane_id), args.rows_max
                ),
                oldest_waiting_since=await _oldest_waiting_since(searches[lane.namespace], lane.lane_id),
            )
        )
    return StateCounts(
        states=await _by_state(search, wanted, args.rows_max),
        retrying=await _capped_count(search, replace(wanted, retrying=True), args.rows_max),
        lanes=tuple(lanes),
    )


async def _by_state(search: Search, wanted: ExecutionFilter, rows_max: int) -> dict[str, CappedCount]:
    counts = {str(state): CappedCount(count=0) for state in PublicState}
    if wanted.required_tags or wanted.flow_id or wanted.parent_id or wanted.reason:
        # These mostly select few, and one look at them answers for all states.
        found = await search.page(wanted, None, rows_max, rows_max=rows_max)
        if found.next_cursor is None:
            seen = Counter(str(public_state(execution)) for execution in found.executions)
            return {state: CappedCount(count=seen[state]) for state in counts}
    for state in PublicState if wanted.state is None else [wanted.state]:
        counts[state] = await _capped_count(search, replace(wanted, state=state), rows_max)
    return counts


async def _capped_count(search: Search, wanted: ExecutionFilter, rows_max: int) -> CappedCount:
    plan = await search.plan(wanted)
    if _is_covered(wanted, plan):
        count = await search.count_rows(plan, COUNT_MAX + 1)
        return CappedCount(count=min(count, COUNT_MAX), exact=count <= COUNT_MAX)
    found = await search.page(wanted, None, rows_max, rows_max=rows_max)
    return CappedCount(count=len(found.executions), exact=found.next_cursor is None)


def _is_covered(wanted: ExecutionFilter, plan: Plan) -> bool:
    return all(condition in plan.covers for condition in msgspec.to_builtins(wanted))


async def _oldest_waiting_since(search: Search, lane: str) -> int | None:
    plan = await search.plan(ExecutionFilter(state=PublicState.WAITING, lane=lane))
    queues = [scope for index, scope in plan.scopes if index == indexes.ELIGIBLE]
    store = search.engine.store
    heads = [row[1] for scope in queues for row in await store.read_index(indexes.ELIGIBLE, scope, limit=1)]
    waiting = await load_executions(search.engine, heads, None)
    return min((execution.last_transition_at for execution in waiting), default=None)


@operation(CountVersionsArgs)
async def count_versions(engine: Context, args: CountVersionsArgs, envelope: Envelope) -> VersionCounts:
    """Count open work that has begun by kind and version."""
    search = await Search.begin(engine, envelope.namespace)
    pages = [await search.page(ExecutionFilter(state=state), None, LOADED_MAX) for state in INDEXES_OF_STATE]
    counts = Counter(
        (one.namespace, one.execution_kind, one.version) for page in pages for one in page.executions
    )
    versions = tuple(
        VersionCount(namespace=namespace, kind=kind, version=version, count=count)
        for (namespace, kind, version), count in sorted(counts.items())
        if version
    )
    return VersionCounts(versions=versions, exact=all(page.next_cursor is None for page in pages))


@operation(ListFailureReasonsArgs)
async def list_failure_reasons(
    engine: Context, args: ListFailureReasonsArgs, envelope: Envelope
) -> tuple[FailureReason, ...]:
    """Failures grouped by their reason, the most frequent first."""
    wanted = ExecutionFilter(since=args.since, kind=args.kind).at(await engine.store.now())
    groups = await _failures_by_reason(await Search.begin(engine, envelope.namespace), wanted)
    groups.sort(key=lambda group: (len(group[0]), group[0][0]), reverse=True)
    del groups[max(args.limit, REASONS_MAX) :]
    samples = [[member for _, member in (*rows[:EXAMPLES], rows[-1])] for rows, _ in groups]
    loaded = await load_executions(engine, list(set().union(*samples)), envelope.namespace)
    failed = {one.execution_id: one for one in loaded if one.outcome in filters.FAILURES}
    reasons = []
    for (rows, exact), sample in zip(groups, samples, strict=True):
        examples = [failed[member] for member in sample if member in failed]
        if examples and args.kind in (None, examples[0].execution_kind):
            reasons.append(
                FailureReason(
                    reason_id=filters.reason_id_of(examples[0]),
                    namespace=examples[0].namespace,
                    kind=examples[0].execution_kind,
                    state=public_state(examples[0]),
                    step=filters.common_text(*map(filters.failure_step_of, examples)),
                    text=filters.common_text(*(one.failure_reason for one in examples)),
                    count=len(rows),
                    exact=exact,
                    first_at=rows[-1][0],
                    last_at=rows[0][0],
                    last_execution_id=rows[0][1],
                )
            )
    return tuple(reasons[: args.limit])


async def _failures_by_reason(search: Search, wanted: ExecutionFilter) -> list[tuple[list[Row], bool]]:
    """For each reason the ends and ids of its failures, the latest first, and whether these are all."""
    store, groups = search.engine.store, list[tuple[list[Row], bool]]()
    scopes = [
        scope
        for index, prefix in search.everywhere(indexes.REASONS, "")
        for scope in await store.index_scopes(index, prefix, limit=REASONS_MAX + 1)
    ]
    if len(scopes) <= REASONS_MAX and await search.is_indexed():
        since = None if wanted.since is None else int(wanted.since)
        for scope in scopes:
            rows = await store.read_index(
                indexes.REASONS, scope, upto=since, limit=COUNT_MAX + 1, descending=True
            )
            if rows:
                groups.append((rows[:COUNT_MAX], len(rows) <= COUNT_MAX))
        return groups
    for state in FAILED_STATES:
        found = await search.page(replace(wanted, state=state), None, PLACES_PER_CALL)
        by_reason: dict[tuple[str, str], list[Row]] = defaultdict(list)
        for one in found.executions:
            by_reason[one.namespace, filters.reason_id_of(one)].append(
                (one.completed_at or 0, one.execution_id)
            )
        groups += [(rows, found.next_cursor is None) for rows in by_reason.values()]
    return groups


@operation(ReadTalliesArgs)
async def read_tallies(engine: Context, args: ReadTalliesArgs, envelope: Envelope) -> TallySeries:
    """Add up what all processes have saved, and what this one has not saved yet."""
    now, interval_ms = await engine.store.now(), args.minutes * MINUTE_MS
    since = parse_since(args.since, now) // interval_ms * interval_ms
    stored, more = await newest_records(
        engine,
        TALLIES,
        Tally,
        envelope.namespace,
        None,
        limit=TALLIES_READ_MAX,
        since=since - since % HOUR_MS,
    )
    if more and stored:
        since = stored[-1].hour_at + HOUR_MS
    hours = {tally.identity: (tally.namespace, tally.hour_at, tally.rows) for tally in stored}
    for (namespace, hour_at), hour in engine.tallies.hours.items():
        if envelope.namespace in (None, namespace):
            hours[spread_identity(hour.tally_id)] = namespace, hour_at, hour.rows()
    sums: dict[tuple[int, str, str], list[int]] = {}
    for namespace, hour_at, rows in hours.values():
        for row in rows:
            if (at := hour_at + row.minute * MINUTE_MS) >= since:
                group = (namespace, row.lane_id) if args.by else ("", "")
                sums.setdefault((at - at % interval_ms, *group), [0, 0])[row.has_failed] += row.count
    points = tuple(
        TallyPoint(at=at, namespace=namespace, lane_id=lane, completed=completed, failed=failed)
        for (at, namespace, lane), (completed, failed) in sorted(sums.items())
    )
    return TallySeries(points=points, since=since, until=now)
