"""The costs of executions, and per-execution cost limits.

An amount is added to its execution and to all ancestors in one commit, which is possible because they share a
partition. A limit therefore bounds a whole tree of executions, wherever they run.

The total of a contended ancestor is split into shares. A split record has not exceeded any limit.
"""

from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.limits import CHILD_DEPTH_MAX, SAFE_INTEGER_MAX, USAGE_DEDUP_MS
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.contracts.spending import (
    Cost,
    OverLimit,
    ReadCostArgs,
    RecordCostArgs,
    RecordCostResult,
    UsageCounted,
)
from flowfabric.core.digests import content_digest
from flowfabric.core.records import Execution, ExecutionCost, Key, key_for
from flowfabric.core.registry import execution_subject, no_subject, rule
from flowfabric.core.rules.shared.shares import (
    count_in_share,
    gather,
    read_total,
    share_with_room,
    should_split,
    split,
)
lazy from flowfabric.core.rules.budgets.manage import require_dimensions
lazy from flowfabric.core.rules.budgets.usage import APPLIED, Deltas, added, without_zeros
lazy from flowfabric.core.rules.shared.fencing import check_lease, spends_for_rollback
lazy from flowfabric.core.rules.shared.idempotency import recall, remember
lazy from flowfabric.core.work import Work

STEPS_MAX: Final = 200
"""The maximum number of steps per execution whose costs are tracked separately."""


def _cost_keys(args: RecordCostArgs | ReadCostArgs) -> tuple[Key, ...]:
    return key_for(ExecutionCost, args.execution_id), execution_subject(args)


@rule(RecordCostArgs, subject=no_subject, reads=_cost_keys)
def record_cost(work: Work, args: RecordCostArgs) -> RecordCostResult:
    """Record a cost that was already incurred, and report whether a limit is now exceeded.

    Raises:
        ExecutionNotFound, ExecutionNotActive, LeaseRevoked, StaleLease: the caller does not hold the lease.
        InvalidInput: a total exceeds 2**53-1, or there are too many dimensions.
    """
    execution = work.execution(args.execution_id, unchecked=True)
    if not args.is_late:
        check_lease(work, execution, args.fence)
    scope, key = f"{args.execution_id}/cost", content_digest((args.dedup_key, args.amounts)).hex()
    costs = cost_chain(work, args.execution_id, args.amounts)
    # The chain is empty if the execution is being deleted.
    if costs and recall(work, scope, key) is None:
        remember(work, scope, key, APPLIED, USAGE_DEDUP_MS)
        add_cost(work, costs, args.amounts, args.step)
    else:
        # The caller cannot tell a repeated cost from a new one, so its write is counted either way.
        presented = work.presented_writes
        work.discard()
        work.presented_writes = presented
    return exceeded_limit(execution, costs, {}) or UsageCounted()


@rule(ReadCostArgs, reads=_cost_keys, query=True)
def read_cost(work: Work, args: ReadCostArgs) -> Cost:
    """Return an execution's own cost, and its total cost including descendants."""
    limits = work.execution(args.execution_id).limits
    cost = work.read(ExecutionCost, args.execution_id)
    if cost is None:
        return Cost(limits=limits)
    return Cost(own=cost.own, tree=read_total(work, cost).tree, limits=cost.limits, steps=cost.steps)


def cost_chain(work: Work, execution_id: str, deltas: Deltas) -> list[ExecutionCost]:
    """Return the cost records of an execution and its ancestors, nearest first, ready to take ``deltas``.

    A record is still split only if this engine's share has room for ``deltas``. The first record, and every
    record that is not split, is an editable copy.
    """
    costs: list[ExecutionCost] = []
    next_id: str | None = execution_id
    while next_id is not None and len(costs) <= CHILD_DEPTH_MAX:
        cost = work.read(ExecutionCost, next_id)
        if cost is None:
            execution = work.read(Execution, next_id)
            if execution is None or execution.removing_since is not None:
                break
            cost = ExecutionCost(
                execution_id=next_id,
                namespace=execution.namespace,
                parent_id=execution.parent_id,
                limits=execution.limits,
            )
        # Stop if the parent was deleted and an execution in another namespace has reused its id.
        if costs and cost.namespace != costs[0].namespace:
            break
        if share_with_room(work, cost, deltas) is None:
            cost = gather(work, cost)
        costs.append(cost if costs and cost.sharing else work.edit(cost))
        next_id = cost.parent_id
    return costs


def with_limited(work: Work, execution_id: str, amounts: Deltas, optional: Deltas) -> Deltas:
    """Return the amounts, with those of ``optional`` that the execution or an ancestor has a limit for."""
    costs = cost_chain(work, execution_id, amounts) if optional else ()
    return amounts | {name: optional[name] for cost in costs for name in cost.limits if name in optional}


def add_cost(work: Work, costs: list[ExecutionCost], deltas: Deltas, step: str) -> None:
    """Add amounts to an execution's own cost, and to the totals that include descendants.

    ``costs`` is the ``cost_chain`` for the same ``deltas``. The total of every record is increased.
    """
    own = costs[0]
    own.own = without_zeros(added(own.own, deltas))
    if step in own.steps or (step and len(own.steps) < STEPS_MAX):
        own.steps = {**own.steps, step: without_zeros(added(own.steps.get(step, {}), deltas))}
    for cost in costs:
        if count_in_share(work, cost, deltas):
            continue
        cost.tree = without_zeros(added(cost.tree, deltas))
        if cost is not own and should_split(work, cost):
            split(work, cost, tree_room(cost), deltas, in_use=cost.tree)


def tree_room(cost: ExecutionCost) -> Deltas:
    """Return how much each dimension of a total can grow without exceeding a limit."""
    names = {**cost.tree, **cost.limits}
    return {name: cost.limits.get(name, SAFE_INTEGER_MAX) - cost.tree.get(name, 0) for name in names}


def exceeded_limit(spender: Execution, costs: list[ExecutionCost], more: Deltas) -> OverLimit | None:
    """Return the first cost limit that would be exceeded by adding the amounts in ``more``, or None.

    The limits of the spending execution are checked first, then those of its ancestors, nearest first.
    ``costs`` must be a ``cost_chain`` for ``more``, or one whose amounts have already been added.
    Compensations are exempt from the limits of the execution being rolled back and of its ancestors.
    """
    if spends_for_rollback(spender):
        link = None if spender.rollback else spender.parent
        costs = costs[: 0 if link is None else link.compensation_depth]
    for cost in costs:
        if cost.sharing is not None:
            continue
        for dimension, limit in cost.limits.items():
            used = cost.tree.get(dimension, 0)
            if used + more.get(dimension, 0) > limit:
                return OverLimit(
                    name=cost.execution_id, dimension=dimension, current_usage=used, hard_limit=limit
                )
    return None


def change_limits(work: Work, execution: Execution, limits: Deltas) -> None:
    """Set the given cost limits, keeping the others. ``execution`` must be an editable copy."""
    limits = {**execution.limits, **limits}
    require_dimensions(limits)
    execution.policy = replace(execution.policy or ExecutionPolicy(), limits=limits)
    cost = work.read(ExecutionCost, execution.execution_id)
    if cost is not None:
        work.edit(gather(work, cost)).limits = limits
