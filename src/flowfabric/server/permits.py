"""Concurrency limits that keep one tenant from using all of a server's capacity.

Each request holds a permit that counts against its tenant's limit. The tenant is the token's namespace, or
the token itself if it is not bound to a namespace. A request over the limit is rejected immediately, before
its body is read, so it does not affect other tenants. The namespace in a request's header does not determine
the tenant, because an unbound token could name any namespace.

Active requests and waiting requests have separate limits, since waiting is cheap but lasts a long time.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import msgspec

from flowfabric.server.auth import Principal
from flowfabric.server.problems import refused


class Tenant(msgspec.Struct, frozen=True):
    """The owner of concurrency permits: a namespace, or a token that is not bound to a namespace."""

    namespace: str | None
    token: str

    @classmethod
    def of(cls, principal: Principal) -> Tenant:
        """Return the tenant that a principal belongs to."""
        bound = principal.namespace
        return cls(bound, "" if bound is not None else principal.name)


class ConcurrencyLimit:
    """A pool of concurrency permits with a total limit, a per-tenant limit, or both.

    Args:
        label: the name of the limited resource, for error messages.
        per_tenant: the limit per tenant. If None, each namespace may use half of ``total``, and a token that
            is not bound to a namespace may use all of ``total``.
        total: the limit for all tenants together, or None for no total limit.
    """

    def __init__(self, label: str, *, per_tenant: int | None = None, total: int | None = None) -> None:
        assert per_tenant is not None or total is not None, (
            "expected a per-tenant limit, a total limit, or both"
        )
        self._label = label
        self._per_tenant = per_tenant
        self._total = total
        self._taken: dict[Tenant, int] = {}

    @property
    def taken(self) -> int:
        """The number of permits in use."""
        return sum(self._taken.values())

    def require(self, tenant: Tenant) -> None:
        """Check that a permit is available to the tenant, without taking it.

        Raises:
            Refused: the total limit or the tenant's limit is reached.
        """
        if self._total is not None and self.taken >= self._total:
            raise _too_many(f"too many concurrent {self._label} (server max: {self._total})")
        share = self._per_tenant
        if share is None and self._total is not None and tenant.namespace is not None:
            # One namespace may use at most half of the permits. Only a token that is not bound to a namespace
            # may use all of them.
            share = max(1, self._total // 2)
        if share is not None and self._taken.get(tenant, 0) >= share:
            tenant_kind = "token" if tenant.namespace is None else "namespace"
            raise _too_many(f"too many concurrent {self._label} for one {tenant_kind} (max: {share})")

    def take(self, tenant: Tenant) -> None:
        """Take a permit without checking the limits. The caller must release it."""
        self._taken[tenant] = self._taken.get(tenant, 0) + 1

    def release(self, tenant: Tenant) -> None:
        if remaining := self._taken.pop(tenant) - 1:
            self._taken[tenant] = remaining

    @contextmanager
    def taking(self, tenant: Tenant) -> Iterator[None]:
        """Hold a permit for the duration of the block, without checking the limits."""
        self.take(tenant)
        try:
            yield
        finally:
            self.release(tenant)


class Permit:
    """The concurrency permit that one request holds.

    The permit starts in the pool for active requests, and moves to the pool for waiting requests when the
    request begins to wait.
    """

    def __init__(self, tenant: Tenant, working: ConcurrencyLimit, waiting: ConcurrencyLimit) -> None:
        self.tenant = tenant
        self._waiting = waiting
        self._held = working
        working.require(tenant)
        working.take(tenant)

    def wait(self) -> None:
        """Move the permit to the waiting pool for the rest of the request.

        Raises:
            Refused: the waiting pool has no permit available to the tenant.
        """
        if self._held is self._waiting:
            return
        self._waiting.require(self.tenant)
        self._held.release(self.tenant)
        self._held = self._waiting
        self._held.take(self.tenant)

    def release(self) -> None:
        self._held.release(self.tenant)


def _too_many(message: str) -> Exception:
    return refused(429, f"{message}; retry with backoff", kind="resource_exhausted", retryable=True)
