"""Quota keys: admission in the order of submission, and the list of the busiest."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from flowfabric.contracts.ids import quota_key_id_of
from flowfabric.contracts.quotas import (
    CheckAdmissionArgs,
    CheckAdmissionResult,
    ListQuotaKeysArgs,
    QuotaKeys,
    QuotaKeyUsage,
)
from flowfabric.core.commands import UnblockWaiterArgs
from flowfabric.core.indexes import QUOTA_KEYS, RESUMING, WAITING, quota_queue_row
from flowfabric.core.records import Execution, QuotaPolicy
from flowfabric.core.state import is_eligible
from flowfabric.engine.listing import load_all, load_executions, members
from flowfabric.engine.operations import operation, unwrap

if TYPE_CHECKING:
    from flowfabric.contracts.base import Command
    from flowfabric.core.work import Envelope
    from flowfabric.engine.context import Context

AHEAD_MAX: Final = 4
"""For how many earlier executions one admission asks. With more room they run side by side anyway."""
WAITING_MAX: Final = 10_000


@operation(CheckAdmissionArgs, applies=lambda args: bool(args.quota_key))
async def admit_in_order(
    engine: Context, args: CheckAdmissionArgs, envelope: Envelope
) -> CheckAdmissionResult:
    """Ask for the admission of an execution after asking for those before it in the queue of its key.

    Workers meet work in no strict order. This way the room goes to the first of the queue whichever is met.
    """
    quota_id = quota_key_id_of(args.quota_policy_id, args.quota_key)
    ahead = [one for one in await _ahead(engine, args, envelope) if one.quota_id in (None, quota_id)]
    blocked = [
        UnblockWaiterArgs(execution_id=one.execution_id, waits_for=quota_id) for one in ahead if one.blockers
    ]
    if blocked:
        await engine.execute_many(blocked, namespace=envelope.namespace)
    first: list[tuple[Command[Any], Envelope]] = [
        (
            replace(args, execution_id=one.execution_id),
            replace(envelope, request_id=f"{envelope.request_id}/{one.execution_id}"),
        )
        for one in ahead
    ]
    answer: CheckAdmissionResult = unwrap((await engine.decide([*first, (args, envelope)]))[-1])
    return answer


async def _ahead(engine: Context, args: CheckAdmissionArgs, envelope: Envelope) -> list[Execution]:
    found = await load_executions(engine, [args.execution_id], envelope.namespace)
    row = quota_queue_row(found[0]) if found and is_eligible(found[0]) else None
    if row is None:
        return []
    index, scope, order, member = row
    head = await engine.store.read_index(index, scope, upto=order, limit=AHEAD_MAX)
    earlier = [other for at, other in head if (at, other) < (order, member)]
    return await load_executions(engine, earlier, envelope.namespace)


@operation(ListQuotaKeysArgs)
async def list_quota_keys(engine: Context, args: ListQuotaKeysArgs, envelope: Envelope) -> QuotaKeys:
    """The busiest keys of a quota policy; none if there is no such policy."""
    store, keys = engine.store, []
    rows = await store.read_index(QUOTA_KEYS, args.quota_policy_id, limit=args.limit, descending=True)
    for quota in await load_all(store, QuotaPolicy, members(rows)):
        if envelope.namespace in (None, quota.namespace):
            scopes = (quota.quota_policy_id, quota.quota_policy_id + RESUMING) if quota.waiting else ()
            waiting = sum([await store.count_index(WAITING, scope, limit=WAITING_MAX) for scope in scopes])
            keys.append(
                QuotaKeyUsage(key=quota.quota_key, active=quota.active, waiting=waiting, begun=quota.admitted)
            )
    return QuotaKeys(keys=tuple(sorted(keys, key=lambda key: -key.waiting)))
