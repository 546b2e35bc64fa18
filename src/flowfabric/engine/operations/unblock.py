"""Background work for budgets and quotas: unblocking waiters, cancelling, pruning and reconciling.

All work is done in bounded pages, and the record of the budget or quota tracks what remains to be done. A
crash therefore loses nothing, and two processes may safely do the same work.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any, Final

from flowfabric import errors
from flowfabric.contracts.budgets import (
    BudgetReconciled,
    EnforcementMode,
    OnHardLimit,
    ReconcileBudgetCountersArgs,
)
from flowfabric.contracts.quotas import QuotaReconciled, ReconcileQuotaCountersArgs
from flowfabric.core.commands import (
    CancelForBudgetArgs,
    CorrectBudgetUsageArgs,
    CorrectQuotaCounterArgs,
    ForgetLedgersArgs,
    PruneLedgersArgs,
    ReadRoomArgs,
    ReleaseBlockedWorkArgs,
    SettleBudgetHeadroomArgs,
    Settled,
    SettleQuotaHeadroomArgs,
    UnblockWaiterArgs,
)
from flowfabric.core.indexes import ATTACHED, RESUMING, WAITING, WANTED, index_scope
from flowfabric.core.records import (
    ADMIN,
    FORGOTTEN,
    Admission,
    Budget,
    BudgetLedger,
    BudgetUsage,
    Execution,
    QuotaPolicy,
    Record,
    budget_identity,
    key_for,
    kind_of,
    quota_identity,
)
from flowfabric.engine.operations.budgets import require_budget
from flowfabric.engine.operations.lists import Row, load_all, load_one, members
from flowfabric.engine.operations.registry import decide_one, operation, unwrap
from flowfabric.engine.outages import is_locked
from flowfabric.engine.shares import add_shares

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

    from flowfabric.contracts.base import Command
    from flowfabric.core.work import Envelope
    from flowfabric.engine.context import Context, OutboxContext

PAGE: Final = 100
STEPS_MAX: Final = 10
"""The maximum number of pages of waiting executions to try, if some of them cannot be unblocked."""
LEDGER_PAGES_MAX: Final = 100
"""The maximum number of pages of a budget's spending ledgers that one sweep deletes.

With a lower limit, deletion could not keep up when many executions spend from one budget.
"""
COUNTS_MAX: Final = 3
"""The maximum number of tries at recounting the usage of a budget or quota.

The count starts again if the usage changes while it is being counted.
"""

ACTOR: Final = "headroom"


async def release_blocked_work(
    engine: OutboxContext, args: ReleaseBlockedWorkArgs, _envelope: Envelope
) -> Settled:
    """Unblock waiting executions, page by page, for as long as their budget or quota has capacity."""
    release = _release_for_budget if kind_of(args.subject) == Budget.KIND else _release_for_quota
    for _ in range(args.pages):
        if not await release(engine, args.subject.partition("/")[2]):
            return Settled(action="done")
    return Settled(action="more")


# The decorator syntax is not used, because it would change the function's type to require a full `Context`.
operation(ReleaseBlockedWorkArgs)(release_blocked_work)


async def _release_for_budget(engine: OutboxContext, identity: str) -> bool:
    """Process one page of a budget's pending cancellations, and one page of its waiting executions.

    Returns:
        Whether the caller should continue with the next page immediately.

    Raises:
        Contention: an open transaction holds one of the executions, so the duty should try again soon.
    """
    store = engine.store
    budget = await load_one(store, Budget, identity)
    if budget is None or (budget.cancelling_at is None and budget.waking_at is None):
        return False
    budget_id, cancelled, woken = budget.budget_id, [], []
    if budget.cancelling_at is not None:
        rows = await store.read_index(ATTACHED, budget_id, upto=budget.cancelling_at, limit=PAGE)
        commands = [CancelForBudgetArgs(execution_id=member, budget_id=budget_id) for member in members(rows)]
        cancelled = await engine.execute_unrestricted(commands, actor=ACTOR)
    if budget.waking_at is not None:
        woken = await _unblock(engine, await _waiters_to_wake(engine, budget), budget_id)
    settling = SettleBudgetHeadroomArgs(
        budget_identity=identity,
        wake_count=budget.wake_count,
        woken=budget.waking_at is not None and len(woken) < PAGE and not _any_failed(woken),
        cancelled=budget.cancelling_at is not None and len(cancelled) < PAGE and not _any_failed(cancelled),
    )
    if settling.woken or settling.cancelled:
        await _run(engine, settling)
    if refusal := next(filter(is_locked, cancelled + woken), None):
        raise refusal
    return not _any_failed(cancelled + woken)


async def _waiters_to_wake(engine: OutboxContext, budget: Budget) -> list[Row]:
    """Return a page of the executions that wait for a budget and should be unblocked.

    These are the executions whose requested amount now fits into the budget, and those that the budget now
    has to refuse or cancel.
    """
    store, is_open = engine.store, budget.closed_at is None
    rows = await store.read_index(WAITING, budget.budget_id, limit=PAGE) if is_open else []
    usage = await load_one(store, BudgetUsage, budget.identity) if budget.largest_wanted else None
    if usage is None:
        return rows
    for dimension in budget.largest_wanted:
        scope, limit = index_scope(budget.budget_id, dimension), budget.hard_limits.get(dimension)
        # Check the mode, because a new declared value may have changed it since these executions were
        # blocked.
        is_enforced = budget.enforcement_mode is EnforcementMode.STRICT
        room = limit - usage.usage.get(dimension, 0) if limit and is_enforced else None
        if is_open:
            may_wait = budget.on_hard_limit in (OnHardLimit.PAUSE, OnHardLimit.CANCEL)
            upto = max(0, room) if room is not None and may_wait else None
            rows += await store.read_index(WANTED, scope, upto=upto, limit=PAGE)
            if limit and upto is not None and budget.on_hard_limit is OnHardLimit.PAUSE:
                rows += await store.read_index(WANTED, scope, after=(limit + 1, ""), limit=PAGE)
        if room is not None and budget.on_hard_limit is OnHardLimit.CANCEL:
            unspent = room + usage.reserved.get(dimension, 0) - usage.stalled.get(dimension, 0)
            rows += await store.read_index(WANTED, scope, after=(unspent + 1, ""), limit=PAGE)
    return rows


async def _release_for_quota(engine: OutboxContext, identity: str) -> bool:
    """Unblock as many waiting executions as the quota has free slots.

    Returns:
        Whether the caller should continue with the next page immediately.
    """
    capacity = unwrap(await _run(engine, ReadRoomArgs(quota_identity=identity, page=PAGE)))
    if not capacity.due:
        return False
    quota_id, room = identity.partition("}:")[2], capacity.room
    resumed, passed_resuming, others = 0, 0, False
    if capacity.room_to_resume is not None:
        resumed, passed_resuming, others = await _fill_room(
            engine, quota_id + RESUMING, capacity.room_to_resume
        )
        room = min(room, capacity.room_to_resume - resumed)
    begun, passed, more = await _fill_room(engine, quota_id, room)
    if (passed or passed_resuming) and not (begun or resumed):
        return True
    settling = SettleQuotaHeadroomArgs(
        quota_identity=identity,
        wake_count=capacity.wake_count,
        unblocked=resumed + begun,
        more=others or more,
    )
    settled = await _run(engine, settling)
    return isinstance(settled, Settled) and settled.action != "done"


async def _fill_room(engine: OutboxContext, scope: str, room: int) -> tuple[int, int, bool]:
    """Unblock up to ``room`` executions that wait for a quota, most urgent first.

    An execution that cannot be unblocked, or cannot be claimed afterwards, does not count towards ``room``.

    Returns:
        The numbers of unblocked executions that can and cannot be claimed, and whether others may still be
        waiting.
    """
    unblocked, passed, any_failed = 0, 0, False
    after: tuple[int, str] | None = None
    for _ in range(STEPS_MAX):
        wanted = room - unblocked
        rows = await engine.store.read_index(WAITING, scope, after=after, limit=wanted + 1)
        results = await _unblock(engine, rows[:wanted], scope.removesuffix(RESUMING))
        unblocked += results.count(Settled(action="unblocked"))
        passed += results.count(Settled(action="passed"))
        any_failed |= _any_failed(results)
        if len(rows) <= wanted:
            return unblocked, passed, any_failed
        if unblocked == room:
            break
        after = rows[wanted - 1]
    return unblocked, passed, True


async def _unblock(engine: OutboxContext, rows: Sequence[Row], waits_for: str) -> list[Any]:
    commands = [UnblockWaiterArgs(execution_id=member, waits_for=waits_for) for member in members(rows)]
    return await engine.execute_unrestricted(commands, actor=ACTOR)


def _any_failed(results: Sequence[Any]) -> bool:
    return any(isinstance(result, Exception) for result in results)


async def _run(engine: OutboxContext, command: Command[Any]) -> Any:
    return (await engine.execute_unrestricted([command], actor=ACTOR))[0]


# Ledgers and counters


@operation(PruneLedgersArgs)
async def prune_ledgers(engine: Context, args: PruneLedgersArgs, _envelope: Envelope) -> Settled:
    """Delete a budget's spending ledgers from past periods.

    If a merge is due, also combine the current period's ledgers of all deleted executions into a single
    ledger.
    """
    store, identity = engine.store, args.budget_identity

    async def forget(period: int, ids: list[str], *, last: bool) -> None:
        command = ForgetLedgersArgs(budget_identity=identity, period=period, ledger_ids=tuple(ids), last=last)
        unwrap(await _run(engine, command))

    for _ in range(LEDGER_PAGES_MAX):
        budget = await load_one(store, Budget, identity)
        if budget is None or budget.oldest_period >= budget.period:
            break
        keys = await store.list_keys(key_for(BudgetLedger, f"{identity}/{budget.oldest_period}/"), limit=PAGE)
        await forget(budget.oldest_period, [key.partition("/")[2] for key in keys], last=len(keys) < PAGE)
    else:
        return Settled(action="more")
    if budget is not None and budget.joining_at is not None and budget.joining_at <= await store.now():
        async for ids in _pages(engine, BudgetLedger, f"{identity}/{budget.period}"):
            ledgers = {ledger.spender: ledger.identity for ledger in await load_all(store, BudgetLedger, ids)}
            spenders = ledgers.keys() - {ADMIN, FORGOTTEN}
            gone = spenders - {
                execution.execution_id for execution in await load_all(store, Execution, spenders)
            }
            await forget(
                budget.period, [ledgers[spender] for spender in ledgers if spender in gone], last=False
            )
        await forget(budget.period, [], last=True)
    return Settled(action="done")


@operation(ReconcileBudgetCountersArgs)
async def reconcile_budget_counters(
    engine: Context, args: ReconcileBudgetCountersArgs, envelope: Envelope
) -> BudgetReconciled:
    """Sum the ledgers of the current period, and correct the budget's usage if it differs."""
    identity = budget_identity(args.budget_id)
    for _ in range(COUNTS_MAX):
        budget, usage = await require_budget(engine, args.budget_id, envelope.namespace)
        if usage is None:
            raise errors.StoreCorrupt(record=key_for(BudgetUsage, identity))
        total = Counter[str]()
        async for ids in _pages(engine, BudgetLedger, f"{identity}/{budget.period}"):
            for ledger in await load_all(engine.store, BudgetLedger, ids):
                total.update(ledger.spent)
        correction = CorrectBudgetUsageArgs(
            budget_id=args.budget_id, period=budget.period, revision=usage.revision, usage=dict(total)
        )
        result = await decide_one(engine, correction, envelope)
        if result.action != "busy":
            break
    return BudgetReconciled(action=result.action, usage=dict(total))


@operation(ReconcileQuotaCountersArgs)
async def reconcile_quota_counters(
    engine: Context, args: ReconcileQuotaCountersArgs, envelope: Envelope
) -> QuotaReconciled:
    """Count a quota's admissions, and correct its counter if it differs."""
    identity = quota_identity(args.quota_policy_id)
    for _ in range(COUNTS_MAX):
        stored = await load_all(engine.store, QuotaPolicy, [identity])
        quota = next(iter(await add_shares(engine.store, stored)), None)
        if quota is None or envelope.namespace not in (None, quota.namespace):
            raise errors.QuotaPolicyNotFound(quota_policy_id=args.quota_policy_id)
        active = sum([len(keys) async for keys in _pages(engine, Admission, identity)])
        correction = CorrectQuotaCounterArgs(
            quota_policy_id=args.quota_policy_id, revision=quota.revision, active=active
        )
        result = await decide_one(engine, correction, envelope)
        if result.action != "busy":
            break
    return QuotaReconciled(action=result.action, active=active)


async def _pages(engine: Context, kind: type[Record], owner: str) -> AsyncIterator[list[str]]:
    """Yield, page by page, the identities of the records of type ``kind`` that belong to ``owner``."""
    after: str | None = None
    while keys := await engine.store.list_keys(key_for(kind, f"{owner}/"), after=after, limit=PAGE):
        yield [key.partition("/")[2] for key in keys]
        after = keys[-1]
