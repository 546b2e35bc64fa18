"""Explanations of executions that have ended."""

from collections.abc import Callable, Sequence
from typing import Final

from flowfabric.contracts.explaining import WaitingReason
from flowfabric.contracts.states import PublicState
from flowfabric.core.awaited_runs import awaited_ends, with_first_cause
from flowfabric.core.explain.facts import Facts, Reason, ending, listing
from flowfabric.core.journal.left_steps import LEFT_STEPS_MAX, LeftStep
from flowfabric.core.records import Execution
from flowfabric.core.rules.replays import replay_cap
from flowfabric.core.rules.shared.mailbox import unread_names
from flowfabric.core.state import public_state

LEFT_STEPS_ADVICE: Final = (
    "Check each step's effect, and undo it by hand unless an earlier compensation covers it."
)

_REASONS: Final = {
    "attempt_timeout": "the attempt took longer than its timeout",
    "dependency_impossible": "a run that it depends on did not succeed",
    "execution_deadline": "its deadline passed",
    "max_reclaims_exceeded": "it lost its worker too often",
    "suspension_timeout:cancel": "a wait timed out",
    "suspension_timeout:expire": "a wait timed out",
    "suspension_timeout:fail": "a wait timed out",
}
"""The codes that the engine stores in the place of a reason, in words."""
_CANCELLERS: Final = {
    "": "",
    "budget_exceeded": "",
    "flow_cascade": " with its flow",
    "fork": "",
    "join_decided": " by its flow",
    "lease_holder": " by its own worker",
    "operator_override": "",
    "overlap": " by a newer submission",
    "revoke": "",
    "parent_cascade": " by its parent",
    "schedule": " by its schedule",
    "system_timeout": " after a timeout",
}
"""The sources of a cancellation that the engine sets, in words. Any other source is a caller's own name."""


def reason_words(reason: str) -> str:
    """Return a stored failure or cancellation reason, in words if FlowFabric has written it."""
    return _REASONS.get(reason) or awaited_words(reason)


def awaited_words(reason: str, name: Callable[[str], str] | None = None) -> str:
    """Return a reason with the ends of awaited runs that it quotes in words, or any other reason as it is.

    ``name`` names a run by its id. Without it, only the first cause is given.
    """
    if name is None or not (ends := awaited_ends(reason)):
        return with_first_cause(reason, reason_words)
    words = " because ".join(f"{name(end.execution_id)} {end.verb}" for end in ends)
    return f"{words}: {reason_words(ends[-1].reason)}" if ends[-1].reason else words


def outcome_words(state: str) -> str:
    """Return the past tense of an outcome, such as ``failed`` or ``was cancelled``."""
    return f"was {state}" if state in (PublicState.CANCELLED, PublicState.SKIPPED) else state


def left_steps_words(steps: Sequence[LeftStep]) -> str:
    """Return the sentences that name the steps which a run has left."""
    sentences = []
    if names := [str(step) for step in steps if step.is_interrupted]:
        subject = f"steps {listing(names)} were" if names[1:] else f"step {names[0]} was"
        sentences.append(f"The {subject} interrupted, and may have had an effect.")
    if names := [str(step) for step in steps if not step.is_interrupted]:
        noun = "steps" if names[1:] else "step"
        sentences.append(
            f"The run was stopped after the shielded {noun} {listing(names)}, before it registered a "
            "compensation."
        )
    if len(steps) >= LEFT_STEPS_MAX:
        sentences.append("There may be further such steps.")
    return " ".join(sentences)


def explain_ended(facts: Facts) -> Reason:
    """Explain how an execution has ended."""
    execution, cause, state = facts.execution, facts.cause, public_state(facts.execution)
    left = replay_cap(execution) - execution.replay_count
    why, advice = _why(execution), "Replay the run to repeat it."
    if state in (PublicState.FAILED, PublicState.EXPIRED):
        advice = "Fix the cause, and then replay the run."
    if left <= 0:
        advice = "Submit a new run if you need one: this one has reached its replay limit."
    if awaited_ends(execution.failure_reason):
        why = awaited_words(execution.failure_reason, facts.run)
    if cause is not None:
        upstream = f"{cause.execution_kind!r} ({cause.execution_id})"
        why = f"it depends on {upstream}, which {outcome_words(public_state(cause))}{ending(_why(cause))}"
        advice = "Replay the run that it depends on."
    by = _CANCELLERS.get(execution.cancelled_by, f" by {execution.cancelled_by}")
    sentence = (
        f"The run {outcome_words(state)}{by} {facts.when(execution.completed_at or facts.now)}{ending(why)}"
    )
    if unread := unread_names(facts.mailbox):
        sentence += f" It never read the signal{'s' * (len(unread) > 1)} {listing([*map(repr, unread)])}."
    return Reason(
        WaitingReason.ENDED,
        sentence,
        advice,
        {
            "outcome": execution.outcome,
            "failure_reason": execution.failure_reason or None,
            "failure_category": execution.failure_category or None,
            "cancelled_by": execution.cancelled_by or None,
            "caused_by": None if cause is None else cause.execution_id,
            "ended_at": execution.completed_at,
            "replays_left": max(0, left),
            **({"unread_signals": unread} if unread else {}),
        },
        () if cause is None else (cause.execution_kind,),
    )


def _why(execution: Execution) -> str:
    return reason_words(execution.failure_reason or execution.cancellation_reason)
