"""Waiting for the end of another execution: the steps that cross partitions. See ``core.rules.waiters``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from flowfabric.contracts.branches import SuspendBranchesArgs, SuspendBranchesResult
from flowfabric.core.commands import (
    FlagAwaitedArgs,
    Settled,
    SettleWaitersArgs,
    WakeWaiterArgs,
    WakeWaitersArgs,
)
from flowfabric.core.indexes import WAITERS, scope_of
from flowfabric.core.records import Execution
from flowfabric.core.rules.branches import NotFlagged
from flowfabric.engine.operations.lists import index_pages, load_one, members
from flowfabric.engine.operations.registry import decide_one, operation, unwrap

if TYPE_CHECKING:
    from flowfabric.core.work import Envelope
    from flowfabric.engine.context import Context, OutboxContext
    from flowfabric.stores.base import Store

PAGE: Final = 100


@operation(SuspendBranchesArgs, applies=lambda args: bool(args.executions))
async def suspend_for_executions(
    engine: Context, args: SuspendBranchesArgs, envelope: Envelope
) -> SuspendBranchesResult:
    """Suspend a handler that waits for other executions, after flagging those that nobody has awaited yet."""
    try:
        return await decide_one(engine, args, envelope)
    except NotFlagged as refusal:
        flagging = [(FlagAwaitedArgs(execution_id=one), envelope) for one in refusal.execution_ids]
    for answer in await engine.decide(flagging):
        unwrap(answer)
    return await decide_one(engine, args, envelope)


async def wake_waiters(engine: OutboxContext, args: WakeWaitersArgs, _envelope: Envelope) -> Settled:
    """Wake the waiters of an execution that has ended. The outbox entry stays until all are woken."""
    ended = await load_one(engine.store, Execution, args.ended_id)
    if ended is None or ended.waiters_due_at is None:
        return Settled(action="gone")
    answers: list[Settled | Exception] = []
    async for rows in index_pages(engine.store, WAITERS, scope_of(ended.namespace, args.ended_id), PAGE):
        waking = [WakeWaiterArgs(execution_id=one, ended_id=args.ended_id) for one in members(rows)]
        answers += await engine.execute_unrestricted(waking)
        if len(rows) < PAGE:
            break
        if args.first_page_only:
            return Settled(action="more")
    for answer in answers:  # only now, so that a damaged waiter keeps no other one waiting
        unwrap(answer)
    settling = SettleWaitersArgs(execution_id=args.ended_id, generation=ended.replay_count)
    settled: Settled = unwrap((await engine.execute_unrestricted([settling]))[0])
    return settled


operation(WakeWaitersArgs)(wake_waiters)  # as a decorator it would demand a whole Context


async def has_waiters(store: Store, execution: Execution) -> bool:
    """Whether another execution waits for this one, or was woken and may not have read its end yet."""
    scope = scope_of(execution.namespace, execution.execution_id)
    return execution.is_awaited and bool(await store.read_index(WAITERS, scope, limit=1))
