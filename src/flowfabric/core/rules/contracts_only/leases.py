"""Rules that claim a specific execution, usually one that a claim grant has reserved.

Workers use ``leases.claim`` instead.
"""

from collections.abc import Callable, Collection
from typing import Any

import msgspec

from flowfabric import errors
from flowfabric.contracts.base import Command
from flowfabric.contracts.handles import HandleKind
from flowfabric.contracts.leases import (
    ClaimedExecution,
    ClaimedResumedExecution,
    ClaimExecutionArgs,
    ClaimExecutionResult,
    ClaimResumedExecutionArgs,
    ClaimResumedExecutionResult,
    ExecutionReclaimed,
    GrantedAndClaimed,
    IssueGrantAndClaimArgs,
    IssueGrantAndClaimResult,
    NotReclaimable,
    ReclaimCapExceeded,
    ReclaimExecutionArgs,
    ReclaimExecutionOutcome,
    ReclaimGrantNotFound,
)
from flowfabric.contracts.limits import GRANTED_RECLAIM_COUNT_MAX
from flowfabric.contracts.policy import parse_policy
from flowfabric.contracts.states import AttemptLifecycle, LifecyclePhase
from flowfabric.core.journal.journal_formats import claimed_formats, format_to_begin, require_readable
from flowfabric.core.policies import adopt_policy
from flowfabric.core.projection import project
from flowfabric.core.records import Attempt, Execution, Lease
from flowfabric.core.registry import rule
from flowfabric.core.rules.leases.claim import (
    Claimant,
    fail_at_reclaim_cap,
    is_reclaim_limit_reached,
    reclaim_attempt,
    refuse_granted,
    resume_attempt,
    start_attempt,
)
from flowfabric.core.rules.leases.grants import (
    NOT_RECLAIMABLE,
    PAUSED,
    grant_expired,
    has_grant,
    require_grant,
)
from flowfabric.core.rules.shared.fencing import handle_of, has_lost_lease
from flowfabric.core.state import is_eligible
from flowfabric.core.vocabulary import Continuation, GrantKind, LeaseState
from flowfabric.core.work import Work


@rule(ClaimExecutionArgs)
def claim_execution(work: Work, args: ClaimExecutionArgs) -> ClaimExecutionResult:
    """Exchange a claim grant for a lease on a new attempt.

    Raises:
        ExecutionNotFound, ExecutionNotLeaseable, LeaseConflict, ActiveAttemptExists,
        UseClaimResumedExecution, InvalidClaimGrant, ClaimGrantExpired: checked in this order.
    """
    execution = work.execution(args.execution_id)
    _require_leaseable(execution, args.lane_id)
    if execution.continuation is Continuation.RESUME:
        raise errors.UseClaimResumedExecution(execution_id=args.execution_id)
    _require_index(execution, args.expected_attempt_index, execution.attempt_count)
    require_grant(work, execution, GrantKind.CLAIM, args.worker_id)
    execution = work.edit(execution)
    adopt_policy(execution, parse_policy(args.attempt_policy_json))
    if execution.deadline_at is None and args.execution_deadline_at and execution.rollback is None:
        execution.deadline_at = args.execution_deadline_at
    claimant = _claimant(args, args.attempt_policy_json, args.attempt_timeout_ms)
    _lease(start_attempt, work, execution, claimant, _granted_formats(execution))
    return _claimed(ClaimedExecution, work, execution, HandleKind.FRESH)


@rule(ClaimResumedExecutionArgs)
def claim_resumed_execution(work: Work, args: ClaimResumedExecutionArgs) -> ClaimResumedExecutionResult:
    """Exchange a resume grant for a lease on the interrupted attempt.

    Raises:
        ExecutionNotFound, ExecutionNotLeaseable (not runnable), NotAResumedExecution,
        ExecutionNotLeaseable (blocked, wrong lane or wrong attempt), InvalidClaimGrant,
        ClaimGrantExpired: checked in this order.
    """
    execution = work.execution(args.execution_id)
    if execution.phase is not LifecyclePhase.RUNNABLE:
        raise _not_leaseable(execution)
    if execution.continuation is not Continuation.RESUME:
        raise errors.NotAResumedExecution(execution_id=args.execution_id)
    _require_leaseable(execution, args.lane_id)
    attempt = current_attempt(execution)
    _require_index(execution, args.current_attempt_index, attempt.attempt_index)
    require_grant(work, execution, GrantKind.RESUME, args.worker_id)
    execution = work.edit(execution)
    claimant = _claimant(args, timeout_ms=args.remaining_attempt_timeout_ms, attempt_id=attempt.attempt_id)
    _lease(resume_attempt, work, execution, claimant, _granted_formats(execution))
    return _claimed(ClaimedResumedExecution, work, execution, HandleKind.RESUMED)


@rule(IssueGrantAndClaimArgs)
def issue_grant_and_claim(work: Work, args: IssueGrantAndClaimArgs) -> IssueGrantAndClaimResult:
    """Claim a specific execution for an operator, without a prior grant and without checking capabilities.

    A delayed or blocked execution is refused; the caller must remove the blocker first.

    Raises:
        InvalidInput: the lease id or the attempt id is missing.
        ExecutionNotFound, LeaseConflict, ExecutionNotEligible, GrantAlreadyExists,
        ExecutionNotInEligibleSet, CapabilityMismatch (the journal's format): checked in this order.
    """
    if args.lease_id is None or args.attempt_id is None:
        raise errors.InvalidInput(
            field="lease_id", value="None", rule="minted with the attempt id", rule_is="condition"
        )
    execution = work.execution(args.execution_id)
    lease = execution.lease
    if lease is not None and lease.state is LeaseState.HELD:
        raise errors.LeaseConflict(execution_id=execution.execution_id)
    if execution.phase is not LifecyclePhase.RUNNABLE:
        raise errors.ExecutionNotEligible(
            execution_id=execution.execution_id, lifecycle_phase=execution.phase
        )
    refuse_granted(work, execution)
    if execution.lane_id != args.lane_id:
        raise errors.ExecutionNotInEligibleSet(execution_id=execution.execution_id, lane_id=execution.lane_id)
    if not is_eligible(execution):
        raise errors.ExecutionNotEligible(execution_id=execution.execution_id)
    require_readable(claimed_formats(args.journal_formats), execution)
    resumed = execution.continuation is Continuation.RESUME
    execution = work.edit(execution)
    adopt_policy(execution, parse_policy(args.attempt_policy_json))
    claim, kind = (resume_attempt, HandleKind.RESUMED) if resumed else (start_attempt, HandleKind.FRESH)
    _lease(claim, work, execution, _claimant(args, args.attempt_policy_json), args.journal_formats)
    return _claimed(GrantedAndClaimed, work, execution, kind, resumed=resumed)


def _lease(
    claim: Callable[[Work, Execution, Claimant], Lease],
    work: Work,
    execution: Execution,
    claimant: Claimant,
    stated_formats: Collection[int],
) -> Lease:
    """Lease the execution with ``claim``. If its journal has not begun, begin it in the worker's format."""
    has_begun = execution.version
    lease = claim(work, execution, claimant)
    if not has_begun:
        execution.begin_journal(1, format_to_begin(claimed_formats(stated_formats)))
    execution.edition = 1  # These commands state none.
    return lease


def _granted_formats(execution: Execution) -> tuple[int, ...]:
    assert execution.grant is not None
    return execution.grant.journal_formats


def _claimant(
    args: Command[Any], policy_json: str = "", timeout_ms: int | None = None, **fields: str
) -> Claimant:
    return project(
        Claimant,
        args,
        policy_json=policy_json,
        attempt_timeout_ms=timeout_ms or None,
        reports_stops=False,
        watches_timeouts=False,
        takes_task=False,
        **fields,
    )


def _claimed[S: msgspec.Struct](
    result_type: type[S], work: Work, execution: Execution, kind: HandleKind, **fields: object
) -> S:
    """Build the result of a successful claim from the execution's new lease and attempt."""
    lease, attempt = execution.lease, current_attempt(execution)
    assert lease is not None
    fields |= {"lease_id": lease.lease_id, "lease_epoch": lease.epoch, "lease_expires_at": lease.expires_at}
    handle = handle_of(work, execution, kind, lease, attempt)
    return project(result_type, attempt, execution_id=execution.execution_id, handle=handle, **fields)


def current_attempt(execution: Execution) -> Attempt:
    """Return the execution's current attempt, which must exist."""
    assert execution.attempt is not None
    return execution.attempt


def _require_leaseable(execution: Execution, lane_id: str) -> None:
    """Raise unless the execution is claimable in this lane.

    The checks for an existing lease and a started attempt cannot fail on a record written by these rules.
    They prevent a corrupt record from getting a second lease.
    """
    if execution.phase is not LifecyclePhase.RUNNABLE:
        raise _not_leaseable(execution)
    if execution.lease is not None:
        raise errors.LeaseConflict(execution_id=execution.execution_id)
    if execution.blockers or execution.lane_id != lane_id:
        raise _not_leaseable(execution, lane_id=execution.lane_id, blockers=len(execution.blockers))
    attempt = execution.attempt
    if attempt is not None and attempt.state is AttemptLifecycle.STARTED:
        raise errors.ActiveAttemptExists(execution_id=execution.execution_id)


def _require_index(execution: Execution, expected: int, actual: int) -> None:
    """Raise ``ExecutionNotLeaseable`` if the caller expects a different attempt index."""
    if expected != actual:
        raise _not_leaseable(execution, expected_attempt_index=expected, next_attempt_index=actual)


def _not_leaseable(execution: Execution, **details: object) -> errors.ExecutionNotLeaseable:
    return errors.ExecutionNotLeaseable(
        execution_id=execution.execution_id, lifecycle_phase=execution.phase, **details
    )


@rule(ReclaimExecutionArgs)
def reclaim_execution(work: Work, args: ReclaimExecutionArgs) -> ReclaimExecutionOutcome:
    """Exchange a reclaim grant for a lease on a new attempt.

    The grant is checked before the reclaim limit. The caller may supply that limit, and only a worker that is
    entitled to reclaim the execution should be able to fail it.

    Raises:
        ExecutionNotFound: the execution does not exist. Other refusals are returned as results.
    """
    execution = work.execution(args.execution_id)
    detail = _obstacle(work, execution, args)
    if detail:
        return NotReclaimable(execution_id=args.execution_id, detail=detail)
    if not has_grant(execution, GrantKind.RECLAIM, args.worker_id) or grant_expired(work, execution):
        return ReclaimGrantNotFound(execution_id=args.execution_id)
    execution = work.edit(execution)
    adopt_policy(execution, parse_policy(args.attempt_policy_json))
    cap = GRANTED_RECLAIM_COUNT_MAX if args.max_reclaim_count is None else args.max_reclaim_count
    if is_reclaim_limit_reached(execution, cap):
        fail_at_reclaim_cap(work, execution)
        return ReclaimCapExceeded(execution_id=args.execution_id, reclaim_count=execution.reclaim_count)
    claimant = _claimant(args, args.attempt_policy_json)
    lease = _lease(reclaim_attempt, work, execution, claimant, _granted_formats(execution))
    attempt = current_attempt(execution)
    return ExecutionReclaimed(
        new_attempt_index=attempt.attempt_index,
        new_attempt_id=args.attempt_id,
        new_lease_id=args.lease_id,
        new_lease_epoch=lease.epoch,
        lease_expires_at=lease.expires_at,
        handle=handle_of(work, execution, HandleKind.RECLAIMED, lease, attempt),
    )


def _obstacle(work: Work, execution: Execution, args: ReclaimExecutionArgs) -> str:
    """Return the reason why the execution cannot be reclaimed as requested, or "" if it can."""
    lease = execution.lease
    if lease is None or not has_lost_lease(work, execution):
        return NOT_RECLAIMABLE
    if execution.pause_reason is not None:
        return PAUSED
    if args.lane_id != execution.lane_id:
        return f"lane_mismatch: {execution.lane_id}"
    if args.old_worker_instance_id not in (None, lease.worker_instance_id):
        return f"worker_instance_mismatch: {lease.worker_instance_id}"
    return ""
