"""Lists: pages of index rows, turned into what a reader wants to see.

A page touches what it returns and what its filters leave out on the way. Cursors name the last
row that was returned, so a page never repeats or skips a row that stays. A caller without a
namespace sees those of all namespaces, in every list.
"""

from __future__ import annotations

import heapq
from collections.abc import AsyncIterator
from itertools import product
from typing import TYPE_CHECKING, Final, TypeVar

from flowfabric.contracts.ids import ExecutionId
from flowfabric.contracts.leases import EligibleExecutions, ScanEligibleArgs
from flowfabric.contracts.reads import (
    ExpiredLeaseEntry,
    ListExecutionsArgs,
    ListExecutionsPage,
    ListExpiredLeasesArgs,
    ListExpiredLeasesPage,
    ListLanesArgs,
    ListLanesPage,
    ListSuspendedArgs,
    ListSuspendedPage,
    ServerTime,
    ServerTimeArgs,
    SuspendedExecutionEntry,
)
from flowfabric.contracts.states import LifecyclePhase, PublicState
from flowfabric.core import indexes
from flowfabric.core.indexes import SEPARATOR, scope_of
from flowfabric.core.projection import project
from flowfabric.core.records import Execution, Flow, FlowMember, Lane, Suspension, key_for, lane_identity
from flowfabric.core.rules.lanes import GIVES_NO_WORK, lane_info
from flowfabric.core.vocabulary import BlockerKind, LeaseState
from flowfabric.engine.operations.cursors import format_cursor, parse_cursor
from flowfabric.engine.operations.registry import operation
from flowfabric.errors import ExecutionNotFound, InvalidInput
from flowfabric.stores.base import Store

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from flowfabric.core.records import AnyRecord, Key, Record
    from flowfabric.core.work import Envelope
    from flowfabric.engine.context import Context
    from flowfabric.stores.base import RecordStore

Row = tuple[int, str]
"""The sort value and the member of an index row."""
Scope = tuple[str, str]
"""An index and one of its scopes."""
Group = tuple[str, str]
"""A namespace and a lane of it."""

P = TypeVar("P", str, Row)
"""A place in what is read: a key, or an index row."""
T = TypeVar("T")

SCOPES_PER_READ: Final = 1_000
PLACES_PER_READ: Final = 1_000
PLACES_PER_CALL: Final = 5_000
"""How many executions one call looks at for those that its filters let through."""

INDEXES_OF_STATE: Final[dict[PublicState, tuple[str, ...]]] = {
    PublicState.WAITING: (indexes.ELIGIBLE, indexes.BLOCKED),
    PublicState.DELAYED: (indexes.DELAYED,),
    PublicState.RATE_LIMITED: (indexes.BLOCKED,),
    PublicState.WAITING_CHILDREN: (indexes.BLOCKED,),
    PublicState.ACTIVE: (indexes.ACTIVE,),
    PublicState.SUSPENDED: (indexes.SUSPENDED,),
}
"""Where the executions of a public state have their rows; all others have theirs in ``terminal``."""

LANE_INDEXES: Final = (*sorted(indexes.PRIMARY), indexes.LANES)

LAST: Final = "\U0010ffff"
"""Sorts behind every member, and every part of a scope."""

BLOCKERS_OF_STATE: Final = {
    PublicState.WAITING: (BlockerKind.OPERATOR, BlockerKind.LANE, BlockerKind.ROUTE),
    PublicState.RATE_LIMITED: (BlockerKind.BUDGET, BlockerKind.QUOTA, BlockerKind.SIBLINGS),
    PublicState.WAITING_CHILDREN: (BlockerKind.DEPENDENCIES, BlockerKind.CHILDREN),
}


@operation(ServerTimeArgs)
async def server_time(engine: Context, args: ServerTimeArgs, envelope: Envelope) -> ServerTime:
    """The store's clock."""
    return ServerTime(now_ms=await engine.store.now())


async def load_records(store: RecordStore, keys: list[str]) -> list[Record | None]:
    """The records with these keys, in order."""
    if not keys:
        return []
    loaded = await store.load(keys)
    found = {key: record for key, _, record in loaded.rows}
    return [found[key] for key in keys]


async def load_all(store: RecordStore, kind: type[AnyRecord], identities: Iterable[str]) -> list[AnyRecord]:
    """The records of one type that exist, in order."""
    records = await load_records(store, [key_for(kind, identity) for identity in identities])
    return [record for record in records if isinstance(record, kind)]


async def load_one(store: RecordStore, kind: type[AnyRecord], identity: str) -> AnyRecord | None:
    """One record, if it exists."""
    return next(iter(await load_all(store, kind, [identity])), None)


async def load_member_ids(store: RecordStore, flow: Flow, first: int, limit: int) -> dict[int, str]:
    """The executions of one page of a flow's members, by position."""
    positions = range(first, flow.node_count)[:limit]
    if flow.graph is not None:
        return {position: flow.graph.members[position] for position in positions}
    members = await load_all(store, FlowMember, [f"{flow.identity}/{position}" for position in positions])
    return {member.position: member.execution_id for member in members}


async def load_executions(engine: Context, ids: Iterable[str], namespace: str | None) -> list[Execution]:
    """The executions with these ids that exist in the namespace, in order."""
    found = await load_all(engine.store, Execution, ids)
    return [one for one in found if one.removing_since is None and namespace in (None, one.namespace)]


async def require_execution(engine: Context, execution_id: str, namespace: str | None) -> Execution:
    """One execution of the namespace, or ``ExecutionNotFound``."""
    if found := await load_executions(engine, [execution_id], namespace):
        return found[0]
    raise ExecutionNotFound(execution_id=execution_id)


def members(rows: Iterable[Row]) -> list[str]:
    """The identities that index rows name."""
    return [member for _, member in rows]


@operation(ListExecutionsArgs)
async def list_executions(
    engine: Context, args: ListExecutionsArgs, envelope: Envelope
) -> ListExecutionsPage:
    """Execution ids: of one partition in the order of their text, of all in the store's order of keys.

    The latter leaves the partition aside, so ids that sort by time come in the order of their making.
    """
    prefix = key_for(Execution, "" if args.partition is None else f"{{fp:{args.partition}}}:")
    after = None if args.cursor is None else key_for(Execution, args.cursor)

    async def read(after: Key | None, limit: int) -> list[Key]:
        return await engine.store.list_keys(prefix, after=after, limit=limit)

    async def keep(keys: list[Key]) -> list[ExecutionId]:
        ids = [key.partition("/")[2] for key in keys]
        executions = await load_executions(engine, ids, envelope.namespace)
        return [execution.execution_id for execution in executions]

    page, more, _ = await fill_page(read, keep, after, args.limit)
    return ListExecutionsPage(executions=tuple(page), next_cursor=page[-1] if more else None)


def may_hold(index: str, scope: str, state: PublicState, closed: frozenset[Group]) -> bool:
    """Whether executions of this state can have rows in this scope."""
    if index in (indexes.DELAYED, indexes.BLOCKED) and _group_of(scope) in closed:
        return state is PublicState.WAITING
    if index == indexes.DELAYED:
        return state is PublicState.DELAYED
    if index == indexes.TERMINAL:
        return scope.split(SEPARATOR)[2] == state
    if index == indexes.BLOCKED:
        return scope.split(SEPARATOR)[2] in BLOCKERS_OF_STATE[state]
    return True


@operation(ListSuspendedArgs)
async def list_suspended(engine: Context, args: ListSuspendedArgs, envelope: Envelope) -> ListSuspendedPage:
    """Suspended executions, those with the earliest deadline first.

    The cursor is an execution, so a page continues behind the deadline that its suspension has by
    then, or had.

    Raises:
        InvalidInput: the cursor's execution has no suspension that the caller could have seen.
    """
    after = None if args.cursor is None else await _suspended_row(engine, args.cursor, envelope.namespace)
    scopes = await scopes_in(engine, indexes.SUSPENDED, envelope.namespace)
    tag = "" if args.partition is None else f"{{fp:{args.partition}}}:"

    async def keep(rows: list[Row]) -> list[Row]:
        return [row for row in rows if row[1].startswith(tag)]

    read = merged(engine, [(indexes.SUSPENDED, scope) for scope in scopes])
    page, more, _ = await fill_page(read, keep, after, args.limit)
    executions = await load_executions(engine, members(page), None)
    current = [f"{one.execution_id}/{one.suspension_id}" for one in executions if one.suspension_id]
    reasons = {one.execution_id: one.reason_code for one in await load_all(engine.store, Suspension, current)}
    entries = tuple(
        SuspendedExecutionEntry(execution_id=member, suspended_at_ms=sort, reason=reasons.get(member, ""))
        for sort, member in page
    )
    return ListSuspendedPage(entries=entries, next_cursor=entries[-1].execution_id if more else None)


async def _suspended_row(engine: Context, cursor: str, namespace: str | None) -> Row:
    """Where a cursor's execution stands, or stood, in the order of deadlines."""
    for execution in await load_executions(engine, [cursor], namespace):
        # The latest first. Only the attempt names a suspension that a cancellation or a deadline ended.
        of_attempt = execution.attempt and execution.attempt.suspension_id
        ids = filter(None, (execution.suspension_id, of_attempt, execution.resumed_suspension_id))
        if found := await load_all(engine.store, Suspension, [f"{cursor}/{one}" for one in ids]):
            return found[0].timeout_at or indexes.FOREVER, cursor
    rule = "an execution that is or was suspended; begin again without a cursor"
    raise InvalidInput(field="cursor", value=cursor, rule=rule)


@operation(ListLanesArgs)
async def list_lanes(engine: Context, args: ListLanesArgs, envelope: Envelope) -> ListLanesPage:
    """Every lane that has executions, ended ones included, or that an operator has set."""
    store, found = engine.store, set[Group]()
    namespaces = set(await namespaces_in(engine, indexes.CREATED, envelope.namespace))
    if envelope.namespace is None:
        namespaces.update(_group_of(scope)[0] for scope in await scopes_in(engine, indexes.LANES, None))
    for namespace, index in product(sorted(namespaces), LANE_INDEXES):
        in_index, lane = set[Group](), args.cursor
        while len(in_index) <= args.limit:
            after = None if lane is None else scope_of(namespace, lane, LAST)  # however many scopes it has
            scopes = await store.index_scopes(
                index, namespace + SEPARATOR, after=after, limit=SCOPES_PER_READ
            )
            in_index.update(map(_group_of, scopes))
            if len(scopes) < SCOPES_PER_READ:
                break
            _, lane = _group_of(scopes[-1])
        found |= in_index
    names = sorted({name for _, name in found})
    page = tuple(names[: args.limit])
    groups = sorted((group for group in found if group[1] in page), key=lambda group: group[::-1])
    lanes = await _load_lanes(engine, groups)
    return ListLanesPage(
        lanes=page,
        next_cursor=page[-1] if len(names) > len(page) and page else None,
        details=tuple(lane_info(*group, lanes.get(group)) for group in groups),
    )


def _group_of(scope: str) -> Group:
    namespace, lane_id = scope.split(SEPARATOR)[:2]
    return namespace, lane_id


async def _load_lanes(engine: Context, groups: Iterable[Group]) -> dict[Group, Lane]:
    lanes = await load_all(engine.store, Lane, [lane_identity(*group) for group in groups])
    return {(lane.namespace, lane.lane_id): lane for lane in lanes}


async def lanes_set(engine: Context, namespace: str | None, lane_id: str | None = None) -> dict[Group, Lane]:
    """The lanes whose state an operator has set, in one namespace or in all."""
    scopes = await scopes_in(engine, indexes.LANES, namespace, lane_id)
    return await _load_lanes(engine, [_group_of(scope) for scope in scopes])


def closed_lanes(lanes: dict[Group, Lane]) -> frozenset[Group]:
    """Those of the lanes that give no work."""
    return frozenset(group for group, lane in lanes.items() if lane.state in GIVES_NO_WORK)


@operation(ScanEligibleArgs)
async def scan_eligible(engine: Context, args: ScanEligibleArgs, envelope: Envelope) -> EligibleExecutions:
    """What waits for a worker, in claiming order; nothing in a lane that is paused or disabled.

    Lapsed leases that wait for a reclaim are left out.
    """
    closed = closed_lanes(await lanes_set(engine, envelope.namespace, args.lane_id))
    found = await scopes_in(engine, indexes.ELIGIBLE, envelope.namespace, args.lane_id)
    scopes = [scope for scope in found if _group_of(scope) not in closed]
    tag = "" if args.partition is None else f"{args.partition.key}:"

    async def keep(rows: list[Row]) -> list[ExecutionId]:
        ids = [member for _, member in rows if member.startswith(tag)]
        executions = await load_executions(engine, ids, envelope.namespace)
        return [found.execution_id for found in executions if found.phase is LifecyclePhase.RUNNABLE]

    read = merged(engine, [(indexes.ELIGIBLE, scope) for scope in scopes])
    page, _, _ = await fill_page(read, keep, None, args.limit)
    return EligibleExecutions(executions=tuple(page))


@operation(ListExpiredLeasesArgs)
async def list_expired_leases(
    engine: Context, args: ListExpiredLeasesArgs, envelope: Envelope
) -> ListExpiredLeasesPage:
    """Leases that have lapsed, marked or not, the oldest first."""
    now = await engine.store.now()
    lanes = [(indexes.ACTIVE, scope) for scope in await scopes_in(engine, indexes.ACTIVE, envelope.namespace)]

    async def read(after: Row | None, limit: int) -> list[Row]:
        unmarked = await merged(engine, lanes, upto=now)(after, limit)
        marked = await engine.store.read_index(indexes.LAPSED, "", after=after, limit=limit)
        return sorted({*unmarked, *marked})[:limit]

    async def keep(rows: list[Row]) -> list[tuple[Row, ExpiredLeaseEntry]]:
        executions = await load_executions(engine, [member for _, member in rows], envelope.namespace)
        entries = {execution.execution_id: _expired_lease(execution, now) for execution in executions}
        return [(row, entry) for row in rows if (entry := entries.get(row[1])) is not None]

    # The cursor names a row of the caller's own: another one's id is not for its eyes.
    page, more, _ = await fill_page(read, keep, parse_cursor(args.cursor), args.limit)
    return ListExpiredLeasesPage(
        entries=tuple(entry for _, entry in page),
        next_cursor=format_cursor(page[-1][0]) if more else None,
    )


def _expired_lease(execution: Execution, now: int) -> ExpiredLeaseEntry | None:
    """The lapsed lease, unless somebody has reclaimed the execution since its row was read."""
    lease, attempt = execution.lease, execution.attempt
    if lease is None or attempt is None:
        return None
    if lease.state is LeaseState.HELD and lease.expires_at > now:
        return None
    return project(
        ExpiredLeaseEntry,
        lease,
        execution_id=execution.execution_id,
        lease_epoch=lease.epoch,
        attempt_index=attempt.attempt_index,
    )


async def fill_page(
    read: Callable[[P | None, int], Awaitable[list[P]]],
    keep: Callable[[list[P]], Awaitable[list[T]]],
    after: P | None,
    limit: int,
    places_max: int | None = None,
) -> tuple[list[T], bool, P | None]:
    """Read behind ``after``, in growing steps, until ``keep`` has let a full page through.

    Returns:
        The page, whether more follows for certain, and where to go on if ``places_max`` cut the page short.
    """
    found: list[T] = []
    step, looked_at = limit + 1, 0
    while len(found) <= limit:
        places = await read(after, step)
        found += await keep(places)
        looked_at += len(places)
        if len(places) < step:
            break
        after = places[-1]
        if places_max is not None and looked_at >= places_max and len(found) <= limit:
            return found, False, after
        step = min(2 * step, max(PLACES_PER_READ, limit + 1))
    return found[:limit], len(found) > limit > 0, None


async def index_pages(
    store: Store, index: str, scope: str, size: int, *, after: Row | None = None, upto: int | None = None
) -> AsyncIterator[list[Row]]:
    """The rows of one scope. Each page is read when the one before has been dealt with."""
    while page := await store.read_index(index, scope, after=after, upto=upto, limit=size):
        yield page
        after = page[-1]


def merged(
    engine: Context, scopes: list[Scope], *, descending: bool = False, upto: int | None = None
) -> Callable[[Row | None, int], Awaitable[list[Row]]]:
    """How to read several scopes as if they were one."""

    async def read(after: Row | None, limit: int) -> list[Row]:
        pages = [
            await engine.store.read_index(
                index, scope, after=after, upto=upto, limit=limit, descending=descending
            )
            for index, scope in scopes
        ]
        return list(heapq.merge(*pages, reverse=descending))[:limit]

    return read


async def newest_records(
    engine: Context,
    index: str,
    record_type: type[AnyRecord],
    namespace: str | None,
    cursor: str | None,
    *,
    limit: int,
    since: int | None = None,
) -> tuple[list[AnyRecord], str | None]:
    """A page of the records in an index by time that has a scope for each namespace, and the next cursor."""
    scopes = await namespaces_in(engine, index, namespace)
    read = merged(engine, [(index, scope) for scope in scopes], descending=True, upto=since)
    rows = await read(parse_cursor(cursor), limit + 1)
    next_cursor = format_cursor(rows[limit - 1]) if len(rows) > limit else None
    return await load_all(engine.store, record_type, members(rows[:limit])), next_cursor


async def scopes_in(
    engine: Context, index: str, namespace: str | None, lane_id: str | None = None
) -> list[str]:
    """Every scope of an index, of one namespace or of all, of one lane or of all."""
    prefix = "" if namespace is None else namespace + SEPARATOR + (lane_id or "")
    found: list[str] = []
    while True:
        after = found[-1] if found else None
        scopes = await engine.store.index_scopes(index, prefix, after=after, limit=SCOPES_PER_READ)
        found += scopes
        if len(scopes) < SCOPES_PER_READ:
            # A prefix that ends in a lane's name also begins the names of other lanes.
            return [scope for scope in found if lane_id is None or scope.split(SEPARATOR)[1] == lane_id]


async def namespaces_in(engine: Context, index: str, namespace: str | None) -> list[str]:
    """The caller's namespace or, for an unrestricted caller, all that are scopes of the index."""
    return await scopes_in(engine, index, None) if namespace is None else [namespace]
