"""Quota policies and their admissions."""

from __future__ import annotations

from flowfabric.contracts.ids import flow_partition
from flowfabric.contracts.overrides import Override
from flowfabric.contracts.partitions import (
    QUOTA_PARTITIONS,
)
from flowfabric.core.records.base import Record
from flowfabric.core.records.executions import Lease
from flowfabric.core.records.overrides import Settings


class QuotaPolicy(Record):
    """A quota policy's rate and concurrency limits, and its current usage."""

    KIND = "quota"

    quota_policy_id: str
    namespace: str
    created_at: int
    window_ms: int
    requests_max: int
    """The maximum number of admissions per window, or 0 for no limit."""
    concurrent_max: int
    """The maximum number of concurrent admissions, or 0 for no limit."""
    name: str = ""
    quota_key: str = ""
    """Set in a per-key copy of the policy. Such a copy exists only while its key is in use."""
    copy_of: str = ""
    forget_at: int | None = None
    """The earliest time to delete a per-key copy, provided that no execution is running or waiting."""
    admitted: int = 0
    """The total number of admissions ever granted."""
    window_offset: int = 0
    """The number of admissions granted before the window was resized, which have no slot in its ring."""
    active: int = 0
    """The number of stored admissions, each of which holds a quota slot."""
    excess: int = 0
    """The number of admissions above ``concurrent_max``, because the limit was lowered while they ran."""
    revision: int = 0
    """A counter incremented on every change to ``active``."""
    waiting: bool = False
    """Whether executions may be waiting for this quota. Set before the first execution is blocked."""
    waking_at: int | None = None
    """When to unblock waiting executions."""
    turn: int = 0
    """A counter incremented whenever the quota's waiting executions need to be processed again."""
    settings: Settings | None = None
    """The declared values and overrides.

    None in a per-key copy, and in a format 1 or 2 record until it is declared or changed.
    """
    limits_revision: int = 0
    """A counter incremented when the limits change. A per-key copy with a lower value is out of date."""
    keys_due_at: int | None = None
    """When to propagate changed limits to the per-key copies."""
    is_first_key_pass: bool = False

    @property
    def window_position(self) -> int:
        """The next admission's position in the window's ring buffer, before taking it modulo the limit."""
        return self.admitted - self.window_offset

    @property
    def overrides(self) -> tuple[Override, ...]:
        """The operator overrides of the quota policy's limits."""
        return () if self.settings is None else self.settings.overrides

    @property
    def identity(self) -> str:
        return quota_identity(self.quota_policy_id)


def quota_identity(quota_policy_id: str) -> str:
    """Return a quota policy's identity, which is also the prefix of its related records' identities."""
    return f"{{q:{flow_partition(quota_policy_id, QUOTA_PARTITIONS)}}}:{quota_policy_id}"


class QuotaWindow(Record):
    """One segment of the ring buffer that holds the times of a quota policy's latest admissions.

    The ring has one entry per admission allowed in the window, so the entry about to be overwritten holds the
    only time that has to be checked. An admission therefore has the same cost for any limit.
    """

    KIND = "quota_window"

    quota_policy_id: str
    namespace: str
    piece: int
    instants: tuple[int, ...] = ()

    @property
    def identity(self) -> str:
        return f"{quota_identity(self.quota_policy_id)}/{self.piece}"


class Admission(Record):
    """An execution's permission for one claim under a quota policy. It occupies one quota slot."""

    KIND = "admission"

    quota_policy_id: str
    namespace: str
    admitted_id: str
    """The id of the admitted execution."""
    round: int
    """The lease epoch of the claim that this admission permits."""
    admitted_at: int
    settle_at: int | None = None
    """When to check whether a claim used the admission. None once that is confirmed."""
    is_superseded: bool = False
    """Whether the execution was admitted again while this admission's handler was still stopping."""

    @property
    def identity(self) -> str:
        identity = admission_identity(self.quota_policy_id, self.admitted_id)
        return f"{identity}/{self.round}" if self.is_superseded else identity


def admission_identity(quota_policy_id: str, execution_id: str) -> str:
    """Return the identity of an execution's admission under a quota policy."""
    return f"{quota_identity(quota_policy_id)}/{execution_id}"


class PendingRelease(Record):
    """An outbox entry that releases an execution's quota slot, kept until the quota policy has applied it."""

    KIND = "given_back"

    execution_id: str
    quota_policy_id: str
    round: int
    due_at: int
    lease_epoch: int | None = None
    """The epoch of a lease taken from its holder. After a reclaim, it differs from ``round``.

    The holder's stop report identifies the release by this epoch, because the holder never sees ``round``.
    """
    held_for: Lease | None = None
    """The lost lease, while its handler may still be running. It holds the quota slot until ``due_at``."""

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.lease_epoch or self.round}"

    def is_held(self, now: int) -> bool:
        """Return whether the release must wait because the handler may still be running."""
        return self.held_for is not None and self.due_at > now
