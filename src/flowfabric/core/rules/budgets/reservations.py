"""Usage reservations: reserving an amount before a paid call, and settling the actual amount afterwards.

Invariants:

- A reservation counts as usage from the commit that checks it against the limit, and settling corrects the
  amount. If the worker dies in between, the full amount stays counted, so the limit holds without a duty.
- A reservation belongs to the ledger of the period in which it was made, and never affects another period.
- A budget cancels executions only because of settled spending. A reservation that is blocked only by other
  open reservations waits for them to be settled, unless that could be a deadlock; see ``stalls``.
"""

from collections import Counter
from typing import Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.budgets import OnHardLimit
from flowfabric.contracts.limits import DAY_MS, RESERVATIONS_MAX
from flowfabric.contracts.spending import (
    OverLimit,
    ReserveUsageArgs,
    ReserveUsageResult,
    SettleUsageArgs,
    SettleUsageResult,
    UsageCounted,
    UsageSettled,
    WantedAmount,
)
from flowfabric.core.commands import LapseReservationsArgs, RoomWanted, Settled
from flowfabric.core.records import (
    Budget,
    BudgetLedger,
    BudgetUsage,
    EscrowShare,
    Execution,
    ExecutionCost,
    Key,
    UsageReservation,
    budget_identity,
    key_for,
    ledger_identity,
)
from flowfabric.core.registry import execution_subject, no_subject, rule
from flowfabric.core.rules.budgets.costs import add_cost, cost_chain, exceeded_limit, with_limited
from flowfabric.core.rules.budgets.manage import (
    budget_of,
    can_ever_fit,
    close_budget,
    date_settled_usage,
    exhausted_dimension,
    find_budget,
    fits,
    fits_once_settled,
    get_budget,
    get_usage,
    only_delays,
    open_or_close,
    schedule_wake,
    split_usage,
    stored_usage,
    without_lowering,
)
from flowfabric.core.rules.budgets.pacing import after_release, after_settlement
from flowfabric.core.rules.budgets.promises import (
    lacking_dimensions,
    note_waiter,
    pace_grant,
    passes_hold,
    return_promise,
    returnable_promise,
    use_promise,
)
from flowfabric.core.rules.budgets.stalls import EnclosingBlocks
from flowfabric.core.rules.budgets.usage import (
    Deltas,
    Report,
    added,
    charge,
    known_amounts,
    ledger_of,
    negated,
    note_refusal,
    record_breaches,
    refuse,
    settled_usage,
    warn_of_soft_limits,
)
from flowfabric.core.rules.shared.fencing import check_lease, has_lost_lease, spends_for_rollback
from flowfabric.core.rules.shared.shares import count_in_share, net
lazy from flowfabric.core.work import Work

RECHECK_MS_MIN: Final = 60_000
"""The minimum interval between checks of a waiting execution's open reservations.

The longer the execution has been waiting, the longer the interval becomes.
"""


def _account_keys(args: ReserveUsageArgs | SettleUsageArgs) -> tuple[Key, ...]:
    if args.budget_id is None:
        return (key_for(ExecutionCost, args.execution_id),)
    identity = budget_identity(args.budget_id)
    return key_for(BudgetUsage, identity), key_for(Budget, identity)


@rule(
    ReserveUsageArgs, subject=no_subject, reads=lambda args: (*_account_keys(args), execution_subject(args))
)
def reserve_usage(work: Work, args: ReserveUsageArgs) -> ReserveUsageResult:
    """Reserve amounts against a budget or the execution's cost limits, if they fit.

    Every reservation is refused while any hard limit is exceeded. A rollback's reservations are never
    refused: a budget with ``per`` makes them wait if that can help, and any other accepts them at once.

    Raises:
        ExecutionNotFound, ExecutionNotActive, LeaseRevoked, StaleLease: the caller does not hold the lease.
        BudgetNotFound: the budget does not exist.
        InvalidInput: a total exceeds 2**53-1, or there are too many dimensions or reservations.
    """
    execution = work.execution(args.execution_id, unchecked=True)
    lease, attempt = check_lease(work, execution, args.fence, in_partition=False)
    reservation = UsageReservation(
        reservation_id=args.reservation_id,
        amounts=args.amounts,
        lease_epoch=lease.epoch,
        known_dimensions_only=args.known_dimensions_only,
        step=args.step,
        attempt_index=attempt.attempt_index if args.is_lasting else None,
    )
    if args.budget_id is None:
        amounts = with_limited(work, args.execution_id, args.amounts, args.if_limited)
        costs = cost_chain(work, args.execution_id, amounts)
        result: ReserveUsageResult | None = None
        if _find_reservation(costs[0], args.reservation_id) is not None:
            result = UsageCounted()
        elif not args.is_forced:
            result = exceeded_limit(execution, costs, amounts)
        if result is not None:
            work.discard()
            return result
        add_cost(work, costs, amounts, args.step)
        _add_reservation(costs[0], replace(reservation, amounts=amounts))
        return UsageCounted()

    budget = budget_of(work, execution, args.budget_id)
    if _find_reservation(_current_ledger(work, budget, args.execution_id), args.reservation_id):
        return UsageCounted()
    amounts = known_amounts(budget, args.amounts) if args.known_dimensions_only else args.amounts
    is_held = budget.hold_end(work.now) is not None
    usage = work.edit(get_usage(work, budget)) if is_held else _share_or_usage(work, budget, amounts)
    is_cleanup = only_delays(budget, execution)
    wanted = RoomWanted(
        execution_id=args.execution_id,
        amounts=amounts,
        is_cleanup=is_cleanup,
        is_returning=execution.has_waited_for_other_budget(budget.budget_id),
    )
    is_spared = spends_for_rollback(execution) and not is_cleanup
    is_passing = isinstance(usage, BudgetUsage) and passes_hold(budget, usage, wanted, args.host, work.now)
    is_exempt = args.is_forced or is_spared or is_passing or not (amounts or is_held)
    if (
        isinstance(usage, BudgetUsage)
        and not is_exempt
        and lacking_dimensions(budget, usage, wanted, work.now)
    ):
        enclosing = EnclosingBlocks(work, budget, execution, args)
        wanted = replace(wanted, is_nested=enclosing.hold_room)
        if (refusal := _refusal(work, budget, usage, wanted, args=args, enclosing=enclosing)) is not None:
            return refusal
    if isinstance(usage, BudgetUsage) and usage.pacing and not is_passing:
        pace_grant(budget, usage, wanted, work.now)
    if isinstance(usage, BudgetUsage) and usage.promises and any(amounts.values()):
        reservation = replace(reservation, promise=returnable_promise(usage, args.execution_id, work.now))
        use_promise(work, budget, usage, wanted)
    if isinstance(usage, BudgetUsage) and usage.stalled:
        EnclosingBlocks(work, budget, execution, args).note_answer(usage)
    ledger = ledger_of(work, budget, args.execution_id)
    _mark_spent(work, budget, usage, ledger, _still_open(work, execution, ledger))
    _add_reservation(ledger, replace(reservation, amounts=amounts, block_id=args.block_id))
    ledger.lease_expires_at = lease.expires_at
    _change_usage(work, budget, usage, amounts, typical=amounts)
    usage.reserved = net(usage.reserved, amounts)
    charge(ledger, amounts)
    if isinstance(usage, BudgetUsage):
        date_settled_usage(work, budget, usage)
    return UsageCounted()


@rule(SettleUsageArgs, subject=no_subject, reads=_account_keys)
def settle_usage(work: Work, args: SettleUsageArgs) -> SettleUsageResult:
    """Replace a reservation with the amounts actually spent. Do nothing if the reservation is gone.

    Raises:
        BudgetNotFound: the budget does not exist.
        InvalidInput: a total exceeds 2**53-1, or there are too many dimensions.
    """
    if args.budget_id is None:
        _settle_own_cost(work, args)
        return UsageSettled()

    budget = find_budget(work, args.budget_id)
    # The budget may belong to another namespace that shares it with the execution.
    if budget is None:
        spender = work.read_unchecked(Execution, args.execution_id)
        if spender is None or work.envelope.namespace != spender.namespace:
            raise errors.BudgetNotFound(budget_id=args.budget_id)
        budget = budget_of(work, spender, args.budget_id)
    reservation = _find_reservation(_current_ledger(work, budget, args.execution_id), args.reservation_id)
    if args.is_partial or args.joins:
        (_join if args.joins else _settle_part)(work, budget, args, reservation)
        left = _find_reservation(_current_ledger(work, budget, args.execution_id), args.reservation_id)
        settled = {} if left is None or left.has_lapsed else dict(+Counter(left.settled))
        return UsageSettled(has_window=bool(budget.per_ms), settled=settled)
    if reservation is None:
        return UsageSettled()
    spent = known_amounts(budget, args.spent) if reservation.known_dimensions_only else args.spent
    # What was settled earlier may have expired already, and is then not given back.
    rest = added(spent, negated(reservation.settled))
    rest = {name: max(amount, 0) for name, amount in rest.items()} if budget.per_ms else rest
    deltas = added(rest, negated(reservation.amounts))
    if reservation.has_lapsed and budget.per_ms:
        # The reserved amounts may have expired already, so none of them is given back.
        deltas = {name: max(delta, 0) for name, delta in deltas.items()}
    usage, ledger = _share_or_usage(work, budget, deltas), ledger_of(work, budget, args.execution_id)
    settled_before = settled_usage(usage) if isinstance(usage, BudgetUsage) else {}
    if not reservation.has_lapsed:
        _unreserve(usage, reservation)
    _remove_reservation(ledger, reservation)
    if isinstance(usage, BudgetUsage) and budget.per_ms and reservation.promise and not args.spent:
        return_promise(usage, reservation.promise)
    if isinstance(usage, BudgetUsage) and usage.pacing:
        usage.pacing = (
            after_settlement(usage.pacing, reservation.amounts, spent)
            if args.spent
            else after_release(budget, usage.pacing, reservation.amounts)
        )
    _change_usage(work, budget, usage, deltas, typical=reservation.amounts)
    charge(ledger, deltas)
    if isinstance(usage, BudgetUsage):
        date_settled_usage(work, budget, usage)
    if spent and isinstance(usage, BudgetUsage):
        settled = added(usage.usage, negated(usage.reserved))
        record_breaches(work, Report(budget, args.execution_id, spent), usage, settled_before, settled)
        warn_of_soft_limits(work, budget, args.execution_id, usage, settled_before)
        _wake_refused(work, budget, usage)
    return UsageSettled()


@rule(LapseReservationsArgs, subject=no_subject, reads=lambda args: (key_for(BudgetLedger, args.ledger_id),))
def lapse_reservations(work: Work, args: LapseReservationsArgs) -> Settled:
    """Mark a ledger's open reservations as spent if the lease or attempt that made them has ended.

    The budget's total usage does not change, because it already includes reserved amounts.
    """
    ledger = work.read(BudgetLedger, args.ledger_id)
    if ledger is None or not ledger.open_reservations:
        return Settled(action="gone")
    budget, execution = get_budget(work, ledger.budget_id), work.read_unchecked(Execution, ledger.spender)
    ledger = work.edit(ledger)
    if ledger.period != budget.period:
        ledger.reservations = ()
        return Settled(action="lapsed")
    kept = _still_open(work, execution, ledger)
    if kept and execution is not None:
        pause_ms = min(max(work.now - execution.last_transition_at, RECHECK_MS_MIN), DAY_MS)
        ledger.lease_expires_at = execution.lease.expires_at if execution.lease else work.now + pause_ms
    if len(kept) == len(ledger.open_reservations):
        return Settled(action="kept")
    usage = _share_or_usage(work, budget, {})
    _mark_spent(work, budget, usage, ledger, kept)
    if isinstance(usage, BudgetUsage):
        date_settled_usage(work, budget, usage)
        _wake_refused(work, budget, usage)
    return Settled(action="lapsed")


def _settle_own_cost(work: Work, args: SettleUsageArgs) -> None:
    cost = work.read(ExecutionCost, args.execution_id)
    reservation = _find_reservation(cost, args.reservation_id)
    if cost is not None and reservation is not None and work.envelope.namespace in (None, cost.namespace):
        spent = with_limited(work, args.execution_id, args.spent, args.if_limited)
        deltas = added(spent, negated(reservation.amounts))
        costs = cost_chain(work, args.execution_id, deltas)
        add_cost(work, costs, deltas, reservation.step)
        _remove_reservation(costs[0], reservation)


def _settle_part(
    work: Work, budget: Budget, args: SettleUsageArgs, reservation: UsageReservation | None
) -> None:
    """Turn a part of an open reservation into settled usage, which can expire. The total is the same."""
    if reservation is None or reservation.has_lapsed:
        return
    part = dict((Counter(args.spent) - Counter(reservation.settled)) & Counter(reservation.amounts))
    if not part:
        return
    usage, ledger = _share_or_usage(work, budget, {}), ledger_of(work, budget, args.execution_id)
    before = settled_usage(usage) if isinstance(usage, BudgetUsage) else {}
    _unreserve(usage, replace(reservation, amounts=part))
    amounts, settled = added(reservation.amounts, negated(part)), added(reservation.settled, part)
    rest = replace(reservation, amounts=amounts, settled=settled)
    ledger.reservations = tuple(rest if one == reservation else one for one in ledger.reservations)
    if isinstance(usage, BudgetUsage):
        warn_of_soft_limits(work, budget, args.execution_id, usage, before)
        date_settled_usage(work, budget, usage)
        _wake_refused(work, budget, usage)


def _join(work: Work, budget: Budget, args: SettleUsageArgs, reservation: UsageReservation | None) -> None:
    """Move an open reservation's amounts to another. The usage and its reserved part stay the same."""
    target = _find_reservation(_current_ledger(work, budget, args.execution_id), args.joins)
    if reservation is None or target is None or reservation.has_lapsed or target.has_lapsed:
        return
    ledger, part = ledger_of(work, budget, args.execution_id), reservation.amounts
    joined = replace(target, amounts=added(target.amounts, part), settled=net(target.settled, negated(part)))
    ledger.reservations = tuple(joined if one == target else one for one in ledger.reservations)
    _remove_reservation(ledger, reservation)
    if target.waiter_ids:
        usage = work.edit(get_usage(work, budget))
        usage.stalled = net(usage.stalled, part)


def _share_or_usage(work: Work, budget: Budget, deltas: Deltas) -> EscrowShare | BudgetUsage:
    """Return an editable copy of the record that takes ``deltas``.

    If it is a share, ``deltas`` are already counted in it and reach no limit. Otherwise it is the usage
    record with exact amounts, to which they have not been added yet.
    """
    return count_in_share(work, stored_usage(work, budget), deltas) or work.edit(get_usage(work, budget))


def _unreserve(usage: EscrowShare | BudgetUsage, reservation: UsageReservation) -> None:
    """Subtract an open reservation from the reserved amounts. ``usage`` must be an editable copy."""
    usage.reserved = net(usage.reserved, negated(reservation.amounts))
    if reservation.waiter_ids and any(reservation.amounts.values()):
        assert isinstance(usage, BudgetUsage)  # A budget with a stalled reservation is not split.
        usage.stalled = net(usage.stalled, negated(reservation.amounts))


def _refusal(
    work: Work,
    budget: Budget,
    usage: BudgetUsage,
    request: RoomWanted,
    *,
    args: ReserveUsageArgs,
    enclosing: EnclosingBlocks,
) -> OverLimit | None:
    """Apply the budget's ``on_hard_limit`` action to a reservation that would exceed a hard limit.

    If the amount is larger than the limit itself, it can never fit, so the action is always ``DENY``. It is
    ``DENY`` too if the wait could be a deadlock. Neither applies if only an operator's override is the cause.

    Returns:
        None if the reservation fits, or if it is for clean-up and would be denied.
    """
    wanted, own = request.amounts, args.own_amounts
    policy = OnHardLimit.PAUSE if request.is_cleanup else budget.on_hard_limit
    if not (exceeded := lacking_dimensions(budget, usage, request, work.now)):
        return None
    held = dict(Counter(enclosing.unavailable(usage, exceeded)) | Counter(own))
    with_own, with_held = added(wanted, own), added(wanted, held)
    too_large = [name for name in exceeded if not can_ever_fit(budget, name, wanted.get(name, 0))]
    spent = [name for name in exceeded if not fits_once_settled(budget, usage, name, with_own.get(name, 0))]
    # Under `PAUSE`, settled spending only delays a reservation until the next reset.
    lasting = settled_usage(usage) if policy is OnHardLimit.CANCEL else {}
    may_wait = policy is OnHardLimit.PAUSE or (policy is OnHardLimit.CANCEL and not spent)
    deadlocked = [
        name
        for name in exceeded
        if may_wait
        and wanted.get(name)
        and not fits(without_lowering(budget), lasting, name, with_held[name])
    ]
    if request.is_cleanup and (too_large or deadlocked):
        return None
    dimension = (too_large or deadlocked or spent or exceeded)[0]
    action = OnHardLimit.DENY if too_large or deadlocked else OnHardLimit.PAUSE if may_wait else policy
    retry_at, held_until = None, budget.hold_end(work.now)
    if budget.per_ms and action is OnHardLimit.PAUSE:
        retry_at = note_waiter(work, budget, usage, request, stays=args.keeps_worker)
    elif budget.per_ms and usage.promises:
        use_promise(work, budget, usage, request)
    if retry_at is None and (held_until is None or too_large):
        report = Report(budget, request.execution_id, wanted)
        (refuse if action is OnHardLimit.CANCEL else note_refusal)(work, report, usage, dimension)
    (enclosing.note_wait if action is OnHardLimit.PAUSE else enclosing.note_answer)(usage)
    amount = wanted.get(dimension, 0)
    if action is OnHardLimit.PAUSE and amount > budget.largest_wanted.get(dimension, -1):
        work.edit(budget).largest_wanted = {**budget.largest_wanted, dimension: amount}
    # A wait that may turn into a deadlock or a cancellation is decided anew once its one dimension fits.
    waits_for_all = action is policy is OnHardLimit.PAUSE and not request.is_nested
    others = sorted(wanted.keys() - {dimension}) if waits_for_all else []
    return OverLimit(
        name=budget.name or budget.budget_id,
        dimension=dimension,
        current_usage=usage.usage.get(dimension, 0),
        hard_limit=budget.hard_limits.get(dimension, 0),
        on_hard_limit=action,
        held=held.get(dimension, 0) if may_wait and amount and not too_large else 0,
        other_amounts=tuple(WantedAmount(dimension=name, amount=wanted[name]) for name in others),
        is_nested=request.is_nested,
        retry_at=retry_at,
        per_ms=budget.per_ms,
        held_until=None if too_large or deadlocked else held_until,
    )


def _wake_refused(work: Work, budget: Budget, usage: BudgetUsage) -> None:
    """Schedule a wake-up of a budget's waiting executions if one of their reservations can no longer fit.

    This applies only if ``on_hard_limit`` is ``CANCEL``. A reservation may no longer fit if settled spending
    and stalled reservations leave too little headroom for it.
    """
    if budget.on_hard_limit is OnHardLimit.CANCEL and not all(
        fits_once_settled(budget, usage, name, amount + usage.stalled.get(name, 0))
        for name, amount in budget.largest_wanted.items()
    ):
        schedule_wake(work.edit(budget), work.now)


def _change_usage(
    work: Work, budget: Budget, usage: EscrowShare | BudgetUsage, deltas: Deltas, *, typical: Deltas
) -> None:
    """Finish applying ``deltas`` to a record from ``_share_or_usage``.

    The budget record is written only when necessary, because writing it conflicts with concurrent claims.
    """
    usage.revision += 1
    if isinstance(usage, EscrowShare):
        return
    may_be_awaited = (
        budget.closed_at is not None
        or usage.has_waiters
        or bool(budget.per_ms and usage.promises)
        or not all(fits(budget, usage.usage, name, amount) for name, amount in budget.largest_wanted.items())
    )
    usage.usage = added(usage.usage, deltas)
    if may_be_awaited and any(delta < 0 for delta in deltas.values()):
        open_or_close(work, work.edit(budget), usage)
    elif budget.closed_at is None and (exhausted := exhausted_dimension(budget, usage.usage)):
        close_budget(work, work.edit(budget), exhausted)
        work.edit(budget).closing_amounts = known_amounts(budget, typical)
    split_usage(work, budget, usage, typical)


def _current_ledger(work: Work, budget: Budget, spender: str) -> BudgetLedger | None:
    return work.read(BudgetLedger, ledger_identity(budget.budget_id, budget.period, spender))


def _find_reservation(
    account: BudgetLedger | ExecutionCost | None, reservation_id: str
) -> UsageReservation | None:
    held = () if account is None else account.reservations
    return next((entry for entry in held if entry.reservation_id == reservation_id), None)


def _add_reservation(account: BudgetLedger | ExecutionCost, reservation: UsageReservation) -> None:
    own = [entry for entry in account.reservations if entry.lease_epoch == reservation.lease_epoch]
    earlier = [entry for entry in account.reservations if entry.lease_epoch != reservation.lease_epoch]
    # Earlier leases' reservations are kept, so that a re-run or a slow worker can still settle them.
    lasting = [entry for entry in earlier if entry.is_lasting][-RESERVATIONS_MAX:]
    unsettled = [entry for entry in earlier if not entry.is_lasting][-RESERVATIONS_MAX:]
    if len(own) >= RESERVATIONS_MAX:
        advice = f"at most {RESERVATIONS_MAX} at a time in one handler; give task.map a concurrency"
        raise errors.InvalidInput(field="reservations", value=len(own) + 1, rule=advice)
    account.reservations = (*lasting, *unsettled, *own, reservation)


def _remove_reservation(account: BudgetLedger | ExecutionCost, reservation: UsageReservation) -> None:
    account.reservations = tuple(
        entry for entry in account.reservations if entry.reservation_id != reservation.reservation_id
    )


def _still_open(work: Work, execution: Execution | None, ledger: BudgetLedger) -> set[str]:
    """Return the ids of the ledger's reservations that must stay open.

    An ordinary reservation stays open while the lease under which it was made is held. A lasting reservation
    stays open while its attempt continues.
    """
    if execution is None or has_lost_lease(work, execution):
        return set()
    lease, attempt = execution.lease, execution.attempt
    if attempt is None or attempt.ended_at is not None:
        return set()
    return {
        reservation.reservation_id
        for reservation in ledger.open_reservations
        if reservation.attempt_index == attempt.attempt_index
        or (lease and reservation.lease_epoch == lease.epoch)
    }


def _mark_spent(
    work: Work, budget: Budget, usage: EscrowShare | BudgetUsage, ledger: BudgetLedger, kept: set[str]
) -> None:
    """Mark the ledger's open reservations as spent, except those whose ids are in ``kept``.

    ``usage`` and ``ledger`` must be editable copies.
    """
    for reservation in ledger.open_reservations:
        if reservation.reservation_id not in kept:
            # A budget that is split is below its soft limits.
            before = settled_usage(usage) if isinstance(usage, BudgetUsage) else {}
            _unreserve(usage, reservation)
            if isinstance(usage, BudgetUsage):
                warn_of_soft_limits(work, budget, ledger.spender, usage, before)
    ledger.reservations = tuple(
        reservation if reservation.reservation_id in kept else replace(reservation, has_lapsed=True)
        for reservation in ledger.reservations
    )
