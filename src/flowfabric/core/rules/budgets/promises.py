"""Promises: the room that a budget keeps for executions between their wake-up and their reservation.

- A promise is no usage, and ends by itself. Losing one costs an execution its turn, but exceeds no limit.
- A budget wakes only the executions that fit beside its promises.
- With ``per``, a reservation must fit beside the promises before its own. The first execution that does not
  fit has a promise too, so that smaller calls cannot take its room.
- Without ``per``, promises refuse no reservation, and an execution that does not fit is passed over.
- A nested reservation ignores promises, and one that cannot fit beside the stalled reservations gets none.
  So promises add no deadlock; see ``stalls``.

A call that another of its budgets cannot serve now is woken to wait in that one, and others may use its room.
The slower budget notes it with a promise that *yields*, so that it does not send its whole backlog to the
faster one. If both have a backlog, they might never have room at once. So the slower one keeps the room for
one call at a time that has already waited in both.

Without promises, each settlement would wake other executions for the same room.

With ``per``, a step's second call goes first. A call beside a running step joins the queue when its run
suspends, or goes first after a window (at most a minute). A request that the block around it has not reserved
exceeds the limit if waiting for it could be a deadlock.
"""

from collections import Counter
from collections.abc import Iterable
from itertools import takewhile
from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.budgets import OnHardLimit
from flowfabric.core.commands import Obstacle, OfferRoomArgs, RoomOffered, RoomWanted
from flowfabric.core.records import Budget, BudgetUsage, RoomPromise, key_for
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.budgets.manage import can_ever_fit, fits, get_usage, schedule_wake, slice_ms
from flowfabric.core.rules.budgets.pacing import (
    after_grant,
    after_refusal,
    after_turn,
    grant_times,
    pacing_of,
    turn_times,
)
lazy from flowfabric.core.work import Work

PROMISE_MS: Final = 5_000
"""The time for which room is kept for an execution that was woken, or is about to wait."""
RECHECK_MS: Final = 60_000
"""The longest time between checks that an execution for which room is kept still waits."""
PROMISES_MAX: Final = 200
"""The maximum number of executions with a promise. Others are woken once half of them have reserved."""
TURN_CHECK_MS_MIN: Final = 20
"""The shortest time between checks for the turns of a paced budget, so that short gaps share a check."""


def live_promises(usage: BudgetUsage, now: int) -> list[RoomPromise]:
    """Return the promises that have not ended."""
    return [promise for promise in usage.promises if promise.until > now]


def lacking_dimensions(budget: Budget, usage: BudgetUsage, wanted: RoomWanted, now: int) -> list[str]:
    """Return the dimensions in which a reservation cannot be granted now. A hold affects them all."""
    lacking = _lacking_room(budget, usage, wanted, now)
    lacking = lacking or [name for name, at in paced_times(budget, usage, wanted, now).items() if at > now]
    return lacking if budget.hold_end(now) is None else lacking or [*budget.hard_limits] or ["any"]


def passes_hold(budget: Budget, usage: BudgetUsage, wanted: RoomWanted, host: str, now: int) -> bool:
    """Return whether a reservation fits, and is for a host to which the hold and its pacing do not apply."""
    is_other = bool(host and budget.held_hosts) and host not in budget.held_hosts
    is_delaying = budget.hold_end(now) is not None or pacing_of(budget, usage, now) is not None
    return is_other and is_delaying and not _lacking_room(budget, usage, wanted, now)


def paced_times(budget: Budget, usage: BudgetUsage, wanted: RoomWanted, now: int) -> dict[str, int]:
    """Return the time in each dimension from which the budget's pacing allows a reservation."""
    if (pacing := pacing_of(budget, usage, now)) is None:
        return {}
    promises, grants = live_promises(usage, now), grant_times(budget, pacing, wanted.amounts)
    if _has_turn(promises, wanted):
        return grants
    ahead = () if wanted.is_nested else _binding_ahead(promises, wanted, now)
    turns = turn_times(budget, pacing, wanted.amounts, ahead)
    return {name: max(at, turns[name]) for name, at in grants.items()}


def pace_grant(budget: Budget, usage: BudgetUsage, wanted: RoomWanted, now: int) -> None:
    """Count a reservation in the pacing, before it uses its promise. ``usage`` must be an editable copy."""
    if (pacing := pacing_of(budget, usage, now)) is not None:
        if not _has_turn(live_promises(usage, now), wanted):
            pacing = after_turn(budget, pacing, wanted.amounts, now)
        pacing = after_grant(budget, pacing, wanted.amounts, now)
    usage.pacing = pacing


def unknown_amounts(budget: Budget) -> dict[str, int]:
    """Return the amounts that stand for those of an execution that waits for the budget to open."""
    return dict.fromkeys(budget.hard_limits, 1) | ({} if budget.per_ms else budget.closing_amounts)


def note_waiter(work: Work, budget: Budget, usage: BudgetUsage, wanted: RoomWanted, *, stays: bool) -> int:
    """Keep room for a reservation that must wait in a budget with ``per``, unless it has to queue behind one.

    ``usage`` must be an editable copy. ``stays`` says that the execution waits on its worker.

    Returns:
        The time at which the execution should ask again if it is still on its worker.
    """
    promises = {promise.execution_id: promise for promise in live_promises(usage, work.now)}
    is_first = not any(promise.is_waiting for promise in promises.values())
    if usage.pacing is not None and _has_turn(promises.values(), wanted):
        usage.pacing = after_refusal(usage.pacing, wanted.amounts)
    lifetime_ms = _check_ms(budget) if stays else PROMISE_MS
    if not _may_keep_room(budget, usage, wanted):
        promises.pop(wanted.execution_id, None)
    elif wanted.execution_id in promises or ((stays or is_first) and len(promises) < PROMISES_MAX):
        promises[wanted.execution_id] = _promise(wanted, work.now + lifetime_ms, is_waiting=True)
    usage.promises = tuple(promises.values())
    check_at = next_check_at(budget, usage, work.now, has_waiters=True, checked_at=work.now)
    if check_at is not None and (budget.waking_at is None or check_at < budget.waking_at):
        schedule_wake(work.edit(budget), check_at)
    retry_at = work.now + (lifetime_ms // 2 if stays else min(budget.per_ms, RECHECK_MS))
    paced_at = max(paced_times(budget, usage, wanted, work.now).values(), default=0)
    return min(retry_at, paced_at) if paced_at > work.now and wanted.execution_id in promises else retry_at


def use_promise(work: Work, budget: Budget, usage: BudgetUsage, wanted: RoomWanted) -> None:
    """End the promise that a reservation has used or given up. ``usage`` must be an editable copy."""
    before = live_promises(usage, work.now)
    if budget.per_ms:
        own = next((promise for promise in before if promise.execution_id == wanted.execution_id), None)
        used = (
            replace(promise, calls=promise.calls - 1) if promise is own else promise for promise in before
        )
        after = [promise for promise in used if promise.calls]
        # The next execution may need a promise now, or fit into room that this one has not used.
        may_wake = own is not None and (
            own.is_waiting or own.amounts != wanted.amounts or len(after) == PROMISES_MAX // 2
        )
    else:
        # The newest promise goes first, so that the one of an execution that never reserves can end.
        after, unpaid = [], Counter(wanted.amounts)
        for promise in reversed(before):
            rest, unpaid = Counter(promise.amounts) - unpaid, unpaid - Counter(promise.amounts)
            after[:0] = [replace(promise, amounts=dict(rest))] if rest else []
        may_wake = False
    usage.promises = tuple(after)
    if may_wake:
        schedule_wake(work.edit(budget), work.now)


def returnable_promise(usage: BudgetUsage, execution_id: str, now: int) -> RoomPromise | None:
    """Return the promise that an execution gets back if another budget refuses the call that uses it."""
    for own in live_promises(usage, now):
        if own.execution_id == execution_id and own.yields_at is not None:
            return replace(own, calls=1, is_waiting=False, yields_at=own.until if _never_yields(own) else now)
    return None


def return_promise(usage: BudgetUsage, promise: RoomPromise) -> None:
    """Give a released reservation's promise back. ``usage`` must be an editable copy."""
    if len(_ahead(usage.promises, promise.execution_id)) == len(usage.promises) < PROMISES_MAX:
        usage.promises = (promise, *usage.promises)


def next_check_at(
    budget: Budget, usage: BudgetUsage, now: int, *, has_waiters: bool, checked_at: int
) -> int | None:
    """Return the time at which waiting executions may fit although the usage has not dropped, if any.

    The turns up to ``checked_at`` have already been offered.
    """
    if not (has_waiters or budget.per_ms):
        return None
    promises = live_promises(usage, now)
    times = [promise.yields_at or promise.until for promise in _binding(promises, now)]
    times += [promise.until for promise in promises]
    waiting = [promise for promise in promises if promise.is_waiting]
    if pacing := pacing_of(budget, usage, now):
        turns = [
            max(turn_times(budget, pacing, promise.amounts, waiting[:place]).values(), default=0)
            for place, promise in enumerate(waiting)
        ]
        if has_waiters and not waiting:
            turns += turn_times(budget, pacing, unknown_amounts(budget), ()).values()
        times += [max(at, now + TURN_CHECK_MS_MIN) for at in turns if at > checked_at]
    if budget.per_ms and has_waiters:
        times.append(now + _check_ms(budget))  # The first may have been cancelled.
    return min(filter(None, [*times, budget.hold_end(now)]), default=None)


@rule(
    OfferRoomArgs,
    subject=no_subject,
    reads=lambda args: (key_for(Budget, args.budget_identity), key_for(BudgetUsage, args.budget_identity)),
)
def offer_room(work: Work, args: OfferRoomArgs) -> RoomOffered:
    """Choose the waiting executions that fit into a budget, and keep their room for them.

    An execution whose amounts can never fit is chosen too, so that its reservation is refused.
    """
    budget = work.read(Budget, args.budget_identity)
    if budget is None or budget.closed_at is not None:
        return RoomOffered(execution_ids=(), is_full=True)
    usage = get_usage(work, budget)
    if budget.per_ms:
        line = _Line(budget, usage, work.now)
        for wanted in args.waiters:
            line.offer(wanted)
        chosen, promises, is_full = line.chosen, tuple(line.promises.values()), line.is_full
        if line.pacing != usage.pacing:
            usage = work.edit(usage)
            usage.pacing = line.pacing
    else:
        (chosen, promises), is_full = _offer_to_any(budget, usage, args.waiters, work.now), False
    soon = work.now + _check_ms(budget)
    promises = tuple(
        replace(one, until=min(one.until, soon)) if one.execution_id in args.absent else one
        for one in promises
    )
    if promises != usage.promises:
        work.edit(usage).promises = promises
    return RoomOffered(execution_ids=tuple(chosen), is_full=is_full)


class _Line:
    """An offer in a budget with ``per``. The first call that does not fit gets a promise, and ends it."""

    def __init__(self, budget: Budget, usage: BudgetUsage, now: int) -> None:
        self._budget, self._usage, self._now = budget, usage, now
        self.promises = {promise.execution_id: promise for promise in live_promises(usage, now)}
        self.pacing = pacing_of(budget, usage, now)
        self.chosen: list[str] = []
        self.is_full = False

    def offer(self, wanted: RoomWanted) -> None:
        """Choose a call's execution, keep room for it, or pass over it."""
        budget, usage, now = self._budget, self._usage, self._now
        promises, execution_id = self.promises, wanted.execution_id
        if execution_id in self.chosen:
            self._add_call(wanted)
            return
        ahead = [] if wanted.is_nested else _ahead(promises.values(), execution_id)
        amounts = wanted.amounts or unknown_amounts(budget)
        is_held = budget.hold_end(now) is not None
        has_room = not is_held and self._fits(amounts, _binding(ahead, now))
        has_turn = _has_turn(promises.values(), wanted)
        is_denied = budget.on_hard_limit is OnHardLimit.DENY and wanted.amounts and not wanted.is_cleanup
        needs_no_room = has_room and (wanted.is_parked or not wanted.amounts)
        if needs_no_room or is_denied or _is_too_large(budget, wanted):
            promises.pop(execution_id, None)
            self.chosen.append(execution_id)
        elif not (has_room or _may_keep_room(budget, usage, wanted)):
            promises.pop(execution_id, None)
        elif execution_id not in promises and (self.is_full or len(promises) >= PROMISES_MAX):
            self.is_full = True
        elif wanted.obstacle and not is_held and self._passes_on(wanted, wanted.obstacle, ahead):
            promises.pop(execution_id, None)
        elif has_room and (has_turn or self._take_turn(amounts, ahead)):
            promises[execution_id] = self._promise(wanted, is_waiting=False)
            self.chosen.append(execution_id)
        else:
            self.is_full, known = True, promises.get(execution_id)
            # A promise is renewed only shortly before its end, so that most offers write nothing.
            is_kept = known is not None and known.is_waiting and known.until > now + RECHECK_MS
            if not is_kept:
                promises[execution_id] = self._promise(wanted, is_waiting=True)

    def _passes_on(self, wanted: RoomWanted, obstacle: Obstacle, ahead: list[RoomPromise]) -> bool:
        """Wake or pass over a call that another budget cannot serve, and return False if it stays in line."""
        binding = _binding(ahead, self._now)
        has_room = self._fits(wanted.amounts, binding)
        if not obstacle.is_slower:
            # Twice as many are sent as fit, so that one already waits there when both have room again.
            sent = [promise for promise in ahead if promise not in binding]
            return has_room and not self._fits(wanted.amounts, binding + sent[1::2])
        if not self._fits({name: min(amount, 1) for name, amount in wanted.amounts.items()}, binding):
            return False  # No other call fits either.
        if obstacle.is_asked_first and not obstacle.has_sent:
            self.chosen.append(wanted.execution_id)
            return True
        # It needs room here for a moment to reach the other queue, but makes no smaller call wait for that.
        return obstacle.has_sent or not has_room

    def _promise(self, wanted: RoomWanted, *, is_waiting: bool) -> RoomPromise:
        soon, late, obstacle = self._now + PROMISE_MS, self._now + PROMISE_MS + RECHECK_MS, wanted.obstacle
        if obstacle is None or obstacle.is_slower:
            return _promise(wanted, late if is_waiting else soon, is_waiting=is_waiting)
        is_kept = is_waiting or (obstacle.was_awaited and not any(map(_never_yields, self.promises.values())))
        yields_at = late if is_kept else self._now if obstacle.is_asked_first else soon
        return replace(_promise(wanted, late, is_waiting=is_waiting), yields_at=yields_at)

    def _add_call(self, wanted: RoomWanted) -> None:
        """Extend a woken execution's promise to another of its calls, if that fits beside all promises."""
        own = self.promises.get(wanted.execution_id)
        if own is not None and not self.is_full:
            amounts = dict(Counter(own.amounts) | Counter(wanted.amounts))
            promises = (self.promises | {own.execution_id: replace(own, amounts=amounts)}).values()
            if self._fits(amounts, promises) and self._take_turn(amounts, promises):
                self.promises[own.execution_id] = replace(own, amounts=amounts, calls=own.calls + 1)

    def _fits(self, amounts: dict[str, int], ahead: Iterable[RoomPromise]) -> bool:
        return not _lacking(self._budget, self._usage, _taken_with(ahead, self._usage), amounts)

    def _take_turn(self, amounts: dict[str, int], ahead: Iterable[RoomPromise]) -> bool:
        """Take a call's turn in a paced budget, and return False if it has not come yet."""
        if self.pacing is not None:
            if any(at > self._now for at in turn_times(self._budget, self.pacing, amounts, ahead).values()):
                return False
            self.pacing = after_turn(self._budget, self.pacing, amounts, self._now)
        return True


def _offer_to_any(
    budget: Budget, usage: BudgetUsage, waiters: Iterable[RoomWanted], now: int
) -> tuple[list[str], tuple[RoomPromise, ...]]:
    """Choose the executions that fit, and pass over the others."""
    promises = [promise for promise in usage.promises if promise.until > now - PROMISE_MS]
    # Executions that leave their room unused may spend nothing. Those that wait for the budget to open must
    # not be held back for them, and are blocked again at their claim if the budget closes.
    is_unused = any(promise.until <= now for promise in promises)
    taken = _taken_with(live_promises(usage, now), usage)
    chosen, promised = [], Counter[str]()
    for wanted in waiters:
        amounts = wanted.amounts or unknown_amounts(budget)
        is_parked = wanted.is_parked or (wanted.obstacle is not None and wanted.obstacle.is_slower)
        needs_no_room = is_parked and not _lacking(budget, usage, usage.usage, wanted.amounts)
        if _is_too_large(budget, wanted) or needs_no_room or (not wanted.amounts and is_unused):
            chosen.append(wanted.execution_id)
        elif not _lacking(budget, usage, taken, amounts) or not (wanted.amounts or promises or promised):
            taken.update(amounts)
            promised.update(
                {name: amount for name, amount in amounts.items() if budget.hard_limits.get(name)}
            )
            chosen.append(wanted.execution_id)
    if +promised:
        # One promise for each second bounds their number.
        until = now + PROMISE_MS
        if promises and promises[-1].until > until - 1_000:
            until = promises[-1].until
            promised.update(promises.pop().amounts)
        promises.append(RoomPromise(amounts=dict(+promised), until=until))
    return chosen, tuple(promises)


def _taken_with(promises: Iterable[RoomPromise], usage: BudgetUsage) -> Counter[str]:
    taken = Counter(usage.usage)
    for promise in promises:
        taken.update({name: amount * promise.calls for name, amount in promise.amounts.items()})
    return taken


def _binding_ahead(promises: Iterable[RoomPromise], wanted: RoomWanted, now: int) -> list[RoomPromise]:
    ahead = _ahead(promises, wanted.execution_id)
    return [one for one in ahead if one.yields_at is None] if wanted.is_returning else _binding(ahead, now)


def _binding(promises: Iterable[RoomPromise], now: int) -> list[RoomPromise]:
    return [promise for promise in promises if promise.yields_at is None or promise.yields_at > now]


def _ahead(promises: Iterable[RoomPromise], execution_id: str) -> list[RoomPromise]:
    """Return the promises before an execution's own, or all if it has none."""
    return list(takewhile(lambda promise: promise.execution_id != execution_id, promises))


def _never_yields(promise: RoomPromise) -> bool:
    return promise.yields_at == promise.until and not promise.is_waiting


def _has_turn(promises: Iterable[RoomPromise], wanted: RoomWanted) -> bool:
    """Return whether an execution has taken a turn when it was woken."""
    return any(one.execution_id == wanted.execution_id and not one.is_waiting for one in promises)


def _lacking_room(budget: Budget, usage: BudgetUsage, wanted: RoomWanted, now: int) -> list[str]:
    promises = live_promises(usage, now) if budget.per_ms and not wanted.is_nested else []
    ahead = _binding_ahead(promises, wanted, now)
    return _lacking(budget, usage, _taken_with(ahead, usage) if ahead else usage.usage, wanted.amounts)


def _lacking(budget: Budget, usage: BudgetUsage, taken: dict[str, int], amounts: dict[str, int]) -> list[str]:
    """Return the dimensions in which amounts do not fit beside ``taken``, or that are over the limit."""
    return [
        name
        for name in budget.hard_limits
        if not fits(budget, taken if amounts.get(name) else usage.usage, name, amounts.get(name, 0))
    ]


def _is_too_large(budget: Budget, wanted: RoomWanted) -> bool:
    return not all(can_ever_fit(budget, name, amount) for name, amount in wanted.amounts.items())


def _may_keep_room(budget: Budget, usage: BudgetUsage, wanted: RoomWanted) -> bool:
    """Return whether a reservation could be granted while the stalled reservations stay open."""
    stalled = {} if wanted.is_nested else usage.stalled
    return all(fits(budget, stalled, name, amount) for name, amount in wanted.amounts.items())


def _check_ms(budget: Budget) -> int:
    """Return the time between checks that an execution still waits, which is longer in a long window."""
    return min(max(PROMISE_MS, slice_ms(budget)), RECHECK_MS)


def _promise(wanted: RoomWanted, until: int, *, is_waiting: bool) -> RoomPromise:
    return RoomPromise(
        execution_id=wanted.execution_id, amounts=wanted.amounts, until=until, is_waiting=is_waiting
    )
