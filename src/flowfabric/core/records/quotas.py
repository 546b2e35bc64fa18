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
    """How many claims there may be in a window and at once, and how many there are."""

    KIND = "quota"

    quota_policy_id: str
    namespace: str
    created_at: int
    window_ms: int
    requests_max: int
    """0 for no limit."""
    concurrent_max: int
    """0 for no limit."""
    name: str = ""
    quota_key: str = ""
    """Set in the copy of a policy that counts for one key. It exists only while the key is in use."""
    copy_of: str = ""
    forget_at: int | None = None
    """From when on the copy may be removed, once nothing runs and nothing waits."""
    admitted: int = 0
    """How many were ever admitted."""
    window_offset: int = 0
    """How many of them are from before the window was resized, and have no place in it."""
    active: int = 0
    """How many admissions there are on record."""
    excess: int = 0
    """How many of them are above ``concurrent_max``, because it was lowered while they ran."""
    revision: int = 0
    """Counts the changes of ``active``."""
    waiting: bool = False
    """Whether executions may be waiting. Set before the first one is held back."""
    waking_at: int | None = None
    """When to unblock waiting executions."""
    turn: int = 0
    """Counts how often there was something to do for those that wait."""
    settings: Settings | None = None
    """None in a key's copy, and in a record of format 1 or 2 until it is declared or changed."""
    limits_revision: int = 0
    """Counts the changes of the limits. A key's copy with a lower one is out of date."""
    keys_due_at: int | None = None
    """When the copies of the keys are to get the limits."""
    is_first_key_pass: bool = False

    @property
    def window_position(self) -> int:
        """The place, modulo the limit, that the next admission takes in the window."""
        return self.admitted - self.window_offset

    @property
    def overrides(self) -> tuple[Override, ...]:
        """The operators' overrides."""
        return () if self.settings is None else self.settings.overrides

    @property
    def identity(self) -> str:
        return quota_identity(self.quota_policy_id)


def quota_identity(quota_policy_id: str) -> str:
    """The identity of a quota policy, which that of everything about it begins with."""
    return f"{{q:{flow_partition(quota_policy_id, QUOTA_PARTITIONS)}}}:{quota_policy_id}"


class QuotaWindow(Record):
    """A piece of the ring in which a policy keeps the instants of its latest admissions.

    The ring has as many places as the window may have admissions, so the place that the next one
    takes holds the instant that decides. An admission therefore costs the same with any limit.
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
    """The right of one execution to one claim, and its place among those that are active."""

    KIND = "admission"

    quota_policy_id: str
    namespace: str
    admitted_id: str
    """The execution."""
    round: int
    """The lease epoch that the claim will have."""
    admitted_at: int
    settle_at: int | None = None
    """When to see whether it was used; None once it is known to be."""
    is_superseded: bool = False
    """Whether the execution was admitted again while the code of this round was still stopping."""

    @property
    def identity(self) -> str:
        identity = admission_identity(self.quota_policy_id, self.admitted_id)
        return f"{identity}/{self.round}" if self.is_superseded else identity


def admission_identity(quota_policy_id: str, execution_id: str) -> str:
    """The identity of an execution's admission."""
    return f"{quota_identity(quota_policy_id)}/{execution_id}"


class PendingRelease(Record):
    """An admission that its execution does not need any more, until the quota policy knows."""

    KIND = "given_back"

    execution_id: str
    quota_policy_id: str
    round: int
    due_at: int
    lease_epoch: int | None = None
    """Of a lease that was taken from its holder, who knows no round: after a reclaim they differ."""
    held_for: Lease | None = None
    """That lease, while its code may still be running. It keeps the place until ``due_at``."""

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.lease_epoch or self.round}"

    def is_held(self, now: int) -> bool:
        """Whether it must not be applied yet."""
        return self.held_for is not None and self.due_at > now
