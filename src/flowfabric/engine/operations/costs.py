"""Adding up the costs of executions by tag.

An execution's total includes its descendants, so a selected execution is skipped if one of its ancestors
matches the filter too. That test reads the ancestors themselves, so it does not depend on the pages' order.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Final

from flowfabric.contracts.limits import CHILD_DEPTH_MAX, SAFE_INTEGER_MAX
from flowfabric.contracts.spending import CostsPage, SumCostsArgs
from flowfabric.core import filters
from flowfabric.core.records import Execution, ExecutionCost
from flowfabric.core.rules.lanes import under_lane
from flowfabric.engine.operations.lists import lanes_set, load_all, load_executions
from flowfabric.engine.operations.registry import operation
from flowfabric.engine.operations.search import Search
from flowfabric.engine.shares import add_shares
from flowfabric.errors import InvalidInput

if TYPE_CHECKING:
    from flowfabric.contracts.filters import ExecutionFilter
    from flowfabric.core.work import Envelope
    from flowfabric.engine.context import Context

RUNS_PER_CALL: Final = 5_000
_CURSOR: Final = re.compile(r"([0-9]{1,15})@(.+)")
"""The time of the first request, which keeps a relative ``since`` fixed, and the cursor of the search."""


@operation(SumCostsArgs)
async def sum_costs(engine: Context, args: SumCostsArgs, envelope: Envelope) -> CostsPage:
    """Add up the costs of one page of the executions that match a filter."""
    if not args.cursor:
        now, cursor = await engine.store.now(), None
    elif parts := _CURSOR.fullmatch(args.cursor):
        now, cursor = int(parts[1]), parts[2]
    else:
        raise InvalidInput(field="cursor", value=repr(args.cursor[:64]), rule="the previous page's cursor")
    criteria = args.filter.at(now)
    search = await Search.begin(engine, envelope.namespace)
    page = await search.page(criteria, cursor, RUNS_PER_CALL)
    selected = {execution.execution_id: execution for execution in page.executions}
    costs = await load_all(engine.store, ExecutionCost, selected)
    spenders = [selected[cost.execution_id] for cost in costs]
    topmost = await _topmost(engine, spenders, criteria, envelope.namespace)

    totals: dict[str, Counter[str]] = defaultdict(Counter)
    for cost in await add_shares(engine.store, (cost for cost in costs if cost.execution_id in topmost)):
        if cost.tree:
            totals[selected[cost.execution_id].tags.get(args.by, "")].update(cost.tree)
    return CostsPage(
        costs={
            value: {name: min(amount, SAFE_INTEGER_MAX) for name, amount in sorted(totals[value].items())}
            for value in sorted(totals)
        },
        next_cursor=page.next_cursor and f"{now}@{page.next_cursor}",
    )


async def _topmost(
    engine: Context, executions: list[Execution], criteria: ExecutionFilter, namespace: str | None
) -> set[str]:
    """Return the ids of the executions that have no ancestor which matches the filter."""
    topmost = {execution.execution_id for execution in executions}
    next_ancestors = {child.execution_id: child.parent_id for child in executions if child.parent_id}
    lanes = await lanes_set(engine, namespace) if next_ancestors else {}
    for _ in range(CHILD_DEPTH_MAX):
        loaded = await load_executions(engine, set(next_ancestors.values()), namespace)
        matching = {
            parent.execution_id
            for parent in loaded
            if filters.matches(under_lane(parent, lanes.get((parent.namespace, parent.lane_id))), criteria)
        }
        topmost -= {child for child, ancestor in next_ancestors.items() if ancestor in matching}
        above = {parent.execution_id: parent.parent_id for parent in loaded if parent.parent_id}
        next_ancestors = {
            child: above[ancestor]
            for child, ancestor in next_ancestors.items()
            if child in topmost and ancestor in above
        }
        if not next_ancestors:
            break
    return topmost
