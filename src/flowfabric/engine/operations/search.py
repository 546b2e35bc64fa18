"""Finding executions by filter: read the narrowest index, then check each execution against the filter.

One call examines a bounded number of executions and returns a cursor. The cursor records the chosen index,
so that all pages of a search have the same order.

The row of an unfinished execution moves within and between the indexes of the states, so separate reads of
them can all miss it. They are therefore read from one snapshot. A *complete* search also has its pages in
submission order, which never changes, and so finds every execution that matches from its start to its end.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Container
from contextlib import aclosing
from functools import partial
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.ids import parse_uuid
from flowfabric.contracts.partitions import FLOW_PARTITIONS
from flowfabric.contracts.reads import (
    ExecutionSummary,
    FindIdsArgs,
    ListExecutionsResult,
    ListExecutionSummariesArgs,
)
from flowfabric.contracts.states import PublicState
from flowfabric.core import filters, indexes
from flowfabric.core.explain.endings import awaited_words
from flowfabric.core.indexes import SEPARATOR, index_scope
from flowfabric.core.outlines import Outline, fields_of, required_bytes
from flowfabric.core.projection import project
from flowfabric.core.records import Execution, Flow, KeyReservation, Lane, Payload, flow_identity
from flowfabric.core.rules.lanes import under_lane
from flowfabric.core.rules.shared.lost_steps import steps_not_undone
from flowfabric.core.rules.submissions import key_reservation_identity
from flowfabric.core.state import blocking_detail, is_paused, public_state
from flowfabric.core.vocabulary import LeaseState
from flowfabric.core.work import Envelope
from flowfabric.engine.operations import lists
from flowfabric.engine.operations.cursors import format_cursor, parse_cursor
from flowfabric.engine.operations.limit_waiters import budget_waiter_scopes, quota_waiter_scopes
from flowfabric.engine.operations.lists import (
    INDEXES_OF_STATE,
    Group,
    Row,
    Scope,
    load_all,
    load_executions,
    load_member_ids,
    load_one,
    load_outlines,
    members,
)
from flowfabric.engine.operations.registry import operation
from flowfabric.engine.operations.reindex import Coverage, coverage_of
from flowfabric.engine.operations.text_search import SEARCHED_FIELDS, search_text
from flowfabric.errors import InvalidInput
lazy from flowfabric.core.previews import input_preview
lazy from flowfabric.engine.context import Context

type Read = Callable[[Row | None, int], Awaitable[list[Row]]]
type Keep = Callable[[list[Row], str | None], Awaitable[list[tuple[Row, Outline]]]]
"""A function that loads the matches among some rows: outlines with the given fields, or whole if None."""

FAILED_STATES: Final = (PublicState.FAILED, PublicState.EXPIRED)
ROWS_COMPARED: Final = 2_000
"""The number at which a search stops counting an index's rows when it looks for the smallest index."""
PAGES_SORTED: Final = 10
"""The maximum number of pages of unfinished executions that a search sorts in memory.

Sorting is needed because no index lists only the unfinished executions in submission order.
"""
SORTED_MAX: Final = 10_000
"""The maximum number of unfinished executions that a complete search sorts in memory.

If there are more, it reads an index that is in submission order, and skips the finished executions.
"""
ROWS_PER_BATCH: Final = 256
"""The number of executions that a scan loads together. Small batches stay in the processor's cache."""
PAYLOADS_PER_LOAD: Final = 50
BY_SUBMISSION: Final = "s"
"""The prefix of cursors that use submission order instead of the order of the state's index."""


class Plan(msgspec.Struct, frozen=True):
    """The index scopes to read for a filter."""

    scopes: list[Scope]
    covers: tuple[str, ...] = ()
    """The names of the filter conditions that every row in these index scopes satisfies.

    If the filter has no other conditions, matches can be counted without loading any execution.
    """
    since: int | None = None
    """The lowest sort value that can match."""
    is_queue: bool = False
    """Whether the rows are sorted in the order in which they will be processed, rather than by time."""
    order: str = ""
    until: int | None = None
    """The lowest sort value that is too late to match."""

    def ending_at(self, until: int | str | None) -> Plan:
        """Return the plan without the rows that a filter's ``until`` rules out.

        That suits an index of submission times too, because no execution ends before it is submitted.
        """
        if until is None or self.is_queue:
            return self
        covers = (*self.covers, "until") if "since" in self.covers else self.covers
        return replace(self, until=int(until), covers=covers)


class SearchPage(NamedTuple):
    """One page of search results."""

    executions: list[Execution]
    next_cursor: str | None
    looked_back_to: int | None
    searched: int = 0
    unreadable: tuple[str, ...] = ()


class Scan:
    """One page of index rows, for callers that add up the matches and need not hold them all at once."""

    def __init__(self, rows: list[Row], keep: Keep, next_cursor: str | None) -> None:
        self.rows = rows
        self.next_cursor = next_cursor
        self._keep = keep

    async def batches(
        self, fields: str, among: Container[str] | None = None
    ) -> AsyncGenerator[list[Outline]]:
        """Yield each match once, in order, with these fields. If ``among`` is given, load only those ids."""
        rows = self.rows if among is None else [row for row in self.rows if row[1] in among]
        seen = set[str]()
        for first in range(0, len(rows), ROWS_PER_BATCH):
            unseen = [row for row in rows[first : first + ROWS_PER_BATCH] if row[1] not in seen]
            matches = [outline for _, outline in await self._keep(unseen, fields)]
            seen.update([outline.execution_id for outline in matches])
            yield matches

    async def outlines(self, fields: str = "") -> list[Outline]:
        """Return all matches in order, with these fields."""
        return [outline async for batch in self.batches(fields) for outline in batch]


@operation(ListExecutionSummariesArgs)
async def list_execution_summaries(
    engine: Context, args: ListExecutionSummariesArgs, envelope: Envelope
) -> ListExecutionsResult:
    """Return a page of summaries of the executions that match a filter."""
    page = await list_page(engine, args, envelope.namespace)
    return ListExecutionsResult(
        executions=await summarize(engine, page.executions, with_input=args.with_input),
        total_returned=len(page.executions),
        next_cursor=page.next_cursor,
        looked_back_to=page.looked_back_to,
        searched=page.searched,
        unreadable=page.unreadable,
    )


async def list_page(engine: Context, args: ListExecutionSummariesArgs, namespace: str | None) -> SearchPage:
    """Return the whole executions of one page of a list."""
    criteria = args.filter.at(await engine.store.now())
    criteria = replace(
        criteria, lane=args.lane_id or criteria.lane, state=args.public_state or criteria.state
    )
    search = await Search.begin(engine, namespace)
    if criteria.contains is None:
        page = await search.page(criteria, args.cursor, args.limit, newest_first=args.newest_first)
    else:
        page = await search.page_with_text(criteria, args)
    if args.as_of is None:
        return page
    earlier = [one for one in page.executions if filters.matching_since(one, criteria) <= args.as_of]
    return page._replace(executions=earlier)


@operation(FindIdsArgs)
async def find_ids(engine: Context, args: FindIdsArgs, envelope: Envelope) -> tuple[str, ...]:
    """Return the ids with a UUID. The UUID does not determine the partition, so all partitions are tried.

    Raises:
        InvalidInput: the text is not a UUID.
    """
    uuid = parse_uuid(args.uuid, "uuid")
    ids = [f"{{fp:{partition}}}:{uuid}" for partition in range(FLOW_PARTITIONS)]
    return tuple(one.execution_id for one in await load_executions(engine, ids, envelope.namespace))


class Search:
    """Searches for executions on behalf of one request, caching lanes and index scopes between searches."""

    def __init__(
        self, engine: Context, namespace: str | None, namespaces: list[str], lanes: dict[Group, Lane]
    ) -> None:
        self.engine = engine
        self.namespaces = namespaces
        self.namespace = namespace
        self._lanes = lanes
        self._scopes: dict[str, list[str]] = {}
        self._sizes: dict[tuple[tuple[Scope, ...], int | None, int | None], int] = {}
        self._coverages: list[Coverage] | None = None

    @classmethod
    async def begin(cls, engine: Context, namespace: str | None) -> Search:
        """Create a ``Search`` for one namespace, or for all."""
        namespaces = await lists.namespaces_in(engine, indexes.CREATED, namespace)
        return cls(engine, namespace, namespaces, await lists.lanes_set(engine, namespace))

    async def page(
        self,
        criteria: ExecutionFilter,
        cursor: str | None,
        limit: int,
        *,
        newest_first: bool = False,
        oldest_until: int | None = None,
        is_complete: bool | None = None,
    ) -> SearchPage:
        """Return the matching executions after a cursor. The filter's times must be in milliseconds.

        With ``oldest_until``, an index that is sorted by time is read from its oldest row up to that time.
        By default the search is complete unless the filter names a state, whose queue has its own order.
        """
        plan, read, keep = await self._prepare(
            criteria,
            cursor,
            limit,
            newest_first=newest_first,
            oldest_until=oldest_until,
            is_complete=criteria.state is None if is_complete is None else is_complete,
        )
        is_sparse = False

        async def keep_whole(rows: list[Row]) -> list[tuple[Row, Execution]]:
            # If the first rows have not filled the page, most rows do not match, and their outlines suffice.
            nonlocal is_sparse
            if is_sparse:
                rows = [row for row, _ in await keep(rows, "")]
            is_sparse = True
            return await keep(rows, None)

        page, more, stopped_at = await lists.fill_page(
            read, keep_whole, row_of(cursor), limit, lists.EXAMINED_PER_CALL
        )
        last = page[-1][0] if more else stopped_at
        return SearchPage(
            [execution for _, execution in page],
            next_cursor=None if last is None else plan.order + format_cursor(last),
            looked_back_to=None if stopped_at is None or plan.is_queue else stopped_at[0],
        )

    async def page_with_text(self, criteria: ExecutionFilter, args: ListExecutionSummariesArgs) -> SearchPage:
        """Return the page of a list whose filter has ``contains``, in the order that ``page`` would use."""
        if not args.limit:
            return SearchPage([], None, None)
        plan, read, keep = await self._prepare(
            criteria,
            args.cursor,
            args.limit,
            newest_first=args.newest_first,
            is_complete=criteria.state is None,
        )
        kept_rows: dict[str, Row] = {}

        async def keep_with_rows(rows: list[Row], fields: str | None) -> list[tuple[Row, Outline]]:
            matches = await keep(rows, fields)
            kept_rows.update((row[1], row) for row, _ in matches)
            return matches

        rows = await read(row_of(args.cursor), lists.EXAMINED_PER_CALL + 1)
        scan = Scan(rows[: lists.EXAMINED_PER_CALL], keep_with_rows, None)
        async with aclosing(scan.batches(SEARCHED_FIELDS)) as batches:
            found = await search_text(self.engine, batches, args)
        last = scan.rows[-1] if len(rows) > len(scan.rows) else None
        if found.stopped_after is not None and kept_rows[found.stopped_after] != rows[-1]:
            last = kept_rows[found.stopped_after]
        return SearchPage(
            await self.load(found.listed),
            next_cursor=None if last is None else plan.order + format_cursor(last),
            looked_back_to=None if last is None or plan.is_queue else last[0],
            searched=found.searched,
            unreadable=tuple(found.unreadable),
        )

    async def scan(
        self, criteria: ExecutionFilter, cursor: str | None, rows_max: int, *, is_complete: bool = False
    ) -> Scan:
        """Read up to ``rows_max`` index rows after a cursor. The filter's times must be in milliseconds."""
        plan, read, keep = await self._prepare(
            criteria, cursor, rows_max, newest_first=False, is_complete=is_complete
        )
        rows = await read(row_of(cursor), rows_max + 1)
        next_cursor = plan.order + format_cursor(rows[rows_max - 1]) if len(rows) > rows_max else None
        return Scan(rows[:rows_max], keep, next_cursor)

    async def _prepare(
        self,
        criteria: ExecutionFilter,
        cursor: str | None,
        limit: int,
        *,
        newest_first: bool,
        oldest_until: int | None = None,
        is_complete: bool = False,
    ) -> tuple[Plan, Read, Keep]:
        """Return a filter's plan, a function that reads its rows, and one that loads their matches."""
        is_by_submission = (cursor or "").startswith(BY_SUBMISSION)
        # Each plan for unfinished executions can continue in submission order, so choose the smallest again.
        plan = await self.plan(criteria, None if is_by_submission and _is_open(criteria) else cursor)
        read = self.reader(plan, newest_first=newest_first)
        if oldest_until is not None and not plan.is_queue:
            read = self._oldest_first(plan, oldest_until)
        if criteria.idempotency_key is not None:
            read = await self._with_bound_execution(
                read, criteria.idempotency_key, descending=oldest_until is None
            )
            criteria = replace(criteria, idempotency_key=None)
        elif criteria.flow_id is not None:
            read = self._flow_members(criteria.flow_id)
        elif plan.is_queue and (not cursor or is_by_submission):
            plan, read = await self._order_queues(
                criteria,
                plan,
                read,
                limit,
                newest_first=newest_first,
                oldest_until=oldest_until,
                is_complete=is_complete,
                is_by_submission=is_by_submission,
            )
        read_from = {index for index, _ in plan.scopes}
        has_second_rows = not read_from.isdisjoint((indexes.CREATED, indexes.ACTIVE))
        tested = self._fields_of(criteria) + (" created_at lease" if has_second_rows else "")
        containing = required_bytes(criteria, plan.covers)

        async def keep(rows: list[Row], fields: str | None) -> list[tuple[Row, Outline]]:
            fields = None if fields is None else f"{tested} {fields}"
            loaded = await load_outlines(self.engine, members(rows), self.namespace, fields, containing)
            if self._lanes:
                loaded = {member: self._as_seen(execution) for member, execution in loaded.items()}
            return [
                (row, loaded.pop(row[1]))
                for row in rows
                if (execution := loaded.get(row[1])) is not None
                and filters.matches(execution, criteria)
                and not (has_second_rows and _is_second_row(row, execution, read_from, plan.since))
            ]

        return plan, read, keep

    async def _order_queues(
        self,
        criteria: ExecutionFilter,
        plan: Plan,
        read: Read,
        limit: int,
        *,
        newest_first: bool,
        oldest_until: int | None,
        is_complete: bool,
        is_by_submission: bool,
    ) -> tuple[Plan, Read]:
        """Replace a plan that reads queues with a snapshot or with submission order, as far as is needed."""
        needs_order = is_complete or is_by_submission
        rows_max = SORTED_MAX if needs_order else min(SORTED_MAX, PAGES_SORTED * max(limit, 50))
        is_small = await self.count_rows(plan, rows_max + 1) <= rows_max
        sort = partial(self._sorted_by_submission, descending=oldest_until is None)
        if is_small and (criteria.budget or criteria.quota):
            # These plans read no state's index, and may have several rows of one execution.
            return Plan([], order=BY_SUBMISSION), await sort(await read(None, 2 * rows_max))
        snapshot = await self.snapshot(criteria, 2 * rows_max) if is_small else None
        if snapshot is not None and (needs_order or newest_first):
            plan, read = Plan([], order=BY_SUBMISSION), await sort(snapshot)
        elif snapshot is not None:
            plan, read = Plan([], is_queue=True), _reader_of(snapshot, descending=False)
        elif is_small and not is_complete and (newest_first or is_by_submission):
            # The state shares an index with another state, whose rows would make a snapshot too large.
            read = await sort(await read(None, 2 * rows_max))
            plan = Plan([], order=BY_SUBMISSION)
        elif needs_order:
            plan = await self.plan(criteria, BY_SUBMISSION)
            if plan.is_queue:
                since = None if criteria.since is None else int(criteria.since)
                plan = Plan(self.everywhere(indexes.CREATED), since=since, order=BY_SUBMISSION)
            bounded = plan.ending_at(criteria.until)
            read = self.reader(bounded) if oldest_until is None else self._oldest_first(bounded, oldest_until)
        return plan, read

    async def snapshot(self, criteria: ExecutionFilter, rows_max: int) -> list[Row] | None:
        """Return one row for each unfinished execution in the filter's state and lane, from one snapshot.

        Return None if their indexes have more than ``rows_max`` rows, or if the store has no snapshots.
        """
        store, lane, closed = self.engine.store, criteria.lane, lists.closed_lanes(self._lanes)
        if not hasattr(store, "read_snapshot"):
            return None
        states = [state for state in INDEXES_OF_STATE if criteria.state in (None, state)]
        sources = [(index, state) for state in states for index in _indexes_of(state, closed)]
        names = sorted({index for index, _ in sources})
        prefix = "" if self.namespace is None else index_scope(self.namespace, lane or "")
        rows: list[indexes.IndexRow] = (
            await store.read_snapshot(names, prefix, limit=rows_max + 1) if names else []
        )
        if len(rows) > rows_max:
            return None
        scopes = {
            (index, scope)
            for index, scope in {row[:2] for row in rows}
            if lane in (None, scope.split(SEPARATOR)[1])
            and any(name == index and lists.may_hold(index, scope, state, closed) for name, state in sources)
        }
        sorts: dict[str, int] = {}
        for index, scope, sort, member in rows:
            # An execution with an expired lease has two rows; see `_is_second_row`.
            if (index, scope) in scopes and (index == indexes.ACTIVE or member not in sorts):
                sorts[member] = sort
        return [(sort, member) for member, sort in sorts.items()]

    async def load(self, ids: list[str]) -> list[Execution]:
        """Load the whole executions of some outlines, in order, as a list shows them."""
        return list(map(self._as_seen, await load_executions(self.engine, ids, self.namespace)))

    async def topmost(self, executions: list[Outline], criteria: ExecutionFilter) -> list[Outline]:
        """Return the executions that have no ancestor which matches the filter."""
        above = {child.execution_id: child.parent_id for child in executions if child.parent_id}
        covered = set[str]()
        while above:
            fields = self._fields_of(criteria)
            loaded = (await load_outlines(self.engine, above.values(), self.namespace, fields)).values()
            matching = {one.execution_id for one in loaded if filters.matches(self._as_seen(one), criteria)}
            covered.update(child for child, ancestor in above.items() if ancestor in matching)
            parents = {one.execution_id: one.parent_id for one in loaded if one.parent_id}
            above = {
                child: parents[ancestor]
                for child, ancestor in above.items()
                if ancestor in parents and child not in covered
            }
        return [execution for execution in executions if execution.execution_id not in covered]

    def _fields_of(self, criteria: ExecutionFilter) -> str:
        """Return the fields that matching reads, with those that a closed lane reads and changes."""
        return fields_of(criteria) + (" lane_id phase blockers last_transition_at" if self._lanes else "")

    def _as_seen(self, execution: Execution) -> Execution:
        if not self._lanes:
            return execution
        return under_lane(execution, self._lanes.get((execution.namespace, execution.lane_id)))

    async def plan(self, criteria: ExecutionFilter, cursor: str | None = None) -> Plan:
        """Choose the index to read for a filter.

        The choice is between the indexes for the filter's state, its kind and its rarest tag. If a cursor is
        given, the search stays in the order that the cursor uses.
        """
        return (await self._choose_plan(criteria, cursor)).ending_at(criteria.until)

    async def _choose_plan(self, criteria: ExecutionFilter, cursor: str | None) -> Plan:
        if criteria.idempotency_key is not None:
            term = filters.key_term(criteria.idempotency_key)
            return Plan(self.everywhere(indexes.TAGGED, term), order=BY_SUBMISSION)
        if criteria.flow_id is not None:
            return Plan([], is_queue=True)
        if limit_id := criteria.budget or criteria.quota:
            waiter_scopes = budget_waiter_scopes if criteria.budget else quota_waiter_scopes
            return Plan(await waiter_scopes(self.engine, limit_id), is_queue=True)
        if criteria.failing:
            return self._plan_failing(criteria)
        if criteria.held_back:
            return await self._plan_held_back(criteria)
        if criteria.parent_id is not None and criteria.state in FAILED_STATES and await self._has_kinds():
            return Plan(self.everywhere(indexes.TAGGED, filters.failed_child_term(criteria.parent_id)))
        if criteria.parent_id is not None:
            parents = await load_executions(self.engine, [criteria.parent_id], self.namespace)
            return Plan([(indexes.CHILDREN, parent.execution_id) for parent in parents])
        by_state = (await self._plan_by_state(criteria)).ending_at(criteria.until)
        if cursor and not cursor.startswith(BY_SUBMISSION):
            return by_state
        terms = filters.search_terms(criteria.required_tags, retrying=criteria.retrying)
        by_kind = await self._plan_by_kind(criteria, None if cursor else by_state)
        if not terms or not await self.is_indexed():
            return by_kind or by_state
        covers = (
            ("tags", "schedule", "retrying") if len(criteria.required_tags) + criteria.retrying == 1 else ()
        )
        plans = [Plan(self.everywhere(indexes.TAGGED, term), covers, order=BY_SUBMISSION) for term in terms]
        if by_kind is not None:
            plans.append(by_kind)
        elif not cursor:
            # If all indexes are too long to count, the first plan wins. Put the state's index first unless it
            # includes completed executions, which are the majority.
            is_rare = (
                criteria.open or criteria.reason_id or criteria.state not in (None, PublicState.COMPLETED)
            )
            plans.insert(0 if is_rare else len(plans), by_state)
        sizes = [await self._size_of(plan) for plan in plans]
        return plans[sizes.index(min(sizes))]

    def _plan_failing(self, criteria: ExecutionFilter) -> Plan:
        # The rows cover no condition, because an earlier release may have left them.
        is_possible = criteria.state is None or criteria.state in INDEXES_OF_STATE
        since = None if criteria.since is None else int(criteria.since)
        return Plan(self.everywhere(indexes.FAILING) if is_possible else [], since=since, order=BY_SUBMISSION)

    async def _plan_held_back(self, criteria: ExecutionFilter) -> Plan:
        scopes = []
        if criteria.state is None or criteria.state in INDEXES_OF_STATE:
            scopes = [
                (indexes.HELD_BACK, scope)
                for scope in await lists.index_scopes_in(self.engine, indexes.HELD_BACK, self.namespace)
                if criteria.lane in (None, scope.split(SEPARATOR)[1])
            ]
        since = None if criteria.since is None else int(criteria.since)
        return Plan(scopes, ("held_back", "lane", "open", "since"), since, order=BY_SUBMISSION)

    async def _plan_by_kind(self, criteria: ExecutionFilter, by_state: Plan | None) -> Plan | None:
        """Return the plan that reads the index of the filter's kind, unless ``by_state`` is better."""
        if criteria.kind is None or not await self._has_kinds():
            return None
        scopes = [(indexes.KINDS, indexes.kind_scope(name, criteria.kind)) for name in self.namespaces]
        plan = Plan(scopes, ("kind",), order=BY_SUBMISSION)
        if by_state is None or by_state.scopes == self.everywhere(indexes.CREATED):
            return plan
        # A state's index has its own order, such as that of the queue, so keep it while it is quick to read.
        if "kind" in by_state.covers or await self._size_of(by_state) < ROWS_COMPARED:
            return None
        is_all_completed = criteria.state is PublicState.COMPLETED and by_state.since is None
        return plan if is_all_completed or await self._size_of(plan) < ROWS_COMPARED else None

    async def _size_of(self, plan: Plan) -> int:
        """Count a plan's rows for a comparison. The counts by state compare the same plans many times."""
        key = tuple(plan.scopes), plan.since, plan.until
        if key not in self._sizes:
            self._sizes[key] = await self.count_rows(plan, ROWS_COMPARED)
        return self._sizes[key]

    async def _plan_by_state(self, criteria: ExecutionFilter) -> Plan:
        state, lane = criteria.state, criteria.lane
        if _is_open(criteria):
            states = [candidate for candidate in INDEXES_OF_STATE if state in (None, candidate)]
            scopes = await self._scopes_of(lane, *states)
            # An execution with an expired lease is active, but also has a row in the eligible index.
            has_extra_rows = any(index == indexes.ELIGIBLE for index, _ in scopes) and bool(
                await self.engine.store.read_index(indexes.LAPSED, "", limit=1)
            )
            return Plan(scopes, () if has_extra_rows else ("state", "lane", "open"), is_queue=True)

        since = None if criteria.since is None else int(criteria.since)
        if criteria.changed_after is not None and state is not None:
            since = max(since or 0, int(criteria.changed_after))
        if criteria.reason_id is not None:
            states = [candidate for candidate in FAILED_STATES if state in (None, candidate)]
            if not await self.is_indexed():
                return Plan(await self._scopes_of(lane, *states), since=since)
            scopes = [
                scope
                for failed in states
                for scope in self.everywhere(indexes.REASONS, failed, criteria.reason_id)
            ]
            return Plan(scopes, ("state", "reason_id", "since"), since)
        if state is not None:
            if criteria.kind is not None and state in FAILED_STATES and await self.is_indexed():
                scopes = self.everywhere(indexes.FAILED, state, filters.digest(criteria.kind))
                return Plan(scopes, ("state", "kind", "since"), since)
            return Plan(await self._scopes_of(lane, state), ("state", "lane", "since"), since)
        if criteria.reason is not None and await self.is_indexed():
            ended = await self._scopes_of(lane, *FAILED_STATES, PublicState.CANCELLED, PublicState.SKIPPED)
            retrying = self.everywhere(indexes.TAGGED, filters.RETRYING)
            return Plan(ended + retrying + self.everywhere(indexes.FAILING), since=since)
        scopes = self.everywhere(indexes.CREATED)
        if since is not None:
            scopes += await self._scopes_of(
                lane, *(ended_state for ended_state in PublicState if ended_state not in INDEXES_OF_STATE)
            )
        return Plan(scopes, since=since)

    async def _scopes_of(self, lane: str | None, *states: PublicState) -> list[Scope]:
        """Return the index scopes that hold the executions in the given states."""
        closed, scopes = lists.closed_lanes(self._lanes), set[Scope]()
        for state in states:
            for index in _indexes_of(state, closed):
                if index not in self._scopes:
                    self._scopes[index] = await lists.index_scopes_in(self.engine, index, self.namespace)
                scopes.update(
                    (index, scope)
                    for scope in self._scopes[index]
                    if lane in (None, scope.split(SEPARATOR)[1])
                    and lists.may_hold(index, scope, state, closed)
                )
        return sorted(scopes)

    def everywhere(self, index: str, *parts: str) -> list[Scope]:
        """Return the given scope of an index for each namespace that is being searched."""
        return [(index, index_scope(namespace, *parts)) for namespace in self.namespaces]

    async def is_indexed(self) -> bool:
        """Return whether the failure and tag indexes cover all executions; see ``reindex``."""
        return all(coverage.tags for coverage in await self._read_coverages())

    async def _has_kinds(self) -> bool:
        return all(coverage.kinds for coverage in await self._read_coverages())

    async def _read_coverages(self) -> list[Coverage]:
        if self._coverages is None:
            self._coverages = [await coverage_of(self.engine, namespace) for namespace in self.namespaces]
        return self._coverages

    def reader(self, plan: Plan, *, newest_first: bool = False) -> Read:
        """Return a function that reads a plan's rows in order."""
        descending = newest_first or not plan.is_queue
        read = lists.merged(self.engine, plan.scopes, descending=descending, upto=plan.since)
        end = None if plan.until is None else (plan.until, "")
        return lambda after, limit: read(after or end, limit)

    def _oldest_first(self, plan: Plan, until: int) -> Read:
        until = until if plan.until is None else min(until, plan.until)
        read = lists.merged(self.engine, plan.scopes, upto=until)
        start = None if plan.since is None else (plan.since, "")
        return lambda after, limit: read(after or start, limit)

    async def count_rows(self, plan: Plan, limit: int) -> int:
        """Count a plan's rows, up to a limit."""
        store, count = self.engine.store, 0
        end = None if plan.until is None else (plan.until, "")
        for index, scope in plan.scopes:
            if count >= limit:
                break
            oldest = [] if plan.since is None else await store.read_index(index, scope, limit=1)
            if end or (oldest and oldest[0][0] < (plan.since or 0)):
                rows = await store.read_index(
                    index, scope, after=end, upto=plan.since, limit=limit - count, descending=True
                )
                count += len(rows)
            else:
                count += await store.count_index(index, scope, limit=limit - count)
        return count

    async def _sorted_by_submission(self, rows: list[Row], *, descending: bool) -> Read:
        loaded = (await load_outlines(self.engine, members(rows), self.namespace, "created_at")).values()
        return _reader_of([(one.created_at, one.execution_id) for one in loaded], descending=descending)

    async def _with_bound_execution(self, read: Read, idempotency_key: str, *, descending: bool) -> Read:
        """Return a function that also reads the execution to which an idempotency key is bound now.

        That execution may lack the key: an overlap policy can bind several keys to one execution.
        """
        identities = [key_reservation_identity(namespace, idempotency_key) for namespace in self.namespaces]
        ids = [bound.execution_id for bound in await load_all(self.engine.store, KeyReservation, identities)]
        executions = await load_executions(self.engine, ids, self.namespace)
        bound_rows = [(execution.created_at, execution.execution_id) for execution in executions]

        async def read_all(after: Row | None, limit: int) -> list[Row]:
            left = (
                row for row in bound_rows if after is None or (row < after if descending else row > after)
            )
            return sorted({*await read(after, limit), *left}, reverse=descending)[:limit]

        return read_all

    def _flow_members(self, flow_id: str) -> Read:
        """Return a function that reads a flow's members in the order in which they were added."""
        store, identity = self.engine.store, flow_identity(flow_id)

        async def read(after: Row | None, limit: int) -> list[Row]:
            flow = await load_one(store, Flow, identity)
            if flow is None or flow.namespace not in self.namespaces:
                return []
            first = 0 if after is None else max(0, after[0] + 1)
            return list((await load_member_ids(store, flow, first, limit)).items())

        return read


def row_of(cursor: str | None) -> Row | None:
    """Return the row after which a search cursor continues."""
    if cursor == BY_SUBMISSION:
        raise InvalidInput(field="cursor", value=repr(cursor), rule="a cursor that a list has returned")
    return parse_cursor(cursor and cursor.removeprefix(BY_SUBMISSION))


def _is_open(criteria: ExecutionFilter) -> bool:
    """Return whether only unfinished executions can match."""
    return criteria.open or criteria.retrying or criteria.state in INDEXES_OF_STATE


def _indexes_of(state: PublicState, closed: frozenset[Group]) -> tuple[str, ...]:
    """Return the indexes that hold the executions in a state.

    If a lane is closed to workers, all its executions that could eventually be claimed count as ``waiting``.
    """
    names = INDEXES_OF_STATE.get(state, (indexes.TERMINAL,))
    return (*names, indexes.DELAYED) if closed and state is PublicState.WAITING else names


def _reader_of(rows: list[Row], *, descending: bool) -> Read:
    """Return a function that reads these rows in order."""
    ordered = sorted(rows, reverse=descending)

    async def read(after: Row | None, limit: int) -> list[Row]:
        left = [row for row in ordered if after is None or (row < after if descending else row > after)]
        return left[:limit]

    return read


def _is_second_row(row: Row, execution: Execution, read_from: set[str], since: int | None) -> bool:
    """Return whether a search should skip this row to avoid listing an execution twice.

    An execution can have rows in two of the indexes being read. Only one of these rows is reported.
    """
    if indexes.CREATED in read_from:
        return execution.created_at >= (since or 0) and row[0] != execution.created_at
    lease = execution.lease
    if indexes.ACTIVE in read_from and lease is not None and lease.state is not LeaseState.HELD:
        return row[0] != lease.expires_at
    return False


async def summarize(
    engine: Context, executions: list[Execution], *, with_input: bool
) -> tuple[ExecutionSummary, ...]:
    """Build the list summaries of some executions."""
    previews: dict[str, str] = {}
    ids = [execution.execution_id for execution in executions] if with_input else []
    for start in range(0, len(ids), PAYLOADS_PER_LOAD):
        for payload in await load_all(engine.store, Payload, ids[start : start + PAYLOADS_PER_LOAD]):
            previews[payload.execution_id] = input_preview(payload.data)
    return tuple(
        project(
            ExecutionSummary,
            execution,
            public_state=public_state(execution),
            blocking_detail=blocking_detail(execution)
            or (execution.hold_back.reason if execution.hold_back else ""),
            changed_at=execution.last_transition_at,
            started_at=execution.first_claimed_at,
            ended_at=execution.completed_at,
            attempts=execution.attempt_count,
            retrying=filters.is_retrying(execution),
            reason=awaited_words(filters.reason_of(execution)),
            reason_id=filters.reason_id_of(execution),
            failure_step=filters.failure_step_of(execution),
            idempotency_key=execution.idempotency_key or None,
            failing=filters.failing_try_of(execution),
            paused=is_paused(execution),
            steps_not_undone=steps_not_undone(execution),
            input_preview=previews.get(execution.execution_id),
        )
        for execution in executions
    )
