"""Grants: short-lived reservations of an execution for one worker.

A grant is bound to the worker id, not the instance id, so another process of the same worker may use it. The
claim consumes the grant. A grant is invalid from its expiry time onwards.
"""

from flowfabric import errors
from flowfabric.contracts.ids import partition_of
from flowfabric.contracts.leases import (
    ClaimGrantIssued,
    IssueClaimGrantArgs,
    IssueClaimGrantOutcome,
    IssueReclaimGrantArgs,
    IssueReclaimGrantOutcome,
    NotReclaimable,
    ReclaimCapExceeded,
    ReclaimGrant,
    ReclaimGranted,
)
from flowfabric.contracts.limits import GRANTED_RECLAIM_COUNT_MAX
from flowfabric.contracts.partitions import Partition
from flowfabric.contracts.policy import missing_capabilities, require_capabilities
from flowfabric.core.journal.journal_formats import can_read, claimed_formats, require_readable
from flowfabric.core.records import Execution, Grant
from flowfabric.core.registry import rule
from flowfabric.core.rules.admission import require_headroom
from flowfabric.core.rules.lanes import refuse_claim_in_lane
from flowfabric.core.rules.leases.claim import fail_at_reclaim_cap, is_reclaim_limit_reached, refuse_granted
from flowfabric.core.rules.shared.fencing import has_lost_lease
from flowfabric.core.rules.shared.transitions import mark_lease_lost
from flowfabric.core.state import is_eligible
from flowfabric.core.vocabulary import Continuation, GrantKind, LeaseState
from flowfabric.core.work import Work

NOT_RECLAIMABLE = "execution_not_reclaimable"
PAUSED = "paused_by_operator"


@rule(IssueClaimGrantArgs)
def issue_claim_grant(work: Work, args: IssueClaimGrantArgs) -> IssueClaimGrantOutcome:
    """Reserve a claimable execution for one worker, which claims it with a later command.

    Raises:
        ExecutionNotFound, ExecutionNotEligible, GrantAlreadyExists, ExecutionNotInEligibleSet,
        CapabilityMismatch: checked in this order.
        BudgetExceeded, AdmissionMissing and others: see ``admission.admit``.
    """
    execution = work.execution(args.execution_id)
    if not is_eligible(execution):
        raise errors.ExecutionNotEligible(execution_id=args.execution_id)
    refuse_claim_in_lane(work, execution)
    refuse_granted(work, execution)
    if args.lane_id != execution.lane_id:
        raise errors.ExecutionNotInEligibleSet(execution_id=args.execution_id, lane_id=execution.lane_id)
    require_capabilities(execution.capabilities, args.worker_capabilities)
    require_readable(claimed_formats(args.journal_formats), execution)
    require_headroom(work, execution)
    resumed = execution.continuation is Continuation.RESUME
    work.edit(execution).grant = _grant(work, GrantKind.RESUME if resumed else GrantKind.CLAIM, args)
    return ClaimGrantIssued(execution_id=args.execution_id)


@rule(IssueReclaimGrantArgs)
def issue_reclaim_grant(work: Work, args: IssueReclaimGrantArgs) -> IssueReclaimGrantOutcome:
    """Reserve an execution with an expired or revoked lease for one worker.

    The request is explicit, so the grace period that delays automatic reclaiming does not apply. A lease that
    is past its expiry time is marked as expired here if necessary.

    Raises:
        ExecutionNotFound, ExecutionNotEligible (the lane is paused or disabled),
        GrantAlreadyExists: checked in this order. Other refusals are returned as results.
    """
    execution = work.execution(args.execution_id)
    detail = _obstacle(work, execution, args)
    if detail:
        return NotReclaimable(execution_id=args.execution_id, detail=detail)
    execution = work.edit(execution)
    assert execution.lease is not None
    if execution.lease.state is LeaseState.HELD:
        mark_lease_lost(work, execution, LeaseState.EXPIRED)
    if is_reclaim_limit_reached(execution, GRANTED_RECLAIM_COUNT_MAX):
        fail_at_reclaim_cap(work, execution)
        return ReclaimCapExceeded(execution_id=args.execution_id, reclaim_count=execution.reclaim_count)
    execution.grant = _grant(work, GrantKind.RECLAIM, args)
    grant = ReclaimGrant(
        execution_id=args.execution_id,
        partition_key=Partition(index=partition_of(args.execution_id)).key,
        grant_key=f"{execution.key}/grant",
        expires_at_ms=execution.grant.expires_at,
        lane_id=args.lane_id,
    )
    return ReclaimGranted(grant=grant)


def _obstacle(work: Work, execution: Execution, args: IssueReclaimGrantArgs) -> str:
    """Return the reason why this worker may not reclaim the execution, or "" if it may."""
    if not has_lost_lease(work, execution):
        return NOT_RECLAIMABLE
    if execution.pause_reason is not None:
        return PAUSED
    refuse_claim_in_lane(work, execution)
    refuse_granted(work, execution)
    if args.lane_id != execution.lane_id:
        return f"lane_mismatch: {execution.lane_id}"
    if not can_read(claimed_formats(args.journal_formats), execution):
        return f"capability_mismatch: journal format {execution.worker_format}"
    missing = missing_capabilities(execution.capabilities, args.worker_capabilities)
    return f"capability_mismatch: {','.join(missing)}" if missing else ""


def _grant(work: Work, kind: GrantKind, args: IssueClaimGrantArgs | IssueReclaimGrantArgs) -> Grant:
    return Grant(
        kind=kind,
        worker_id=args.worker_id,
        worker_instance_id=args.worker_instance_id,
        created_at=work.now,
        expires_at=work.now + args.grant_ttl_ms,
        capability_hash=args.capability_hash,
        route_snapshot_json=args.route_snapshot_json,
        admission_summary=args.admission_summary,
        journal_formats=tuple(sorted(args.journal_formats)),
    )


def has_grant(execution: Execution, kind: GrantKind, worker_id: str) -> bool:
    """Return whether the execution has a grant of this kind for this worker, expired or not."""
    grant = execution.grant
    return grant is not None and grant.kind == kind and grant.worker_id == worker_id


def require_grant(work: Work, execution: Execution, kind: GrantKind, worker_id: str) -> None:
    """Raise unless this worker has an unexpired grant of this kind for the execution.

    Raises:
        InvalidClaimGrant, ClaimGrantExpired: checked in this order.
    """
    if not has_grant(execution, kind, worker_id):
        raise errors.InvalidClaimGrant(execution_id=execution.execution_id, worker_id=worker_id)
    if grant_expired(work, execution):
        raise errors.ClaimGrantExpired(execution_id=execution.execution_id)


def grant_expired(work: Work, execution: Execution) -> bool:
    """Return whether the execution's grant is missing or expired."""
    return execution.grant is None or execution.grant.expires_at <= work.now
