"""The registry of workers."""

from __future__ import annotations

from flowfabric.contracts.partitions import (
    partition_index,
)
from flowfabric.core.records.base import Record


class WorkerRegistration(Record):
    """A worker that has said that it is there, and what it offers."""

    KIND = "worker"

    namespace: str
    worker_id: str
    worker_instance_id: str
    lanes: tuple[str, ...]
    capabilities: tuple[str, ...]
    """Sorted."""
    ttl_ms: int
    registered_at: int
    last_heartbeat_at: int
    expires_at: int
    concurrency: int | None = None
    host: str | None = None
    pid: int | None = None
    draining: bool = False
    kinds: tuple[str, ...] = ()
    """What it has handlers for, sorted; empty for a worker that takes everything."""
    versions: dict[str, int] = {}
    """The versions of its handlers, where they are not 1."""

    @property
    def identity(self) -> str:
        return worker_identity(self.namespace, self.worker_instance_id)


class WorkerDeath(Record):
    """A worker whose leases are to be revoked. It is removed when that is done."""

    KIND = "worker_death"

    namespace: str
    worker_instance_id: str
    died_at: int
    reason: str
    silent_ms: int | None = None
    """Set when the worker was only silent: a lease that was renewed within this time shows that it lives."""
    last_heartbeat_at: int | None = None
    """Part of the identity, which must not follow from the clock; None in records of format 2 and earlier."""

    @property
    def identity(self) -> str:
        instant = self.died_at if self.last_heartbeat_at is None else self.last_heartbeat_at
        return f"{worker_identity(self.namespace, self.worker_instance_id)}/{instant}"


def worker_identity(namespace: str, worker_instance_id: str) -> str:
    """The identity of one worker. Both names may hold any mark that separates others."""
    name = f"{len(namespace)}/{namespace}/{worker_instance_id}"
    return f"{{fp:{partition_index(name.encode())}}}:{name}"
