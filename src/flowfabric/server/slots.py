"""Who takes how much of a server: slots for requests, so that nobody takes all of them.

What a request takes is counted for its tenant: the namespace of its token, whichever of its tokens asks,
or the token itself if it is bound to none. A request beyond its tenant's bound is refused at once, before
its body is read, and takes nothing from others. The namespace that a request names itself does not
count, since whoever names it may name any.

Requests that work and requests that wait are counted apart: waiting costs little and goes on for long.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

import msgspec

from flowfabric.server.problems import refused

if TYPE_CHECKING:
    from collections.abc import Iterator

    from flowfabric.server.auth import Principal


class Tenant(msgspec.Struct, frozen=True):
    """Whom slots are counted for: a namespace, or a token that is bound to none."""

    namespace: str | None
    token: str

    @classmethod
    def of(cls, principal: Principal) -> Tenant:
        """The tenant that a principal belongs to."""
        bound = principal.namespace
        return cls(bound, "" if bound is not None else principal.name)


class ConcurrencyLimit:
    """A number of slots.

    Args:
        what: what takes a slot, in errors.
        each: how many one tenant may have; None if as many as there are, or half of them for a namespace.
        most: how many there are; None if only each tenant has a bound.
    """

    def __init__(self, what: str, *, each: int | None = None, most: int | None = None) -> None:
        assert each is not None or most is not None, "a limit has a bound"
        self._what = what
        self._each = each
        self._most = most
        self._taken: dict[Tenant, int] = {}

    @property
    def taken(self) -> int:
        """How many slots are taken."""
        return sum(self._taken.values())

    def require(self, tenant: Tenant) -> None:
        """Look for a slot.

        Raises:
            Refused: all are taken, or the tenant has its share.
        """
        if self._most is not None and self.taken >= self._most:
            raise _too_many(f"too many concurrent {self._what} (server max: {self._most})")
        share = self._each
        if share is None and self._most is not None and tenant.namespace is not None:
            share = max(1, self._most // 2)  # only a token for all namespaces is trusted with all slots
        if share is not None and self._taken.get(tenant, 0) >= share:
            whose = "token" if tenant.namespace is None else "namespace"
            raise _too_many(f"too many concurrent {self._what} of one {whose} (max: {share})")

    def take(self, tenant: Tenant) -> None:
        """Take a slot, whether there is one or not. Give it back when it is no longer needed."""
        self._taken[tenant] = self._taken.get(tenant, 0) + 1

    def release(self, tenant: Tenant) -> None:
        """Give back what was taken."""
        if left := self._taken.pop(tenant) - 1:
            self._taken[tenant] = left

    @contextmanager
    def taking(self, tenant: Tenant) -> Iterator[None]:
        """Take a slot, whether there is one or not, for as long as the block goes on."""
        self.take(tenant)
        try:
            yield
        finally:
            self.release(tenant)


class Slot:
    """What one request takes: at first a slot among those that work, then perhaps among those that wait."""

    def __init__(self, tenant: Tenant, working: ConcurrencyLimit, waiting: ConcurrencyLimit) -> None:
        self.tenant = tenant
        self._waiting = waiting
        self._held = working
        working.require(tenant)
        working.take(tenant)

    def wait(self) -> None:
        """Change to a slot among those that wait, and stay there.

        Raises:
            Refused: the tenant has its share of them.
        """
        if self._held is self._waiting:
            return
        self._waiting.require(self.tenant)
        self._held.release(self.tenant)
        self._held = self._waiting
        self._held.take(self.tenant)

    def release(self) -> None:
        """Leave."""
        self._held.release(self.tenant)


def _too_many(message: str) -> Exception:
    return refused(429, f"{message}; retry with backoff", kind="resource_exhausted", retryable=True)
