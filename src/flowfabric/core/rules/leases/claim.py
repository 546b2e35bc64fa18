"""Claiming an execution for a worker. A claim starts an attempt, resumes one or takes one over.

The execution record determines which of these happens. For a runnable execution, the ``continuation`` field
decides. An active execution whose lease has expired or was revoked is taken over (reclaimed). Every new lease
increments the lease epoch, but only a new attempt gets a new attempt index and id.
"""

from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.inputs import InputBinding
from flowfabric.contracts.journal import EDITION
from flowfabric.contracts.leases import ClaimedWork, ReadNextClaimArgs
from flowfabric.contracts.limits import RECLAIM_COUNT_MAX, SAFE_INTEGER_MAX
from flowfabric.contracts.policy import require_capabilities
from flowfabric.contracts.schedules import SCHEDULE_TAG
from flowfabric.contracts.states import AttemptLifecycle, AttemptType, LifecyclePhase
from flowfabric.core.commands import (
    CandidateClaimed,
    CandidateEnded,
    CandidateHeld,
    CandidateLeft,
    ClaimCandidateArgs,
    ClaimCandidateResult,
    QueueByFormatArgs,
)
from flowfabric.core.journal.journal_formats import ALL_FORMATS, can_read, format_to_begin, require_readable
from flowfabric.core.payloads.coded_payloads import coded_header
from flowfabric.core.payloads.declared_inputs import declared_binding
from flowfabric.core.payloads.input_bindings import UNBOUND, Input
from flowfabric.core.payloads.payload_marks import ARGUMENTS
from flowfabric.core.policies import adopt_policy
from flowfabric.core.records import (
    Attempt,
    Execution,
    Lease,
    PastAttempt,
    Payload,
    WorkerRegistration,
    key_for,
    worker_identity,
)
from flowfabric.core.registry import rule
from flowfabric.core.rules.admission import admit, closed_budget_ids, open_approvals
from flowfabric.core.rules.declarations import declarations_in_force
from flowfabric.core.rules.flows.graph import refuse_cancelled_flow
from flowfabric.core.rules.journal import journal_resumption
from flowfabric.core.rules.lanes import refuse_claim_in_lane
from flowfabric.core.rules.notes import notes_of
from flowfabric.core.rules.rollback.compensations import (
    block_for_child_rollbacks,
    fail_without_retry,
    rollback_cause,
    rollback_info,
    runs_cleanup,
)
from flowfabric.core.rules.schedules.claims import drop_if_missed
from flowfabric.core.rules.shared.fencing import is_stopping
from flowfabric.core.rules.shared.locks import suits_any_empty_lock
from flowfabric.core.rules.shared.lost_steps import keep_lost_steps
from flowfabric.core.rules.shared.transitions import (
    clear_wake_conditions,
    count_lease_time,
    end_attempt,
    mark_transition,
    publish_lease,
)
from flowfabric.core.state import is_eligible
from flowfabric.core.vocabulary import Continuation, LeaseState
from flowfabric.core.work import Work

ATTEMPT_TYPE_OF: Final = {
    Continuation.FIRST: AttemptType.INITIAL,
    Continuation.RETRY: AttemptType.RETRY,
    Continuation.REPLAY: AttemptType.REPLAY,
}


NO_ID: Final = "00000000-0000-0000-0000-000000000000"

LOST_ALONE_MAX: Final = 5
"""The number of consecutive worker crashes after which an execution fails.

A crash counts only if the worker process was running no other execution.
"""
HEAD_START_MS: Final = 100
"""How long, after a wait has ended, only the worker that caches the execution's journal may claim it."""


class Claimant(msgspec.Struct, frozen=True, kw_only=True):
    """The worker that receives a lease, with the ids generated for the lease and the attempt."""

    worker_id: str
    worker_instance_id: str
    lease_id: str
    attempt_id: str
    lease_ttl_ms: int
    policy_json: str = ""
    attempt_timeout_ms: int | None = None
    """The attempt timeout to use if the execution's policy sets none."""
    reports_stops: bool = False
    watches_timeouts: bool = False
    takes_task: bool = False


def _compact_claim(outcome: ClaimCandidateResult) -> ClaimCandidateResult:
    """Reduce a claim's result to the part that must be stored in case the request is retried.

    The rest is rebuilt from the execution. This is safe because any command that changes the lease replaces
    the stored result.
    """
    return CandidateHeld(resumed=outcome.work.resumed) if isinstance(outcome, CandidateClaimed) else outcome


def _expand_claim(
    work: Work, args: ClaimCandidateArgs, outcome: ClaimCandidateResult
) -> ClaimCandidateResult:
    """Rebuild a claim's full result from its stored, compact form, to answer a retried request.

    Raises:
        ExecutionNotEligible: the lease has since been released, for example because the flow was cancelled.
    """
    if not isinstance(outcome, CandidateHeld):
        return outcome
    execution, payload = work.read(Execution, args.execution_id), work.read(Payload, args.execution_id)
    assert execution is not None
    if execution.lease is None:
        raise errors.ExecutionNotEligible(execution_id=args.execution_id)
    assert payload is not None
    return CandidateClaimed(work=claimed_work(work, execution, payload, resumed=outcome.resumed))


@rule(
    ClaimCandidateArgs,
    reads=lambda args: (key_for(Payload, args.execution_id),),
    trusted=True,
    compact=_compact_claim,
    expand=_expand_claim,
)
def claim_candidate(work: Work, args: ClaimCandidateArgs) -> ClaimCandidateResult:
    """Claim an execution found in the claim index, by starting, resuming or reclaiming an attempt.

    Raises:
        ExecutionNotFound, ExecutionNotEligible: the execution was deleted or changed after the index was
        read.
        GrantAlreadyExists: a grant or a head start reserves the execution for another worker.
        CapabilityMismatch: this worker lacks a required capability, or does not read the journal's format.
        BudgetExceeded, AdmissionMissing and others: see ``admission.admit``.
    """
    execution = work.edit(work.execution(args.execution_id))
    if execution.lane_id != args.lane_id:
        raise errors.ExecutionNotEligible(execution_id=args.execution_id, lane_id=execution.lane_id)
    version, offered = execution.version, args.versions.get(execution.execution_kind, 1)
    if args.kinds and (execution.execution_kind not in args.kinds or version > offered):
        # ``set_version`` also records that the execution needs a worker with a handler for its kind. Earlier
        # releases did not store that requirement.
        execution.set_version(version)
        return CandidateLeft()
    if (execution.rollback is not None and block_for_child_rollbacks(work, execution)) or (
        SCHEDULE_TAG in execution.tags and drop_if_missed(work, execution)
    ):
        return CandidateLeft()
    _require_able(execution, args)
    if execution.grant is not None:
        refuse_granted(work, execution)
    claimant = Claimant(
        worker_id=args.worker_id,
        worker_instance_id=args.worker_instance_id,
        lease_id=args.lease_id,
        attempt_id=args.attempt_id,
        lease_ttl_ms=args.lease_ttl_ms,
        reports_stops=args.reports_stops,
        watches_timeouts=args.watches_timeouts,
        takes_task=execution.execution_kind in args.kinds_with_task
        and (execution.edition >= EDITION or not version),
    )
    if args.policies and (policy := args.policies.get(execution.execution_kind)):
        adopt_policy(execution, policy)
    resumed = execution.continuation is Continuation.RESUME
    if execution.phase is LifecyclePhase.ACTIVE:
        require_reclaimable(work, execution)
        if is_reclaim_limit_reached(execution):
            fail_at_reclaim_cap(work, execution)
            return CandidateEnded(execution_id=args.execution_id, reclaim_count=execution.reclaim_count)
        reclaim_attempt(work, execution, claimant)
    elif not is_eligible(execution):
        raise errors.ExecutionNotEligible(execution_id=args.execution_id)
    elif resumed:
        _respect_head_start(work, execution, args.worker_instance_id)
        resume_attempt(work, execution, claimant)
    else:
        start_attempt(work, execution, claimant)
    if not version:
        execution.begin_journal(offered, format_to_begin(args.journal_formats or ALL_FORMATS))
    execution.edition = execution.edition if version and execution.edition < args.edition else args.edition
    payload = work.read(Payload, args.execution_id)
    assert payload is not None
    if not args.reads_coded and coded_header(payload.data, execution.payload_encoding):
        raise errors.CapabilityMismatch(execution_id=args.execution_id, encoding=execution.payload_encoding)
    is_unbound = args.reads_arguments and execution.input_binding == UNBOUND
    execution.input_binding = (
        _first_binding(work, execution, payload) if is_unbound else execution.input_binding
    )
    return CandidateClaimed(work=claimed_work(work, execution, payload, resumed=resumed))


def _first_binding(work: Work, execution: Execution, payload: Payload) -> InputBinding:
    """Bind an input that was accepted before its kind was published, which a worker does before it claims."""
    declarations = declarations_in_force(work, execution.namespace, execution.execution_kind)
    return declared_binding(
        declarations, Input(payload.data, execution.payload_encoding, execution.input_name)
    )


def _require_able(execution: Execution, args: ClaimCandidateArgs) -> None:
    """Raise ``CapabilityMismatch`` if the worker lacks a capability, or would misread journal or input."""
    if args.journal_formats is not None:
        require_readable(args.journal_formats, execution)
    if required := execution.capabilities:
        require_capabilities(required, args.worker_capabilities)
    if execution.payload_encoding == ARGUMENTS and not args.reads_arguments:
        raise errors.CapabilityMismatch(execution_id=execution.execution_id, encoding=ARGUMENTS)


@rule(QueueByFormatArgs)
def queue_by_format(work: Work, args: QueueByFormatArgs) -> bool:
    """Move an execution to the queue of its journal's format, unless the worker reads that format.

    Raises:
        ExecutionNotFound: the execution was deleted after the index was read.
    """
    execution = work.execution(args.execution_id)
    if can_read(args.journal_formats, execution):
        return False
    work.edit(execution).queue_by_format()
    return True


@rule(ReadNextClaimArgs, reads=lambda args: (key_for(Payload, args.execution_id),), query=True)
def read_next_claim(work: Work, args: ReadNextClaimArgs) -> ClaimedWork:
    """Return the data that a claim of the execution would return, with a placeholder lease.

    Raises:
        ExecutionNotFound: the execution does not exist.
    """
    execution, payload = work.execution(args.execution_id), work.read(Payload, args.execution_id)
    assert payload is not None
    lease = Lease(
        lease_id=NO_ID,
        epoch=0,
        worker_id="",
        worker_instance_id="",
        acquired_at=work.now,
        expires_at=work.now + 1_000,
        ttl_ms=1_000,
    )
    attempt = Attempt(
        attempt_id=NO_ID,
        attempt_index=max(0, execution.attempt_count - 1),
        attempt_type=AttemptType.INITIAL,
        state=AttemptLifecycle.STARTED,
        started_at=work.now,
        worker_id="",
        worker_instance_id="",
    )
    edition = execution.edition if execution.version else EDITION
    as_if_claimed = replace(execution, lease=lease, attempt=attempt, deadline_at=None, edition=edition)
    claim = claimed_work(work, as_if_claimed, payload, resumed=True)
    return replace(claim, version=execution.version, lost_leases=0, lost_alone=0, closed_budget_ids=())


def refuse_granted(work: Work, execution: Execution) -> None:
    """Raise ``GrantAlreadyExists`` if the execution has an unexpired grant."""
    grant = execution.grant
    if grant is not None and grant.expires_at > work.now:
        raise errors.GrantAlreadyExists(execution_id=execution.execution_id, expires_at=grant.expires_at)


def _respect_head_start(work: Work, execution: Execution, worker_instance_id: str) -> None:
    """Raise ``GrantAlreadyExists`` if another live worker has the execution in memory and may claim it."""
    until = execution.last_transition_at + HEAD_START_MS
    if execution.cached_by in ("", worker_instance_id) or until <= work.now:
        return
    other = work.read_unchecked(WorkerRegistration, worker_identity(execution.namespace, execution.cached_by))
    if other is not None and not other.draining and other.expires_at > work.now:
        raise errors.GrantAlreadyExists(
            execution_id=execution.execution_id, expires_at=until, cached_by=execution.cached_by
        )


def require_reclaimable(work: Work, execution: Execution) -> None:
    """Raise ``ExecutionNotReclaimable`` unless another worker may take over the execution now.

    The lease must be expired or revoked, its grace period must be over, and the execution must not be paused.
    """
    lease = execution.lease
    if execution.phase is not LifecyclePhase.ACTIVE or lease is None or lease.state is LeaseState.HELD:
        raise errors.ExecutionNotReclaimable(execution_id=execution.execution_id)
    if lease.reclaimable_at is not None and lease.reclaimable_at > work.now:
        raise errors.ExecutionNotReclaimable(
            execution_id=execution.execution_id, reclaimable_at=lease.reclaimable_at
        )
    if execution.pause_reason is not None:
        raise errors.ExecutionNotReclaimable(
            execution_id=execution.execution_id, paused=execution.pause_reason
        )


def reclaim_cap(execution: Execution, default: int | None = None) -> int:
    """Return the maximum number of reclaims. The execution's policy takes precedence over ``default``."""
    policy = execution.policy
    if policy is not None and (policy.max_reclaim_count is not None or policy.timeout_policy is not None):
        return policy.reclaim_cap
    return RECLAIM_COUNT_MAX if default is None else default


def is_reclaim_limit_reached(execution: Execution, default_cap: int | None = None) -> bool:
    """Return whether the execution has been reclaimed, or has crashed its process, too many times."""
    reclaimed_too_often = execution.reclaim_count >= reclaim_cap(execution, default_cap)
    return reclaimed_too_often or execution.lost_alone >= LOST_ALONE_MAX


def start_attempt(work: Work, execution: Execution, claimant: Claimant) -> Lease:
    """Start the next attempt (the first, a retry or a replay) and grant its lease."""
    _admit(work, execution)
    _open_attempt(work, execution, claimant, ATTEMPT_TYPE_OF[execution.continuation], execution.retry_reason)
    execution.retry_reason = ""
    lease = _grant_lease(work, execution, claimant)
    publish_lease(work, execution, "acquired")
    return lease


def resume_attempt(work: Work, execution: Execution, claimant: Claimant) -> Lease:
    """Continue the interrupted attempt under a new lease, and journal the outcome of its wait."""
    _admit(work, execution)
    journal_resumption(work, execution)
    assert execution.attempt is not None
    timeout_ms = execution.attempt.timeout_ms
    execution.attempt = replace(
        execution.attempt,
        state=AttemptLifecycle.STARTED,
        resumed_at=work.now,
        timeout_ms=claimant.attempt_timeout_ms if timeout_ms is None else timeout_ms,
        suspended_at=None,
        suspension_id="",
        worker_id=claimant.worker_id,
        worker_instance_id=claimant.worker_instance_id,
    )
    lease = _grant_lease(work, execution, claimant)
    publish_lease(work, execution, "acquired", reason="claim_resumed")
    return lease


def reclaim_attempt(work: Work, execution: Execution, claimant: Claimant) -> Lease:
    """Take over an expired or revoked lease: end the old attempt as interrupted, and start a new one."""
    _admit(work, execution)
    old_lease = execution.lease
    assert old_lease is not None
    end_attempt(
        work, execution, AttemptLifecycle.INTERRUPTED_RECLAIMED, "reclaimed", failure_reason=old_lease.state
    )
    _open_attempt(work, execution, claimant, AttemptType.RECLAIM, f"lease_{old_lease.state}")
    execution.reclaim_count += 1
    keep_lost_steps(execution)
    if old_lease.takes_task and execution.rollback is None and not execution.expects_compensation:
        execution.expect_cleanup(is_expected=True)  # The lost handler may have been inside a clean-up block.
    lease = _grant_lease(work, execution, claimant)
    publish_lease(
        work,
        execution,
        "reclaimed",
        previous_epoch=old_lease.epoch,
        previous_worker_instance_id=old_lease.worker_instance_id,
    )
    return lease


def fail_at_reclaim_cap(work: Work, execution: Execution) -> None:
    """Fail an execution that has reached its reclaim limit or has crashed its process too often."""
    poison = f"its process died {execution.lost_alone} times while it ran nothing else"
    reason = poison if execution.lost_alone >= LOST_ALONE_MAX else "max_reclaims_exceeded"
    fail_without_retry(work, execution, reason, "infra_crash", by_holder=False)


def _admit(work: Work, execution: Execution) -> None:
    """Raise if the execution's flow, lane, budgets or quota do not allow a claim."""
    if execution.flow_id is not None:
        refuse_cancelled_flow(work, execution)
    refuse_claim_in_lane(work, execution)
    if execution.policy is not None:
        admit(work, execution)


def _open_attempt(
    work: Work, execution: Execution, claimant: Claimant, kind: AttemptType, cause: str
) -> None:
    """Start a new attempt, and move the previous attempt to a ``PastAttempt`` record."""
    previous = execution.attempt
    if previous is not None:
        work.add(PastAttempt(execution_id=execution.execution_id, attempt=previous))
    timeouts = None if execution.policy is None else execution.policy.timeout_policy
    execution.attempt = Attempt(
        attempt_id=claimant.attempt_id,
        attempt_index=execution.attempt_count,
        attempt_type=kind,
        state=AttemptLifecycle.STARTED,
        started_at=work.now,
        worker_id=claimant.worker_id,
        worker_instance_id=claimant.worker_instance_id,
        previous_attempt_index=None if previous is None else previous.attempt_index,
        cause=cause,
        policy_json=claimant.policy_json,
        timeout_ms=(timeouts and timeouts.attempt_timeout_ms) or claimant.attempt_timeout_ms,
        generation=execution.replay_count,
    )
    execution.attempt_count += 1


def _grant_lease(work: Work, execution: Execution, claimant: Claimant) -> Lease:
    """Grant a new lease to the worker, make the execution active, and start the attempt's timeout."""
    attempt = execution.attempt
    assert attempt is not None
    count_lease_time(work, execution)
    execution.owes_admission = execution.has_stale_quota_key
    execution.lease_epoch += 1
    execution.lease = Lease(
        lease_id=claimant.lease_id,
        epoch=execution.lease_epoch,
        worker_id=claimant.worker_id,
        worker_instance_id=claimant.worker_instance_id,
        acquired_at=work.now,
        expires_at=work.now + claimant.lease_ttl_ms,
        ttl_ms=claimant.lease_ttl_ms,
        reports_stop=claimant.reports_stops and execution.admitted_round is not None,
        takes_task=claimant.takes_task,
    )
    execution.phase = LifecyclePhase.ACTIVE
    execution.blockers = ()
    execution.continuation = Continuation.NONE
    execution.grant = execution.hold_back = None
    execution.lacks_headroom, execution.wake_place = False, 0
    if execution.rollback is None:
        execution.waiting_calls = ()
    clear_wake_conditions(execution)
    if attempt.timeout_ms is not None and execution.rollback is None:
        execution.attempt = replace(attempt, timeout_at=min(work.now + attempt.timeout_ms, SAFE_INTEGER_MAX))
        # A handler that holds the interpreter lock silences its worker as a death does. So silence is taken
        # for a death only once, until the execution makes progress.
        if claimant.watches_timeouts and not execution.lost_leases:
            execution.lease = replace(execution.lease, watches_timeout=True)
    if execution.started_at is None:
        execution.started_at = work.now
    if execution.replay_count and execution.restarted_at is None:
        execution.restarted_at = work.now
    mark_transition(work, execution)
    return execution.lease


def claimed_work(work: Work, execution: Execution, payload: Payload, *, resumed: bool) -> ClaimedWork:
    """Build the result of a claim, with all the data that the worker needs to run the handler."""
    lease, attempt = execution.lease, execution.attempt
    assert lease is not None
    assert attempt is not None
    # Set only the common fields in this call. With more than 15 keyword arguments, Python passes them through
    # a dictionary, which takes three times as long.
    claim = ClaimedWork(
        execution_id=execution.execution_id,
        lease_id=lease.lease_id,
        lease_epoch=lease.epoch,
        lease_expires_at=lease.expires_at,
        lease_ttl_ms=lease.ttl_ms,
        attempt_index=attempt.attempt_index,
        attempt_id=attempt.attempt_id,
        attempt_type=attempt.attempt_type,
        lane_id=execution.lane_id,
        execution_kind=execution.execution_kind,
        input_payload=payload.data,
        payload_encoding=execution.payload_encoding,
        input_binding=execution.input_binding,
        tags=execution.tags,
        policy=execution.policy,
        version=execution.version,
        journal_format=execution.journal_format,
        created_at=execution.created_at,
        edition=execution.edition,
    )
    if execution.input_name or execution.input_revision or execution.has_stale_quota_key:
        former = execution.forked_lock
        claim = replace(
            claim,
            input_name=execution.input_name,
            input_revision=execution.input_revision,
            has_unchecked_input=execution.has_unchecked_input and execution.rollback is None,
            trusts_journal=execution.trusted_revision == execution.input_revision > 0,
            journal_lock=None if former is None or former.revision is None else former.name,
            suits_any_empty_lock=former is not None and suits_any_empty_lock(execution, former),
            stale_quota_key=execution.quota_key if execution.has_stale_quota_key else None,
        )
    if execution.key_seed:
        claim = replace(claim, key_seed=execution.key_seed)
    if (use := execution.lock) is not None:
        claim = replace(claim, lock=use.name, places=execution.places or 1, state_revision=use.revision or "")
    has_time_limit = execution.deadline_at is not None or attempt.timeout_at is not None
    has_history = (
        lease.epoch != 1 or execution.replay_count or execution.notes_version or execution.compensations
    )
    if not (has_time_limit or has_history):
        return claim
    closed = closed_budget_ids(work, execution)
    approvals = open_approvals(work, execution) if closed else ()
    return replace(
        claim,
        closed_budget_ids=closed,
        approval_groups=tuple({group: None for approval in approvals for group in approval.groups}),
        resumed=resumed,
        execution_deadline_at=execution.deadline_at,
        attempt_timeout_at=attempt.timeout_at,
        notes=notes_of(work, execution),
        generation=execution.journal_generation,
        has_compensations=execution.compensations > 0
        or execution.expects_cleanup
        or (execution.rollback is not None and execution.is_opening),
        runs_cleanup=execution.rollback is not None and runs_cleanup(execution),
        has_seen_cleanup=execution.has_seen_cleanup,
        waiting_calls=execution.waiting_calls,
        rollback=None if is_stopping(execution) else rollback_info(execution),
        rollback_cause=execution.rollback and rollback_cause(execution, execution.rollback),
        replay_count=execution.replay_count,
        retry_count=execution.retry_count,
        lost_leases=execution.lost_leases,
        lost_alone=execution.lost_alone,
        lost_steps=execution.lost_steps,
        cached_by=execution.cached_by,
        is_strictness_waived=execution.is_strictness_waived,
        last_signal=execution.round and execution.round.last_signal,
    )
