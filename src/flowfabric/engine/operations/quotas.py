"""Quota policies and their keys: admission in submission order, propagating new limits, and listing."""

from typing import Any, Final

from msgspec.structs import replace

from flowfabric.contracts.base import Command
from flowfabric.contracts.counts import CappedCount
from flowfabric.contracts.ids import quota_key_id_of
from flowfabric.contracts.quotas import (
    CheckAdmissionArgs,
    CheckAdmissionResult,
    ListQuotaKeysArgs,
    ListQuotaPoliciesArgs,
    QuotaKeys,
    QuotaKeyUsage,
    QuotaPoliciesPage,
    ReadQuotaPolicyLimitsArgs,
)
from flowfabric.contracts.tenants import TENANT_TAG
from flowfabric.core.commands import (
    Settled,
    SettleQuotaKeysArgs,
    UnblockWaiterArgs,
    UpdateQuotaKeyArgs,
    UpdateQuotaKeysArgs,
)
from flowfabric.core.indexes import EVERYWHERE, QUOTA_KEYS, QUOTAS, RESUMING, WAITING, quota_queue_row
from flowfabric.core.records import Budget, Execution, QuotaPolicy, budget_identity, key_for, quota_identity
from flowfabric.core.state import is_eligible
from flowfabric.engine.operations.cursors import format_cursor, parse_cursor
from flowfabric.engine.operations.lists import Row, load_all, load_executions, load_one, load_records, members
from flowfabric.engine.operations.registry import execute_all, operation, unwrap
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context

AHEAD_MAX: Final = 4
"""The maximum number of earlier executions in a quota's queue that are offered a slot before a candidate.

If the quota has more free slots than this, those executions run concurrently anyway, so their order does not
matter.
"""
WAITING_MAX: Final = 10_000
KEYS_COUNTED: Final = 100
"""The number of keys whose waiting executions are added up for a quota policy."""
KEYS_PAGE: Final = 250


@operation(CheckAdmissionArgs, applies=lambda args: bool(args.quota_key))
async def admit_in_order(
    engine: Context, args: CheckAdmissionArgs, envelope: Envelope
) -> CheckAdmissionResult:
    """Request a quota slot for an execution, after doing so for the executions queued ahead of it.

    Workers pick up work in no strict order. Requesting slots in queue order ensures that free slots still go
    to the executions that are first in line for the quota key. A tenant's execution yields only to those of
    its own tenant, because it would otherwise hand its turn back. None yields to an execution whose budget is
    closed, which would leave the start unused.
    """
    quota_id = quota_key_id_of(args.quota_policy_id, args.quota_key)
    keys = [key_for(QuotaPolicy, quota_identity(policy_id)) for policy_id in (args.quota_policy_id, quota_id)]
    policy, copy, execution = await load_records(engine.store, [*keys, key_for(Execution, args.execution_id)])
    if isinstance(policy, QuotaPolicy) and isinstance(copy, QuotaPolicy):
        await _update_keys(engine, policy, [copy])
    queued = await _ahead(engine, execution, envelope) if isinstance(execution, Execution) else []
    ahead = [earlier for earlier in queued if earlier.quota_id in (None, quota_id)]
    blocked = [
        UnblockWaiterArgs(execution_id=earlier.execution_id, waits_for=quota_id)
        for earlier in ahead
        if earlier.blockers
    ]
    if blocked:
        await engine.execute_many(blocked, namespace=envelope.namespace)
    first: list[tuple[Command[Any], Envelope]] = [
        (
            replace(args, execution_id=earlier.execution_id),
            replace(envelope, request_id=f"{envelope.request_id}/{earlier.execution_id}"),
        )
        for earlier in ahead
    ]
    result: CheckAdmissionResult = unwrap((await engine.decide([*first, (args, envelope)]))[-1])
    return result


async def _ahead(engine: Context, execution: Execution, envelope: Envelope) -> list[Execution]:
    is_own = envelope.namespace in (None, execution.namespace)
    row = quota_queue_row(execution) if is_own and is_eligible(execution) else None
    if row is None:
        return []
    index, scope, order, member = row
    head = await engine.store.read_index(index, scope, upto=order, limit=AHEAD_MAX)
    earlier = [other for at, other in head if (at, other) < (order, member)]
    queued = await load_executions(engine, earlier, envelope.namespace)
    tenant = execution.tags.get(TENANT_TAG)
    queued = [other for other in queued if tenant in (None, other.tags.get(TENANT_TAG))]
    identities = {budget_identity(budget_id) for other in queued for budget_id in _budget_ids(other)}
    budgets = await load_all(engine.store, Budget, sorted(identities))
    closed = {budget.budget_id for budget in budgets if budget.closed_at is not None}
    return [other for other in queued if closed.isdisjoint(_budget_ids(other))]


def _budget_ids(execution: Execution) -> tuple[str, ...]:
    return (execution.policy and execution.policy.budget_ids) or ()


@operation(UpdateQuotaKeysArgs)
async def update_quota_keys(engine: Context, args: UpdateQuotaKeysArgs, _envelope: Envelope) -> Settled:
    """Copy a quota policy's limits to each quota key that is currently in use under that policy.

    Keys that have waiting executions are updated first.
    """
    store = engine.store
    policy = await load_one(store, QuotaPolicy, args.quota_identity)
    if policy is None or policy.keys_due_at is None or policy.keys_due_at > await store.now():
        return Settled(action="gone")
    after: Row | None = None
    while rows := await store.read_index(
        QUOTA_KEYS, policy.quota_policy_id, after=after, limit=KEYS_PAGE, descending=True
    ):
        await _update_keys(engine, policy, await load_all(store, QuotaPolicy, members(rows)))
        after = rows[-1]
    settling = SettleQuotaKeysArgs(
        quota_identity=policy.identity, limits_revision=policy.limits_revision, due_at=policy.keys_due_at
    )
    await execute_all(engine, [settling])
    return Settled(action="done")


async def _update_keys(engine: Context, policy: QuotaPolicy, copies: list[QuotaPolicy]) -> None:
    if stale := [copy for copy in copies if copy.limits_revision < policy.limits_revision]:
        await execute_all(engine, [UpdateQuotaKeyArgs(quota_identity=copy.identity) for copy in stale])


@operation(ListQuotaPoliciesArgs)
async def list_quota_policies(
    engine: Context, args: ListQuotaPoliciesArgs, envelope: Envelope
) -> QuotaPoliciesPage:
    """Return a page of the quota policies that the caller may see."""
    scope = envelope.namespace or args.namespace or EVERYWHERE
    if args.namespace not in (None, scope):
        return QuotaPoliciesPage(quotas=())
    rows = await engine.store.read_index(QUOTAS, scope, after=parse_cursor(args.cursor), limit=args.limit + 1)
    page = rows[: args.limit]
    reads = [ReadQuotaPolicyLimitsArgs(quota_policy_id=member.rpartition(":")[2]) for _, member in page]
    results = map(unwrap, await engine.decide([(read, envelope) for read in reads]) if reads else ())
    return QuotaPoliciesPage(
        quotas=tuple(quota for quota in results if quota is not None),
        next_cursor=format_cursor(page[-1]) if len(rows) > args.limit else None,
    )


@operation(ListQuotaKeysArgs)
async def list_quota_keys(engine: Context, args: ListQuotaKeysArgs, envelope: Envelope) -> QuotaKeys:
    """Return the busiest keys of a quota policy. The result is empty if the policy does not exist."""
    store, keys = engine.store, []
    policy = await load_one(store, QuotaPolicy, quota_identity(args.quota_policy_id))
    if policy is None or envelope.namespace not in (None, policy.namespace):
        return QuotaKeys(keys=())
    # The keys with waiting executions come first.
    limit = max(args.limit, KEYS_COUNTED)
    rows = await store.read_index(QUOTA_KEYS, args.quota_policy_id, limit=limit + 1, descending=True)
    copies = await load_all(store, QuotaPolicy, members(rows))
    for quota in copies[:limit]:
        waiting = await _count_waiting(engine, quota) if quota.waiting else 0
        keys.append(
            QuotaKeyUsage(key=quota.quota_key, active=quota.active, waiting=waiting, begun=quota.admitted)
        )
    counts = [await _count_waiting(engine, policy), *(key.waiting for key in keys)]
    is_exact = max(counts) < WAITING_MAX and not any(quota.waiting for quota in copies[limit:])
    return QuotaKeys(
        keys=tuple(sorted(keys, key=lambda key: -key.waiting)[: args.limit]),
        waiting=CappedCount(count=sum(counts), exact=is_exact),
    )


async def _count_waiting(engine: Context, quota: QuotaPolicy) -> int:
    scopes = quota.quota_policy_id, quota.quota_policy_id + RESUMING
    return sum([await engine.store.count_index(WAITING, scope, limit=WAITING_MAX) for scope in scopes])
