"""Adding up the costs of executions by tag.

An execution's total includes its descendants, so a selected execution is skipped if one of its ancestors
matches the filter too. That test reads the ancestors themselves, so it does not depend on the pages' order.
"""

import re
from collections import defaultdict
from typing import Final

import msgspec

from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.contracts.spending import CostsPage, SumCostsArgs
from flowfabric.core.records import ExecutionCost, Sharing
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.lists import load_all, load_many, members
from flowfabric.engine.operations.registry import operation
from flowfabric.engine.operations.search import Search
from flowfabric.engine.shares import add_shares
from flowfabric.errors import InvalidInput
lazy from flowfabric.engine.context import Context

RUNS_PER_CALL: Final = 3_000
_CURSOR: Final = re.compile(r"([0-9]{1,15})@(.+)")
"""The time of the first request, which keeps a relative ``since`` fixed, and the cursor of the search."""


class _TreeCost(msgspec.Struct, gc=False):
    """The fields of an ``ExecutionCost`` that a sum needs. The costs of each step can be far larger."""

    execution_id: str
    tree: dict[str, int] = {}
    sharing: Sharing | None = None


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
    scan = await search.scan(criteria, cursor, RUNS_PER_CALL)
    # The costs are read first: they are small, and an execution without costs need not be decoded.
    spent = await _tree_costs(engine, members(scan.rows))

    totals: dict[str, dict[str, int]] = defaultdict(lambda: defaultdict(int))
    async for spenders in scan.batches("tags", among=spent):
        for execution in await search.topmost(spenders, criteria):
            total = totals[execution.tags.get(args.by, "")]
            for name, amount in spent[execution.execution_id].items():
                total[name] += amount
    return CostsPage(
        costs={
            value: {name: min(amount, SAFE_INTEGER_MAX) for name, amount in sorted(totals[value].items())}
            for value in sorted(totals)
        },
        next_cursor=scan.next_cursor and f"{now}@{scan.next_cursor}",
    )


async def _tree_costs(engine: Context, ids: list[str]) -> dict[str, dict[str, int]]:
    """Return the costs of the executions that have any, each with those of its descendants."""
    costs = await load_many(engine.store, ExecutionCost, ids, _TreeCost)
    split_ids = [cost.execution_id for cost in costs if cost.sharing]
    split = await add_shares(engine.store, await load_all(engine.store, ExecutionCost, split_ids))
    spent = {cost.execution_id: cost.tree for cost in costs if cost.tree and not cost.sharing}
    return spent | {cost.execution_id: cost.tree for cost in split if cost.tree}
