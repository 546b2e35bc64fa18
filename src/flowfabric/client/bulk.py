"""Bulk operations on the runs that match a filter: iterating, counting, costs and bulk actions."""

import logging
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Mapping
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from flowfabric import errors
from flowfabric.client.run_calls import Sender, journalled
from flowfabric.client.text_search import list_with_codecs, unreadable_note
from flowfabric.contracts.bulk import AdvanceBulkArgs, BulkAct, BulkState, BulkView, StartBulkArgs
from flowfabric.contracts.check import check
from flowfabric.contracts.counts import CountExecutionsArgs
from flowfabric.contracts.filters import ExecutionFilter, state_condition
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.reads import ListExecutionSummariesArgs
from flowfabric.contracts.spending import SumCostsArgs
from flowfabric.contracts.tenants import tags_to_match
from flowfabric.util.arguments import milliseconds
lazy from flowfabric.client.runs import CommandExecutor, Run
lazy from flowfabric.engine.interface import AnyEngine

log = logging.getLogger("flowfabric")

_Page = tuple[ExecutionFilter, list[tuple[str, str]], str | None]
"""One page of matching runs, as a tuple of three items.

The items are the filter with its relative times made absolute, the runs as ``(kind, execution id)`` pairs,
and the cursor of the next page.
"""


class Runs:
    """The runs that match a filter.

    ``async for`` yields them newest first, and each use queries the store again.

    In a handler, each use is journalled, like the methods of a ``Run``.

    Args:
        engine: a function that returns the current engine.
        namespace: the namespace to search.
        wanted: the filter that runs must match.
        run_of: a function that creates a ``Run`` from a handler name and a run id.
    """

    def __init__(
        self,
        engine: Callable[[], AnyEngine],
        namespace: str,
        wanted: ExecutionFilter,
        run_of: Callable[[str, str], Run[Any]],
    ) -> None:
        self._sender = Sender(engine, namespace)
        self._filter = wanted
        self._run_of = run_of

    def __repr__(self) -> str:
        return f"<Runs {self._filter!r}>"

    async def __aiter__(self) -> AsyncIterator[Run[Any]]:

        async def read(selection: ExecutionFilter | None, cursor: str | None, sender: Sender) -> _Page:
            selection = selection or self._filter.at(await sender.now())
            listing = ListExecutionSummariesArgs(
                filter=selection, cursor=cursor, limit=PAGE_ROWS_MAX, newest_first=True
            )
            page = await list_with_codecs(sender, listing)
            if page.unreadable:
                log.warning("%s The first is %s.", unreadable_note(len(page.unreadable)), page.unreadable[0])
            return (
                selection,
                [(row.execution_kind, row.execution_id) for row in page.executions],
                page.next_cursor,
            )

        wanted = cursor = None
        while True:
            next_page = partial(read, wanted, cursor)
            wanted, rows, cursor = await journalled(
                self._sender, ("runs",), next_page, _Page, (self._filter,)
            )
            for kind, execution_id in rows:
                yield self._run_of(kind, execution_id)
            if cursor is None:
                return

    async def count(self) -> int:
        """Return the number of matching runs."""

        async def count(sender: Sender) -> int:
            selection, cursor, total = self._filter.at(await sender.now()), None, 0
            while True:
                part = await sender.execute(CountExecutionsArgs(filter=selection, cursor=cursor))
                total += part.count
                if (cursor := part.next_cursor) is None:
                    return total

        return await journalled(self._sender, ("runs.count",), count, int, (self._filter,))

    async def cost(self, by: str) -> dict[str, dict[str, int]]:
        """Return the amounts that the matching runs have spent or reserved, by tag value and dimension.

        The costs of descendants count once, under the topmost matching run. Runs without the tag are listed
        under the empty string, and values without any cost are omitted.

        Args:
            by: the key of the tag, such as ``customer``.
        """
        read = partial(sum_costs, by=by, selection=self._filter)
        returns = dict[str, dict[str, int]]
        return await journalled(self._sender, ("runs.cost",), read, returns, (self._filter, by))

    async def replay(self, *, keep_journal: bool | None = None, trust_journal: bool = False) -> int:
        """Replay the matching runs that have ended, and return how many were replayed.

        By default each run is replayed as by ``Run.replay``, and completed runs are skipped unless the filter
        has ``state="completed"``.

        Once started, the operation is finished by a worker or the server even if this process dies. Attached
        children are skipped: replay their parents instead.

        Args:
            keep_journal: whether recorded steps return their stored results instead of running again. With
                either value, a filter without a state selects completed runs too.
            trust_journal: keep the journals in any case; see ``Run.replay``.
        """
        return await self._act(BulkAct.REPLAY, keep_journal=keep_journal, trust_journal=trust_journal)

    async def cancel(self, reason: str = "cancelled by its submitter") -> int:
        """Cancel the matching runs that have not ended, and return how many were cancelled."""
        return await self._act(BulkAct.CANCEL, reason=reason)

    async def run_now(self, *, skip_sleep: bool = False, reason: str = "") -> int:
        """End the delays of the matching runs, and return how many had one; see ``Run.run_now``.

        Once started, the operation is finished by a worker or the server even if this process dies.

        Raises:
            InvalidInput: ``skip_sleep`` is set, and the selection names no handler.
        """
        return await self._act(BulkAct.RUN_NOW, skip_sleep, skip_sleep=skip_sleep, reason=reason)

    async def waive(self, reason: str = "") -> int:
        """Waive the matching runs that only strictness holds back, and return how many; see ``Run.waive``."""
        return await self._act(BulkAct.WAIVE, reason=reason)

    async def delete(self, reason: str = "") -> int:
        """Delete the matching runs for good, as ``Run.delete`` does, and return how many were deleted.

        Descendants are deleted too, but are not counted. Once started, the operation is finished by a worker
        or the server even if this process dies.

        Raises:
            InvalidInput: the selection has no filter.
            ExecutionNotTerminal, ExecutionNotEligible: a run is open, or is a child or a flow member whose
                parent is not selected. All other runs have been deleted; ``details`` has the numbers.
        """
        return await self._act(BulkAct.DELETE, reason=reason)

    async def _act(self, act: BulkAct, *compared: object, **options: Any) -> int:
        """Complete a bulk action. A re-run compares the filter and ``compared`` with its journal."""

        async def perform(sender: Sender) -> int:
            request = StartBulkArgs(
                bulk_id=sender.uuid(), namespace=sender.namespace, act=act, filter=self._filter, **options
            )
            bulk = await complete_bulk(sender, request)
            if bulk.refused and act is BulkAct.DELETE:
                raise _incomplete_deletion(bulk)
            if bulk.children_left_out and not bulk.done:
                log.warning(
                    "%r matches only child runs (%d), which were skipped; replay their parents instead",
                    self,
                    bulk.children_left_out,
                )
            if bulk.refused:
                log.warning(
                    "could not %s %d of the runs in %r; the first error was: %s",
                    "end the delay of" if act is BulkAct.RUN_NOW else act,
                    bulk.refused,
                    self,
                    bulk.refusals[0].message,
                )
            return bulk.done

        return await journalled(self._sender, (f"runs.{act}",), perform, int, (self._filter, *compared))


def _incomplete_deletion(bulk: BulkView) -> errors.StateRefusal:
    """Build the error for a deletion that has left runs, which an erasure request must not overlook."""
    first = bulk.refusals[0]
    is_open = first.code == errors.ExecutionNotTerminal.code
    return (errors.ExecutionNotTerminal if is_open else errors.ExecutionNotEligible)(
        f"Runs deleted: {bulk.done}; not deleted: {bulk.refused}. The first refusal: {first.message}",
        execution_id=first.execution_id,
        deleted=bulk.done,
        refused=bulk.refused,
    )


async def sum_costs(
    engine: CommandExecutor, by: str, selection: ExecutionFilter
) -> dict[str, dict[str, int]]:
    """Add up all pages of the selected runs' costs, sorted by tag value."""
    totals: dict[str, Counter[str]] = defaultdict(Counter)
    cursor = None
    while True:
        page = await engine.execute(SumCostsArgs(by=by, filter=selection, cursor=cursor))
        for value, amounts in page.costs.items():
            totals[value].update(amounts)
        if (cursor := page.next_cursor) is None:
            return {value: dict(sorted(totals[value].items())) for value in sorted(totals)}


async def complete_bulk(
    engine: CommandExecutor, request: StartBulkArgs, on_progress: Callable[[BulkView], None] = lambda _: None
) -> BulkView:
    """Start a bulk action, and drive it to completion from this process.

    The action therefore completes even if no worker or server is running its background duties.
    """
    bulk = await engine.execute(request, namespace=request.namespace)
    while bulk.state is BulkState.RUNNING:
        on_progress(bulk)
        # If the store lost the bulk action in a failover, start it again.
        advanced = await engine.execute(AdvanceBulkArgs(bulk_id=request.bulk_id), namespace=request.namespace)
        bulk = await engine.execute(request, namespace=request.namespace) if advanced is None else advanced
    return bulk


def execution_filter(
    *,
    state: str | None,
    tags: Mapping[str, str] | None,
    since: datetime | timedelta | float | None,
    until: datetime | timedelta | float | None = None,
    tenant: object = None,
    **conditions: Any,
) -> ExecutionFilter:
    """Build an execution filter from the arguments of ``FlowFabric.runs``.

    Raises:
        InvalidInput: the state is unknown, a time is a naive datetime, or another value is invalid.
    """
    if state is not None:
        conditions |= state_condition(state)
    if since is not None:
        conditions["since"] = since_text(since)
    if until is not None:
        conditions["until"] = since_text(until, "until")
    selection = ExecutionFilter(tags=tags_to_match(tags or {}, tenant), **conditions)
    check(ListExecutionSummariesArgs(filter=selection))
    selection.at(0)
    return selection


def since_text(since: datetime | timedelta | float, field: str = "since") -> str:
    """Convert a datetime, or a time span before now, to the ``since`` or ``until`` field of a command."""
    return since.isoformat() if isinstance(since, datetime) else f"{milliseconds(since, field)}ms"
