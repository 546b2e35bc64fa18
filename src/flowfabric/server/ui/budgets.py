"""Budgets: what is spent, reserved and left, the top spenders, and overrides. The page lists quotas, too."""

from __future__ import annotations

from typing import Final

from flowfabric.client.budgets import limits_change
from flowfabric.contracts.budgets import GetBudgetStatusArgs, RemoveBudgetOverridesArgs
from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.contracts.quotas import ListQuotaPoliciesArgs, QuotaPoliciesPage
from flowfabric.contracts.spending import BudgetsPage, ListBudgetsArgs, ListTopSpendersArgs
from flowfabric.server.problems import refused
from flowfabric.server.request import whole
from flowfabric.server.ui.overrides import removal_dialog
from flowfabric.server.ui.request import Said, Visit
from flowfabric.server.ui.routing import Context, Dialog, action, page

BUDGETS_SHOWN: Final = 25


async def _listed(visit: Visit) -> tuple[BudgetsPage, QuotaPoliciesPage]:
    return (
        await visit.read(ListBudgetsArgs(after=visit.query("cursor"), limit=BUDGETS_SHOWN)),
        await visit.read(ListQuotaPoliciesArgs(cursor=visit.query("quotas"), limit=BUDGETS_SHOWN)),
    )


@page("budgets", "budgets", "list_budgets", probe=_listed, query=("cursor", "quotas", "top"))
async def budgets(visit: Visit) -> Context:
    """Read a page of budgets and quotas, and the top spenders of the budget that ``top=`` names."""
    top = visit.query("top")
    listed, quotas = await _listed(visit)
    return {
        "listed": listed,
        "quotas": quotas,
        "top": top and await visit.read(ListTopSpendersArgs(budget_id=top)),
        "live": {"cursor": visit.query("cursor"), "quotas": visit.query("quotas")},
    }


@action("budgets/{budget_id}/limits", "change_budget_limits", fields={"limit.*": ()})
async def change_limits(visit: Visit) -> Dialog:
    """Change the hard limits of a budget. Its soft limits stay."""
    budget = await visit.read(GetBudgetStatusArgs(budget_id=visit.path_id("budget_id")))
    dimensions = tuple({**budget.hard_limits, **budget.soft_limits, **budget.usage})
    name = budget.name or budget.budget_id

    def typed_limit(dimension: str) -> int:
        limit = whole(visit.form.get(f"limit.{dimension}", ""), SAFE_INTEGER_MAX)
        if limit is None:
            raise refused(400, f"The limit of {dimension} must be a whole number.")
        return limit

    async def act(reason: str) -> Said:
        typed = {dimension: typed_limit(dimension) for dimension in dimensions}
        changed = {key: limit for key, limit in typed.items() if limit != budget.hard_limits.get(key, 0)}
        await visit.execute(limits_change(budget, changed, {}, reason))
        return Said(f"Changed the limits of {name}.")

    return Dialog(
        title=f"Change the limits of {name}",
        text="Executions blocked by this budget resume once the limits allow. 0 means no limit.",
        button="Change the limits",
        act=act,
        template="limits_dialog",
        context={"budget": budget, "dimensions": dimensions},
    )


@action("budgets/{budget_id}/remove-overrides", "remove_budget_overrides", query=("setting",))
async def remove_budget_overrides(visit: Visit) -> Dialog:
    """Return to a declared limit."""
    budget = await visit.read(GetBudgetStatusArgs(budget_id=visit.path_id("budget_id")))
    command = RemoveBudgetOverridesArgs(budget_id=budget.budget_id)
    return removal_dialog(visit, budget.name or budget.budget_id, budget.overrides, command)
