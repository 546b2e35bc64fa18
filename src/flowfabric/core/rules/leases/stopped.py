"""Quota slots, locks and schedules of handlers that have lost their lease but have not stopped yet.

When a cancellation, a timeout or an operator ends a lease, the worker finds out only later, and a thread may
keep running for a long time. ``release_quota_slot`` therefore delays the release of the slot until the lease
would have expired. The worker extends this delay while the handler runs, and ends it when the handler stops.
A dead worker does neither, so it holds the slot no longer than it would have held the lease.
"""

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.leases import ReportStopArgs, ReportStopResult, StopReported
from flowfabric.core.records import Execution, Key, PendingRelease, key_for
from flowfabric.core.records.locks import StoppingHandler
from flowfabric.core.registry import execution_subject, no_subject, rule
from flowfabric.core.rules.shared.fencing import is_stopping, not_active
from flowfabric.core.rules.shared.locks import report_lock_stop
from flowfabric.core.rules.shared.scheduled_runs import is_running, set_stopping
from flowfabric.core.rules.shared.transitions import wake_schedule
from flowfabric.core.state import is_terminal
lazy from flowfabric.core.work import Work


def _release_identity(args: ReportStopArgs) -> str:
    return f"{args.execution_id}/{args.fence.lease_epoch}"


def _reads(args: ReportStopArgs) -> tuple[Key, ...]:
    return execution_subject(args), key_for(PendingRelease, _release_identity(args))


@rule(ReportStopArgs, subject=no_subject, reads=_reads)
def report_stop(work: Work, args: ReportStopArgs) -> ReportStopResult:
    """Extend or free the quota slot and the lock still held for a lost lease. Ignore any other lease.

    Raises:
        ExecutionNotFound: the execution does not exist.
        ExecutionNotActive: the handler wants to clean up, but the run goes on without it, as after a replay.
    """
    # A deleted execution counts: its record stays until its handler has stopped.
    execution = work.read(Execution, args.execution_id)
    if execution is None or work.envelope.namespace not in (None, execution.namespace):
        raise errors.ExecutionNotFound(execution_id=args.execution_id)
    report_lock_stop(work, execution, args.fence.lease_id, has_stopped=args.has_stopped)
    _report_to_schedule(work, execution, args)
    if args.cleans_up:
        _admit_cleanup(work, execution, args)
    if args.interrupted_steps and _has_stopped(execution, args):
        work.edit(execution).interrupted_steps = args.interrupted_steps
    release = work.read(PendingRelease, _release_identity(args))
    held_for = None if release is None else release.held_for
    if release is None or held_for is None or held_for.lease_id != args.fence.lease_id:
        return StopReported()
    # If the release is already due, the slot may have been given to another execution.
    if release.due_at <= work.now:
        return StopReported()
    lease = execution.lease
    if not args.has_stopped:
        # To limit the number of writes, postpone the slot's release no more often than a lease is renewed.
        if 3 * (release.due_at - work.now) <= 2 * held_for.ttl_ms:
            work.edit(release).due_at = work.now + held_for.ttl_ms
    elif lease is not None and lease.lease_id == held_for.lease_id:
        # The lease was revoked, and the execution has not been reclaimed yet. The next worker therefore
        # inherits the quota slot, as it would after a crash.
        work.remove(release)
        execution = work.edit(execution)
        execution.admitted_round, execution.stopping_round = release.round, None
        execution.lease = replace(lease, reclaimable_at=None)
    else:
        release = work.edit(release)
        release.held_for, release.due_at = None, work.now
    return StopReported()


def _admit_cleanup(work: Work, execution: Execution, args: ReportStopArgs) -> None:
    """Mark a stopped run's journal as undone, or refuse the clean-up if the journal is in use again."""
    is_reopened = execution.lease is None and not is_terminal(execution)
    if is_reopened or execution.lease_epoch != args.fence.lease_epoch:
        raise not_active(execution)
    if _has_stopped(execution, args):
        work.edit(execution).is_undone_elsewhere = True


def _has_stopped(execution: Execution, args: ReportStopArgs) -> bool:
    """Return whether the run has ended under the reporting worker's lease, or is about to."""
    is_ending = is_terminal(execution) or is_stopping(execution)
    return is_ending and execution.lease_epoch == args.fence.lease_epoch


def _report_to_schedule(work: Work, execution: Execution, args: ReportStopArgs) -> None:
    """Let a schedule's next run begin once the handler has stopped, or keep it waiting."""
    handler = next((one for one in execution.stopping if one.lease_id == args.fence.lease_id), None)
    lease = execution.lease
    is_early = lease is not None and lease.lease_id == args.fence.lease_id and args.has_stopped
    # A handler stops before its lease is released if the worker's timer is ahead of the store's clock.
    if handler is None and is_early and execution.schedule is not None:
        stopped = StoppingHandler(ticket="", lease_id=args.fence.lease_id, ttl_ms=0, until=work.now)
        work.edit(execution).stopping += (stopped,)
    if handler is None or handler.until <= work.now:
        return
    if args.has_stopped:
        execution = work.edit(execution)
        set_stopping(work, execution, replace(handler, until=work.now))
        if not is_running(work, execution):
            wake_schedule(work, execution)
    elif 3 * (handler.until - work.now) <= 2 * handler.ttl_ms:
        set_stopping(work, work.edit(execution), replace(handler, until=work.now + handler.ttl_ms))
