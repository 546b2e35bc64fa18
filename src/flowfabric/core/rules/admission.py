"""Admission control: checking budgets and quota policies before an execution is claimed.

Invariants:

- No lease is granted while one of the execution's budgets is closed, or without an admission from its quota
  policy. The claim's commit checks the versions of both. Budgets allow two exceptions: an execution with an
  open approval must notify people, and an execution with a lasting reservation must settle it. Such claims
  list the closed budgets, and the worker starts no other work for the execution.
- A refused execution is blocked, so it leaves the claim index and costs nothing. The blocking commit checks
  the version of the budget or quota, so a concurrent increase in headroom cannot miss the execution.
- An execution without budgets or a quota policy needs no extra reads.
"""

from typing import Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.budgets import OnHardLimit
from flowfabric.contracts.ids import budget_id_of, quota_key_id_of, quota_policy_id_of
from flowfabric.contracts.limits import CHILD_DEPTH_MAX
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.contracts.states import BlockingReason
from flowfabric.core.commands import (
    BlockedForHeadroom,
    BlockForHeadroomArgs,
    CancelForBudgetArgs,
    ReadRoomArgs,
    RoomLeft,
    SettleBudgetHeadroomArgs,
    Settled,
    SettleQuotaHeadroomArgs,
    UnblockWaiterArgs,
)
from flowfabric.core.policies import adopt_policy
from flowfabric.core.questions import is_approval
from flowfabric.core.records import (
    Admission,
    Blocker,
    Budget,
    BudgetUsage,
    Execution,
    ExecutionCost,
    Lane,
    QuotaPolicy,
    Waitpoint,
    admission_identity,
    budget_identity,
    key_for,
    lane_identity,
    quota_identity,
)
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.branches import HEADROOM, wake
from flowfabric.core.rules.budgets.manage import applies_to, fits_once_settled, get_usage, stored_usage
from flowfabric.core.rules.budgets.promises import next_check_at
from flowfabric.core.rules.executions.cancel import cancel
from flowfabric.core.rules.executions.read import find_execution
from flowfabric.core.rules.lanes import GIVES_NO_WORK
from flowfabric.core.rules.quotas.manage import (
    gather_quota,
    has_concurrency_room,
    has_room,
    joins_backlog,
    open_slots,
)
from flowfabric.core.rules.quotas.windows import window_frees_at
from flowfabric.core.rules.shared.transitions import add_blocker, mark_transition, remove_blocker
from flowfabric.core.rules.suspensions.waitpoints import open_waitpoints
from flowfabric.core.state import is_eligible, is_terminal
from flowfabric.core.vocabulary import BlockerKind, LeaseState
lazy from flowfabric.core.work import Work

RECLAIM_LATER_MS: Final = 15_000
"""The delay before a worker may try again to reclaim an execution whose budget or quota was exhausted."""

RECHECK_MS: Final = 5_000
"""The delay before the executions waiting for a quota are checked again, after some were unblocked.

An unblocked execution that is cancelled before its claim leaves its slot unused, and no other event would
wake the remaining waiters.
"""

WINDOW_STEP_MS: Final = 20
"""The minimum interval between checks of the executions that are waiting for a rate-limited quota.

A rate-limit window can free capacity continuously, which would otherwise cause constant checks.
"""

BUDGET_BREACHED: Final = "budget_exceeded"


def require_budgets_and_quota(
    work: Work, policy: ExecutionPolicy | None, namespace: str, *, may_share: bool = False
) -> tuple[str, ...]:
    """Raise if a policy refers to a budget or quota that the namespace lacks, to catch typos early.

    If ``may_share`` is set, shareable budgets from other namespaces are accepted too, and their ids are
    returned.

    The commit does not check the versions of the budget and quota records, because any claim may change them
    and they are never deleted.
    """
    if policy is None:
        return ()
    ids = {name: budget_id_of(namespace, name) for name in policy.budget_ids or ()}
    work.load(*(key_for(Budget, budget_identity(budget_id)) for budget_id in ids.values()))
    shared: tuple[str, ...] = ()
    for name, budget_id in ids.items():
        budget = work.read_constant(Budget, budget_identity(budget_id))
        if budget is None or not (budget.namespace == namespace or (may_share and budget.is_shareable)):
            raise errors.BudgetNotFound(name=name, budget_id=budget_id)
        if budget.namespace != namespace:
            shared += (budget_id,)
    if policy.quota_policy_id is not None:
        quota_policy_id = quota_policy_id_of(namespace, policy.quota_policy_id)
        quota = work.read_constant(QuotaPolicy, quota_identity(quota_policy_id))
        if quota is None or quota.namespace != namespace:
            raise errors.QuotaPolicyNotFound(name=policy.quota_policy_id, quota_policy_id=quota_policy_id)
    return shared


def admit(work: Work, execution: Execution) -> None:
    """Check that the budgets and the quota allow a claim, and record the quota admission on the execution.

    ``execution`` must be an editable copy.

    Raises:
        BudgetNotFound, BudgetExceeded, QuotaPolicyNotFound, AdmissionMissing: checked in this order.
        RateLimitExceeded, ConcurrencyLimitExceeded: the execution has no admission, and the quota is full.
    """
    require_headroom(work, execution)
    policy = execution.policy
    if policy is not None and policy.quota_policy_id is not None and execution.admitted_round is None:
        execution.admitted_round = execution.lease_epoch + 1
        execution.is_admission_counted = execution.counts_in_window


def require_headroom(work: Work, execution: Execution) -> None:
    """Raise if the execution's budgets or quota do not allow a claim. See ``admit`` for the errors."""
    policy = execution.policy
    if policy is None:
        return
    if policy.budget_ids and not execution.is_undoing:
        budgets = work.read_all(Budget, map(budget_identity, policy.budget_ids))
        for budget_id, budget in zip(policy.budget_ids, budgets, strict=True):
            if budget is None or not applies_to(budget, execution):
                raise errors.BudgetNotFound(budget_id=budget_id)
            if _is_closed_for(work, execution, budget) and not _is_exempt(work, execution):
                raise errors.BudgetExceeded(
                    budget_id=budget_id, name=budget.name, dimension=budget.closed_dimension
                )
    if policy.quota_policy_id is not None and execution.admitted_round is None:
        _require_admission(work, execution, policy.quota_policy_id)


def closed_budget_ids(work: Work, execution: Execution) -> tuple[str, ...]:
    """Return the ids of the execution's closed budgets.

    A claim can succeed despite closed budgets, for example if the execution has an open approval. The claim's
    result then lists those budgets.
    """
    if execution.policy is None or not execution.policy.budget_ids or execution.is_undoing:
        return ()
    budgets = work.read_all(Budget, map(budget_identity, execution.policy.budget_ids))
    return tuple(budget.budget_id for budget in budgets if budget and _is_closed_for(work, execution, budget))


def open_approvals(work: Work, execution: Execution) -> list[Waitpoint]:
    """Return the waitpoints of the execution's undecided approvals."""
    opened = open_waitpoints(work, execution.execution_id, execution.open_waitpoint_ids)
    return [waitpoint for waitpoint in opened if is_approval(waitpoint)]


def _is_closed_for(work: Work, execution: Execution, budget: Budget) -> bool:
    """Return whether a budget is closed for this execution.

    An ancestor may hold a lasting reservation (one that stays open during waits) while it waits for this
    execution. In that case the budget counts as closed only if settled spending alone has exhausted it.
    """
    if budget.closed_at is None:
        return False
    ancestor_id = execution.parent_id
    for _ in range(CHILD_DEPTH_MAX):
        if ancestor_id is None:
            break
        if _has_lasting_reservation(work, ancestor_id):
            usage = work.read_unchecked(BudgetUsage, budget.identity)
            return usage is None or not fits_once_settled(budget, usage, budget.closed_dimension, 1)
        ancestor = work.read_unchecked(Execution, ancestor_id)
        ancestor_id = None if ancestor is None else ancestor.parent_id
    return True


def _is_exempt(work: Work, execution: Execution) -> bool:
    if not execution.lease_epoch:
        return False
    return _has_lasting_reservation(work, execution.execution_id) or bool(open_approvals(work, execution))


def _has_lasting_reservation(work: Work, execution_id: str) -> bool:
    cost = work.read_unchecked(ExecutionCost, execution_id)
    return cost is not None and any(reservation.is_lasting for reservation in cost.reservations)


def _require_admission(work: Work, execution: Execution, quota_policy_id: str) -> None:
    quota_id = quota_key_id_of(quota_policy_id, execution.quota_key)
    admission = work.read(Admission, admission_identity(quota_id, execution.execution_id))
    if admission is not None and admission.round == execution.lease_epoch + 1:
        return
    key_quota = work.read(QuotaPolicy, quota_identity(quota_id))
    # An idle quota key has no record of its own, so fall back to its policy.
    quota = key_quota or work.read(QuotaPolicy, quota_identity(quota_policy_id))
    if quota is None or quota.namespace != execution.namespace:
        raise errors.QuotaPolicyNotFound(quota_policy_id=quota_policy_id)
    keyed = {"quota_key": execution.quota_key} if execution.quota_key else {}
    may_ask = not quota.waiting or (
        has_room(work, quota, execution) and not joins_backlog(quota, execution, work.now)
    )
    if key_quota is None or may_ask:
        raise errors.AdmissionMissing(
            quota_policy_id=quota_policy_id, execution_id=execution.execution_id, **keyed
        )
    details = {"quota_policy_id": quota_id, "name": quota.name, **keyed}
    if not (has_concurrency_room(quota) and quota.requests_max):
        limit = 0 if quota.zero_limits else quota.concurrent_max
        raise errors.ConcurrencyLimitExceeded(**details, concurrent_max=limit)
    frees_at = window_frees_at(work, quota)
    raise errors.RateLimitExceeded(
        **details, requests_max=quota.requests_max, retry_after_ms=max(frees_at - work.now, 0)
    )


# Blocking and unblocking


@rule(BlockForHeadroomArgs)
def block_for_headroom(work: Work, args: BlockForHeadroomArgs) -> BlockedForHeadroom:
    """Block an execution until its budgets and its quota have headroom again.

    Do nothing if they already have headroom.
    """
    execution = work.execution(args.execution_id)
    held = work.edit(execution)
    adopt_policy(held, args.policies.get(held.execution_kind))
    refusal = _refusal_of(work, held)
    is_lease_lost = held.lease is not None and held.lease.state is not LeaseState.HELD
    granted = held.grant is not None and held.grant.expires_at > work.now
    if refusal is None or granted or not (is_lease_lost or is_eligible(held)):
        work.discard()
        return BlockedForHeadroom(action="room" if refusal is None else "gone")
    if is_lease_lost:
        assert held.lease is not None
        held.lease = replace(held.lease, reclaimable_at=work.now + RECLAIM_LATER_MS)
        return BlockedForHeadroom(action="later")
    if waits_for := refusal.details.get("budget_id"):
        label, kind, reason = "budget", BlockerKind.BUDGET, BlockingReason.WAITING_FOR_BUDGET
        subject = key_for(Budget, budget_identity(waits_for))
        held.note_budget_wait(waits_for, work.now)
    else:
        label, kind, reason = "quota policy", BlockerKind.QUOTA, BlockingReason.WAITING_FOR_QUOTA
        waits_for = refusal.details["quota_policy_id"]
        subject = key_for(QuotaPolicy, quota_identity(waits_for))
    detail = _blocker_detail(refusal, label, waits_for)
    add_blocker(held, Blocker(kind=kind, reason=reason, detail=detail, waits_for=waits_for))
    held.lacks_headroom = True
    mark_transition(work, held)
    return BlockedForHeadroom(action="blocked", subject=subject)


def _refusal_of(work: Work, execution: Execution) -> errors.FlowFabricError | None:
    """Return the budget or quota error that a claim of the execution would raise, or None.

    ``AdmissionMissing`` is ignored, because it only means that the quota has not admitted the execution yet.
    """
    try:
        require_headroom(work, execution)
    except errors.AdmissionMissing:
        return None
    except (errors.LimitExceeded, errors.NotFound) as refusal:
        return refusal
    return None


def _blocker_detail(refusal: errors.FlowFabricError, label: str, subject_id: str) -> str:
    """Describe, for operators, which budget or quota blocks an execution and which limit was reached."""
    named = f"{label} {refusal.details.get('name') or subject_id}"
    if key := refusal.details.get("quota_key"):
        named += f", key {key!r}"
    if isinstance(refusal, errors.NotFound):
        return f"{named} does not exist"
    if isinstance(refusal, errors.BudgetExceeded):
        return f"{named}: the hard limit of {refusal.details['dimension']} is reached"
    if isinstance(refusal, errors.ConcurrencyLimitExceeded):
        limit = refusal.details["concurrent_max"]
        return f"{named}: a limit of 0 allows no run" if limit == "0" else f"{named}: {limit} are running"
    return f"{named}: {refusal.details['requests_max']} in one window"


@rule(UnblockWaiterArgs)
def unblock_waiter(work: Work, args: UnblockWaiterArgs) -> Settled:
    """Wake or unblock an execution that is waiting for headroom in the given budget or quota.

    If the execution is also blocked for other reasons, it stays blocked for those. The action is ``passed``
    if it waited for a quota and still cannot be claimed, so that it leaves the free slot to the next waiter.
    """
    execution = find_execution(work, args)
    if execution is not None and any(wait.budget_id == args.waits_for for wait in execution.awaited_headroom):
        if _must_cancel_waiter(work, execution, args.waits_for):
            cancel(work, work.edit(execution), f"budget {args.waits_for} is spent", BUDGET_BREACHED)
        else:
            work.edit(execution).wake_place = args.place
            wake(work, work.edit(execution), HEADROOM)
        return Settled(action="unblocked")
    waiting = () if execution is None else execution.blockers
    kinds = [blocker.kind for blocker in waiting if blocker.waits_for == args.waits_for]
    if execution is None or not kinds:
        return Settled(action="gone")
    execution = work.edit(execution)
    execution.wake_place = args.place
    remove_blocker(execution, kinds[0])
    mark_transition(work, execution)
    is_passed = kinds[0] is BlockerKind.QUOTA and not _may_be_claimed(work, execution)
    return Settled(action="passed" if is_passed else "unblocked")


def _may_be_claimed(work: Work, execution: Execution) -> bool:
    """Return whether the execution's blockers, lane and budgets allow a claim."""
    lane = work.read_unchecked(Lane, lane_identity(execution.namespace, execution.lane_id))
    if not is_eligible(execution) or (lane is not None and lane.state in GIVES_NO_WORK):
        return False
    return not closed_budget_ids(work, execution) or _is_exempt(work, execution)


def _must_cancel_waiter(work: Work, execution: Execution, budget_id: str) -> bool:
    """Return whether an execution that is waiting to reserve usage from a budget must be cancelled.

    This is the case if the budget is closed, its ``on_hard_limit`` is ``CANCEL``, and the amount would not
    fit even after all open reservations were settled. The closed budget prevents a claim, so the handler
    cannot retry the reservation, and the execution must be cancelled directly.
    """
    if execution.policy is None or budget_id not in (execution.policy.budget_ids or ()):
        return False
    identity = budget_identity(budget_id)
    budget, usage = work.read_unchecked(Budget, identity), work.read_unchecked(BudgetUsage, identity)
    if budget is None or usage is None or budget.closed_at is None or execution.is_undoing:
        return False
    return budget.on_hard_limit is OnHardLimit.CANCEL and any(
        wait.budget_id == budget_id and not fits_once_settled(budget, usage, wait.dimension, wait.amount)
        for wait in execution.awaited_headroom
        if not wait.until_open
    )


@rule(CancelForBudgetArgs)
def cancel_for_budget(work: Work, args: CancelForBudgetArgs) -> Settled:
    """Cancel an execution because one of its budgets has reached a hard limit."""
    execution = find_execution(work, args)
    if execution is None or is_terminal(execution) or execution.is_spared_by_budgets:
        return Settled(action="gone")
    cancel(work, work.edit(execution), f"budget {args.budget_id} is spent", BUDGET_BREACHED)
    return Settled(action="cancelled")


# Bookkeeping for waiters


@rule(
    SettleBudgetHeadroomArgs,
    subject=no_subject,
    reads=lambda args: (key_for(Budget, args.budget_identity), key_for(BudgetUsage, args.budget_identity)),
)
def settle_budget_headroom(work: Work, args: SettleBudgetHeadroomArgs) -> Settled:
    """Record that a background duty has finished waking or cancelling a budget's executions.

    Do nothing if more executions have become due to be woken or cancelled since the duty began its pass.
    """
    budget = work.read(Budget, args.budget_identity)
    if budget is None or budget.wake_count != args.wake_count:
        return Settled(action="busy")
    budget = work.edit(budget)
    if args.woken:
        usage = stored_usage(work, budget)
        if usage.has_waiters != args.has_waiters:
            work.edit(get_usage(work, budget)).has_waiters = args.has_waiters
        budget.waking_at = next_check_at(
            budget, usage, work.now, has_waiters=args.has_waiters, checked_at=args.checked_at
        )
    if args.cancelled:
        budget.cancelling_at = None
    return Settled(action="done")


@rule(
    ReadRoomArgs,
    subject=no_subject,
    reads=lambda args: (key_for(QuotaPolicy, args.quota_identity),),
    query=True,
)
def read_room(work: Work, args: ReadRoomArgs) -> RoomLeft:
    """Return how many more executions a quota would admit now, up to the page size.

    If the executions that were unblocked earlier leave the room unused, for example because their lane has no
    worker, return a whole page. Those that do not fit are blocked again when a worker tries to claim them.
    """
    quota = work.read(QuotaPolicy, args.quota_identity)
    if quota is None:
        return RoomLeft(room=0, wake_count=0, waiting=False, due=False)
    quota = gather_quota(work, quota)
    capacity = min(args.page, open_slots(quota))
    room_to_resume = capacity if quota.copy_of else None
    if quota.requests_max:
        capacity = min(capacity, quota.requests_max)
    full = (ahead for ahead in range(capacity) if window_frees_at(work, quota, ahead) > work.now)
    room = next(full, capacity)
    if quota.unclaimed_since is not None and quota.unclaimed_since + RECHECK_MS <= work.now:
        room, room_to_resume = room and args.page, room_to_resume and args.page
    work.discard()  # The shares were gathered only to be counted.
    return RoomLeft(
        room=room,
        room_to_resume=room_to_resume,
        lines=quota.lines,
        wake_count=quota.wake_count,
        waiting=quota.waiting,
        due=quota.waking_at is not None and quota.waking_at <= work.now,
    )


@rule(
    SettleQuotaHeadroomArgs,
    subject=no_subject,
    reads=lambda args: (key_for(QuotaPolicy, args.quota_identity),),
)
def settle_quota_headroom(work: Work, args: SettleQuotaHeadroomArgs) -> Settled:
    """Record that a pass unblocks a quota's waiters, and schedule the next pass.

    If no waiters seem to be left, clear the quota's ``waiting`` flag and schedule one final pass. Executions
    can be blocked on the quota only while the flag is set, so the final pass cannot miss any.
    """
    quota = work.read(QuotaPolicy, args.quota_identity)
    if args.lines is not None:
        if quota is None or quota.lines != args.lines_read:
            return Settled(action="gone")
        quota = work.edit(quota)
        quota.lines = args.lines
    if quota is None or quota.wake_count != args.wake_count:
        return Settled(action="busy")
    quota = work.edit(gather_quota(work, quota))
    if args.is_unfinished:
        quota.unclaimed_since, quota.waking_at = None, work.now
        return Settled(action="more")
    # A full quota shows that the unblocked executions have been admitted already.
    if not (args.more and has_concurrency_room(quota)) or window_frees_at(work, quota) > work.now:
        quota.unclaimed_since = None
    elif args.unblocked and quota.unclaimed_since is None:
        quota.unclaimed_since = work.now
    if args.more:
        quota.waiting = True
        quota.waking_at = _next_check_at(work, quota, args.unblocked)
        return Settled(action="done")
    if not quota.waiting:
        quota.waking_at = None
        return Settled(action="done")
    quota.waiting = False
    quota.waking_at = work.now
    quota.wake_count += 1  # A concurrent pass that began while the flag was set is not the final one.
    return Settled(action="more")


def _next_check_at(work: Work, quota: QuotaPolicy, unblocked: int) -> int | None:
    """Return the time at which to check the executions that are waiting for a quota again.

    Return None if the quota is at its concurrency limit, because time alone will not free a slot.
    """
    if not has_concurrency_room(quota):
        return None
    ahead = min(unblocked, max(quota.requests_max - 1, 0))
    frees_at = window_frees_at(work, quota, ahead)
    if frees_at > work.now:
        check_at = max(frees_at, work.now + WINDOW_STEP_MS)
        return min(check_at, work.now + RECHECK_MS) if unblocked else check_at
    return work.now + RECHECK_MS
