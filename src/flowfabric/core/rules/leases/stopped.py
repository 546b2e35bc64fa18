"""The place in a quota of a handler that has lost its lease and has not stopped yet.

When a cancellation, a time limit or an operator takes a lease away, its worker learns of that later, and a
thread may run on for long. So ``give_admission_back`` delays the release until the lease would have run out.
The worker delays it further while the code runs, and makes it due when the code has stopped. A dead worker
does neither, so it keeps the place no longer than it would have kept the lease.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from flowfabric.contracts.leases import ReportStopArgs, ReportStopResult, StopReported
from flowfabric.core.records import PendingRelease, key_for
from flowfabric.core.registry import execution_subject, no_subject, rule

if TYPE_CHECKING:
    from flowfabric.core.records import Key
    from flowfabric.core.work import Work


def _release_identity(args: ReportStopArgs) -> str:
    return f"{args.execution_id}/{args.fence.lease_epoch}"


def _reads(args: ReportStopArgs) -> tuple[Key, ...]:
    return execution_subject(args), key_for(PendingRelease, _release_identity(args))


@rule(ReportStopArgs, subject=no_subject, reads=_reads)
def report_stop(work: Work, args: ReportStopArgs) -> ReportStopResult:
    """Keep or free the place of a lease that was taken away. For any other lease nothing changes.

    Raises:
        ExecutionNotFound: there is no such execution.
    """
    execution = work.execution(args.execution_id)
    release = work.read(PendingRelease, _release_identity(args))
    held_for = None if release is None else release.held_for
    if release is None or held_for is None or held_for.lease_id != args.fence.lease_id:
        return StopReported()
    if release.due_at <= work.now:  # its place may have been given away already
        return StopReported()
    lease = execution.lease
    if not args.has_stopped:
        if 3 * (release.due_at - work.now) <= 2 * held_for.ttl_ms:  # as rarely as a lease is renewed
            work.edit(release).due_at = work.now + held_for.ttl_ms
    elif lease is not None and lease.lease_id == held_for.lease_id:
        # It was revoked and nobody has reclaimed it: the next worker gets the place, as after a crash.
        work.remove(release)
        execution = work.edit(execution)
        execution.admitted_round, execution.stopping_round = release.round, None
        execution.lease = replace(lease, reclaimable_at=None)
    else:
        release = work.edit(release)
        release.held_for, release.due_at = None, work.now
    return StopReported()
