"""The published declarations of a kind, and the workers that serve them."""

from __future__ import annotations

import hashlib
from functools import lru_cache

import msgspec

from flowfabric.contracts.declarations import HandlerDeclaration
from flowfabric.core.records.base import Record, spread_identity


class StoredDeclaration(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """One declaration of a kind."""

    number: int
    """Declarations of a kind are numbered in the order of their publication."""
    declaration: HandlerDeclaration
    published_at: int
    is_served: bool = True


class KindDeclarations(Record):
    """The declarations of one kind. Every submission by name reads it, so it changes only with them."""

    KIND = "declarations"

    namespace: str
    kind: str
    entries: tuple[StoredDeclaration, ...]
    """Never empty. The highest version comes first, and within a version the latest publication."""
    last_served: int = 0
    """While no worker runs: the number of the declaration that was current when the last one stopped."""

    @property
    def identity(self) -> str:
        return kind_identity(self.namespace, self.kind)

    @property
    def in_force(self) -> list[HandlerDeclaration]:
        """Those that workers serve, the newest first. While no worker runs, the last one served."""
        served = [entry.declaration for entry in self.entries if entry.is_served]
        last = next((entry for entry in self.entries if entry.number == self.last_served), self.entries[0])
        return served or [last.declaration]


class ServingWorker(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A worker, the number of the declaration that it serves, and since when."""

    worker_instance_id: str
    number: int
    since: int


class KindWorkers(Record):
    """The workers that serve one kind. It changes whenever one starts or stops; no submission reads it."""

    KIND = "declaration_workers"

    namespace: str
    kind: str
    workers: tuple[ServingWorker, ...]

    @property
    def identity(self) -> str:
        return kind_identity(self.namespace, self.kind)


@lru_cache(1_024)
def kind_identity(namespace: str, kind: str) -> str:
    """The identity of both records of a kind: a digest, since the names may be too long for an index."""
    return spread_identity(hashlib.sha256(f"{len(namespace)}/{namespace}/{kind}".encode()).hexdigest()[:32])
