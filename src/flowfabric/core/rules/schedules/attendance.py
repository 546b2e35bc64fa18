"""Whether a schedule has a worker. Any process may tick a schedule, so a punctual tick does not show that.

The commit does not check the records read here, or every heartbeat would cause a conflict.
"""

from collections.abc import Sequence
from typing import Final

from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.core.records import (
    Execution,
    KindDeclarations,
    KindWorkers,
    Lock,
    Schedule,
    WorkerRegistration,
    execution_of_ticket,
    kind_identity,
    worker_identity,
)
from flowfabric.core.rules.declarations import WORKERS_MAX
from flowfabric.core.rules.schedules.templates import next_lane
from flowfabric.core.rules.shared.fencing import has_lost_lease
from flowfabric.core.rules.workers import is_heartbeat_overdue
from flowfabric.core.state import is_eligible
from flowfabric.core.vocabulary import BlockerKind
lazy from flowfabric.core.work import Work

FIRST_WORKERS: Final = 4
"""The number of registrations that are loaded first. The rest are loaded only if none of these fits."""


def are_workers_away(
    work: Work, schedule: Schedule, open_runs: Sequence[Execution], *, before: int = SAFE_INTEGER_MAX
) -> bool:
    """Return whether the registry shows that no worker has the schedule's handler and lane.

    The registry cannot show that for a handler that was never declared, or if it lists only some workers.
    Only workers that arrived before the instant ``before`` count.
    """
    if any(
        run.lease is not None and run.lease.acquired_at < before and not has_lost_lease(work, run)
        for run in open_runs
    ):
        return False
    serving = work.read_unchecked(KindWorkers, kind_identity(schedule.namespace, schedule.execution_kind))
    if serving is None or len(serving.workers) >= WORKERS_MAX:
        return False
    identities = [
        worker_identity(schedule.namespace, one.worker_instance_id)
        for one in serving.workers
        if one.since < before
    ]
    lane = next_lane(work, schedule)
    return not any(
        worker is not None and lane in worker.lanes and not is_heartbeat_overdue(work, worker)
        for page in (identities[:FIRST_WORKERS], identities[FIRST_WORKERS:])
        for worker in work.read_all(WorkerRegistration, page, unchecked=True)
    )


def first_worker_at(work: Work, schedule: Schedule, at: int) -> int | None:
    """Return when the handler's first worker arrived, if ``at`` came due before, and no earlier time has run.

    An earlier run may have had a worker that declares nothing, such as a client that claims by itself.
    """
    if schedule.undeclared_up_to is None or at > schedule.undeclared_up_to:
        return None
    declared = work.read_unchecked(
        KindDeclarations, kind_identity(schedule.namespace, schedule.execution_kind)
    )
    earlier = [run.execution_id for run in schedule.runs if run.scheduled_at < at]
    if declared is None or any(
        run is None or run.started_at is not None for run in work.read_all(Execution, earlier, unchecked=True)
    ):
        return None
    return next((entry.published_at for entry in declared.entries if entry.number == 1), None)


def waits_for_worker(work: Work, run: Execution, at_least_ms: int) -> bool:
    """Return whether a run, or the oldest holder of its lock, has waited that long for a worker.

    It waits for a worker if it is claimable, has lost its lease, or is blocked because no worker can run it.
    """
    if {blocker.kind for blocker in run.blockers} == {BlockerKind.LOCK}:
        lock = work.read_unchecked(Lock, run.lock_id)
        if lock is not None and lock.holder:
            run = work.read_unchecked(Execution, execution_of_ticket(lock.holder)) or run
    if {blocker.kind for blocker in run.blockers} == {BlockerKind.ROUTE}:
        return True
    waited_ms = max(0, work.now - run.last_transition_at)
    return (is_eligible(run) or has_lost_lease(work, run)) and waited_ms >= at_least_ms
