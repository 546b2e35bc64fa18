"""Suspending an execution, so that it waits for signals, an operator or a timeout without holding a worker.

Signals that arrived before the suspension count too, and are evaluated in the same way as later signals.
"""

import heapq
from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.conditions import ResumeCondition, Single, referenced_waitpoint_keys
from flowfabric.contracts.handles import Handle, HandleKind
from flowfabric.contracts.keyring import WaitpointToken
from flowfabric.contracts.limits import SAFE_INTEGER_MAX, SUSPEND_DEDUP_MS_MAX, SUSPEND_DEDUP_SLACK_MS
from flowfabric.contracts.policy import TimeoutBehavior
from flowfabric.contracts.signals import SignalEffect
from flowfabric.contracts.states import BlockingReason, LifecyclePhase, WaitpointState
from flowfabric.contracts.suspensions import (
    AdditionalWaitpointBinding,
    ExecutionSuspended,
    FreshWaitpoint,
    SuspendAlreadySatisfied,
    SuspendExecutionArgs,
    SuspendExecutionResult,
    SuspendOutcomeDetails,
    SuspensionReasonCode,
    UnreadableSignal,
    UsePendingWaitpoint,
    validate_suspend,
)
from flowfabric.core.conditions import required_signal_names
from flowfabric.core.digests import content_digest
from flowfabric.core.events import Family
from flowfabric.core.journal.journal_pointer import parse_journal_pointer
from flowfabric.core.records import (
    KEYRING_ID,
    Attempt,
    BufferedSignal,
    Dedup,
    Execution,
    Key,
    Keyring,
    Lease,
    Signal,
    Suspension,
    Waitpoint,
    decoder_of,
    key_for,
)
from flowfabric.core.registry import rule
from flowfabric.core.rules.shared.fencing import (
    fenced,
    handle_of,
    store_release_result,
    stored_release_result,
)
from flowfabric.core.rules.shared.idempotency import recall, remember
from flowfabric.core.rules.shared.mailbox import find_mailbox, take_from_mailbox, waitpoint_for
from flowfabric.core.rules.shared.mailbox_pages import signals_in
from flowfabric.core.rules.shared.transitions import publish, suspend_attempt
from flowfabric.core.rules.suspensions.payloads import fits, put_aside
from flowfabric.core.rules.suspensions.resume import (
    OUTCOMES,
    RESUMED,
    apply_to_suspension,
    end_suspension,
    keeps_signals,
    resume,
    resume_condition,
    resume_policy,
)
from flowfabric.core.rules.suspensions.waitpoints import (
    find_waitpoint,
    is_expired,
    open_waitpoint,
    reopen_waitpoint,
    store_wait_request,
    valid_token,
)
lazy from flowfabric.core.work import Work

BLOCKING_REASON_OF: Final[dict[str, BlockingReason]] = {
    SuspensionReasonCode.WAITING_FOR_SIGNAL: BlockingReason.WAITING_FOR_SIGNAL,
    SuspensionReasonCode.STEP_BOUNDARY: BlockingReason.WAITING_FOR_SIGNAL,
    SuspensionReasonCode.WAITING_FOR_APPROVAL: BlockingReason.WAITING_FOR_APPROVAL,
    SuspensionReasonCode.WAITING_FOR_CALLBACK: BlockingReason.WAITING_FOR_CALLBACK,
    SuspensionReasonCode.WAITING_FOR_TOOL_RESULT: BlockingReason.WAITING_FOR_TOOL_RESULT,
    SuspensionReasonCode.WAITING_FOR_OPERATOR_REVIEW: BlockingReason.PAUSED_BY_OPERATOR,
    SuspensionReasonCode.MANUAL_PAUSE: BlockingReason.PAUSED_BY_OPERATOR,
    SuspensionReasonCode.PAUSED_BY_POLICY: BlockingReason.PAUSED_BY_POLICY,
    SuspensionReasonCode.PAUSED_BY_BUDGET: BlockingReason.WAITING_FOR_BUDGET,
}

_encode = msgspec.msgpack.Encoder().encode


# Suspending


def _suspension_keys(args: SuspendExecutionArgs) -> tuple[Key, ...]:
    """Return the keys of the records to prefetch for ``suspend_execution``, apart from the execution."""
    execution_id = args.execution_id
    dedup_keys = (args.idempotency_key,) if args.idempotency_key else ()
    return (
        key_for(Keyring, KEYRING_ID),
        key_for(Suspension, f"{execution_id}/{args.suspension_id}"),
        *(key_for(Dedup, f"{_dedup_scope(args)}/{dedup_key}") for dedup_key in dedup_keys),
        *(key_for(Waitpoint, f"{execution_id}/{binding.waitpoint_id}") for binding in args.waitpoints),
    )


def _new_keys(args: SuspendExecutionArgs) -> tuple[Key, ...]:
    fresh = [binding.waitpoint_id for binding in args.waitpoints if isinstance(binding, FreshWaitpoint)]
    suspension = key_for(Suspension, f"{args.execution_id}/{args.suspension_id}")
    return suspension, *(key_for(Waitpoint, f"{args.execution_id}/{waitpoint_id}") for waitpoint_id in fresh)


@rule(SuspendExecutionArgs, reads=_suspension_keys, creates=_new_keys)
def suspend_execution(work: Work, args: SuspendExecutionArgs) -> SuspendExecutionResult:
    """Release the lease and suspend the execution, unless buffered signals already meet the condition.

    Repeating the command with the same fence and suspension id, or with the same idempotency key, returns the
    first result and changes nothing.

    Raises:
        IdempotencyConflict: the idempotency key was used for a different suspension.
        InvalidInput: the request fails ``validate_suspend``, or its waitpoint keys do not match the
            condition.
        AlreadySuspended: the execution is already suspended.
        FenceRequired, ExecutionNotActive, LeaseRevoked, StaleLease: see ``fenced``.
        InvalidLeaseForSuspend: the attempt index is not the current one.
        WaitpointNotFound, WaitpointNotPending, PendingWaitpointExpired, WaitpointNotTokenBound: a pending
            waitpoint cannot be used.
        WaitpointAlreadyExists, LimitExceeded, HmacSecretNotInitialized, InvalidSecret: a new waitpoint
            cannot be opened.
    """
    execution = work.execution(args.execution_id)
    stored_result = _stored_result(work, execution, args)
    if stored_result is not None:
        return stored_result
    validate_suspend(args, work.now)
    lease, attempt = _require_suspendable(work, execution, args)
    execution = work.edit(execution)
    suspension = _new_suspension(work, execution, args)
    if args.instead_of is not None:
        _put_unreadable_aside(work, execution, args.instead_of, suspension)
    bound = _bind_waitpoints(work, execution, args, suspension)
    require_matching_keys(args.resume_condition, [waitpoint for waitpoint, _ in bound])
    work.add(suspension)
    execution.suspension_id = args.suspension_id
    handle = handle_of(work, execution, HandleKind.SUSPENDED, lease, attempt)
    outcome = _suspend_unless_satisfied(work, execution, suspension, bound, handle)
    _remember_under_key(work, args, suspension, outcome)
    if isinstance(outcome, ExecutionSuspended):
        execution.expect_cleanup(is_expected=args.expects_cleanup)
        store_release_result(execution, lease, attempt, args, outcome)
    return outcome


def _put_unreadable_aside(
    work: Work, execution: Execution, unreadable: UnreadableSignal, suspension: Suspension
) -> None:
    """Set aside the undecodable signal that ended the previous wait, and reopen that wait's waitpoints."""
    if (signal := unreadable_signal(work, execution, unreadable, suspension)) is not None:
        put_aside(work, execution, signal, unreadable.reason)
    for waitpoint_id in suspension.waitpoint_ids:
        waitpoint = find_waitpoint(work, execution.execution_id, waitpoint_id)
        if waitpoint is not None and waitpoint.state == WaitpointState.CLOSED:
            reopen_waitpoint(work, execution, waitpoint)


def unreadable_signal(
    work: Work, execution: Execution, unreadable: UnreadableSignal, suspension: Suspension
) -> Signal | None:
    """Return the signal that the handler could not decode.

    If that signal ended the previous suspension, the new ``suspension`` inherits its deadline.
    """
    previous = None
    if execution.resumed_suspension_id is not None:
        previous = work.read(Suspension, f"{execution.execution_id}/{execution.resumed_suspension_id}")
    # Journals written by earlier releases do not record the signal's sequence number.
    latest = previous.satisfier_signals[-1:] if previous is not None else ()
    sequence = unreadable.sequence or sum(latest)
    is_successor = previous is not None and sequence in latest and previous.continuation_metadata_pointer
    if suspension.timeout_at is not None and previous is not None and is_successor:
        suspension.timeout_at = previous.timeout_at
    return work.read(Signal, f"{execution.execution_id}/{sequence}")


def _stored_result(
    work: Work, execution: Execution, args: SuspendExecutionArgs
) -> SuspendExecutionResult | None:
    """Return the stored result of a repeated request, found by its idempotency key or its fence."""
    if args.idempotency_key:
        value = recall(work, _dedup_scope(args), args.idempotency_key, _request_digest(args))
        if value is not None:
            remembered: SuspendExecutionResult = decoder_of(SuspendExecutionResult).decode(value)
            return remembered
    answer = stored_release_result(execution, args.fence, args)
    return answer if answer is not None and answer.details.suspension_id == args.suspension_id else None


def _remember_under_key(
    work: Work, args: SuspendExecutionArgs, suspension: Suspension, outcome: SuspendExecutionResult
) -> None:
    if not args.idempotency_key:
        return
    window_ms = dedup_window_ms(work.now, suspension.timeout_at)
    digest = _request_digest(args)
    remember(work, _dedup_scope(args), args.idempotency_key, _encode(outcome), window_ms, digest=digest)


def _dedup_scope(args: SuspendExecutionArgs) -> str:
    return f"{args.execution_id}/suspend"


def _request_digest(args: SuspendExecutionArgs) -> bytes:
    """Return a digest of the request, ignoring the ids and timestamps that differ when it is retried."""
    normalised = replace(
        args,
        now=None,
        suspension_id="",
        timeout_at=None if args.timeout_at is None else 0,
        waitpoints=tuple(
            replace(binding, waitpoint_id="") if isinstance(binding, FreshWaitpoint) else binding
            for binding in args.waitpoints
        ),
    )
    return content_digest(normalised)


def dedup_window_ms(now: int, timeout_at: int | None) -> int:
    """Return how long the result of a suspend request is kept for deduplication."""
    if timeout_at is None:
        return SUSPEND_DEDUP_MS_MAX
    return min(max(timeout_at - now, 0) + SUSPEND_DEDUP_SLACK_MS, SUSPEND_DEDUP_MS_MAX)


def _require_suspendable(
    work: Work, execution: Execution, args: SuspendExecutionArgs
) -> tuple[Lease, Attempt]:
    """Raise unless the caller holds the current attempt's lease and the suspension id is unused."""
    if args.fence is not None and execution.phase is LifecyclePhase.SUSPENDED:
        raise errors.AlreadySuspended(execution_id=args.execution_id)
    lease, attempt = fenced(work, execution, args.fence)
    if attempt.attempt_index != args.attempt_index:
        raise errors.InvalidLeaseForSuspend(attempt_index=args.attempt_index)
    if work.read(Suspension, f"{args.execution_id}/{args.suspension_id}") is not None:
        raise errors.InvalidInput(field="suspension_id", value=args.suspension_id, rule="used before")
    return lease, attempt


def _new_suspension(work: Work, execution: Execution, args: SuspendExecutionArgs) -> Suspension:
    timeout_at, behavior = suspension_deadline(work, execution, args.timeout_at, args.timeout_behavior)
    return Suspension(
        last_round=execution.restart_count,
        execution_id=args.execution_id,
        suspension_id=args.suspension_id,
        namespace=execution.namespace,
        lane_id=execution.lane_id,
        attempt_index=args.attempt_index,
        waitpoint_ids=tuple(binding.waitpoint_id for binding in args.waitpoints),
        waitpoint_keys=(),
        reason_code=args.reason_code,
        requested_by=args.requested_by,
        condition=_encode(args.resume_condition),
        policy=_encode(args.resume_policy),
        created_at=work.now,
        timeout_at=timeout_at,
        timeout_behavior=behavior,
        continuation_metadata_pointer=args.continuation_metadata_pointer,
    )


def suspension_deadline(
    work: Work, execution: Execution, timeout_at: int | None, behavior: TimeoutBehavior
) -> tuple[int | None, TimeoutBehavior]:
    """Return the suspension's deadline and timeout behaviour, which default to the execution's policy."""
    policy = None if execution.policy is None else execution.policy.suspension_policy
    if timeout_at is not None or policy is None or policy.default_timeout_ms is None:
        return timeout_at, behavior
    return min(work.now + policy.default_timeout_ms, SAFE_INTEGER_MAX), policy.timeout_behavior


# Binding waitpoints


Bound = tuple[Waitpoint, WaitpointToken]


def _bind_waitpoints(
    work: Work, execution: Execution, args: SuspendExecutionArgs, suspension: Suspension
) -> list[Bound]:
    """Open the new waitpoints and activate the pending ones, in the order in which the command lists them."""
    bound: list[Bound] = []
    for binding in args.waitpoints:
        if isinstance(binding, UsePendingWaitpoint):
            waitpoint, token = use_pending(work, execution, binding, suspension)
        else:
            waitpoint, token = open_fresh(work, execution, binding)
        waitpoint.state = WaitpointState.ACTIVE
        waitpoint.suspension_id = suspension.suspension_id
        waitpoint.activated_at = work.now
        waitpoint.expires_at = suspension.timeout_at
        waitpoint.wait = None
        waitpoint.required_signal_names = required_signal_names(
            args.resume_condition, waitpoint.waitpoint_key
        )
        store_wait_request(work, waitpoint, binding, suspension)
        bound.append((waitpoint, token))
    suspension.waitpoint_keys = tuple(waitpoint.waitpoint_key for waitpoint, _ in bound)
    return bound


def open_fresh(work: Work, execution: Execution, binding: FreshWaitpoint) -> Bound:
    """Create a waitpoint that is active from the start, and return it with its token."""
    assert execution.attempt is not None
    waitpoint = Waitpoint(
        last_round=execution.restart_count,
        execution_id=execution.execution_id,
        waitpoint_id=binding.waitpoint_id,
        waitpoint_key=binding.waitpoint_key,
        attempt_index=execution.attempt.attempt_index,
        state=WaitpointState.ACTIVE,
        token_kid="",
        token_digest="",
        created_at=work.now,
    )
    return waitpoint, open_waitpoint(work, execution, waitpoint)


def use_pending(
    work: Work, execution: Execution, binding: UsePendingWaitpoint, suspension: Suspension
) -> Bound:
    """Return an editable copy of a previously published, pending waitpoint, with its token."""
    waitpoint = find_waitpoint(work, execution.execution_id, binding.waitpoint_id)
    if waitpoint is None:
        raise errors.WaitpointNotFound(waitpoint_id=binding.waitpoint_id)
    if parse_journal_pointer(suspension.continuation_metadata_pointer) is not None:
        waitpoint = _reopen_or_time_out(work, execution, waitpoint, suspension)
    if waitpoint.state != WaitpointState.PENDING:
        raise errors.WaitpointNotPending(waitpoint_id=binding.waitpoint_id, state=waitpoint.state)
    if is_expired(waitpoint, work.now):
        raise errors.PendingWaitpointExpired(
            waitpoint_id=binding.waitpoint_id, expired_at=waitpoint.expires_at
        )
    if not waitpoint.token_digest:
        raise errors.WaitpointNotTokenBound(waitpoint_id=binding.waitpoint_id)
    waitpoint = work.edit(waitpoint)
    return waitpoint, valid_token(work, execution, waitpoint)


def _reopen_or_time_out(
    work: Work, execution: Execution, waitpoint: Waitpoint, suspension: Suspension
) -> Waitpoint:
    """Reopen a waitpoint that was closed without an outcome, and time out the wait if it has expired.

    Expiry, an operator or the end of the execution may have closed the waitpoint. A re-run handler reads the
    waitpoint from its journal and cannot use another. If no signal arrived before the waitpoint expired, the
    suspension's deadline is set to now, so that the handler sees a timeout.
    """
    if waitpoint.state == WaitpointState.CLOSED and waitpoint.close_reason not in OUTCOMES:
        waitpoint = reopen_waitpoint(work, execution, waitpoint)
        is_over = not execution.replay_count or waitpoint.waitpoint_id in execution.published_waitpoint_ids
    else:
        is_over = is_expired(waitpoint, work.now)
    if is_over:
        suspension.timeout_at = work.now
        waitpoint = work.edit(waitpoint)
        waitpoint.expires_at = None
    return waitpoint


def require_matching_keys(condition: ResumeCondition, waitpoints: list[Waitpoint]) -> None:
    """Raise if waitpoint keys are duplicated, or if the condition refers to a key without a waitpoint.

    The command's own validation cannot do this, because a pending waitpoint's key is only in its record.
    """
    keys = [waitpoint.waitpoint_key for waitpoint in waitpoints]
    if len(set(keys)) < len(keys):
        raise errors.AdditionalWaitpointBindingMalformed(field="waitpoints", rule="waitpoint_key_repeated")
    referenced = referenced_waitpoint_keys(condition)
    if isinstance(condition, Single) and referenced[0] != keys[0]:
        raise errors.InvalidInput(field="resume_condition", rule="waitpoint_key_mismatch")
    for key in referenced:
        if key not in keys:
            rule_broken = f"referenced_waitpoint_key_missing_binding: {key}"
            raise errors.InvalidInput(field="waitpoints", rule=rule_broken, rule_is="problem")


# Suspending or continuing


def _suspend_unless_satisfied(
    work: Work, execution: Execution, suspension: Suspension, bound: list[Bound], handle: Handle
) -> SuspendExecutionResult:
    """Evaluate the buffered signals, then suspend the execution unless they meet the resume condition.

    If the resume policy has a delay, the lease is released even if the condition is met, because the caller
    asked to wait.
    """
    details = _details(suspension, bound)
    delay_ms = resume_policy(suspension).resume_delay_ms or 0
    closer = apply_early_signals(work, execution, suspension, [waitpoint for waitpoint, _ in bound])
    if closer is not None and delay_ms == 0:
        end_suspension(work, execution, RESUMED, closer_signal_id=closer)
        execution.last_mutation_at = work.now
        return SuspendAlreadySatisfied(details=details)
    reason = BLOCKING_REASON_OF.get(suspension.reason_code, BlockingReason.WAITING_FOR_SIGNAL)
    suspend_attempt(work, execution, suspension.suspension_id, suspension.waitpoint_ids[0], reason)
    publish(
        work, execution, Family.EXECUTION, "suspended", suspension_id=suspension.suspension_id, reason=reason
    )
    if closer is not None:
        resume(work, execution, RESUMED, cause="signal", delay_ms=delay_ms, closer_signal_id=closer)
    return ExecutionSuspended(details=details, handle=handle)


def _details(suspension: Suspension, bound: list[Bound]) -> SuspendOutcomeDetails:
    (primary, token), *others = bound
    return SuspendOutcomeDetails(
        suspension_id=suspension.suspension_id,
        waitpoint_id=primary.waitpoint_id,
        waitpoint_key=primary.waitpoint_key,
        waitpoint_token=token,
        additional_waitpoints=tuple(
            AdditionalWaitpointBinding(
                waitpoint_id=waitpoint.waitpoint_id,
                waitpoint_key=waitpoint.waitpoint_key,
                waitpoint_token=other_token,
            )
            for waitpoint, other_token in others
        ),
    )


# Evaluating buffered signals


def apply_early_signals(
    work: Work,
    execution: Execution,
    suspension: Suspension,
    waitpoints: list[Waitpoint],
    until: int | None = None,
) -> str | None:
    """Evaluate buffered signals in arrival order. Return the id of the signal that met the condition.

    A signal sent to a waitpoint is evaluated only at that waitpoint. A signal sent by name stays in the
    mailbox if this suspension does not wait for it. Signals that were accepted after ``until`` stay where
    they are.
    """
    condition = resume_condition(suspension)
    early: Iterable[tuple[BufferedSignal, Waitpoint | None]] = sorted(
        ((signal, waitpoint) for waitpoint in waitpoints for signal in waitpoint.buffered), key=_arrival_order
    )
    mailbox = find_mailbox(work, execution)
    if mailbox is not None:
        required = [waitpoint.required_signal_names for waitpoint in waitpoints]
        names = set().union(*required) if all(required) else ()
        by_name = ((signal, None) for signal in signals_in(work, mailbox, names))
        early = heapq.merge(early, by_name, key=_arrival_order)
    if not keeps_signals(suspension):
        for waitpoint in waitpoints:
            waitpoint.buffered = ()
    for signal, addressed in early:
        recipient = addressed or waitpoint_for(
            signal, condition, suspension.satisfiers, waitpoints, is_early=True
        )
        if recipient is None:
            continue
        if until is not None and until < work.now:
            record = work.read(Signal, f"{execution.execution_id}/{signal.sequence}")
            if record is not None and record.accepted_at > until:
                break
        if addressed is None:
            take_from_mailbox(work, execution, signal, recipient)
        if not fits(work, execution, signal, recipient):
            recipient.buffered = tuple(kept for kept in recipient.buffered if kept != signal)
            continue
        if addressed is None and keeps_signals(suspension):
            recipient.buffered = (*recipient.buffered, signal)
        effect = apply_to_suspension(work, suspension, recipient, signal, condition)
        if effect is SignalEffect.RESUME_CONDITION_SATISFIED:
            return signal.signal_id
    return None


def _arrival_order(pair: tuple[BufferedSignal, Waitpoint | None]) -> int:
    return pair[0].sequence
