"""Records of the handler declarations published for a kind, and of the workers that serve them."""

from __future__ import annotations

import hashlib
from functools import lru_cache

import msgspec

from flowfabric.contracts.declarations import HandlerDeclaration
from flowfabric.core.records.base import Record, spread_identity


class StoredDeclaration(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """One published handler declaration of a kind."""

    number: int
    """The declaration's sequence number within its kind, in order of publication."""
    declaration: HandlerDeclaration
    published_at: int
    is_served: bool = True


class KindDeclarations(Record):
    """The handler declarations of one kind.

    Every submission by name reads this record, so it changes only when the declarations change.
    """

    KIND = "declarations"

    namespace: str
    kind: str
    entries: tuple[StoredDeclaration, ...]
    """The declarations, highest version first and then most recently published first. Never empty."""
    last_served: int = 0
    """The number of the declaration that was current when the last worker stopped, while none is running."""

    @property
    def identity(self) -> str:
        return kind_identity(self.namespace, self.kind)

    @property
    def in_force(self) -> list[HandlerDeclaration]:
        """The served declarations, newest first, or the last served declaration if no worker runs."""
        served = [entry.declaration for entry in self.entries if entry.is_served]
        last = next((entry for entry in self.entries if entry.number == self.last_served), self.entries[0])
        return served or [last.declaration]


class ServingWorker(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A worker, the number of the declaration that it serves, and when it began serving it."""

    worker_instance_id: str
    number: int
    since: int


class KindWorkers(Record):
    """The workers that serve one kind. Each worker start or stop changes it, so submissions never read it."""

    KIND = "declaration_workers"

    namespace: str
    kind: str
    workers: tuple[ServingWorker, ...]

    @property
    def identity(self) -> str:
        return kind_identity(self.namespace, self.kind)


@lru_cache(1_024)
def kind_identity(namespace: str, kind: str) -> str:
    """Return the identity of a kind's records. It is a digest, as the names may be too long for an index."""
    return spread_identity(hashlib.sha256(f"{len(namespace)}/{namespace}/{kind}".encode()).hexdigest()[:32])
