"""Explanations of executions that wait for room in a budget.

They give the time at which the budget has room again. That is no start time, because other runs may be first.
"""

from collections import Counter
from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.explaining import Detail, WaitingReason
from flowfabric.contracts.zero_limits import HARD
from flowfabric.core.explain.facts import Facts, Reason
from flowfabric.core.instants import duration_words
from flowfabric.core.records import Blocker, Budget, BudgetUsage
lazy from flowfabric.core.explain.commands import shell_command
lazy from flowfabric.core.rules.budgets.manage import fits, without_lowering
lazy from flowfabric.core.rules.budgets.pacing import pacing_of
lazy from flowfabric.core.rules.budgets.promises import unknown_amounts

RAISE_OR_RESET: Final = "Raise or reset the budget, or cancel the run."


def explain_budget(facts: Facts, blocker: Blocker) -> Reason:
    """Explain an execution that a budget has blocked."""
    aside = f" ({blocker.detail})" if blocker.detail else ""
    reason = Reason(WaitingReason.BUDGET_EXHAUSTED, f"Waiting for room in a budget{aside}.", RAISE_OR_RESET)
    if facts.budget is None:
        return reason
    budget = facts.budget[0]
    name = budget.name or budget.budget_id
    if budget.per_ms:
        advice = "Wait, or raise the budget's limits if the provider allows more."
        if budget.hold_end(facts.now) is not None:
            advice = "Wait, or cancel the run."
        reason = replace(reason, sentence=f"Waiting for room in the budget {name!r}.", advice=advice)
    else:
        advice = f"Wait, {RAISE_OR_RESET.lower()}" if budget.next_reset_at else RAISE_OR_RESET
        command = shell_command(facts.execution.namespace, "budget", "reset", name)
        reason = replace(reason, advice=advice, command=command)
    return _with_room(reason, facts, *facts.budget)


def with_awaited_budget(reason: Reason, facts: Facts) -> Reason:
    """Add the budget that one branch waits for to the explanation of the handler's other waits."""
    if facts.budget is None or reason.code is WaitingReason.BUDGET_EXHAUSTED:
        return reason
    budget = facts.budget[0]
    sentence = f"{reason.sentence} It also waits for room in the budget {budget.name or budget.budget_id!r}."
    return _with_room(replace(reason, sentence=sentence), facts, *facts.budget)


def _with_room(reason: Reason, facts: Facts, budget: Budget, usage: BudgetUsage) -> Reason:
    if (lowered := _lowered_dimension(facts, budget)) is not None:
        return _with_override(reason, facts, budget, *lowered)
    held_until, room_at = budget.hold_end(facts.now), _room_at(facts, budget, usage)
    details: dict[str, Detail] = {"room_at": room_at}
    sentences = [reason.sentence]
    if budget.per_ms:
        details |= {"per_ms": budget.per_ms, "held_until": held_until}
    if held_until is not None:
        sentences.append(f"The budget is on hold, which ends {facts.when(held_until)}.")

    if room_at is None and budget.per_ms:
        window = duration_words(budget.per_ms)
        sentences.append(
            f"Calls in progress have reserved the room, and count until {window} after their end."
        )
    elif room_at is not None and room_at <= facts.now:
        sentences.append("The budget has room now, which goes to the waiting runs in turn.")
    elif room_at is not None:
        cause = "" if budget.per_ms else " at its next reset,"
        subject = "The budget" if held_until is None else "It"
        sentences.append(f"{subject} has room again{cause} {facts.when(room_at)}.")
    if pacing_of(budget, usage, facts.now) is not None:
        sentences.append("Since its last hold, it spaces its calls evenly.")
    names = (*reason.names, budget.name or budget.budget_id)
    return replace(reason, sentence=" ".join(sentences), details=reason.details | details, names=names)


def _lowered_dimension(facts: Facts, budget: Budget) -> tuple[str, int] | None:
    """Return a dimension whose limit an override has lowered below the execution's call, with its amount."""
    declared = without_lowering(budget)
    for wait in facts.execution.awaited_headroom:
        for name, amount in wait.amounts.items() if wait.budget_id == budget.budget_id else ():
            needed = amount + (wait.held if name == wait.dimension else 0)
            if fits(declared, {}, name, needed) and not fits(budget, {}, name, needed):
                return name, needed
    return None


def _with_override(reason: Reason, facts: Facts, budget: Budget, dimension: str, amount: int) -> Reason:
    name, setting = budget.name or budget.budget_id, HARD + dimension
    cause = (
        f"An operator's override has lowered its limit to {budget.hard_limits[dimension]} {dimension}, "
        f"and the run needs {amount}."
    )
    return replace(
        reason,
        sentence=f"{reason.sentence} {cause}",
        advice="Raise or remove the override, or cancel the run.",
        command=shell_command(
            facts.execution.namespace, "budget", "remove-overrides", name, "--setting", setting
        ),
        details=reason.details | {"room_at": None, "override": setting},
        names=(*reason.names, name),
    )


def _room_at(facts: Facts, budget: Budget, usage: BudgetUsage) -> int | None:
    """Return the time from which the execution's amounts fit beside today's usage, or None if unknown."""
    waits = [wait for wait in facts.execution.awaited_headroom if wait.budget_id == budget.budget_id]
    amounts = dict.fromkeys(budget.hard_limits, 0) | ((waits and waits[0].amounts) or unknown_amounts(budget))
    used = Counter(usage.usage)
    for at, expired in ((facts.now, {}), *usage.expiring):
        used.subtract(expired)
        if budget.closed_at is None and all(fits(budget, used, *one) for one in amounts.items()):
            return max(at, budget.hold_end(facts.now) or facts.now)
    return None if budget.per_ms else budget.next_reset_at
