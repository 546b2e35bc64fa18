"""Generators for declarations and overrides of budgets and quota policies."""

from __future__ import annotations

from msgspec.structs import replace

from flowfabric.contracts.budgets import DeclareBudgetArgs, RemoveBudgetOverridesArgs
from flowfabric.contracts.overrides import Declarer
from flowfabric.contracts.quotas import (
    ChangeQuotaLimitsArgs,
    CreateQuotaPolicyArgs,
    DeclareQuotaPolicyArgs,
    ListQuotaPoliciesArgs,
    RemoveQuotaOverridesArgs,
)
from flowfabric.core.commands import SettleQuotaKeysArgs, UpdateQuotaKeyArgs, UpdateQuotaKeysArgs
from flowfabric.core.records import QuotaPolicy, WorkerRegistration
from flowfabric.testing.harness import NAMESPACE
from flowfabric.testing.model.draw import Draw, generator
from flowfabric.testing.model.generators.budgets import budget_of, create_budget, quota_of


def declarer(draw: Draw) -> Declarer:
    """A process that starts, or a worker that starts or renews."""
    workers = [one.worker_instance_id for one in draw.world.all(WorkerRegistration)]
    instance_id = draw.pick(("", "gone", *workers))
    return Declarer(worker_instance_id=instance_id, is_renewal=bool(instance_id) and draw.chance(0.5))


@generator(DeclareBudgetArgs)
def declare_budget(draw: Draw) -> DeclareBudgetArgs:
    """Any values for one that exists."""
    budget = replace(create_budget(draw), budget_id=budget_of(draw).budget_id)
    return DeclareBudgetArgs(budget=budget, declarer=declarer(draw))


@generator(RemoveBudgetOverridesArgs)
def remove_budget_overrides(draw: Draw) -> RemoveBudgetOverridesArgs:
    """One or all."""
    settings = draw.pick(((), ("hard.tokens",)))
    return RemoveBudgetOverridesArgs(budget_id=budget_of(draw).budget_id, settings=settings)


@generator(DeclareQuotaPolicyArgs)
def declare_quota_policy(draw: Draw) -> DeclareQuotaPolicyArgs:
    """Any limits for one that exists."""
    quota = CreateQuotaPolicyArgs(
        quota_policy_id=_policy_id(draw),
        namespace=NAMESPACE,
        window_seconds=draw.pick((1, 60)),
        max_requests_per_window=draw.pick((0, 1, 3)),
        max_concurrent=draw.pick((0, 1, 2)),
    )
    return DeclareQuotaPolicyArgs(quota=quota, declarer=declarer(draw))


@generator(ChangeQuotaLimitsArgs)
def change_quota_limits(draw: Draw) -> ChangeQuotaLimitsArgs:
    """Higher, lower, none, or as they are."""
    return ChangeQuotaLimitsArgs(
        quota_policy_id=_policy_id(draw),
        window_seconds=draw.pick((None, 1, 60)),
        max_requests_per_window=draw.pick((None, 0, 1, 2, 5)),
        max_concurrent=draw.pick((None, 0, 1, 2)),
    )


@generator(RemoveQuotaOverridesArgs)
def remove_quota_overrides(draw: Draw) -> RemoveQuotaOverridesArgs:
    """One or all."""
    settings = draw.pick(((), ("max_requests",)))
    return RemoveQuotaOverridesArgs(quota_policy_id=_policy_id(draw), settings=settings)


@generator(ListQuotaPoliciesArgs)
def list_quota_policies(draw: Draw) -> ListQuotaPoliciesArgs:
    """A short page or all."""
    return ListQuotaPoliciesArgs(limit=draw.pick((1, 100)))


@generator(UpdateQuotaKeysArgs)
def update_quota_keys(draw: Draw) -> UpdateQuotaKeysArgs:
    """Due or not."""
    return UpdateQuotaKeysArgs(quota_identity=quota_of(draw).identity)


@generator(UpdateQuotaKeyArgs)
def update_quota_key(draw: Draw) -> UpdateQuotaKeyArgs:
    """Of a key if one is in use."""
    copies = [one for one in draw.world.all(QuotaPolicy) if one.copy_of]
    return UpdateQuotaKeyArgs(quota_identity=(draw.pick(copies) if copies else quota_of(draw)).identity)


@generator(SettleQuotaKeysArgs)
def settle_quota_keys(draw: Draw) -> SettleQuotaKeysArgs:
    """For a pass that is out of date: settling the current one would leave keys behind."""
    return SettleQuotaKeysArgs(quota_identity=quota_of(draw).identity, limits_revision=0, due_at=0)


def _policy_id(draw: Draw) -> str:
    quota = quota_of(draw)
    return quota.copy_of or quota.quota_policy_id
