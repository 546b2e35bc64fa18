"""Quotas, which the page of budgets lists: changing their limits, and removing overrides."""

from __future__ import annotations

from typing import Final

from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.contracts.quotas import (
    ChangeQuotaLimitsArgs,
    QuotaPolicyLimits,
    ReadQuotaPolicyLimitsArgs,
    RemoveQuotaOverridesArgs,
)
from flowfabric.server.problems import refused
from flowfabric.server.request import whole
from flowfabric.server.ui.overrides import removal_dialog
from flowfabric.server.ui.request import Said, Visit
from flowfabric.server.ui.routing import Dialog, action

LIMITS: Final = {
    "max_concurrent": "Concurrent executions",
    "max_requests_per_window": "Claims per window",
    "window_seconds": "Window in seconds",
}


@action("quotas/{quota_policy_id}/limits", "change_quota_limits", fields=dict.fromkeys(LIMITS, ()))
async def change_quota_limits(visit: Visit) -> Dialog:
    """Override the limits of a quota."""
    quota = await _named(visit)
    name = quota.name or quota.quota_policy_id

    async def act(reason: str) -> Said:
        typed = {field: whole(visit.form.get(field, ""), SAFE_INTEGER_MAX) for field in LIMITS}
        for field, label in LIMITS.items():
            if typed[field] is None:
                raise refused(400, f"{label} must be a whole number.")
        await visit.execute(
            ChangeQuotaLimitsArgs(quota_policy_id=quota.quota_policy_id, reason=reason, **typed)
        )
        return Said(f"Changed the limits of {name}.")

    return Dialog(
        title=f"Change the limits of {name}",
        text="Waiting executions start once the limits allow; running ones continue. 0 means no limit.",
        button="Change the limits",
        act=act,
        template="quota_dialog",
        context={"quota": quota, "limits": LIMITS},
    )


@action("quotas/{quota_policy_id}/remove-overrides", "remove_quota_overrides", query=("setting",))
async def remove_quota_overrides(visit: Visit) -> Dialog:
    """Return to a declared limit."""
    quota = await _named(visit)
    command = RemoveQuotaOverridesArgs(quota_policy_id=quota.quota_policy_id)
    return removal_dialog(visit, quota.name or quota.quota_policy_id, quota.overrides, command)


async def _named(visit: Visit) -> QuotaPolicyLimits:
    return await visit.read(ReadQuotaPolicyLimitsArgs(quota_policy_id=visit.path_id("quota_policy_id")))
