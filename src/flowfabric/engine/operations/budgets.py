"""Listing budgets and their top spenders."""

import math
from contextlib import suppress
from typing import Final

from flowfabric import errors
from flowfabric.contracts.spending import (
    BudgetsPage,
    BudgetSummary,
    ListBudgetsArgs,
    ListTopSpendersArgs,
    Spender,
    TopSpenders,
)
from flowfabric.core.indexes import DUE_LEDGER, SPENDERS, index_scope
from flowfabric.core.projection import project
from flowfabric.core.records import (
    ADMIN,
    FORGOTTEN,
    Budget,
    BudgetLedger,
    BudgetUsage,
    Execution,
    budget_identity,
    key_for,
    share_keys,
)
from flowfabric.core.rules.shared.shares import with_shares
from flowfabric.core.waiting_causes import awaited_budget
from flowfabric.core.work import Envelope
from flowfabric.engine.operations.lists import load_all, load_executions, load_records, members
from flowfabric.engine.operations.registry import operation
from flowfabric.engine.shares import add_shares
from flowfabric.stores.scan import rows_of
lazy from flowfabric.core.rules.budgets.manage import applies_to, shown_times
lazy from flowfabric.engine.context import Context
lazy from flowfabric.engine.operations.limit_waiters import budget_waiter_scopes

PAGE: Final = 500
WAITING_COUNTED: Final = 1_000


@operation(ListBudgetsArgs)
async def list_budgets(engine: Context, args: ListBudgetsArgs, envelope: Envelope) -> BudgetsPage:
    """Return a page of budgets with their usage, sorted by name within the page."""
    namespace = args.namespace or envelope.namespace
    if envelope.namespace not in (None, namespace):
        raise errors.InvalidInput(field="namespace", value=namespace, rule=f"must be {envelope.namespace!r}")
    after = "" if args.after is None else budget_identity(args.after)
    # Find the budgets through the `DUE_LEDGER` index, which has one row per budget. Listing record keys
    # instead could scan the store's whole history.
    ids = sorted({row[3] async for row in rows_of(engine.store, [(DUE_LEDGER, "")]) if row[3] > after})
    matching: list[Budget] = []
    for start in range(0, len(ids), PAGE):
        records = await load_all(engine.store, Budget, ids[start : start + PAGE])
        matching += [record for record in records if namespace in (None, record.namespace)]
        if len(matching) > args.limit:
            break
    budgets = sorted(matching[: args.limit], key=lambda budget: (budget.namespace, budget.name))
    stored = await load_all(engine.store, BudgetUsage, [budget.identity for budget in budgets])
    usages = {usage.budget_id: usage for usage in await add_shares(engine.store, stored)}
    now = await engine.store.now()
    summaries = [
        project(
            BudgetSummary,
            budget,
            usage=usage.usage,
            reserved=usage.reserved,
            waiting=await _count_waiting(engine, budget),
            **shown_times(budget, now),
        )
        for budget in budgets
        if (usage := usages.get(budget.budget_id))
    ]
    next_after = matching[args.limit - 1].budget_id if len(matching) > args.limit else None
    return BudgetsPage(budgets=tuple(summaries), next_after=next_after)


async def _count_waiting(engine: Context, budget: Budget) -> int:
    waiting = set[str]()
    for scope in await budget_waiter_scopes(engine, budget.budget_id):
        waiting.update(members(await engine.store.read_index(*scope, limit=WAITING_COUNTED)))
    return min(len(waiting), WAITING_COUNTED)


@operation(ListTopSpendersArgs)
async def list_top_spenders(engine: Context, args: ListTopSpendersArgs, envelope: Envelope) -> TopSpenders:
    """Return the largest spenders of a budget since its last reset, including expired amounts."""
    budget, usage = await require_budget(engine, args.budget_id, envelope.namespace)
    used = usage.usage if usage else {}
    dimension = args.dimension or max(
        sorted(used), key=lambda name: used[name] / (budget.hard_limits.get(name) or math.inf), default=""
    )
    scope = index_scope(budget.budget_id, str(budget.period), dimension)
    rows = await engine.store.read_index(SPENDERS, scope, limit=args.limit, descending=True)
    ledgers = await load_all(engine.store, BudgetLedger, members(rows))
    ids = [ledger.spender for ledger in ledgers if ledger.spender not in (ADMIN, FORGOTTEN)]
    kinds = {
        execution.execution_id: execution.execution_kind
        for execution in await load_executions(engine, ids, budget.namespace)
    }
    spenders = (
        Spender(spender=ledger.spender, execution_kind=kinds.get(ledger.spender, ""), spent=ledger.spent)
        for ledger in ledgers
    )
    return TopSpenders(dimension=dimension, spenders=tuple(spenders))


async def load_awaited_budget(engine: Context, execution: Execution) -> tuple[Budget, BudgetUsage] | None:
    """Load the budget that an execution waits for and its usage, or return None if there is none."""
    if budget_id := awaited_budget(execution):
        with suppress(errors.BudgetNotFound):
            budget, usage = await require_budget(engine, budget_id, None)
            if usage is not None and applies_to(budget, execution):
                return budget, usage
    return None


async def require_budget(
    engine: Context, budget_id: str, namespace: str | None
) -> tuple[Budget, BudgetUsage | None]:
    """Load a budget of the namespace and its usage from one snapshot, or raise ``BudgetNotFound``."""
    keys = [key_for(kind, budget_identity(budget_id)) for kind in (Budget, BudgetUsage)]
    budget, usage = await load_records(engine.store, keys)
    if isinstance(usage, BudgetUsage) and usage.sharing is not None:
        budget, usage, *shares = await load_records(engine.store, [*keys, *share_keys(usage.key)])
        if isinstance(usage, BudgetUsage):
            usage = with_shares(usage, shares)
    if not isinstance(budget, Budget) or namespace not in (None, budget.namespace):
        raise errors.BudgetNotFound(budget_id=budget_id)
    return budget, usage if isinstance(usage, BudgetUsage) else None
