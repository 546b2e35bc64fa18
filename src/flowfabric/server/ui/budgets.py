"""Budgets: what is spent, reserved and left, who has spent most, and changing the limits."""

from __future__ import annotations

from typing import Final

from flowfabric.contracts.budgets import ChangeBudgetLimitsArgs, GetBudgetStatusArgs
from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.contracts.spending import BudgetsPage, ListBudgetsArgs, ListTopSpendersArgs
from flowfabric.server.calls import whole
from flowfabric.server.problems import refused
from flowfabric.server.ui.routing import Context, Dialog, action, page
from flowfabric.server.ui.visit import Said, Visit

BUDGETS_SHOWN: Final = 25


async def _listed(visit: Visit) -> BudgetsPage:
    return await visit.read(ListBudgetsArgs(after=visit.query("cursor"), limit=BUDGETS_SHOWN))


@page("budgets", "budgets", "list_budgets", probe=_listed, query=("cursor", "top"))
async def budgets(visit: Visit) -> Context:
    """Read a page of budgets, and the top spenders of the one that ``top=`` names."""
    top = visit.query("top")
    return {
        "listed": await _listed(visit),
        "top": top and await visit.read(ListTopSpendersArgs(budget_id=top)),
        "live": {"cursor": visit.query("cursor")},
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
        await visit.execute(
            ChangeBudgetLimitsArgs(
                budget_id=budget.budget_id,
                dimensions=dimensions,
                hard_limits=tuple(map(typed_limit, dimensions)),
                soft_limits=tuple(budget.soft_limits.get(dimension, 0) for dimension in dimensions),
                reason=reason,
            )
        )
        return Said(f"The limits of {name} are changed.")

    return Dialog(
        title=f"Change the limits of {name}",
        text="Work that waits for this budget goes on as soon as it fits. 0 means no limit.",
        button="Change the limits",
        act=act,
        template="limits_dialog",
        context={"budget": budget, "dimensions": dimensions},
    )
