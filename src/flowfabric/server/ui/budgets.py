"""The page that lists budgets and quotas, and the actions that change a budget's limits."""

from typing import Final

from flowfabric.client.budgets import as_stated, limits_change
from flowfabric.contracts.budgets import GetBudgetStatusArgs, RemoveBudgetOverridesArgs
from flowfabric.contracts.quotas import ListQuotaPoliciesArgs, QuotaPoliciesPage
from flowfabric.contracts.spending import BudgetsPage, ListBudgetsArgs, ListTopSpendersArgs
from flowfabric.server.ui.forms import edited_limit
from flowfabric.server.ui.overrides import removal_dialog
from flowfabric.server.ui.quotas import read_use
from flowfabric.server.ui.request import FlashMessage, PageRequest
from flowfabric.server.ui.routing import Context, Dialog, action, page
from flowfabric.server.ui.spending import spending_charts

BUDGETS_SHOWN: Final = 25


async def _read_lists(request: PageRequest) -> tuple[BudgetsPage, QuotaPoliciesPage]:
    return (
        await request.read(ListBudgetsArgs(after=request.query("cursor"), limit=BUDGETS_SHOWN)),
        await request.read(ListQuotaPoliciesArgs(cursor=request.query("quotas"), limit=BUDGETS_SHOWN)),
    )


async def _probe(request: PageRequest) -> object:
    listed, quotas = await _read_lists(request)
    return listed, quotas, await read_use(request, quotas)


@page("budgets", "budgets", "list_budgets", probe=_probe, query=("cursor", "quotas", "top", "since"))
async def budgets(request: PageRequest) -> Context:
    """Show a page of budgets and quotas, and the top spenders of the budget named by ``top=``."""
    top = request.query("top")
    listed, quotas = await _read_lists(request)
    return {
        "listed": listed,
        "as_stated": as_stated,
        "quotas": quotas,
        "quota_use": await read_use(request, quotas),
        "top": top and await request.read(ListTopSpendersArgs(budget_id=top)),
        **await spending_charts(request, listed.budgets),
        "live": {"cursor": request.query("cursor"), "quotas": request.query("quotas"), "tallies": 1},
    }


@action("budgets/{budget_id}/limits", "change_budget_limits", fields={"limit.*": (), "shown.*": ()})
async def change_limits(request: PageRequest) -> Dialog:
    """Change a budget's hard limits, leaving its soft limits unchanged."""
    budget = await request.read(GetBudgetStatusArgs(budget_id=request.path_id("budget_id")))
    dimensions = tuple({**budget.hard_limits, **budget.soft_limits, **budget.usage})
    name, current = budget.name or budget.budget_id, as_stated(budget).hard_limits

    async def act(reason: str) -> FlashMessage:
        limits = {
            key: edited_limit(request, f"limit.{key}", f"The limit for {key}", current.get(key))
            for key in dimensions
        }
        changed = {key: limit for key, limit in limits.items() if limit is not ...}
        if not changed:
            return FlashMessage(f"No limit of {name} was changed.")
        await request.execute(limits_change(budget.budget_id, changed, {}, reason))
        return FlashMessage(f"Changed the limits of {name}.")

    return Dialog(
        title=f"Change the limits of {name}",
        text="Runs that wait for this budget continue once the limits allow. "
        "0 allows nothing, and an empty field means no limit.",
        button="Change the limits",
        act=act,
        template="limits_dialog",
        context={"budget": budget, "dimensions": dimensions, "current": current},
    )


@action("budgets/{budget_id}/remove-overrides", "remove_budget_overrides", query=("setting",))
async def remove_budget_overrides(request: PageRequest) -> Dialog:
    """Restore a budget's declared limits."""
    budget = await request.read(GetBudgetStatusArgs(budget_id=request.path_id("budget_id")))
    command = RemoveBudgetOverridesArgs(budget_id=budget.budget_id)
    return removal_dialog(request, budget.name or budget.budget_id, budget.overrides, command)
