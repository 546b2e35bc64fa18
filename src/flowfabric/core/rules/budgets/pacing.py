"""Pacing: after a hold, a budget with ``per`` spaces its calls evenly until it has been idle for a window.

A provider may enforce a minute's limit by the second, and then refuses most of the calls that fit a window.

- A call is followed by a *gap* in each dimension: its share of the limit, as a share of the window.
- A call needs a *turn*, which an execution takes when it is woken. So the time that it needs to start costs
  no throughput.
- Grants are spaced too, because executions that were woken in turn may start together.
- Pacing only delays calls. The limits are kept by the usage alone.
"""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.budgets import EnforcementMode, OnHardLimit
from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.core.records import Budget, BudgetUsage, Pacing, RoomPromise

SLACK_MS: Final = 80
"""The delay that a late call may make up for. Each second's gaps are that much longer, to allow for it."""
WINDOW_MS_MAX: Final = 300_000
"""The longest window that is paced. A longer one is an allowance, which may be spent at once."""
SETTLEMENTS_AVERAGED: Final = 8


def begin_pacing(budget: Budget, usage: BudgetUsage, now: int) -> None:
    """Pace the calls of a budget that has just been held. ``usage`` must be an editable copy."""
    if budget.per_ms <= WINDOW_MS_MAX:
        until = (budget.held_until or now) + budget.per_ms
        usage.pacing = replace(pacing_of(budget, usage, now) or Pacing(until=until), until=until)


def pacing_of(budget: Budget, usage: BudgetUsage, now: int) -> Pacing | None:
    """Return the pacing that is in force. A budget that makes no call wait for room has none."""
    may_delay = (
        budget.on_hard_limit is OnHardLimit.PAUSE and budget.enforcement_mode is EnforcementMode.STRICT
    )
    if usage.pacing is None or not (0 < budget.per_ms <= WINDOW_MS_MAX and may_delay):
        return None
    is_awaited = usage.has_waiters or any(promise.until > now for promise in usage.promises)
    return usage.pacing if usage.pacing.until > now or is_awaited else None


def turn_times(
    budget: Budget, pacing: Pacing, amounts: dict[str, int], ahead: Iterable[RoomPromise]
) -> dict[str, int]:
    """Return the time of a call's turn in each dimension, after those of the waiting executions ahead."""
    gaps = [_gaps_us(budget, pacing, promise.amounts) for promise in ahead if promise.is_waiting]
    return {
        name: (_next_us(budget, pacing.turns_us, name) + sum(gap.get(name, 0) for gap in gaps)) // 1_000
        for name in _gaps_us(budget, pacing, amounts)
    }


def grant_times(budget: Budget, pacing: Pacing, amounts: dict[str, int]) -> dict[str, int]:
    """Return the time in each dimension from which a call that has its turn may be granted."""
    return {name: pacing.grants_us.get(name, 0) // 1_000 for name in _gaps_us(budget, pacing, amounts)}


def after_turn(budget: Budget, pacing: Pacing, amounts: dict[str, int], now: int) -> Pacing:
    """Return the pacing after a call has taken its turn."""
    turns_us = _advanced(budget, pacing, pacing.turns_us, amounts, now)
    return replace(pacing, turns_us=turns_us, until=max(pacing.until, now + budget.per_ms))


def after_grant(budget: Budget, pacing: Pacing, amounts: dict[str, int], now: int) -> Pacing:
    """Return the pacing after a call's reservation has been granted."""
    return replace(pacing, grants_us=_advanced(budget, pacing, pacing.grants_us, amounts, now))


def after_release(budget: Budget, pacing: Pacing, amounts: dict[str, int]) -> Pacing:
    """Return the pacing without the gaps of a call that was granted, but never made."""
    gaps = _gaps_us(budget, pacing, amounts)
    turns_us, grants_us = (
        {name: max(at - gaps.get(name, 0), 0) for name, at in times.items()}
        for times in (pacing.turns_us, pacing.grants_us)
    )
    return replace(pacing, turns_us=turns_us, grants_us=grants_us)


def after_refusal(pacing: Pacing, amounts: dict[str, int]) -> Pacing:
    """Return the pacing after a call that had its turn was refused. The next turn is at the next grant."""
    grants_us = {name: at for name, at in pacing.grants_us.items() if amounts.get(name)}
    return replace(pacing, turns_us=pacing.turns_us | grants_us)


def after_settlement(pacing: Pacing, reserved: dict[str, int], spent: dict[str, int]) -> Pacing:
    """Return the pacing with a call's cost in its averages. A refused call says nothing about costs."""
    costs = dict(pacing.costs)
    for name, amount in reserved.items():
        if amount and spent.get(name):
            all_spent, all_reserved = (old - old // SETTLEMENTS_AVERAGED for old in costs.get(name, (0, 0)))
            costs[name] = (
                min(all_spent + spent[name], SAFE_INTEGER_MAX),
                min(all_reserved + amount, SAFE_INTEGER_MAX),
            )
    return replace(pacing, costs=costs)


def _gaps_us(budget: Budget, pacing: Pacing, amounts: dict[str, int]) -> dict[str, int]:
    """Return a call's gaps. A reservation is a worst case, so only the part that calls have spent counts."""
    window_us, gaps = budget.per_ms * (1_000 + SLACK_MS), {}
    for name, amount in amounts.items():
        if amount and (limit := budget.hard_limits.get(name)):
            spent, reserved = pacing.costs.get(name, (1, 1))
            gaps[name] = window_us * min(amount, limit) * min(spent, reserved) // (limit * reserved)
    return gaps


def _advanced(
    budget: Budget, pacing: Pacing, times_us: dict[str, int], amounts: dict[str, int], now: int
) -> dict[str, int]:
    return times_us | {
        name: max(_next_us(budget, times_us, name), (now - SLACK_MS) * 1_000) + gap
        for name, gap in _gaps_us(budget, pacing, amounts).items()
    }


def _next_us(budget: Budget, times_us: dict[str, int], name: str) -> int:
    return max(times_us.get(name, 0), (budget.held_until or 0) * 1_000)
