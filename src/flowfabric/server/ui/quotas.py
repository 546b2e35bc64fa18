"""A quota's use, and the actions that change its limits and overrides. The budgets page lists quotas."""

from typing import Final

from flowfabric.client.budgets import quota_change
from flowfabric.contracts.quotas import (
    ListQuotaKeysArgs,
    QuotaKeys,
    QuotaPoliciesPage,
    QuotaPolicyLimits,
    ReadQuotaPolicyLimitsArgs,
    RemoveQuotaOverridesArgs,
)
from flowfabric.server.ui.forms import edited_limit
from flowfabric.server.ui.overrides import removal_dialog
from flowfabric.server.ui.request import FlashMessage, PageRequest
from flowfabric.server.ui.routing import Dialog, action

LIMITS: Final = {
    "max_concurrent": "Concurrent runs",
    "max_requests_per_window": "Claims per window",
    "window_seconds": "Window in seconds",
}


async def read_use(request: PageRequest, listed: QuotaPoliciesPage) -> dict[str, QuotaKeys]:
    """Return the waiting runs and the busiest keys of each quota, by its id."""
    ids = [quota.quota_policy_id for quota in listed.quotas]
    return {one: await request.read(ListQuotaKeysArgs(quota_policy_id=one)) for one in ids}


@action(
    "quotas/{quota_policy_id}/limits", "change_quota_limits", fields=dict.fromkeys((*LIMITS, "shown.*"), ())
)
async def change_quota_limits(request: PageRequest) -> Dialog:
    """Override the limits of a quota."""
    quota = await _read_quota(request)
    name = quota.name or quota.quota_policy_id

    async def act(reason: str) -> FlashMessage:
        concurrent, requests, window = (
            edited_limit(request, field, label, getattr(quota, field)) for field, label in LIMITS.items()
        )
        if concurrent is requests is window is ...:
            return FlashMessage(f"No limit of {name} was changed.")
        window_seconds = None if window is ... else window or 0
        await request.execute(
            quota_change(quota.quota_policy_id, window_seconds, requests, concurrent, reason)
        )
        return FlashMessage(f"Changed the limits of {name}.")

    return Dialog(
        title=f"Change the limits of {name}",
        text="Waiting runs start once the limits allow; those in progress continue. "
        "0 allows nothing, and an empty field means no limit.",
        button="Change the limits",
        act=act,
        template="quota_dialog",
        context={"quota": quota, "limits": LIMITS},
    )


@action("quotas/{quota_policy_id}/remove-overrides", "remove_quota_overrides", query=("setting",))
async def remove_quota_overrides(request: PageRequest) -> Dialog:
    """Restore a quota's declared limits."""
    quota = await _read_quota(request)
    command = RemoveQuotaOverridesArgs(quota_policy_id=quota.quota_policy_id)
    return removal_dialog(request, quota.name or quota.quota_policy_id, quota.overrides, command)


async def _read_quota(request: PageRequest) -> QuotaPolicyLimits:
    query = ReadQuotaPolicyLimitsArgs(quota_policy_id=request.path_id("quota_policy_id"))
    quota: QuotaPolicyLimits = await request.read(query)
    return quota.stated()
