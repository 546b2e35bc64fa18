"""Runs by filter: to go through, count, replay or cancel."""

from __future__ import annotations

import logging
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from flowfabric.client.run_calls import Sender, journalled
from flowfabric.contracts.bulk import AdvanceBulkArgs, BulkAct, BulkState, BulkView, StartBulkArgs
from flowfabric.contracts.check import check
from flowfabric.contracts.counts import CountExecutionsArgs
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.limits import PAGE_ROWS_MAX
from flowfabric.contracts.reads import ListExecutionSummariesArgs
from flowfabric.contracts.states import PublicState
from flowfabric.util.arguments import milliseconds, refusal

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Mapping

    from flowfabric.client.runs import Asked, Run
    from flowfabric.engine.interface import AnyEngine

log = logging.getLogger("flowfabric")

_Page = tuple[ExecutionFilter, list[tuple[str, str]], str | None]
"""The filter with its times fixed, the kinds and ids of some runs, and the cursor behind them."""


class Runs:
    """The runs that fit a filter; ``async for`` gives them, the newest first. Each use looks anew.

    In a handler each use is journalled, like the calls of a ``Run``.

    Args:
        engine: gives the engine to ask.
        namespace: where to look.
        wanted: the filter.
        run_of: makes the run of a kind and an execution id.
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

        async def read(wanted: ExecutionFilter | None, cursor: str | None, sender: Sender) -> _Page:
            wanted = wanted or self._filter.at(await sender.now())
            page = await sender.execute(
                ListExecutionSummariesArgs(
                    filter=wanted, cursor=cursor, limit=PAGE_ROWS_MAX, newest_first=True
                )
            )
            return (
                wanted,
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
        """How many there are."""

        async def count(sender: Sender) -> int:
            wanted, cursor, total = self._filter.at(await sender.now()), None, 0
            while True:
                part = await sender.execute(CountExecutionsArgs(filter=wanted, cursor=cursor))
                total += part.count
                if (cursor := part.next_cursor) is None:
                    return total

        return await journalled(self._sender, ("runs.count",), count, int, (self._filter,))

    async def replay(self, *, keep_journal: bool = False) -> int:
        """Run those that have ended again, and return how many were replayed.

        Once it has begun it is finished by a worker or the server, also if this process dies.
        Attached children are left out: replay their parents.

        Args:
            keep_journal: whether recorded steps answer from the journal instead of running again.
        """
        return await self._act(BulkAct.REPLAY, keep_journal=keep_journal)

    async def cancel(self, reason: str = "cancelled by its submitter") -> int:
        """Cancel those that have not ended, and return how many were cancelled."""
        return await self._act(BulkAct.CANCEL, reason=reason)

    async def _act(self, act: BulkAct, **options: Any) -> int:
        async def carry_out(sender: Sender) -> int:
            request = StartBulkArgs(
                bulk_id=sender.uuid(), namespace=sender.namespace, act=act, filter=self._filter, **options
            )
            bulk = await complete_bulk(sender, request)
            if bulk.refused:
                log.warning(
                    "could not %s %d of %r; the first: %s", act, bulk.refused, self, bulk.refusals[0].message
                )
            if bulk.children_left_out and not bulk.done:
                log.warning("%r has only %d children: replay their parents", self, bulk.children_left_out)
            return bulk.done

        return await journalled(self._sender, (f"runs.{act}",), carry_out, int, (self._filter,))


async def complete_bulk(engine: Asked, request: StartBulkArgs) -> BulkView:
    """Start a bulk action and do all its rounds, so that it needs no process with background duties."""
    bulk = await engine.execute(request, namespace=request.namespace)
    while bulk.state is BulkState.RUNNING:
        # If the store has lost it in a failover, it is started again.
        advanced = await engine.execute(AdvanceBulkArgs(bulk_id=request.bulk_id), namespace=request.namespace)
        bulk = await engine.execute(request, namespace=request.namespace) if advanced is None else advanced
    return bulk


def execution_filter(
    *,
    state: str | None,
    tags: Mapping[str, str] | None,
    since: datetime | timedelta | float | None,
    **conditions: Any,
) -> ExecutionFilter:
    """The filter for the arguments of ``FlowFabric.runs``.

    Raises:
        InvalidInput: there is no such state, a time has no zone, or another value breaks a rule.
    """
    states = [*PublicState, "open", "retrying"]
    if state in ("open", "retrying"):
        conditions[state] = True
    elif state in states:
        conditions["state"] = PublicState(str(state))
    elif state is not None:
        raise refusal("state", state, f"one of {', '.join(states)}")
    if since is not None:
        conditions["since"] = (
            since.isoformat() if isinstance(since, datetime) else f"{milliseconds(since, 'since')}ms"
        )
    wanted = ExecutionFilter(tags=dict(tags or {}), **conditions)
    check(CountExecutionsArgs(filter=wanted))
    wanted.at(0)
    return wanted
