"""The worker registry: registration, heartbeats, and revoking the leases of dead workers.

Invariants:

- An instance id belongs to one worker for as long as that worker is registered.
- A worker's death affects only leases granted before it, not later registrations or claims with the same id.
- Revoking a lease is safe even if the worker is alive, because its fence is rejected from then on.
- Missed heartbeats alone never revoke a lease that was renewed in the meantime, so a worker whose heartbeats
  fail keeps working.
"""

from flowfabric import errors
from flowfabric.contracts.limits import SAFE_INTEGER_MAX
from flowfabric.contracts.policy import check_capabilities
from flowfabric.contracts.workers import (
    DeregisterWorkerArgs,
    DeregisterWorkerResult,
    HeartbeatWorkerArgs,
    HeartbeatWorkerResult,
    MarkWorkerDeadArgs,
    MarkWorkerDeadResult,
    RegisterWorkerArgs,
    RegisterWorkerResult,
    WorkerDeregistered,
    WorkerMarkedDead,
    WorkerNotRegistered,
    WorkerRefreshed,
    WorkerRegistered,
)
from flowfabric.core.commands import (
    ExpireWorkerArgs,
    ForgetWorkerDeathArgs,
    RevokeDeadWorkersLeaseArgs,
    Settled,
)
from flowfabric.core.records import Key, Lease, WorkerDeath, WorkerRegistration, key_for, worker_identity
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.executions.read import find_execution
from flowfabric.core.rules.shared.fencing import has_lost_lease
from flowfabric.core.rules.shared.operator_log import log_action
from flowfabric.core.rules.shared.transitions import mark_lease_lost
from flowfabric.core.vocabulary import LeaseState
lazy from flowfabric.core.work import Work

MISSED_HEARTBEATS = "missed_heartbeats"


def worker_subject(
    command: RegisterWorkerArgs | HeartbeatWorkerArgs | MarkWorkerDeadArgs | DeregisterWorkerArgs,
) -> Key:
    """Return the key of the worker registration that a command targets."""
    return key_for(WorkerRegistration, worker_identity(command.namespace, command.worker_instance_id))


@rule(RegisterWorkerArgs, subject=worker_subject)
def register_worker(work: Work, args: RegisterWorkerArgs) -> RegisterWorkerResult:
    """Register a worker, or replace its existing registration.

    Raises:
        InvalidInput: the namespace is not the caller's.
        InstanceIdReassigned: a live worker with a different worker id has this instance id.
    """
    existing = _worker(work, args.namespace, args.worker_instance_id)
    if existing is not None and is_heartbeat_overdue(work, existing):
        _record_death(work, existing, MISSED_HEARTBEATS, silent_ms=existing.ttl_ms)
        existing = None
    if existing is not None and existing.worker_id != args.worker_id:
        raise errors.InstanceIdReassigned(
            worker_instance_id=args.worker_instance_id, registered_worker_id=existing.worker_id
        )
    worker = WorkerRegistration(
        namespace=args.namespace,
        worker_id=args.worker_id,
        worker_instance_id=args.worker_instance_id,
        lanes=tuple(dict.fromkeys(args.lanes)),
        capabilities=check_capabilities(args.capabilities, "worker"),
        kinds=tuple(sorted(args.kinds)),
        versions=dict(sorted(args.versions.items())),
        per_worker=dict(sorted(args.per_worker.items())),
        journal_formats=tuple(sorted(args.journal_formats)),
        ttl_ms=args.ttl_ms,
        registered_at=work.now if existing is None else existing.registered_at,
        last_heartbeat_at=work.now,
        expires_at=min(work.now + args.ttl_ms, SAFE_INTEGER_MAX),
        concurrency=args.concurrency,
        host=args.host,
        pid=args.pid,
        draining=args.draining,
        runs_duties=args.runs_duties,
        own_retention=args.own_retention,
        stuck_slots=dict(sorted(args.stuck_slots.items())),
    )
    work.add(worker)
    outcome = WorkerRegistered if existing is None else WorkerRefreshed
    return outcome(next_expiry_ms=worker.expires_at)


@rule(HeartbeatWorkerArgs, subject=worker_subject)
def heartbeat_worker(work: Work, args: HeartbeatWorkerArgs) -> HeartbeatWorkerResult:
    """Extend a worker's registration, unless it has already expired or been removed."""
    worker = _worker(work, args.namespace, args.worker_instance_id)
    if worker is None or is_heartbeat_overdue(work, worker):
        return WorkerNotRegistered()
    worker = work.edit(worker)
    worker.last_heartbeat_at = work.now
    worker.expires_at = min(work.now + worker.ttl_ms, SAFE_INTEGER_MAX)
    return WorkerRefreshed(next_expiry_ms=worker.expires_at)


@rule(MarkWorkerDeadArgs, subject=worker_subject)
def mark_worker_dead(work: Work, args: MarkWorkerDeadArgs) -> MarkWorkerDeadResult:
    """Deregister a worker and record its death, so that its leases are revoked."""
    worker = _worker(work, args.namespace, args.worker_instance_id)
    if worker is None:
        return WorkerNotRegistered()
    _record_death(work, worker, args.reason)
    return WorkerMarkedDead()


@rule(DeregisterWorkerArgs, subject=worker_subject)
def deregister_worker(work: Work, args: DeregisterWorkerArgs) -> DeregisterWorkerResult:
    """Deregister a worker without revoking its leases."""
    worker = _worker(work, args.namespace, args.worker_instance_id)
    if worker is None:
        return WorkerNotRegistered()
    work.remove(worker)
    return WorkerDeregistered()


@rule(
    ExpireWorkerArgs,
    subject=no_subject,
    reads=lambda args: (key_for(WorkerRegistration, args.worker_identity),),
)
def expire_worker(work: Work, args: ExpireWorkerArgs) -> Settled:
    """Deregister a worker whose heartbeat is overdue, and record its death."""
    worker = work.read(WorkerRegistration, args.worker_identity)
    if worker is None:
        return Settled(action="gone")
    if not is_heartbeat_overdue(work, worker):
        return Settled(action="kept")
    _record_death(work, worker, MISSED_HEARTBEATS, silent_ms=worker.ttl_ms)
    return Settled(action="expired")


def is_heartbeat_overdue(work: Work, worker: WorkerRegistration) -> bool:
    """Return whether the worker's heartbeat is overdue."""
    return worker.expires_at <= work.now


def _worker(work: Work, namespace: str, worker_instance_id: str) -> WorkerRegistration | None:
    work.require_namespace(namespace)
    return work.read(WorkerRegistration, worker_identity(namespace, worker_instance_id))


def _record_death(work: Work, worker: WorkerRegistration, reason: str, silent_ms: int | None = None) -> None:
    """Deregister the worker and store a death record, which triggers the revocation of its leases."""
    work.remove(worker)
    death = WorkerDeath(
        namespace=worker.namespace,
        worker_instance_id=worker.worker_instance_id,
        died_at=work.now,
        reason=reason,
        silent_ms=silent_ms,
        last_heartbeat_at=worker.last_heartbeat_at,
    )
    earlier = work.read(WorkerDeath, death.identity)
    if earlier is None or earlier.died_at < death.died_at:
        work.add(death)
    log_action(
        work,
        "worker_dead",
        namespace=worker.namespace,
        worker_instance_id=worker.worker_instance_id,
        worker_id=worker.worker_id,
        reason=reason,
    )


# Leases of dead workers


@rule(RevokeDeadWorkersLeaseArgs)
def revoke_dead_workers_lease(work: Work, args: RevokeDeadWorkersLeaseArgs) -> Settled:
    """Revoke one lease of a dead worker, so that the execution can be reclaimed at once."""
    execution = find_execution(work, args)
    lease = None if execution is None else execution.lease
    if execution is None or lease is None:
        return Settled(action="gone")
    if lease.worker_instance_id != args.worker_instance_id or has_lost_lease(work, execution):
        return Settled(action="gone")
    if _outlives(lease, args):
        return Settled(action="kept")
    mark_lease_lost(work, work.edit(execution), LeaseState.REVOKED, reason=f"worker dead: {args.reason}")
    return Settled(action="revoked")


def _outlives(lease: Lease, args: RevokeDeadWorkersLeaseArgs) -> bool:
    """Return whether a lease must be kept even though its worker was recorded as dead.

    This is the case if the lease was granted after the death, or if the worker renewed the lease while its
    heartbeats were failing.
    """
    if lease.acquired_at > args.died_at:
        return True
    last_seen_at = lease.last_renewed_at or lease.acquired_at
    return args.silent_ms is not None and last_seen_at + args.silent_ms > args.died_at


@rule(
    ForgetWorkerDeathArgs,
    subject=no_subject,
    reads=lambda args: (key_for(WorkerDeath, args.death_id),),
)
def forget_worker_death(work: Work, args: ForgetWorkerDeathArgs) -> Settled:
    """Delete a worker's death record after its leases have been revoked."""
    death = work.read(WorkerDeath, args.death_id)
    if death is None:
        return Settled(action="gone")
    work.remove(death)
    return Settled(action="forgotten")
