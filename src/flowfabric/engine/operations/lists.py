"""List operations, and helpers that turn pages of index rows into read models.

Reading a page touches only the rows that are returned and the rows that the filters reject along the way. A
cursor identifies the last row returned, so paging never repeats or skips a row unless the row moves. A caller
without a namespace sees all namespaces in every list.
"""

import heapq
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from itertools import product
from typing import Any, Final, cast

import msgspec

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
from flowfabric.core.indexes import SEPARATOR, index_scope
from flowfabric.core.outlines import Outline, outline_type
from flowfabric.core.projection import project
from flowfabric.core.records import (
    Execution,
    Flow,
    FlowMember,
    Key,
    Lane,
    Record,
    Suspension,
    decoder_of,
    key_for,
    lane_identity,
)
from flowfabric.core.rules.lanes import GIVES_NO_WORK, lane_info
from flowfabric.core.vocabulary import BlockerKind, LeaseState
from flowfabric.engine.operations.cursors import format_cursor, parse_cursor
from flowfabric.engine.operations.registry import operation
from flowfabric.errors import ExecutionNotFound, InvalidInput
from flowfabric.stores.base import RecordStore, Store
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context

Row = tuple[int, str]
"""An index row: its sort value, and the id of the record that it refers to."""
Scope = tuple[str, str]
"""The name of an index and one of its scopes. A scope is a separately sorted section of an index."""
Group = tuple[str, str]
"""A namespace and one of its lanes."""


SCOPES_PER_READ: Final = 1_000
ROWS_PER_READ: Final = 1_000
EXAMINED_PER_CALL: Final = 3_000
"""The maximum number of executions that one list call checks against its filters."""

INDEXES_OF_STATE: Final[dict[PublicState, tuple[str, ...]]] = {
    PublicState.WAITING: (indexes.ELIGIBLE, indexes.BLOCKED),
    PublicState.DELAYED: (indexes.DELAYED,),
    PublicState.RATE_LIMITED: (indexes.BLOCKED,),
    PublicState.WAITING_CHILDREN: (indexes.BLOCKED,),
    PublicState.ACTIVE: (indexes.ACTIVE,),
    PublicState.SUSPENDED: (indexes.SUSPENDED,),
}
"""A map from each unfinished state to the indexes that hold executions in that state.

Finished executions are in the ``terminal`` index.
"""

LANE_INDEXES: Final = (*sorted(indexes.PRIMARY), indexes.LANES)

LAST: Final = "\U0010ffff"
"""A string that sorts after every id and name that can occur in an index."""

BLOCKERS_OF_STATE: Final = {
    PublicState.WAITING: (BlockerKind.OPERATOR, BlockerKind.LANE, BlockerKind.ROUTE, BlockerKind.LOCK),
    PublicState.RATE_LIMITED: (BlockerKind.BUDGET, BlockerKind.QUOTA, BlockerKind.SIBLINGS),
    PublicState.WAITING_CHILDREN: (BlockerKind.DEPENDENCIES, BlockerKind.CHILDREN),
}


@operation(ServerTimeArgs)
async def server_time(engine: Context, args: ServerTimeArgs, envelope: Envelope) -> ServerTime:
    """Return the time on the store's clock."""
    return ServerTime(now_ms=await engine.store.now())


async def load_records(store: RecordStore, keys: list[str]) -> list[Record | None]:
    """Load the records with these keys, in order, with None for each missing record."""
    if not keys:
        return []
    loaded = await store.load(keys)
    records = {key: record for key, _, record in loaded.rows}
    return [records[key] for key in keys]


async def load_all[AnyRecord: Record](
    store: RecordStore, kind: type[AnyRecord], identities: Iterable[str]
) -> list[AnyRecord]:
    """Load the records of one type with these identities, in order, skipping missing ones."""
    records = await load_records(store, [key_for(kind, identity) for identity in identities])
    return [record for record in records if isinstance(record, kind)]


async def load_many[T](
    store: RecordStore, kind: type[Record], identities: Iterable[str], shape: type[T], containing: bytes = b""
) -> list[T]:
    """Load the records of a scan, each once and in any order, skipping missing ones.

    ``shape`` is the record's type, or a struct with some of its fields, which is faster to decode. Records
    whose bytes lack ``containing`` may be skipped. If the store cannot supply encoded records, whole records
    stand in for the struct.
    """
    wanted = dict.fromkeys(identities)
    if wanted and hasattr(store, "load_data"):
        # The usual load converts the records of store format 1, and names a corrupt record.
        with suppress(msgspec.MsgspecError, ValueError):
            stored = await store.load_data(kind.KIND, wanted, containing)
            return list(map(decoder_of(cast("Any", shape)).decode, stored))
    return cast("list[T]", await load_all(store, kind, wanted))


async def load_one[AnyRecord: Record](
    store: RecordStore, kind: type[AnyRecord], identity: str
) -> AnyRecord | None:
    """Load one record, or return None if it does not exist."""
    return next(iter(await load_all(store, kind, [identity])), None)


async def load_member_ids(store: RecordStore, flow: Flow, first: int, limit: int) -> dict[int, str]:
    """Return the execution ids of one page of a flow's members, in member order."""
    positions = range(first, flow.node_count)[:limit]
    if flow.graph is not None:
        return {position: flow.graph.members[position] for position in positions}
    members = await load_all(store, FlowMember, [f"{flow.identity}/{position}" for position in positions])
    return {member.position: member.execution_id for member in members}


async def load_executions(engine: Context, ids: Iterable[str], namespace: str | None) -> list[Execution]:
    """Load the executions with these ids, in order, skipping any that do not exist in the namespace."""
    executions = await load_all(engine.store, Execution, ids)
    return [
        execution
        for execution in executions
        if execution.removing_since is None and namespace in (None, execution.namespace)
    ]


async def load_outlines(
    engine: Context, ids: Iterable[str], namespace: str | None, fields: str | None, containing: bytes = b""
) -> dict[str, Outline]:
    """Load outlines with these fields by id, skipping any that do not exist in the namespace.

    If ``fields`` is None, the executions are whole. Those whose bytes lack ``containing`` may be skipped.
    """
    shape = Execution if fields is None else outline_type(fields)
    return {
        execution.execution_id: execution
        for execution in await load_many(engine.store, Execution, ids, shape, containing)
        if execution.removing_since is None and (namespace is None or namespace == execution.namespace)
    }


async def require_execution(engine: Context, execution_id: str, namespace: str | None) -> Execution:
    """Load one execution of the namespace, or raise ``ExecutionNotFound``."""
    if executions := await load_executions(engine, [execution_id], namespace):
        return executions[0]
    raise ExecutionNotFound(execution_id=execution_id)


def members(rows: Iterable[Row]) -> list[str]:
    """Return the record ids in some index rows, without their sort values."""
    return [member for _, member in rows]


@operation(ListExecutionsArgs)
async def list_executions(
    engine: Context, args: ListExecutionsArgs, envelope: Envelope
) -> ListExecutionsPage:
    """Return a page of execution ids.

    If a partition is given, its ids are sorted as text. Otherwise the ids come in the store's key order,
    which ignores the partition prefix, so time-based ids appear in the order of their creation.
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
    """Return whether this scope of the index can contain executions that are in ``state``."""
    if index in (indexes.DELAYED, indexes.BLOCKED) and group_of(scope) in closed:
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
    """Return a page of suspended executions, earliest deadline first.

    The cursor is an execution id. The next page starts after the deadline of that execution's current
    suspension, or of its last suspension if it is no longer suspended.

    Raises:
        InvalidInput: the cursor's execution has no suspension that is visible to the caller.
    """
    after = None if args.cursor is None else await _suspended_row(engine, args.cursor, envelope.namespace)
    scopes = await index_scopes_in(engine, indexes.SUSPENDED, envelope.namespace)
    tag = "" if args.partition is None else f"{{fp:{args.partition}}}:"

    async def keep(rows: list[Row]) -> list[Row]:
        return [row for row in rows if row[1].startswith(tag)]

    read = merged(engine, [(indexes.SUSPENDED, scope) for scope in scopes])
    page, more, _ = await fill_page(read, keep, after, args.limit)
    executions = await load_executions(engine, members(page), None)
    current = [
        f"{execution.execution_id}/{execution.suspension_id}"
        for execution in executions
        if execution.suspension_id
    ]
    reasons = {
        suspension.execution_id: suspension.reason_code
        for suspension in await load_all(engine.store, Suspension, current)
    }
    entries = tuple(
        SuspendedExecutionEntry(execution_id=member, suspended_at_ms=sort, reason=reasons.get(member, ""))
        for sort, member in page
    )
    return ListSuspendedPage(entries=entries, next_cursor=entries[-1].execution_id if more else None)


async def _suspended_row(engine: Context, cursor: str, namespace: str | None) -> Row:
    """Return the (deadline, execution id) position after which a list of suspended executions continues.

    The deadline comes from the current or most recent suspension of the execution that the cursor names.
    """
    for execution in await load_executions(engine, [cursor], namespace):
        # Try the execution's suspension ids from the newest to the oldest. If a cancellation or a deadline
        # ended the suspension, only the attempt still has its id.
        of_attempt = execution.attempt and execution.attempt.suspension_id
        ids = filter(None, (execution.suspension_id, of_attempt, execution.resumed_suspension_id))
        if suspensions := await load_all(
            engine.store, Suspension, [f"{cursor}/{suspension_id}" for suspension_id in ids]
        ):
            return suspensions[0].timeout_at or indexes.FOREVER, cursor
    rule = "an execution that is or was suspended; begin again without a cursor"
    raise InvalidInput(field="cursor", value=cursor, rule=rule)


@operation(ListLanesArgs)
async def list_lanes(engine: Context, args: ListLanesArgs, envelope: Envelope) -> ListLanesPage:
    """Return a page of lanes.

    A lane is listed if it has any executions, finished or not, or if an operator has set its state.
    """
    store, all_groups = engine.store, set[Group]()
    namespaces = set(await namespaces_in(engine, indexes.CREATED, envelope.namespace))
    if envelope.namespace is None:
        namespaces.update(group_of(scope)[0] for scope in await index_scopes_in(engine, indexes.LANES, None))
    for namespace, index in product(sorted(namespaces), LANE_INDEXES):
        in_index, lane = set[Group](), args.cursor
        while len(in_index) <= args.limit:
            # Skip all remaining scopes of this lane.
            after = None if lane is None else index_scope(namespace, lane, LAST)
            scopes = await store.index_scopes(
                index, namespace + SEPARATOR, after=after, limit=SCOPES_PER_READ
            )
            in_index.update(map(group_of, scopes))
            if len(scopes) < SCOPES_PER_READ:
                break
            _, lane = group_of(scopes[-1])
        all_groups |= in_index
    names = sorted({name for _, name in all_groups})
    page = tuple(names[: args.limit])
    groups = sorted((group for group in all_groups if group[1] in page), key=lambda group: group[::-1])
    lanes = await _load_lanes(engine, groups)
    return ListLanesPage(
        lanes=page,
        next_cursor=page[-1] if len(names) > len(page) and page else None,
        details=tuple(lane_info(*group, lanes.get(group)) for group in groups),
    )


def group_of(scope: str) -> Group:
    """Return the namespace and the lane with which an index scope begins."""
    namespace, lane_id = scope.split(SEPARATOR)[:2]
    return namespace, lane_id


async def _load_lanes(engine: Context, groups: Iterable[Group]) -> dict[Group, Lane]:
    lanes = await load_all(engine.store, Lane, [lane_identity(*group) for group in groups])
    return {(lane.namespace, lane.lane_id): lane for lane in lanes}


async def lanes_set(engine: Context, namespace: str | None, lane_id: str | None = None) -> dict[Group, Lane]:
    """Load the lanes whose state an operator has set, in one namespace or in all."""
    scopes = await index_scopes_in(engine, indexes.LANES, namespace, lane_id)
    return await _load_lanes(engine, [group_of(scope) for scope in scopes])


def closed_lanes(lanes: dict[Group, Lane]) -> frozenset[Group]:
    """Return the lanes that are closed to claims."""
    return frozenset(group for group, lane in lanes.items() if lane.state in GIVES_NO_WORK)


async def closed_lanes_among(store: RecordStore, groups: Iterable[Group]) -> frozenset[Group]:
    """Return those of the lanes that are closed to claims."""
    lanes = await load_all(store, Lane, {lane_identity(*group) for group in groups})
    return closed_lanes({(lane.namespace, lane.lane_id): lane for lane in lanes})


@operation(ScanEligibleArgs)
async def scan_eligible(engine: Context, args: ScanEligibleArgs, envelope: Envelope) -> EligibleExecutions:
    """Return the executions waiting for a worker, in claim order, skipping paused and disabled lanes.

    Executions whose lease has expired and that are waiting to be reclaimed are not included.
    """
    closed = closed_lanes(await lanes_set(engine, envelope.namespace, args.lane_id))
    all_scopes = await index_scopes_in(engine, indexes.ELIGIBLE, envelope.namespace, args.lane_id)
    scopes = [scope for scope in all_scopes if group_of(scope) not in closed]
    tag = "" if args.partition is None else f"{args.partition.key}:"

    async def keep(rows: list[Row]) -> list[ExecutionId]:
        ids = [member for _, member in rows if member.startswith(tag)]
        executions = await load_executions(engine, ids, envelope.namespace)
        return [
            execution.execution_id for execution in executions if execution.phase is LifecyclePhase.RUNNABLE
        ]

    read = merged(engine, [(indexes.ELIGIBLE, scope) for scope in scopes])
    page, _, _ = await fill_page(read, keep, None, args.limit)
    return EligibleExecutions(executions=tuple(page))


@operation(ListExpiredLeasesArgs)
async def list_expired_leases(
    engine: Context, args: ListExpiredLeasesArgs, envelope: Envelope
) -> ListExpiredLeasesPage:
    """Return a page of expired leases, oldest first, including any that are not yet marked as expired."""
    now = await engine.store.now()
    lanes = [
        (indexes.ACTIVE, scope) for scope in await index_scopes_in(engine, indexes.ACTIVE, envelope.namespace)
    ]

    async def read(after: Row | None, limit: int) -> list[Row]:
        unmarked = await merged(engine, lanes, upto=now)(after, limit)
        marked = await engine.store.read_index(indexes.LAPSED, "", after=after, limit=limit)
        return sorted({*unmarked, *marked})[:limit]

    async def keep(rows: list[Row]) -> list[tuple[Row, ExpiredLeaseEntry]]:
        executions = await load_executions(engine, [member for _, member in rows], envelope.namespace)
        entries = {execution.execution_id: _expired_lease(execution, now) for execution in executions}
        return [(row, entry) for row in rows if (entry := entries.get(row[1])) is not None]

    # The cursor must name one of the caller's own rows, so as not to leak another namespace's ids.
    page, more, _ = await fill_page(read, keep, parse_cursor(args.cursor), args.limit)
    return ListExpiredLeasesPage(
        entries=tuple(entry for _, entry in page),
        next_cursor=format_cursor(page[-1][0]) if more else None,
    )


def _expired_lease(execution: Execution, now: int) -> ExpiredLeaseEntry | None:
    """Return the execution's expired lease, or None if it has been reclaimed since the index was read."""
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


async def fill_page[P: (str, Row), T](
    read: Callable[[P | None, int], Awaitable[list[P]]],
    keep: Callable[[list[P]], Awaitable[list[T]]],
    after: P | None,
    limit: int,
    examined_max: int | None = None,
) -> tuple[list[T], bool, P | None]:
    """Read and filter items until a page is full.

    ``read`` fetches ever larger chunks, starting after the position ``after``. ``keep`` returns the items of
    a chunk that belong on the page.

    Returns:
        The page, whether more items certainly follow, and the position at which to resume if
        ``examined_max`` cut the page short.
    """
    items: list[T] = []
    step, examined = limit + 1, 0
    while len(items) <= limit:
        positions = await read(after, step)
        items += await keep(positions)
        examined += len(positions)
        if len(positions) < step:
            break
        after = positions[-1]
        if examined_max is not None and examined >= examined_max and len(items) <= limit:
            return items, False, after
        step = min(2 * step, max(ROWS_PER_READ, limit + 1))
        if examined_max is not None:
            step = min(step, max(1, examined_max - examined))
    return items[:limit], len(items) > limit > 0, None


async def index_pages(
    store: Store, index: str, scope: str, size: int, *, after: Row | None = None, upto: int | None = None
) -> AsyncIterator[list[Row]]:
    """Yield the rows of one index scope, reading them lazily one page at a time."""
    while page := await store.read_index(index, scope, after=after, upto=upto, limit=size):
        yield page
        after = page[-1]


def merged(
    engine: Context, scopes: list[Scope], *, descending: bool = False, upto: int | None = None
) -> Callable[[Row | None, int], Awaitable[list[Row]]]:
    """Return a function that reads several scopes as one sorted sequence."""

    async def read(after: Row | None, limit: int) -> list[Row]:
        pages = [
            await engine.store.read_index(
                index, scope, after=after, upto=upto, limit=limit, descending=descending
            )
            for index, scope in scopes
        ]
        return list(heapq.merge(*pages, reverse=descending))[:limit]

    return read


async def newest_records[AnyRecord: Record](
    engine: Context,
    index: str,
    record_type: type[AnyRecord],
    namespace: str | None,
    cursor: str | None,
    *,
    limit: int,
    since: int | None = None,
) -> tuple[list[AnyRecord], str | None]:
    """Return a page of records, newest first, and the cursor of the next page.

    ``index`` must be sorted by time and have one scope per namespace.
    """
    scopes = await namespaces_in(engine, index, namespace)
    read = merged(engine, [(index, scope) for scope in scopes], descending=True, upto=since)
    rows = await read(parse_cursor(cursor), limit + 1)
    next_cursor = format_cursor(rows[limit - 1]) if len(rows) > limit else None
    return await load_all(engine.store, record_type, members(rows[:limit])), next_cursor


async def index_scopes_in(
    engine: Context, index: str, namespace: str | None, lane_id: str | None = None
) -> list[str]:
    """Return all scopes of an index, optionally restricted to one namespace and one lane."""
    prefix = "" if namespace is None else namespace + SEPARATOR + (lane_id or "")
    all_scopes: list[str] = []
    while True:
        after = all_scopes[-1] if all_scopes else None
        scopes = await engine.store.index_scopes(index, prefix, after=after, limit=SCOPES_PER_READ)
        all_scopes += scopes
        if len(scopes) < SCOPES_PER_READ:
            # A prefix that ends in a lane's name also matches lanes with longer names.
            return [scope for scope in all_scopes if lane_id is None or scope.split(SEPARATOR)[1] == lane_id]


async def namespaces_in(engine: Context, index: str, namespace: str | None) -> list[str]:
    """Return the caller's namespace or, for an unrestricted caller, all namespaces in the index."""
    return await index_scopes_in(engine, index, None) if namespace is None else [namespace]
