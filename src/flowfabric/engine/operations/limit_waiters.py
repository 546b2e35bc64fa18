"""The index scopes of the executions that wait for a budget or a quota, which counts and lists share."""

from typing import Final

from flowfabric.core.indexes import QUOTA_KEYS, RESUMING, SEPARATOR, WAITING, WANTED
from flowfabric.core.records import QuotaPolicy
from flowfabric.engine.operations.lists import Scope, load_all, members
lazy from flowfabric.engine.context import Context

SCOPES_MAX: Final = 1_000


async def budget_waiter_scopes(engine: Context, budget_id: str) -> list[Scope]:
    """Return the scopes of a budget's waiters. An execution has a row for each dimension that it wants."""
    wanted = await engine.store.index_scopes(WANTED, budget_id + SEPARATOR, limit=SCOPES_MAX)
    return [(WAITING, budget_id), *((WANTED, scope) for scope in wanted)]


async def quota_waiter_scopes(engine: Context, policy_id: str) -> list[Scope]:
    """Return the scopes of the waiters of a quota policy and of its busiest keys."""
    keys = await engine.store.read_index(QUOTA_KEYS, policy_id, limit=SCOPES_MAX, descending=True)
    copies = await load_all(engine.store, QuotaPolicy, members(keys))
    ids = [policy_id, *(copy.quota_policy_id for copy in copies if copy.waiting)]
    return [(WAITING, one + suffix) for one in ids for suffix in ("", RESUMING)]
