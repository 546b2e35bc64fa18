"""Warnings about names that match nothing, which are usually typing errors.

Kinds, lanes and budget dimensions need no creation, and a change may rightly come before their first use. So
a command that names an unknown one goes ahead, and says so. A warning never makes a command fail: a token
may be allowed to send a change, but not to read the known names.
"""

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress

from flowfabric.cli.output import print_note
from flowfabric.cli.session import pages
from flowfabric.client.unknown_handlers import unknown_handler_warnings
from flowfabric.contracts.budgets import BudgetStatus
from flowfabric.contracts.declarations import HandlerDeclaration, ListDeclarationsArgs
from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.contracts.filters import ExecutionFilter
from flowfabric.contracts.reads import ListExecutionSummariesArgs, ListLanesArgs
from flowfabric.contracts.spending import BudgetSummary, ListBudgetsArgs
from flowfabric.contracts.tenants import TENANT_TAG
from flowfabric.contracts.workers import ListWorkersArgs, WorkerInfo
from flowfabric.errors import FlowFabricError
from flowfabric.util.constants import DEFAULT_LANE
from flowfabric.util.spelling import unknown_name_warnings
lazy from flowfabric.engine.interface import AnyEngine


def warn_of_unknown(names: Iterable[str], known: Collection[str], problem: str) -> None:
    """Print a warning for each name that is not known. ``problem`` is a clause that ends before the name."""
    for warning in unknown_name_warnings(names, known, problem):
        print_note(f"warning: {warning}")


def dimensions_of(budget: BudgetStatus | BudgetSummary) -> set[str]:
    """Return the dimensions that a budget has counted or declares. An override may itself be mistyped."""
    undeclared = {one.setting for one in budget.overrides if one.declared is None}
    overridden = (one.setting.partition(".")[2] for one in budget.overrides)
    named = {*budget.hard_limits, *budget.soft_limits, *overridden}
    declared = {name for name in named if f"hard.{name}" not in undeclared}
    return declared | {name for name, amount in budget.usage.items() if amount}


async def warn_of_unknown_lanes(engine: AnyEngine, namespace: str, lanes: Iterable[str]) -> None:
    """Warn about lanes that are not in use."""
    with suppress(FlowFabricError):
        known = {lane async for page in pages(engine, ListLanesArgs()) for lane in page.lanes}
        if not known.issuperset(lanes):
            known.update(one.lane_id for one in await _declarations(engine, namespace))
            known.update(lane for worker in await _workers(engine) for lane in worker.lanes)
            warn_of_unknown(lanes, known | {DEFAULT_LANE}, "no run, handler or worker uses the lane")


async def warn_of_unknown_handlers(engine: AnyEngine, namespace: str, names: Collection[str]) -> None:
    """Warn about handler names that no worker has declared."""
    for warning in await unknown_handler_warnings(engine.execute, namespace, names):
        print_note(f"warning: {warning}")


async def warn_of_submissions(
    engine: AnyEngine, namespace: str, submissions: Sequence[CreateExecutionArgs]
) -> None:
    """Warn about the unknown kinds, lanes and limit dimensions of runs that are about to be submitted."""
    policies = [one.policy for one in submissions if one.policy is not None]
    kinds = {one.execution_kind for one in submissions}
    kinds.update(policy.on_failure.kind for policy in policies if policy.on_failure is not None)
    if lanes := {one.lane_id for one in submissions} - {DEFAULT_LANE}:
        await warn_of_unknown_lanes(engine, namespace, lanes)
    await warn_of_unknown_handlers(engine, namespace, kinds)
    with suppress(FlowFabricError):
        if dimensions := {name for policy in policies for name in policy.limits or ()}:
            budgets = [
                one async for page in pages(engine, ListBudgetsArgs(), "after") for one in page.budgets
            ]
            known = {name for budget in budgets for name in dimensions_of(budget)}
            for declaration in await _declarations(engine, namespace):
                known.update((declaration.policy and declaration.policy.limits) or ())
            if known:
                warn_of_unknown(dimensions, known, "no budget or handler has the dimension")


async def warn_of_unmatched(engine: AnyEngine, namespace: str, selection: ExecutionFilter) -> None:
    """Say which names in a filter that has matched nothing belong to no retained run at all."""

    async def is_unused(condition: ExecutionFilter) -> bool:
        page = await engine.execute(ListExecutionSummariesArgs(filter=condition, limit=1))
        return not page.executions and page.next_cursor is None

    conditions = {
        f"has the key {selection.idempotency_key!r}": ExecutionFilter(
            idempotency_key=selection.idempotency_key
        ),
        f"is of the schedule {selection.schedule!r}": ExecutionFilter(schedule=selection.schedule),
        f"has the parent {selection.parent_id}": ExecutionFilter(parent_id=selection.parent_id),
    }
    for key, value in selection.tags.items():
        clause = f"has the tenant {value!r}" if key == TENANT_TAG else f"has the tag {f'{key}={value}'!r}"
        conditions[clause] = ExecutionFilter(tags={key: value})
    with suppress(FlowFabricError):
        for clause, condition in conditions.items():
            if condition != ExecutionFilter() and await is_unused(condition):
                print_note(f"warning: no retained run {clause}.")
        if selection.kind is not None and await is_unused(ExecutionFilter(kind=selection.kind)):
            kinds = {one.kind for one in await _declarations(engine, namespace)}
            warn_of_unknown([selection.kind], kinds, "no retained run or worker has the handler")
    if selection.lane is not None:
        await warn_of_unknown_lanes(engine, namespace, [selection.lane])


async def _declarations(engine: AnyEngine, namespace: str) -> list[HandlerDeclaration]:
    query = ListDeclarationsArgs(namespace=namespace)
    return [info.declaration async for page in pages(engine, query) for info in page.declarations]


async def _workers(engine: AnyEngine) -> list[WorkerInfo]:
    return [worker async for page in pages(engine, ListWorkersArgs()) for worker in page.workers]
