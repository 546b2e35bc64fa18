"""Budgets and quota policies: create, read, report, reset, change limits, remove overrides."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import asdict

from flowfabric.client.budgets import limits_change
from flowfabric.contracts.budgets import (
    AmountByDimension,
    BudgetCreated,
    BudgetLimitsChanged,
    BudgetReset,
    BudgetStatus,
    CreateBudgetArgs,
    GetBudgetStatusArgs,
    RemoveBudgetOverridesArgs,
    ReportUsageAdminArgs,
    ReportUsageResult,
    ResetBudgetArgs,
)
from flowfabric.contracts.ids import Amount, Text
from flowfabric.contracts.overrides import OverridesRemoved, SettingNames
from flowfabric.contracts.quotas import (
    ChangeQuotaLimitsArgs,
    CreateQuotaPolicyArgs,
    QuotaLimitsChanged,
    QuotaPolicyCreated,
    RemoveQuotaOverridesArgs,
)
from flowfabric.server.auth import Role
from flowfabric.server.problems import refused
from flowfabric.server.request import read_as
from flowfabric.server.routing import plain_route, route

if TYPE_CHECKING:
    from starlette.responses import Response

    from flowfabric.server.request import Call

BUDGET = "/v1/budgets/{budget_id}"
QUOTA = "/v1/quotas/{quota_policy_id}"


class BudgetLimits(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """New limits of a budget, by dimension; 0 means none."""

    hard: AmountByDimension = {}
    soft: AmountByDimension = {}
    reason: Text = ""


class QuotaLimits(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """New limits of a quota policy; 0 means none."""

    window_seconds: Amount | None = None
    max_requests_per_window: Amount | None = None
    max_concurrent: Amount | None = None
    reason: Text = ""


class OverrideRemoval(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The settings whose overrides are removed; all of them when none is named."""

    settings: SettingNames = ()
    reason: Text = ""


@route("POST", "/v1/budgets", "create_budget", roles=[Role.OPERATOR], body=CreateBudgetArgs, creates=True)
async def create_budget(call: Call) -> Response:
    """Create a budget; repeating it answers AlreadySatisfied."""
    return await call.relay(created=BudgetCreated)


@route("GET", BUDGET, "get_budget_status", statuses={200: BudgetStatus})
async def read_budget(call: Call) -> Response:
    """Read a budget: its limits, and what has been spent."""
    return call.answer(await call.execute(GetBudgetStatusArgs(budget_id=call.path_id("budget_id"))))


@route(
    "POST", f"{BUDGET}/usage", "report_usage_admin", body=dict[str, Any], statuses={200: ReportUsageResult}
)
async def report_usage(call: Call) -> Response:
    """Report usage in some dimensions; beyond a hard limit nothing of it counts."""
    body = await call.json()
    usage = body.get("dimensions")
    if not isinstance(usage, dict):
        raise refused(422, "invalid JSON: Unprocessable Entity", detail="dimensions: Expected `object`")
    told = {**body, "dimensions": list(usage), "deltas": list(usage.values())}
    command = read_as(ReportUsageAdminArgs, {**told, "budget_id": call.path_id("budget_id")})
    return call.answer(await call.execute(command))


@route("POST", f"{BUDGET}/reset", "reset_budget", statuses={200: BudgetReset})
async def reset_budget(call: Call) -> Response:
    """Begin a new period: what was spent no longer counts."""
    return call.answer(await call.execute(ResetBudgetArgs(budget_id=call.path_id("budget_id"))))


@plain_route(
    "POST", f"{BUDGET}/limits", "change_budget_limits", body=BudgetLimits, answers=BudgetLimitsChanged
)
async def change_budget_limits(call: Call) -> Response:
    """Override limits of a budget; those that are not named stay."""
    budget_id, asked = call.path_id("budget_id"), await call.document(BudgetLimits)
    current = await call.execute_unseen(GetBudgetStatusArgs(budget_id=budget_id))
    return call.answer(await call.execute(limits_change(current, asked.hard, asked.soft, asked.reason)))


@plain_route(
    "POST",
    f"{BUDGET}/remove-overrides",
    "remove_budget_overrides",
    body=OverrideRemoval,
    answers=OverridesRemoved,
)
async def remove_budget_overrides(call: Call) -> Response:
    """Return to the declared limits of a budget."""
    budget_id, asked = call.path_id("budget_id"), await call.document(OverrideRemoval)
    return call.answer(await call.execute(RemoveBudgetOverridesArgs(budget_id=budget_id, **asdict(asked))))


@route(
    "POST",
    "/v1/quotas",
    "create_quota_policy",
    roles=[Role.OPERATOR],
    body=CreateQuotaPolicyArgs,
    creates=True,
)
async def create_quota_policy(call: Call) -> Response:
    """Create a quota policy; repeating it answers AlreadySatisfied."""
    return await call.relay(created=QuotaPolicyCreated)


@plain_route("POST", f"{QUOTA}/limits", "change_quota_limits", body=QuotaLimits, answers=QuotaLimitsChanged)
async def change_quota_limits(call: Call) -> Response:
    """Override limits of a quota policy; those that are not named stay."""
    policy_id, asked = call.path_id("quota_policy_id"), await call.document(QuotaLimits)
    return call.answer(await call.execute(ChangeQuotaLimitsArgs(quota_policy_id=policy_id, **asdict(asked))))


@plain_route(
    "POST",
    f"{QUOTA}/remove-overrides",
    "remove_quota_overrides",
    body=OverrideRemoval,
    answers=OverridesRemoved,
)
async def remove_quota_overrides(call: Call) -> Response:
    """Return to the declared limits of a quota policy."""
    policy_id, asked = call.path_id("quota_policy_id"), await call.document(OverrideRemoval)
    return call.answer(
        await call.execute(RemoveQuotaOverridesArgs(quota_policy_id=policy_id, **asdict(asked)))
    )
