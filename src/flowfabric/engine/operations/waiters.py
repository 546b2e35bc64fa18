"""The cross-partition steps of waiting for another execution to finish. See ``core.rules.waiters``."""

from typing import Final

from flowfabric.contracts.branches import SuspendBranchesArgs, SuspendBranchesResult
from flowfabric.core.commands import (
    FlagAwaitedArgs,
    Settled,
    SettleWaitersArgs,
    WakeWaiterArgs,
    WakeWaitersArgs,
)
from flowfabric.core.indexes import WAITERS, index_scope
from flowfabric.core.records import Execution
from flowfabric.core.topics import value_subject
from flowfabric.engine.operations.lists import index_pages, load_one, members
from flowfabric.engine.operations.registry import decide_one, operation, unwrap
lazy from flowfabric.core.rules.branches import NotFlagged
lazy from flowfabric.core.work import Envelope
lazy from flowfabric.engine.context import Context, OutboxContext

PAGE: Final = 100


@operation(SuspendBranchesArgs, applies=lambda args: bool(args.executions))
async def suspend_for_executions(
    engine: Context, args: SuspendBranchesArgs, envelope: Envelope
) -> SuspendBranchesResult:
    """Suspend a handler that waits for other executions to finish.

    Each of those executions is first marked as awaited, unless it is marked already.
    """
    try:
        return await decide_one(engine, args, envelope)
    except NotFlagged as refusal:
        asked = {value.execution_id for value in args.values}
        flagging = [
            (FlagAwaitedArgs(execution_id=execution_id, for_value=execution_id in asked), envelope)
            for execution_id in refusal.execution_ids
        ]
    for result in await engine.decide(flagging):
        unwrap(result)
    return await decide_one(engine, args, envelope)


async def wake_waiters(engine: OutboxContext, args: WakeWaitersArgs, _envelope: Envelope) -> Settled:
    """Wake the executions that wait for an execution's end, reply or notes.

    The outbox entry is kept until all of them have been woken.
    """
    ended = await load_one(engine.store, Execution, args.ended_id)
    if ended is None or (ended.waiters_due_at is None and not args.value):
        return Settled(action="gone")
    results: list[Settled | Exception] = []
    subject = value_subject(args.ended_id, args.value) if args.value else args.ended_id
    async for rows in index_pages(engine.store, WAITERS, index_scope(ended.namespace, subject), PAGE):
        waking = [
            WakeWaiterArgs(execution_id=waiter_id, ended_id=args.ended_id, value=args.value)
            for waiter_id in members(rows)
        ]
        results += await engine.execute_unrestricted(waking)
        if len(rows) < PAGE:
            break
        if args.first_page_only:
            return Settled(action="more")
    # Raise errors only after all pages, so that one corrupt waiter does not keep the others from waking.
    for result in results:
        unwrap(result)
    generation = ended.notes_version if args.value else ended.replay_count
    settling = SettleWaitersArgs(execution_id=args.ended_id, generation=generation, value=args.value)
    settled: Settled = unwrap((await engine.execute_unrestricted([settling]))[0])
    return settled


# The decorator syntax is not used, because it would change the function's type to require a full `Context`.
operation(WakeWaitersArgs)(wake_waiters)
