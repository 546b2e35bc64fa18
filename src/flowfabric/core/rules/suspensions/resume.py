"""Applying signals to an open suspension, and ending the suspension.

Invariants:

- A suspension is closed exactly once, together with its waitpoints, however it ends.
- The commit that ends a suspension also writes its outcome to the journal.
- A waitpoint outlives its suspension only if the resume policy keeps it open; it then becomes pending again.
"""

from typing import Final

from flowfabric import errors
from flowfabric.contracts.conditions import OperatorOnly, ResumeCondition, TimeoutOnly
from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.contracts.signals import SignalEffect
from flowfabric.contracts.states import BlockingReason, LifecyclePhase, WaitpointState
from flowfabric.contracts.suspensions import (
    ExecutionResumed,
    ResumeExecutionArgs,
    ResumeExecutionResult,
    ResumePolicy,
)
from flowfabric.core.conditions import apply_signal, unmet_nodes
from flowfabric.core.events import Family
from flowfabric.core.records import (
    BufferedSignal,
    Execution,
    Signal,
    Suspension,
    Waitpoint,
    decoder_of,
)
from flowfabric.core.registry import rule
from flowfabric.core.rules.journal import journal_wait
from flowfabric.core.rules.shared.mailbox import arrival_of, buffered_signal, move_to_mailbox
from flowfabric.core.state import public_state
lazy from flowfabric.core.rules.shared.operator_log import log_action
lazy from flowfabric.core.rules.shared.transitions import (
    close_waitpoints,
    make_runnable,
    publish,
    time_blocker,
)
lazy from flowfabric.core.work import Work

RESUMED: Final = "resumed"
"""The close reason of a suspension that was ended by a signal or by an operator."""

TIMED_OUT: Final = "timed_out_auto_resume"
"""The close reason of a suspension that timed out and resumed its attempt without a signal."""

OUTCOMES: Final = (RESUMED, TIMED_OUT)
"""The close reasons of waits that ended with an outcome."""


# Evaluating signals


def apply_to_suspension(
    work: Work,
    suspension: Suspension,
    waitpoint: Waitpoint,
    signal: BufferedSignal,
    condition: ResumeCondition,
) -> SignalEffect:
    """Evaluate one signal against a suspension. ``suspension`` and ``waitpoint`` must be editable copies."""
    applied = apply_signal(condition, suspension.satisfiers, arrival_of(signal, waitpoint))
    suspension.satisfiers = applied.satisfiers
    suspension.last_signal_at = work.now
    if applied.contributed:
        suspension.satisfier_signals = (*suspension.satisfier_signals, signal.sequence)
        waitpoint.matched_signal_count += 1
    return applied.effect


def resume_condition(suspension: Suspension) -> ResumeCondition:
    """Decode the suspension's resume condition."""
    condition: ResumeCondition = decoder_of(ResumeCondition).decode(suspension.condition)
    return condition


def describe_wait(work: Work, suspension: Suspension) -> str:
    """Describe a suspension's unmet conditions, with the waitpoint ids needed to send a signal."""
    condition = resume_condition(suspension)
    if isinstance(condition, (OperatorOnly, TimeoutOnly)):
        target = "an operator" if isinstance(condition, OperatorOnly) else "its deadline"
        return f"waitpoint {suspension.waitpoint_ids[0]} awaiting {target}"
    unmet = list(unmet_nodes(condition, suspension.satisfiers))
    descriptions: list[str] = []
    for waitpoint in active_waitpoints(work, suspension):
        names = " or ".join(map(repr, waitpoint.required_signal_names))
        for node in unmet:
            if waitpoint.waitpoint_key in node.waitpoint_keys:
                # With concurrent waits the condition matches any signal, so use the waitpoint's signal names.
                is_named = names and node.signal_name is None and node.needed == 1
                target = f"the signal {names}" if is_named else node.in_words()
                descriptions.append(f"waitpoint {waitpoint.waitpoint_id} awaiting {target}")
    return "; ".join(descriptions)


def resume_policy(suspension: Suspension) -> ResumePolicy:
    """Decode the suspension's resume policy."""
    policy: ResumePolicy = decoder_of(ResumePolicy).decode(suspension.policy)
    return policy


def keeps_signals(suspension: Suspension) -> bool:
    """Return whether this suspension's signals can count towards a later wait on the same waitpoint."""
    policy = resume_policy(suspension)
    kept = not policy.consume_matched_signals or policy.retain_signal_buffer_until_closed
    return kept and not policy.close_waitpoint_on_resume


# Ending a suspension


@rule(ResumeExecutionArgs, idempotent=False)
def resume_execution(work: Work, args: ResumeExecutionArgs) -> ResumeExecutionResult:
    """Resume a suspended execution without a signal, at the request of an operator or the system.

    Raises:
        ExecutionNotSuspended: the execution has no open suspension.
    """
    execution = work.execution(args.execution_id)
    if execution.phase is not LifecyclePhase.SUSPENDED or execution.suspension_id is None:
        raise errors.ExecutionNotSuspended(execution_id=args.execution_id)
    execution, before = work.edit(execution), public_state(execution)
    resume(work, execution, RESUMED, cause=args.trigger_type, delay_ms=args.resume_delay_ms)
    after = public_state(execution)
    log_action(work, "resumed", execution=execution, old=before, new=after, trigger_type=args.trigger_type)
    return ExecutionResumed(public_state=public_state(execution))


def resume(
    work: Work,
    execution: Execution,
    reason: str,
    *,
    cause: str,
    delay_ms: int | None = 0,
    closer_signal_id: str | None = None,
) -> None:
    """End the suspension and make the execution runnable. The next claim continues its attempt.

    If ``delay_ms`` is None, the resume policy's delay is used.
    """
    suspension_id = execution.suspension_id
    policy = end_suspension(work, execution, reason, closer_signal_id=closer_signal_id)
    delay_ms = policy.resume_delay_ms if delay_ms is None else delay_ms
    blocker = None
    if delay_ms:
        until_ms = min(work.now + delay_ms, SAFE_INTEGER_MAX)
        blocker = time_blocker(until_ms, BlockingReason.WAITING_FOR_RESUME_DELAY)
    make_runnable(work, execution, blocker)
    publish(
        work, execution, Family.EXECUTION, "resumed", suspension_id=suspension_id, reason=reason, cause=cause
    )


def end_suspension(
    work: Work, execution: Execution, reason: str, *, closer_signal_id: str | None = None
) -> ResumePolicy:
    """Close the current suspension so that its attempt can continue, and return its resume policy.

    The outcome is journalled in the same commit, so every later re-run of the handler finds the signals.
    """
    suspension = current_suspension(work, execution)
    assert suspension is not None
    suspension = work.edit(suspension)
    policy = resume_policy(suspension)
    if reason == RESUMED:
        suspension.satisfied_at = work.now
    kept, is_checked, waitpoints = set(), True, active_waitpoints(work, suspension)
    for active in waitpoints:
        waitpoint = work.edit(active)
        is_checked = is_checked and bool(waitpoint.payload_schema)
        waitpoint.satisfied_at = suspension.satisfied_at
        if not policy.close_waitpoint_on_resume:
            _return_to_pending(waitpoint, suspension, policy)
            kept.add(waitpoint.waitpoint_id)
    suspension.closer_signal_id = closer_signal_id
    _close(work, execution, suspension, reason, kept)
    execution.resumed_suspension_id = suspension.suspension_id
    journal_wait(work, execution, suspension, waitpoints, is_checked=is_checked)
    execution.resumption_journalled = True
    execution.published_waitpoint_ids = tuple(
        waitpoint_id
        for waitpoint_id in execution.published_waitpoint_ids
        if waitpoint_id in kept or waitpoint_id not in suspension.waitpoint_ids
    )
    return policy


def active_waitpoints(work: Work, suspension: Suspension) -> list[Waitpoint]:
    """Return the suspension's active waitpoints, in the order in which the suspend command listed them."""
    identities = [f"{suspension.execution_id}/{waitpoint_id}" for waitpoint_id in suspension.waitpoint_ids]
    return [
        waitpoint
        for waitpoint in work.read_all(Waitpoint, identities)
        if waitpoint is not None and waitpoint.state == WaitpointState.ACTIVE
    ]


def _return_to_pending(waitpoint: Waitpoint, suspension: Suspension, policy: ResumePolicy) -> None:
    """Make a waitpoint pending again, keeping the signals that may count towards its next suspension."""
    matched = set(suspension.satisfier_signals)
    waitpoint.state = WaitpointState.PENDING
    waitpoint.suspension_id = None
    waitpoint.activated_at = None
    waitpoint.expires_at = None
    waitpoint.required_signal_names = ()
    waitpoint.buffered = tuple(
        signal
        for signal in waitpoint.buffered
        if (
            not policy.consume_matched_signals
            if signal.sequence in matched
            else policy.retain_signal_buffer_until_closed
        )
    )


def abandon_suspension(work: Work, execution: Execution, reason: str) -> None:
    """Close the suspension of an execution that is ending.

    Its signals are moved to the mailbox, so that a replay can still receive them.
    """
    suspension = current_suspension(work, execution)
    if suspension is None:
        return
    identities = [f"{execution.execution_id}/{sequence}" for sequence in suspension.satisfier_signals]
    for signal in work.read_all(Signal, identities):
        if signal is not None:
            move_to_mailbox(work, execution, signal.waitpoint_key, (buffered_signal(signal),))
    _close(work, execution, work.edit(suspension), reason, set())


def _close(work: Work, execution: Execution, suspension: Suspension, reason: str, kept: set[str]) -> None:
    """Close the current suspension and all of its waitpoints except the ids in ``kept``."""
    suspension.closed_at = work.now
    suspension.close_reason = reason
    close_waitpoints(
        work,
        execution,
        tuple(waitpoint_id for waitpoint_id in suspension.waitpoint_ids if waitpoint_id not in kept),
        reason,
    )
    execution.suspension_id = execution.waitpoint_id = None


def current_suspension(work: Work, execution: Execution) -> Suspension | None:
    """Return the execution's open suspension, or None."""
    if execution.suspension_id is None:
        return None
    suspension = work.read(Suspension, f"{execution.execution_id}/{execution.suspension_id}")
    assert suspension is not None
    return suspension
