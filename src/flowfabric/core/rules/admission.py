"""Who may be claimed: the headroom of budgets and the admission of quota policies.

The rules this module keeps:

- No lease is given while a budget that the execution is attached to is closed, or without the
  admission of its quota policy. The commit of the claim rests on both. Budgets make two exceptions: an
  execution with an open approval has people to notify, and one with a lasting reservation has to settle it.
  Their claims name the closed budgets, and the worker begins nothing else.
- Work that is refused is blocked, so that it leaves the claimable work and costs nothing. That
  commit rests on the record that refused it, so no headroom that returns can overlook it.
- An execution without budgets and quota policy reads nothing for all of this.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.budgets import OnHardLimit
from flowfabric.contracts.ids import budget_id_of, quota_key_id_of, quota_policy_id_of
from flowfabric.contracts.limits import CHILD_DEPTH_MAX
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
    QuotaPolicy,
    Waitpoint,
    admission_identity,
    budget_identity,
    key_for,
    quota_identity,
)
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.branches import HEADROOM, wake
from flowfabric.core.rules.budgets.manage import counts_for, fits_once_settled
from flowfabric.core.rules.executions.cancel import cancel
from flowfabric.core.rules.executions.read import find
from flowfabric.core.rules.quotas.manage import has_concurrency_room, has_room, window_frees_at
from flowfabric.core.rules.shared.transitions import add_blocker, mark_transition, remove_blocker
from flowfabric.core.rules.suspensions.waitpoints import open_waitpoints
from flowfabric.core.state import is_eligible, is_terminal
from flowfabric.core.vocabulary import BlockerKind, LeaseState

if TYPE_CHECKING:
    from flowfabric.contracts.policy import ExecutionPolicy
    from flowfabric.core.work import Work

RECLAIM_LATER_MS: Final = 15_000
"""How long a lapsed lease is not reclaimed again after there was no headroom for it."""

LOOK_AGAIN_MS: Final = 5_000
"""When to look again after some were unblocked. One that is cancelled before its claim takes no room,
and nobody else would tell the others."""

WINDOW_STEP_MS: Final = 20
"""The shortest pause between two looks at a window that moves all the time."""

BUDGET_BREACHED: Final = "budget_exceeded"


def require_known(
    work: Work, policy: ExecutionPolicy | None, namespace: str, *, may_share: bool = False
) -> tuple[str, ...]:
    """Refuse a policy that names a budget or quota that its namespace lacks, so that typos show at once.

    Neither is ever removed, so the commit does not rest on their records, which every claim may change.
    With ``may_share``, shareable budgets of another namespace are accepted, and their ids returned.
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
    """Let a lease be given, and remember the admission that it uses. ``execution`` is a copy.

    Raises:
        BudgetNotFound, BudgetExceeded, QuotaPolicyNotFound, AdmissionMissing: in this order.
        RateLimitExceeded, ConcurrencyLimitExceeded: there is no admission and no room for one.
    """
    require_headroom(work, execution)
    policy = execution.policy
    if policy is not None and policy.quota_policy_id is not None and execution.admitted_round is None:
        execution.admitted_round = execution.lease_epoch + 1


def require_headroom(work: Work, execution: Execution) -> None:
    """Refuse a claim for which there is no headroom. See ``admit``."""
    policy = execution.policy
    if policy is None:
        return
    if policy.budget_ids and not execution.is_undoing:
        budgets = work.read_all(Budget, map(budget_identity, policy.budget_ids))
        for budget_id, budget in zip(policy.budget_ids, budgets, strict=True):
            if budget is None or not counts_for(budget, execution):
                raise errors.BudgetNotFound(budget_id=budget_id)
            if _is_closed_for(work, execution, budget) and not _is_exempt(work, execution):
                raise errors.BudgetExceeded(
                    budget_id=budget_id, name=budget.name, dimension=budget.closed_dimension
                )
    if policy.quota_policy_id is not None and execution.admitted_round is None:
        _require_admission(work, execution, policy.quota_policy_id)


def closed_budget_ids(work: Work, execution: Execution) -> tuple[str, ...]:
    """The closed budgets in spite of which an execution is claimed."""
    if execution.policy is None or not execution.policy.budget_ids or execution.is_undoing:
        return ()
    budgets = work.read_all(Budget, map(budget_identity, execution.policy.budget_ids))
    return tuple(one.budget_id for one in budgets if one and _is_closed_for(work, execution, one))


def open_approvals(work: Work, execution: Execution) -> list[Waitpoint]:
    """The waitpoints of the approvals that an execution has asked for and that are not decided."""
    opened = open_waitpoints(work, execution.execution_id, execution.open_waitpoint_ids)
    return [waitpoint for waitpoint in opened if is_approval(waitpoint)]


def _is_closed_for(work: Work, execution: Execution, budget: Budget) -> bool:
    """Reservations alone do not close a budget for a child whose ancestor holds one and may wait for it."""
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
    return cost is not None and any(one.is_lasting for one in cost.reservations)


def _require_admission(work: Work, execution: Execution, quota_policy_id: str) -> None:
    quota_id = quota_key_id_of(quota_policy_id, execution.quota_key)
    admission = work.read(Admission, admission_identity(quota_id, execution.execution_id))
    if admission is not None and admission.round == execution.lease_epoch + 1:
        return
    own = work.read(QuotaPolicy, quota_identity(quota_id))
    quota = own or work.read(QuotaPolicy, quota_identity(quota_policy_id))  # of a key that is not in use
    if quota is None or quota.namespace != execution.namespace:
        raise errors.QuotaPolicyNotFound(quota_policy_id=quota_policy_id)
    keyed = {"quota_key": execution.quota_key} if execution.quota_key else {}
    if own is None or not quota.waiting or has_room(work, quota, execution):
        raise errors.AdmissionMissing(
            quota_policy_id=quota_policy_id, execution_id=execution.execution_id, **keyed
        )
    details = {"quota_policy_id": quota_id, "name": quota.name, **keyed}
    if not has_concurrency_room(quota):
        raise errors.ConcurrencyLimitExceeded(**details, concurrent_max=quota.concurrent_max)
    frees_at = window_frees_at(work, quota)
    raise errors.RateLimitExceeded(
        **details, requests_max=quota.requests_max, retry_after_ms=frees_at - work.now
    )


# Blocking and unblocking


@rule(BlockForHeadroomArgs)
def block_for_headroom(work: Work, args: BlockForHeadroomArgs) -> BlockedForHeadroom:
    """Block an execution until there is headroom for it, if there is none now."""
    execution = work.execution(args.execution_id)
    held = work.edit(execution)
    adopt_policy(held, args.policies.get(held.execution_kind))
    refusal = _refusal_of(work, held)
    lapsed = held.lease is not None and held.lease.state is not LeaseState.HELD
    granted = held.grant is not None and held.grant.expires_at > work.now
    if refusal is None or granted or not (lapsed or is_eligible(held)):
        work.discard()
        return BlockedForHeadroom(action="room" if refusal is None else "gone")
    if lapsed:
        assert held.lease is not None
        held.lease = replace(held.lease, reclaimable_at=work.now + RECLAIM_LATER_MS)
        return BlockedForHeadroom(action="later")
    if waits_for := refusal.details.get("budget_id"):
        what, kind, reason = "budget", BlockerKind.BUDGET, BlockingReason.WAITING_FOR_BUDGET
        subject = key_for(Budget, budget_identity(waits_for))
    else:
        what, kind, reason = "quota policy", BlockerKind.QUOTA, BlockingReason.WAITING_FOR_QUOTA
        waits_for = refusal.details["quota_policy_id"]
        subject = key_for(QuotaPolicy, quota_identity(waits_for))
    detail = _words(refusal, what, waits_for)
    add_blocker(held, Blocker(kind=kind, reason=reason, detail=detail, waits_for=waits_for))
    held.held_back = True
    mark_transition(work, held)
    return BlockedForHeadroom(action="blocked", subject=subject)


def _refusal_of(work: Work, execution: Execution) -> errors.FlowFabricError | None:
    """Why there is no headroom; None if there is, or if the quota policy was not asked yet."""
    try:
        require_headroom(work, execution)
    except errors.AdmissionMissing:
        return None
    except (errors.LimitExceeded, errors.NotFound) as refusal:
        return refusal
    return None


def _words(refusal: errors.FlowFabricError, what: str, subject_id: str) -> str:
    """What operators read: which budget or policy it is, and what it lacks."""
    named = f"{what} {refusal.details.get('name') or subject_id}"
    if key := refusal.details.get("quota_key"):
        named += f", key {key!r}"
    if isinstance(refusal, errors.NotFound):
        return f"{named} does not exist"
    if isinstance(refusal, errors.BudgetExceeded):
        return f"{named}: the hard limit of {refusal.details['dimension']} is reached"
    if isinstance(refusal, errors.ConcurrencyLimitExceeded):
        return f"{named}: {refusal.details['concurrent_max']} are active"
    return f"{named}: {refusal.details['requests_max']} in one window"


@rule(UnblockWaiterArgs)
def unblock_waiter(work: Work, args: UnblockWaiterArgs) -> Settled:
    """Take away the blocker that waits for this headroom. Other blockers stay."""
    execution = find(work, args)
    if execution is not None and any(one.budget_id == args.waits_for for one in execution.awaited_headroom):
        if _is_refused_unclaimed(work, execution, args.waits_for):
            cancel(work, work.edit(execution), f"budget {args.waits_for} is spent", BUDGET_BREACHED)
        else:
            wake(work, work.edit(execution), HEADROOM)
        return Settled(action="unblocked")
    waiting = () if execution is None else execution.blockers
    kinds = [blocker.kind for blocker in waiting if blocker.waits_for == args.waits_for]
    if execution is None or not kinds:
        return Settled(action="gone")
    execution = work.edit(execution)
    remove_blocker(execution, kinds[0])
    mark_transition(work, execution)
    return Settled(action="unblocked")


def _is_refused_unclaimed(work: Work, execution: Execution, budget_id: str) -> bool:
    """Whether a budget would cancel this waiter for its reservation, but is closed, so it cannot ask."""
    if execution.policy is None or budget_id not in (execution.policy.budget_ids or ()):
        return False
    identity = budget_identity(budget_id)
    budget, usage = work.read_unchecked(Budget, identity), work.read_unchecked(BudgetUsage, identity)
    if budget is None or usage is None or budget.closed_at is None or execution.is_undoing:
        return False
    return budget.on_hard_limit is OnHardLimit.CANCEL and any(
        one.budget_id == budget_id and not fits_once_settled(budget, usage, one.dimension, one.amount)
        for one in execution.awaited_headroom
        if not one.until_open
    )


@rule(CancelForBudgetArgs)
def cancel_for_budget(work: Work, args: CancelForBudgetArgs) -> Settled:
    """Cancel an execution that a breached budget is attached to."""
    execution = find(work, args)
    if execution is None or is_terminal(execution) or execution.is_undoing:
        return Settled(action="gone")
    cancel(work, work.edit(execution), f"budget {args.budget_id} is spent", BUDGET_BREACHED)
    return Settled(action="cancelled")


# Those that wait


@rule(
    SettleBudgetHeadroomArgs, subject=no_subject, reads=lambda args: (key_for(Budget, args.budget_identity),)
)
def settle_budget_headroom(work: Work, args: SettleBudgetHeadroomArgs) -> Settled:
    """Note what was done, unless there is something new to do since it was begun."""
    budget = work.read(Budget, args.budget_identity)
    if budget is None or budget.turn != args.turn:
        return Settled(action="busy")
    budget = work.edit(budget)
    if args.woken:
        budget.waking_at = None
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
    """How many more would be admitted now, up to a page."""
    quota = work.read(QuotaPolicy, args.quota_identity)
    if quota is None:
        return RoomLeft(room=0, turn=0, waiting=False, due=False)
    most = args.page
    if quota.concurrent_max:
        most = min(most, max(0, quota.concurrent_max - quota.active))
    room_to_resume = most if quota.copy_of else None
    if quota.requests_max:
        most = min(most, quota.requests_max)
    full = (ahead for ahead in range(most) if window_frees_at(work, quota, ahead) > work.now)
    return RoomLeft(
        room=next(full, most),
        room_to_resume=room_to_resume,
        turn=quota.turn,
        waiting=quota.waiting,
        due=quota.waking_at is not None and quota.waking_at <= work.now,
    )


@rule(
    SettleQuotaHeadroomArgs,
    subject=no_subject,
    reads=lambda args: (key_for(QuotaPolicy, args.quota_identity),),
)
def settle_quota_headroom(work: Work, args: SettleQuotaHeadroomArgs) -> Settled:
    """Note who was unblocked. A policy for which nobody seems to wait is looked at once more.

    From the commit that takes ``waiting`` away on nobody is held back any more, so a look after it
    cannot miss anyone.
    """
    quota = work.read(QuotaPolicy, args.quota_identity)
    if quota is None or quota.turn != args.turn:
        return Settled(action="busy")
    quota = work.edit(quota)
    if args.more:
        quota.waiting = True
        quota.waking_at = _next_look(work, quota, args.unblocked)
        return Settled(action="done")
    if not quota.waiting:
        quota.waking_at = None
        return Settled(action="done")
    quota.waiting = False
    quota.waking_at = work.now
    return Settled(action="more")


def _next_look(work: Work, quota: QuotaPolicy, unblocked: int) -> int | None:
    """When there may be room for others; None if only an admission that is given back makes some."""
    if not has_concurrency_room(quota):
        return None
    ahead = min(unblocked, max(quota.requests_max - 1, 0))
    frees_at = window_frees_at(work, quota, ahead)
    if frees_at > work.now:
        again = max(frees_at, work.now + WINDOW_STEP_MS)
        return min(again, work.now + LOOK_AGAIN_MS) if unblocked else again
    return work.now + LOOK_AGAIN_MS
