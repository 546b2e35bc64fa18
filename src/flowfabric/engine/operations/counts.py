"""Counting executions. If an index covers the whole filter, its rows are counted without loading records."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric.contracts.counts import (
    CappedCount,
    CountExecutionsArgs,
    CountStatesArgs,
    CountVersionsArgs,
    ExecutionCount,
    LaneCounts,
    StateCounts,
    VersionCount,
    VersionCounts,
)
from flowfabric.contracts.filters import ExecutionFilter, parse_since
from flowfabric.contracts.reads import ListLanesArgs
from flowfabric.contracts.states import PublicState
from flowfabric.contracts.tallies import ReadTalliesArgs, TallyPoint, TallySeries
from flowfabric.core import indexes
from flowfabric.core.indexes import TALLIES
from flowfabric.core.outlines import FIELDS_OF_CONDITION
from flowfabric.core.records import Tally, TallyRow, tally_identity
from flowfabric.core.state import public_state
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.cursors import format_cursor
from flowfabric.engine.operations.lists import (
    INDEXES_OF_STATE,
    Row,
    list_lanes,
    load_executions,
    load_many,
    members,
    merged,
    namespaces_in,
)
from flowfabric.engine.operations.registry import operation
from flowfabric.engine.operations.search import BY_SUBMISSION, SORTED_MAX, Plan, Search, row_of
from flowfabric.engine.tallies import HOUR_MS, MINUTE_MS
lazy from flowfabric.engine.context import Context

TALLIES_READ_MAX: Final = 5_000
COUNT_MAX: Final = 10_000
SNAPSHOT_MAX: Final = 100_000
"""The maximum number of unfinished executions that are counted from one snapshot of their indexes."""
WHOLE_SCAN_MAX: Final = 3_000
LOADED_MAX: Final = 1_000
LANES_MAX: Final = 100
QUEUE_HEADS_MAX: Final = 5


class _HourTotals(msgspec.Struct, gc=False):
    """A ``Tally`` without its rows, of which a month has hundreds of thousands."""

    tally_id: str
    namespace: str
    hour_at: int
    totals: tuple[int, int] | None = None


@operation(CountExecutionsArgs)
async def count_executions(engine: Context, args: CountExecutionsArgs, envelope: Envelope) -> ExecutionCount:
    """Count one chunk of the executions that match a filter, and return a cursor for the next chunk."""
    criteria = args.filter.at(await engine.store.now())
    search = await Search.begin(engine, envelope.namespace)
    plan = await search.plan(criteria, args.cursor)
    is_covered = _is_covered(criteria, plan)
    is_complete = criteria.state is None or (args.cursor or "").startswith(BY_SUBMISSION)
    if plan.is_queue and not args.cursor:
        if not is_covered:
            is_complete = is_complete or await search.count_rows(plan, SORTED_MAX + 1) <= SORTED_MAX
        elif (snapshot := await search.snapshot(criteria, SNAPSHOT_MAX)) is not None:
            return ExecutionCount(count=len(snapshot), next_cursor=None)
    # Separate reads of the queues can miss an execution that moves, so a complete count does not use them.
    if is_covered and not (plan.is_queue and is_complete):
        rows = await search.reader(plan)(row_of(args.cursor), COUNT_MAX)
        cursor = plan.order + format_cursor(rows[-1]) if len(rows) == COUNT_MAX else None
        return ExecutionCount(count=len({member for _, member in rows}), next_cursor=cursor)
    if is_complete and (criteria.open or plan.is_queue):
        # Each call sorts all unfinished executions, so count them in as few calls as possible.
        scan = await search.scan(criteria, args.cursor, SORTED_MAX, is_complete=True)
        return ExecutionCount(count=len(await scan.outlines()), next_cursor=scan.next_cursor)
    page = await search.page(criteria, args.cursor, LOADED_MAX)
    return ExecutionCount(count=len(page.executions), next_cursor=page.next_cursor)


@operation(CountStatesArgs)
async def count_states(engine: Context, args: CountStatesArgs, envelope: Envelope) -> StateCounts:
    """Count the executions that match a filter, grouped by state and optionally by lane."""
    criteria = args.filter.at(await engine.store.now())
    search = await Search.begin(engine, envelope.namespace)
    searches, lanes = {envelope.namespace: search}, []
    all_lanes = (
        (await list_lanes(engine, ListLanesArgs(limit=LANES_MAX), envelope)).details if args.by_lane else ()
    )
    for lane in all_lanes:
        if criteria.lane not in (None, lane.lane_id):
            continue
        if lane.namespace not in searches:
            searches[lane.namespace] = await Search.begin(engine, lane.namespace)
        heads = await _queue_heads(searches[lane.namespace], lane.lane_id)
        lanes.append(
            LaneCounts(
                namespace=lane.namespace,
                lane_id=lane.lane_id,
                states=await _by_state(
                    searches[lane.namespace], replace(criteria, lane=lane.lane_id), args.rows_max
                ),
                oldest_waiting_since=heads[0][0] if heads else None,
                queue_heads=tuple(members(heads[:QUEUE_HEADS_MAX])),
            )
        )
    return StateCounts(
        states=await _by_state(search, criteria, args.rows_max),
        retrying=await _capped_count(search, replace(criteria, retrying=True), args.rows_max),
        lanes=tuple(lanes),
        held_back=await _capped_count(search, replace(criteria, held_back=True), args.rows_max),
        failing=await _capped_count(search, replace(criteria, failing=True), args.rows_max),
    )


async def _by_state(search: Search, criteria: ExecutionFilter, rows_max: int) -> dict[str, CappedCount]:
    counts = {str(state): CappedCount(count=0) for state in PublicState}
    states = list(PublicState) if criteria.state is None else [criteria.state]
    by_state = [replace(criteria, state=state) for state in states]
    if len(states) > 1 and not all([_is_covered(one, await search.plan(one)) for one in by_state]):
        # One scan gives the counts of all states, if it reaches its end.
        whole_max = await _whole_scan_max(search, await search.plan(criteria), rows_max)
        if whole_max and (scan := await search.scan(criteria, None, whole_max)).next_cursor is None:
            matches = await scan.outlines(FIELDS_OF_CONDITION["state"])
            seen = Counter(str(public_state(execution)) for execution in matches)
            return {state: CappedCount(count=seen[state]) for state in counts}
    counting = (_capped_count(search, one, rows_max, may_scan_all=len(states) == 1) for one in by_state)
    return counts | dict(zip(map(str, states), await asyncio.gather(*counting), strict=True))


async def _capped_count(
    search: Search, criteria: ExecutionFilter, rows_max: int, *, may_scan_all: bool = True
) -> CappedCount:
    plan = await search.plan(criteria)
    if _is_covered(criteria, plan):
        count = await search.count_rows(plan, COUNT_MAX + 1)
        return CappedCount(count=min(count, COUNT_MAX), exact=count <= COUNT_MAX)
    whole_max = may_scan_all and await _whole_scan_max(search, plan, rows_max)
    scan = await search.scan(criteria, None, whole_max or rows_max)
    return CappedCount(count=len(await scan.outlines()), exact=scan.next_cursor is None)


async def _whole_scan_max(search: Search, plan: Plan, rows_max: int) -> int | None:
    """Return a limit under which all rows of a plan are scanned, or None if it has too many."""
    whole_max = min(10 * rows_max, WHOLE_SCAN_MAX)
    return whole_max if await search.count_rows(plan, whole_max + 1) <= whole_max else None


def _is_covered(criteria: ExecutionFilter, plan: Plan) -> bool:
    return all(condition in plan.covers for condition in msgspec.to_builtins(criteria))


async def _queue_heads(search: Search, lane: str) -> list[Row]:
    """Return the first execution of each queue of a lane with the start of its wait, oldest first."""
    plan = await search.plan(ExecutionFilter(state=PublicState.WAITING, lane=lane))
    queues = [scope for index, scope in plan.scopes if index == indexes.ELIGIBLE]
    store = search.engine.store
    heads = [row[1] for scope in queues for row in await store.read_index(indexes.ELIGIBLE, scope, limit=1)]
    waiting = await load_executions(search.engine, heads, None)
    return sorted((execution.last_transition_at, execution.execution_id) for execution in waiting)


@operation(CountVersionsArgs)
async def count_versions(engine: Context, args: CountVersionsArgs, envelope: Envelope) -> VersionCounts:
    """Count the started, unfinished executions by kind and version."""
    search = await Search.begin(engine, envelope.namespace)
    scans = [await search.scan(ExecutionFilter(open=True), None, LOADED_MAX * len(INDEXES_OF_STATE))]
    is_exact = scans[0].next_cursor is None
    if not is_exact:
        # Sample each state, so that a long queue of unstarted executions does not hide the others.
        scans = [await search.scan(ExecutionFilter(state=one), None, LOADED_MAX) for one in INDEXES_OF_STATE]
    fields = f"execution_kind {FIELDS_OF_CONDITION['version']}"
    unfinished = [execution for scan in scans for execution in await scan.outlines(fields)]
    counts = Counter(
        (execution.namespace, execution.execution_kind, execution.version) for execution in unfinished
    )
    versions = tuple(
        VersionCount(namespace=namespace, kind=kind, version=version, count=count)
        for (namespace, kind, version), count in sorted(counts.items())
        if version
    )
    return VersionCounts(versions=versions, exact=is_exact)


@operation(ReadTalliesArgs)
async def read_tallies(engine: Context, args: ReadTalliesArgs, envelope: Envelope) -> TallySeries:
    """Return a time series of the numbers of completed and failed executions.

    The numbers include the counts that all processes have saved, and this process's unsaved counts.
    """
    now, interval_ms = await engine.store.now(), args.minutes * MINUTE_MS
    since = parse_since(args.since, now) // interval_ms * interval_ms
    scopes = [(TALLIES, name) for name in await namespaces_in(engine, TALLIES, envelope.namespace)]
    read = merged(engine, scopes, descending=True, upto=since - since % HOUR_MS)
    listed = await read(None, TALLIES_READ_MAX + 1)
    if len(listed) > TALLIES_READ_MAX:
        since = listed[TALLIES_READ_MAX - 1][0] + HOUR_MS
    identities = members(row for row in listed if row[0] + HOUR_MS > since)

    hours: dict[str, tuple[str, int, Sequence[TallyRow]]] = {}
    if not args.by and interval_ms % HOUR_MS == 0:
        for one in await load_many(engine.store, Tally, identities, _HourTotals):
            if one.totals is not None:
                totals = [
                    TallyRow(0, "", bool(has_failed), count) for has_failed, count in enumerate(one.totals)
                ]
                hours[tally_identity(one.tally_id)] = one.namespace, one.hour_at, totals
    for tally in await load_many(engine.store, Tally, (one for one in identities if one not in hours), Tally):
        hours[tally.identity] = tally.namespace, tally.hour_at, tally.rows
    for (namespace, hour_at), hour in engine.tallies.hours.items():
        if envelope.namespace in (None, namespace):
            hours[tally_identity(hour.tally_id)] = namespace, hour_at, hour.rows()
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
