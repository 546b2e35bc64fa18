"""Budgets and quota policies: create, look, report, reset."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from flowfabric.contracts.budgets import (
    BudgetCreated,
    BudgetReset,
    BudgetStatus,
    CreateBudgetArgs,
    GetBudgetStatusArgs,
    ReportUsageAdminArgs,
    ReportUsageResult,
    ResetBudgetArgs,
)
from flowfabric.contracts.quotas import CreateQuotaPolicyArgs, QuotaPolicyCreated
from flowfabric.server.access import Role
from flowfabric.server.calls import read_as
from flowfabric.server.problems import refused
from flowfabric.server.routing import route

if TYPE_CHECKING:
    from starlette.responses import Response

    from flowfabric.server.calls import Call

BUDGET = "/v1/budgets/{budget_id}"


@route("POST", "/v1/budgets", Role.OPERATOR, body=CreateBudgetArgs, creates=True)
async def create_budget(call: Call) -> Response:
    """Create a budget; repeating it answers AlreadySatisfied."""
    return await call.relay(created=BudgetCreated)


@route("GET", BUDGET, Role.READ, statuses={200: BudgetStatus})
async def read_budget(call: Call) -> Response:
    """Read a budget: its limits, and what has been spent."""
    return call.answer(await call.execute(GetBudgetStatusArgs(budget_id=call.path_id("budget_id"))))


@route("POST", f"{BUDGET}/usage", Role.OPERATOR, body=dict[str, Any], statuses={200: ReportUsageResult})
async def report_usage(call: Call) -> Response:
    """Report usage in some dimensions; beyond a hard limit nothing of it counts."""
    body = await call.json()
    usage = body.get("dimensions")
    if not isinstance(usage, dict):
        raise refused(422, "invalid JSON: Unprocessable Entity", detail="dimensions: Expected `object`")
    told = {**body, "dimensions": list(usage), "deltas": list(usage.values())}
    command = read_as(ReportUsageAdminArgs, {**told, "budget_id": call.path_id("budget_id")})
    return call.answer(await call.execute(command))


@route("POST", f"{BUDGET}/reset", Role.OPERATOR, statuses={200: BudgetReset})
async def reset_budget(call: Call) -> Response:
    """Begin a new period: what was spent no longer counts."""
    return call.answer(await call.execute(ResetBudgetArgs(budget_id=call.path_id("budget_id"))))


@route("POST", "/v1/quotas", Role.OPERATOR, body=CreateQuotaPolicyArgs, creates=True)
async def create_quota_policy(call: Call) -> Response:
    """Create a quota policy; repeating it answers AlreadySatisfied."""
    return await call.relay(created=QuotaPolicyCreated)
