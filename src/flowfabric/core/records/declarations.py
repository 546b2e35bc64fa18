"""Records of the handler declarations published for each execution kind, and of the workers that use them."""

import hashlib
from functools import lru_cache

import msgspec

from flowfabric.contracts.declarations import HandlerDeclaration
from flowfabric.core.records.base import Record, spread_identity


class StoredDeclaration(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """One handler declaration that a worker has published for an execution kind."""

    number: int
    """The declaration's sequence number within its kind, in order of publication."""
    declaration: HandlerDeclaration
    published_at: int
    is_served: bool = True


class KindDeclarations(Record):
    """The handler declarations of one execution kind.

    Every submission by name reads this record. To avoid conflicts with those submissions, the record is
    written only when the declarations change.
    """

    KIND = "declarations"

    namespace: str
    kind: str
    entries: tuple[StoredDeclaration, ...]
    """The declarations, highest version first and then most recently published first. Never empty."""
    last_served: int = 0
    """The sequence number of the declaration that was current when the last worker for this kind stopped.

    The value is 0 while any worker for this kind is running.
    """

    @property
    def identity(self) -> str:
        return kind_identity(self.namespace, self.kind)

    @property
    def in_force(self) -> list[HandlerDeclaration]:
        """The declarations of the workers that are currently running, newest first.

        If no worker is running, the list holds only the declaration that was in use last.
        """
        served = [entry.declaration for entry in self.entries if entry.is_served]
        last = next((entry for entry in self.entries if entry.number == self.last_served), self.entries[0])
        return served or [last.declaration]


class ServingWorker(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A running worker, with the sequence number of the handler declaration that it uses.

    ``since`` is the time when the worker began to serve that declaration.
    """

    worker_instance_id: str
    number: int
    since: int


class KindWorkers(Record):
    """The workers that run the handler of one execution kind.

    This record changes whenever such a worker starts or stops, so submissions never read it.
    """

    KIND = "declaration_workers"

    namespace: str
    kind: str
    workers: tuple[ServingWorker, ...]

    @property
    def identity(self) -> str:
        return kind_identity(self.namespace, self.kind)


@lru_cache(1_024)
def kind_identity(namespace: str, kind: str) -> str:
    """Return the identity of the records that belong to an execution kind.

    The identity is a digest, because the namespace and the kind's name may be too long for an index.
    """
    return spread_identity(hashlib.sha256(f"{len(namespace)}/{namespace}/{kind}".encode()).hexdigest()[:32])
