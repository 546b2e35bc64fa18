"""Lease renewal, expiry and revocation.

A lease that is past its expiry time is marked as expired, so that other workers can reclaim the execution.
Until then the lease stays stored, the execution is in the claim index, and the holder may still renew the
lease. A revoked lease cannot be renewed.
"""

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.leases import (
    LeaseAlreadyGone,
    LeaseMarkedExpired,
    LeaseMarkNotNeeded,
    LeaseRenewed,
    LeaseWasRevoked,
    MarkLeaseExpiredResult,
    RenewLeaseArgs,
    RenewLeaseResult,
    RevokeLeaseArgs,
    RevokeLeaseResult,
)
from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.contracts.states import LifecyclePhase
from flowfabric.contracts.steps import RUNNING_STEPS_MAX, RunningStep
from flowfabric.core.commands import EndReclaimGraceArgs, ExpireLeaseArgs, Settled
from flowfabric.core.journal.roles import shown_parts
from flowfabric.core.records import Execution
from flowfabric.core.registry import rule
from flowfabric.core.rules.executions.read import find_execution
from flowfabric.core.rules.rollback.compensations import report_compensations
from flowfabric.core.rules.shared.fencing import check_lease, fenced, is_stopping
from flowfabric.core.rules.shared.lost_steps import forget_lost_steps, unrecorded_steps
from flowfabric.core.rules.shared.operator_log import log_action
from flowfabric.core.rules.shared.transitions import extend_lease, mark_lease_lost, release_quota_slot
from flowfabric.core.vocabulary import LeaseState
lazy from flowfabric.core.work import Work

GONE = {LeaseState.EXPIRED: "already_expired", LeaseState.REVOKED: "already_revoked"}


@rule(RenewLeaseArgs)
def renew_lease(work: Work, args: RenewLeaseArgs) -> RenewLeaseResult:
    """Extend a lease, even if it has expired, provided that the execution has not been reclaimed.

    The expiry time never moves earlier, and the epoch does not change.

    Raises:
        ExecutionNotFound, FenceRequired, ExecutionNotActive, LeaseRevoked, StaleLease: checked in this order.
    """
    execution = work.execution(args.execution_id)
    if args.only_checks:
        return _check(work, execution, args)
    is_shielding = bool(args.shielded_steps) and args.starts_shielded_step is None
    if args.is_cleaning_up and args.fence is not None and is_stopping(execution):
        check_lease(work, execution, args.fence)
    else:
        fenced(work, execution, args.fence, attempt_index=args.attempt_index, serves_step=is_shielding)
    execution = work.edit(execution)
    lease = extend_lease(work, execution, args.lease_ttl_ms, alone=args.alone)
    if (starting := args.starts_shielded_step) is not None:
        # Another renewal may have named the step already, and a name that stays would count as lost.
        names = lease.shielded_steps
        if not 0 < args.shielded_steps.count(starting) <= names.count(starting):
            names = (*names, starting)[-RUNNING_STEPS_MAX:]
        execution.lease = lease = replace(lease, is_shielded=True, shielded_steps=names)
        if not execution.has_shielded:
            execution.has_shielded = True
            report_compensations(work, execution)
    elif lease.is_shielded:
        execution.lease = lease = replace(lease, shielded_steps=unrecorded_steps(work, execution, args))
    if execution.lost_steps:
        forget_lost_steps(execution, lease.shielded_steps)
    if args.expects_cleanup and not is_stopping(execution):
        execution.expect_cleanup(is_expected=True)
    attempt = execution.attempt
    if args.waited_ms > lease.waited_ms and attempt is not None and attempt.timeout_at is not None:
        timeout_at = min(attempt.timeout_at + args.waited_ms - lease.waited_ms, SAFE_INTEGER_MAX)
        execution.attempt = replace(attempt, timeout_at=timeout_at)
        execution.lease = lease = replace(lease, waited_ms=args.waited_ms)
    if args.running_steps or lease.running_steps:
        steps = []
        for step in args.running_steps:
            branch, name = shown_parts(step.journal_name)
            started_at = max(work.now - step.running_ms, lease.acquired_at)
            steps.append(RunningStep(name=name, started_at=started_at, branch=branch))
        execution.lease = replace(lease, running_steps=tuple(steps))
    return LeaseRenewed(expires_at=lease.expires_at)


def _check(work: Work, execution: Execution, args: RenewLeaseArgs) -> LeaseRenewed:
    lease, _ = check_lease(work, execution, args.fence)
    if is_stopping(execution):
        raise errors.LeaseRevoked(execution_id=execution.execution_id, awaits_rollback=True)
    return LeaseRenewed(expires_at=lease.expires_at)


@rule(ExpireLeaseArgs)
def expire_lease(work: Work, args: ExpireLeaseArgs) -> MarkLeaseExpiredResult:
    """Mark an overdue lease as expired. The execution is reclaimed automatically after a grace period."""
    execution = find_execution(work, args)
    if execution is None:
        return LeaseMarkNotNeeded(reason="execution_not_found")
    lease = execution.lease
    if execution.phase is not LifecyclePhase.ACTIVE or lease is None:
        return LeaseMarkNotNeeded(reason="not_active")
    if lease.state is not LeaseState.HELD or lease.expires_at > work.now:
        return LeaseMarkNotNeeded(reason=GONE.get(lease.state, "not_yet_expired"))
    mark_lease_lost(work, work.edit(execution), LeaseState.EXPIRED, grace_ms=args.reclaim_grace_ms)
    return LeaseMarkedExpired()


@rule(EndReclaimGraceArgs)
def end_reclaim_grace(work: Work, args: EndReclaimGraceArgs) -> Settled:
    """Allow an expired lease to be reclaimed automatically, if its grace period has ended."""
    execution = find_execution(work, args)
    lease = None if execution is None else execution.lease
    if execution is None or lease is None or lease.reclaimable_at is None:
        return Settled(action="gone")
    if lease.reclaimable_at > work.now:
        return Settled(action="kept")
    work.edit(execution).lease = replace(lease, reclaimable_at=None)
    return Settled(action="ended")


@rule(RevokeLeaseArgs, idempotent=False)
def revoke_lease(work: Work, args: RevokeLeaseArgs) -> RevokeLeaseResult:
    """Revoke the current lease. The execution can be reclaimed immediately, without a grace period.

    Raises:
        ExecutionNotFound: the execution does not exist.
        StaleLease: the current lease id or worker instance differs from the expected one.
    """
    execution = work.execution(args.execution_id)
    lease = execution.lease
    if lease is None:
        return LeaseAlreadyGone(reason="no_active_lease")
    if lease.state is not LeaseState.HELD:
        return LeaseAlreadyGone(reason=GONE[lease.state])
    other_lease = args.expected_lease_id and args.expected_lease_id != lease.lease_id
    if other_lease or args.worker_instance_id not in (None, lease.worker_instance_id):
        raise errors.StaleLease(
            execution_id=execution.execution_id,
            expected_lease_id=args.expected_lease_id or "",
            current_lease_id=lease.lease_id,
            current_worker_instance_id=lease.worker_instance_id,
        )
    execution = work.edit(execution)
    if lease.expires_at <= work.now:
        mark_lease_lost(work, execution, LeaseState.EXPIRED)
        return LeaseAlreadyGone(reason=GONE[LeaseState.EXPIRED])
    # The handler may still be running, so it keeps its quota slot until it stops. A worker that reclaims the
    # execution in the meantime needs a second slot.
    if lease.reports_stop:
        release_quota_slot(work, execution)
    mark_lease_lost(work, execution, LeaseState.REVOKED, reason=args.reason, by_operator=True)
    log_action(
        work,
        "lease_revoked",
        execution=execution,
        old=lease.worker_instance_id,
        reason=args.reason,
        lease_id=lease.lease_id,
        lease_epoch=lease.epoch,
    )
    return LeaseWasRevoked(lease_id=lease.lease_id, lease_epoch=lease.epoch)
