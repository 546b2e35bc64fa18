"""Explanations of held-back executions, before and after their next try is due."""

from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.explaining import Detail, WaitingReason
from flowfabric.core.explain.facts import Facts, Reason, ending
from flowfabric.core.records import Execution

OPENING: Final = "Held back, because a worker could not continue the run"
NEXT_TRY: Final = "For its next try, "


def explain_held_back(facts: Facts, cause: str, retry_at: int) -> Reason:
    """Explain an execution that only waits for the time of its next try."""
    reason = _held_back(facts.execution, cause)
    sentence = f"{reason.sentence} It is tried again {facts.soon(retry_at)}."
    return replace(reason, sentence=sentence, details=reason.details | {"until_ms": retry_at})


def with_hold_back(reason: Reason, execution: Execution) -> Reason:
    """Add an execution's hold-back, if it has one, to the reason for which its next try has to wait."""
    if execution.hold_back is None:
        return reason
    held = _held_back(execution, execution.hold_back.reason)
    return replace(
        reason,
        sentence=f"{held.sentence} {reason.sentence}",
        advice=f"{held.advice} {NEXT_TRY}{reason.advice[:1].lower()}{reason.advice[1:]}",
        details=reason.details | held.details,
    )


def _held_back(execution: Execution, cause: str) -> Reason:
    sentence = f"{OPENING}{ending(cause)}"
    # The cause may also be an outage of a codec or of a dependency, which only its text tells.
    advice = "Fix the cause. If it is the code, deploy code that fits, which continues the run at once."
    details: dict[str, Detail] = {"times": execution.held_back_count, "held_back": True}
    details["cause"] = sentence[len(f"{OPENING}: ") :]
    if cause.startswith("drift: "):
        advice = "Fix the cause, and deploy it with a change to the handler's own function or its `version`."
    if execution.has_unfit_input:
        advice = "Replay the run with a corrected input, or deploy code that fits."
    if execution.if_waived:
        advice += (
            " Or let it continue as with strict=False, with `flowfabric waive`. "
            f"Then{ending(execution.if_waived)}"
        )
        details["if_waived"] = execution.if_waived
    return Reason(WaitingReason.NO_CAPABLE_WORKER, sentence, advice, details)
