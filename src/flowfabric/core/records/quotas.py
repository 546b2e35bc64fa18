"""Quota policies and their admissions."""

import msgspec

from flowfabric.contracts.ids import flow_partition
from flowfabric.contracts.overrides import Override
from flowfabric.contracts.partitions import (
    QUOTA_PARTITIONS,
)
from flowfabric.core.records.base import Record
from flowfabric.core.records.executions import Lease
from flowfabric.core.records.overrides import Settings
from flowfabric.core.records.shares import Sharing


class QuotaLine(msgspec.Struct, frozen=True, omit_defaults=True):
    """How far a line of waiting executions has been served, so that all processes take the same turns."""

    starts: int = 0
    """The number of slots that the line has been given. Every second one is a tenant's turn."""
    after: str = ""
    """The cursor from which the next tenant is looked for."""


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
    zero_limits: tuple[str, ...] = ()
    """The limits whose 0 allows nothing. With any, no execution is admitted."""
    name: str = ""
    quota_key: str = ""
    """The quota key that this record limits, if the record is a per-key copy of a policy.

    A per-key copy exists only while its key is in use.
    """
    copy_of: str = ""
    forget_at: int | None = None
    """The earliest time at which this per-key copy of a policy may be deleted.

    The copy is not deleted while any execution with its key is running or waiting.
    """
    admitted: int = 0
    """The total number of admissions ever granted."""
    window_offset: int = 0
    """The number of admissions that were granted before the rate window was last resized.

    These admissions have no entry in the ring buffer of admission times (see ``QuotaWindow``).
    """
    cut: int = 0
    """The number of admissions in the window that a lowered limit has removed from the ring buffer."""
    cut_at: int = 0
    """The time of the newest of those admissions. If the limit is raised again, all count from this time."""
    active: int = 0
    """The number of stored admissions, each of which holds a quota slot."""
    excess: int = 0
    """The number of active admissions in excess of ``concurrent_max``.

    An excess arises when the limit is lowered while admitted executions are running.
    """
    revision: int = 0
    """A counter incremented on every change to ``active``."""
    waiting: bool = False
    """Whether executions may be waiting for this quota. It is set before the first execution is blocked."""
    backlog: str = ""
    """A digest of the queue and priority of the execution that has set ``waiting``; see ``joins_backlog``."""
    waking_at: int | None = None
    """The time at which to unblock the executions that are waiting for this quota."""
    unclaimed_since: int | None = None
    """The time since which waiting executions have been unblocked without any admission following."""
    wake_count: int = msgspec.field(default=0, name="turn")
    """A counter incremented whenever the quota's waiting executions need to be processed again."""
    lines: dict[str, QuotaLine] = {}
    """The lines by the suffixes of their scopes. Under a key, resuming executions have their own."""
    settings: Settings | None = None
    """The quota policy's declared values and operator overrides.

    None in a per-key copy. Also None in a record from store format 1 or 2, until the policy is next declared
    or changed.
    """
    limits_revision: int = 0
    """A counter incremented when the limits change. A per-key copy with a lower value is out of date."""
    keys_due_at: int | None = None
    """The time at which to write the policy's changed limits to its per-key copies.

    None if no update is pending.
    """
    is_first_key_pass: bool = False
    sharing: Sharing | None = None
    """Set while shares hold part of ``active``, ``admitted``, ``revision`` and the ring buffer."""

    @property
    def window_position(self) -> int:
        """The position of the next admission in the ring buffer of admission times.

        Take the value modulo ``requests_max`` to get an index into the buffer.
        """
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
    """A quota policy's permission for an execution to be claimed once. It occupies one quota slot."""

    KIND = "admission"

    quota_policy_id: str
    namespace: str
    admitted_id: str
    """The id of the admitted execution."""
    round: int
    """The lease epoch of the claim that this admission permits."""
    admitted_at: int
    settle_at: int | None = None
    """The time at which to check whether a claim uses the admission.

    None if an earlier release has confirmed it.
    """
    is_confirmed: bool = False
    """Whether a claim is known to have used the admission, so that checks look only for a lost release."""
    is_superseded: bool = False
    """Whether the execution received a newer admission while its handler was still stopping.

    The flag is set on the older admission.
    """
    request_id: str = ""
    """The request that was granted the admission, if it was counted in a share.

    The policy's record is not written in that case, so it cannot store the result for a repeated request.
    """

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
    """The epoch of the lease that was taken away from its worker, or None if no lease was taken away.

    After a reclaim, this epoch differs from ``round``. The holder does not know ``round``, so it uses this
    epoch to identify the record when it reports that the handler has stopped.
    """
    held_for: Lease | None = None
    """The lease that was lost, if its handler may still be running.

    In that case the quota slot stays occupied until ``due_at``.
    """
    is_unused: bool = False
    """Whether the admission counted in the rate window, but its claim started no handler."""

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.lease_epoch or self.round}"

    def is_held(self, now: int) -> bool:
        """Return whether the quota slot must stay occupied because the handler may still be running."""
        return self.held_for is not None and self.due_at > now
