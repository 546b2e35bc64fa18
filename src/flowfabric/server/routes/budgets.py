"""Routes for budgets and quota policies."""

from typing import Annotated, Any, TypeAlias

import msgspec
from msgspec.structs import asdict
from starlette.responses import Response

from flowfabric.client.budgets import limits_change, quota_change
from flowfabric.contracts.budgets import (
    BudgetCreated,
    BudgetHeld,
    BudgetLimitsChanged,
    BudgetReset,
    BudgetStatus,
    CreateBudgetArgs,
    GetBudgetStatusArgs,
    HoldBudgetArgs,
    RemoveBudgetOverridesArgs,
    ReportUsageAdminArgs,
    ReportUsageResult,
    ResetBudgetArgs,
)
from flowfabric.contracts.ids import Amount, DurationMs, Name, Text
from flowfabric.contracts.limits import DIMENSIONS_MAX
from flowfabric.contracts.overrides import OverridesRemoved, SettingNames
from flowfabric.contracts.quotas import (
    CreateQuotaPolicyArgs,
    QuotaLimitsChanged,
    QuotaPolicyCreated,
    RemoveQuotaOverridesArgs,
)
from flowfabric.server.auth import Role
from flowfabric.server.problems import refused
from flowfabric.server.request import ApiRequest, read_as
from flowfabric.server.routing import plain_route, route

BUDGET = "/v1/budgets/{budget_id}"
QUOTA = "/v1/quotas/{quota_policy_id}"

_LimitByDimension: TypeAlias = Annotated[dict[Name, Amount | None], msgspec.Meta(max_length=DIMENSIONS_MAX)]


class BudgetLimits(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """New limits for a budget, by dimension. 0 allows nothing, and null means no limit."""

    hard: _LimitByDimension = {}
    soft: _LimitByDimension = {}
    reason: Text = ""


class BudgetHold(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """A hold of a budget. More than five minutes count as five minutes."""

    duration_ms: DurationMs
    reason: Text = ""


class QuotaLimits(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """New limits for a quota policy. 0 allows nothing, and null means no limit."""

    window_seconds: Amount | None = None
    max_requests_per_window: Amount | msgspec.UnsetType | None = msgspec.UNSET
    max_concurrent: Amount | msgspec.UnsetType | None = msgspec.UNSET
    reason: Text = ""


class OverrideRemoval(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The settings whose overrides to remove. An empty list removes all overrides."""

    settings: SettingNames = ()
    reason: Text = ""


@route("POST", "/v1/budgets", "create_budget", roles=[Role.OPERATOR], body=CreateBudgetArgs, creates=True)
async def create_budget(request: ApiRequest) -> Response:
    """Create a budget. Repeating the request returns AlreadySatisfied."""
    return await request.relay(created=BudgetCreated)


@route("GET", BUDGET, "get_budget_status", statuses={200: BudgetStatus})
async def read_budget(request: ApiRequest) -> Response:
    """Read a budget's limits and usage."""
    return request.respond(await request.execute(GetBudgetStatusArgs(budget_id=request.path_id("budget_id"))))


@route(
    "POST", f"{BUDGET}/usage", "report_usage_admin", body=dict[str, Any], statuses={200: ReportUsageResult}
)
async def report_usage(request: ApiRequest) -> Response:
    """Report usage against a budget. A report that would exceed a hard limit is not counted at all."""
    body = await request.json()
    usage = body.get("dimensions")
    if not isinstance(usage, dict):
        raise refused(422, "invalid JSON: Unprocessable Entity", detail="dimensions: Expected `object`")
    fields = {**body, "dimensions": list(usage), "deltas": list(usage.values())}
    command = read_as(ReportUsageAdminArgs, {**fields, "budget_id": request.path_id("budget_id")})
    return request.respond(await request.execute(command))


@route("POST", f"{BUDGET}/reset", "reset_budget", statuses={200: BudgetReset})
async def reset_budget(request: ApiRequest) -> Response:
    """Reset a budget's usage and start a new period."""
    return request.respond(await request.execute(ResetBudgetArgs(budget_id=request.path_id("budget_id"))))


@plain_route("POST", f"{BUDGET}/hold", "hold_budget", body=BudgetHold, returns=BudgetHeld)
async def hold_budget(request: ApiRequest) -> Response:
    """Grant no reservation of a budget with per_ms for a time. A longer hold stays in force."""
    budget_id, hold = request.path_id("budget_id"), await request.document(BudgetHold)
    return request.respond(await request.execute(HoldBudgetArgs(budget_id=budget_id, **asdict(hold))))


@plain_route(
    "POST", f"{BUDGET}/limits", "change_budget_limits", body=BudgetLimits, returns=BudgetLimitsChanged
)
async def change_budget_limits(request: ApiRequest) -> Response:
    """Override a budget's limits. Limits that are not named stay unchanged."""
    budget_id, limits = request.path_id("budget_id"), await request.document(BudgetLimits)
    return request.respond(
        await request.execute(limits_change(budget_id, limits.hard, limits.soft, limits.reason))
    )


@plain_route(
    "POST",
    f"{BUDGET}/remove-overrides",
    "remove_budget_overrides",
    body=OverrideRemoval,
    returns=OverridesRemoved,
)
async def remove_budget_overrides(request: ApiRequest) -> Response:
    """Restore a budget's declared limits."""
    budget_id, removal = request.path_id("budget_id"), await request.document(OverrideRemoval)
    return request.respond(
        await request.execute(RemoveBudgetOverridesArgs(budget_id=budget_id, **asdict(removal)))
    )


@route(
    "POST",
    "/v1/quotas",
    "create_quota_policy",
    roles=[Role.OPERATOR],
    body=CreateQuotaPolicyArgs,
    creates=True,
)
async def create_quota_policy(request: ApiRequest) -> Response:
    """Create a quota policy. Repeating the request returns AlreadySatisfied."""
    return await request.relay(created=QuotaPolicyCreated)


@plain_route("POST", f"{QUOTA}/limits", "change_quota_limits", body=QuotaLimits, returns=QuotaLimitsChanged)
async def change_quota_limits(request: ApiRequest) -> Response:
    """Override a quota policy's limits. Limits that are not named stay unchanged."""
    policy_id, limits = request.path_id("quota_policy_id"), await request.document(QuotaLimits)
    given = limits.max_requests_per_window, limits.max_concurrent
    requests, concurrent = (... if limit is msgspec.UNSET else limit for limit in given)
    change = quota_change(policy_id, limits.window_seconds, requests, concurrent, limits.reason)
    return request.respond(await request.execute(change))


@plain_route(
    "POST",
    f"{QUOTA}/remove-overrides",
    "remove_quota_overrides",
    body=OverrideRemoval,
    returns=OverridesRemoved,
)
async def remove_quota_overrides(request: ApiRequest) -> Response:
    """Restore a quota policy's declared limits."""
    policy_id, removal = request.path_id("quota_policy_id"), await request.document(OverrideRemoval)
    return request.respond(
        await request.execute(RemoveQuotaOverridesArgs(quota_policy_id=policy_id, **asdict(removal)))
    )
