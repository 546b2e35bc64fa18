"""Commands that the engine gives to itself. They have rules like all others, and no wire form."""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from flowfabric.contracts.base import Command, Outcome
from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.contracts.forks import ForkExecutionArgs
from flowfabric.contracts.ids import (
    BudgetId,
    BulkId,
    ExecutionId,
    Name,
    Namespace,
    QuotaPolicyId,
    TimestampMs,
)
from flowfabric.contracts.leases import ClaimedWork, MarkLeaseExpiredResult
from flowfabric.contracts.limits import RETENTION_MS
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.contracts.schedules import ScheduleUpdated
from flowfabric.core.records import BulkProgress, TallyRow


class Settled(Outcome, tag="Settled"):
    """What a background command did: a verb such as ``expired`` or ``released``, or why it did nothing.

    ``gone``: there was nothing left to do. ``kept``: it is not due. ``busy``: the record changed meanwhile.
    Work that goes in pages answers ``more`` or ``done``.
    """

    action: str


class KeyReserved(Outcome, tag="Reserved"):
    """The idempotency key belongs to this execution, which may or may not exist yet."""

    execution_id: ExecutionId


class ReserveIdempotencyKeyArgs(Command[KeyReserved]):
    """Bind an idempotency key to an execution id and to the digest of its request."""

    namespace: str
    idempotency_key: str
    execution_id: ExecutionId
    digest: bytes
    window_ms: int
    by_name: CreateExecutionArgs | None = None
    """The submission, if it leaves anything to a declaration. An input that is refused binds no key."""


class SettleReservationArgs(Command[Settled]):
    """Confirm a reservation whose execution exists; free one that a crash left alone or that is over."""

    reservation_id: str


class CandidateEnded(Outcome, tag="Ended"):
    """The candidate had been reclaimed too often and has failed for good."""

    execution_id: ExecutionId
    reclaim_count: int


class CandidateClaimed(Outcome, tag="Claimed"):
    """The candidate belongs to the worker now."""

    work: ClaimedWork


class CandidateLeft(Outcome, tag="Left"):
    """The worker does not find the candidate again: it lacks the handler, or children roll back first."""


class CandidateHeld(Outcome, tag="Held"):
    """What is remembered of a claim. The rest of its answer is what the execution's record says."""

    resumed: bool


ClaimCandidateResult: TypeAlias = CandidateClaimed | CandidateEnded | CandidateLeft | CandidateHeld


class ClaimCandidateArgs(Command[ClaimCandidateResult]):
    """Claim, resume or reclaim one execution that an index offered, in one commit."""

    execution_id: ExecutionId
    lane_id: str
    worker_id: str
    worker_instance_id: str
    worker_capabilities: frozenset[str]
    lease_id: str
    attempt_id: str
    lease_ttl_ms: int
    kinds: frozenset[str] = frozenset()
    """What the worker has handlers for; empty for a worker that takes everything."""
    versions: dict[str, int] = msgspec.field(default_factory=dict)
    """The versions of these handlers; 1 where absent."""
    policies: dict[str, ExecutionPolicy] = msgspec.field(default_factory=dict)
    """The worker's own policies by execution kind, for executions that bring none."""
    reports_stops: bool = False
    """As in ``ClaimBatchArgs``."""


class TickScheduleArgs(Command[ScheduleUpdated]):
    """Submit what is due of a schedule and move it on, in one commit."""

    schedule_identity: str


class ExpireLiveFramesArgs(Command[Settled]):
    """Remove the live frames of a stream whose time is over; the scanner's part of live output."""

    stream_id: str
    """The identity of the stream's record, as the index of due live frames has it."""


class EndReclaimGraceArgs(Command[Settled]):
    """Make an execution with a lapsed lease claimable once its grace is over."""

    execution_id: ExecutionId


class ExpireWaitpointArgs(Command[Settled]):
    """Close a pending waitpoint that no suspension has used in time."""

    waitpoint_identity: str


class IndexExecutionArgs(Command[bool]):
    """Give an execution of an earlier release the index rows that it lacks."""

    execution_id: ExecutionId


class CopyJournalArgs(Command[bool]):
    """Copy some journal entries, named by their identities, into a fork."""

    request: ForkExecutionArgs
    fork_id: ExecutionId
    entries: tuple[str, ...]
    offset: int
    is_last: bool


class SaveBulkArgs(Command[bool]):
    """Save the progress of a bulk action, unless somebody else has since this revision."""

    bulk_id: BulkId
    revision: int
    progress: BulkProgress
    is_done: bool


class SaveTallyArgs(Command[bool]):
    """Save what a process has counted in one namespace and hour."""

    tally_id: Name
    namespace: Namespace
    hour_at: TimestampMs
    rows: tuple[TallyRow, ...]


class ForgetTallyArgs(Command[bool]):
    """Remove a tally that is old."""

    tally_id: Name


class ForgetDedupArgs(Command[Settled]):
    """Remove a remembered answer whose window is over."""

    dedup_id: str


class ExpireLeaseArgs(Command[MarkLeaseExpiredResult]):
    """Mark a lease that has lapsed; the scanner's part, which knows the deployment's grace."""

    execution_id: ExecutionId
    reclaim_grace_ms: int = 0
    """How long after being marked the lease is held back from automatic reclaiming."""


class DeliverMessageArgs(Command[Settled]):
    """Apply an outbox message to the records that it concerns."""

    message_id: str


class FlagAwaitedArgs(Command[Settled]):
    """Note on an execution that another one is about to wait for its end."""

    execution_id: ExecutionId


class WakeWaitersArgs(Command[Settled]):
    """Wake the executions that wait for one that has ended."""

    ended_id: ExecutionId
    first_page_only: bool = False


class WakeWaiterArgs(Command[Settled]):
    """Wake one of them: a step of ``WakeWaitersArgs``."""

    execution_id: ExecutionId
    ended_id: ExecutionId


class SettleWaitersArgs(Command[Settled]):
    """Record that all waiters of an execution were woken."""

    execution_id: ExecutionId
    generation: int
    """How often it had been replayed before they were read."""


class RetentionSettled(Outcome, tag="Settled"):
    """It was ``removed``, or is being removed (``removing``), is ``kept``, or was ``gone`` before."""

    action: str
    executions: int = 0
    flows: int = 0
    """How many of each are gone for good now."""


class TrimExecutionArgs(Command[RetentionSettled]):
    """Remove an execution whose retention is over, with all that belongs to it."""

    execution_id: ExecutionId
    retention_ms: int = RETENTION_MS
    failed_retention_ms: int | None = None


class RemoveExecutionArgs(Command[RetentionSettled]):
    """Remove some records of such an execution: one step of ``TrimExecutionArgs``."""

    execution_id: ExecutionId
    retention_ms: int = RETENTION_MS
    failed_retention_ms: int | None = None
    keys: tuple[str, ...] = ()
    last: bool = False
    """True if these, with its own, are the last records it has."""
    is_needed: bool | None = None
    """Whether it has waiters, or its limits bound a descendant that has not ended; None if nobody looked."""


class TrimFlowArgs(Command[RetentionSettled]):
    """Remove a flow whose retention is over, with its members."""

    flow_identity: str
    retention_ms: int = RETENTION_MS
    failed_retention_ms: int | None = None


class RemoveFlowArgs(Command[RetentionSettled]):
    """Remove some records of such a flow: one step of ``TrimFlowArgs``."""

    flow_identity: str
    retention_ms: int = RETENTION_MS
    failed_retention_ms: int | None = None
    members_kept_until: int = 0
    keys: tuple[str, ...] = ()
    last: bool = False


class CancelFlowMemberArgs(Command[Settled]):
    """Cancel one member of a cancelled flow."""

    member_id: str


class ExpireWorkerArgs(Command[Settled]):
    """Take a worker off the record that was silent for too long."""

    worker_identity: str


class RevokeDeadWorkersLeaseArgs(Command[Settled]):
    """Take one lease from a worker that is dead, unless it is newer than the death."""

    execution_id: ExecutionId
    worker_instance_id: str
    died_at: int
    reason: str
    silent_ms: int | None = None


class WorkerDeathSettled(Outcome, tag="Settled"):
    """The death was acted upon: so many leases were revoked."""

    revoked_leases: int


class SettleWorkerDeathArgs(Command[WorkerDeathSettled]):
    """Revoke all leases of a dead worker, then forget the death."""

    death_id: str


class ForgetWorkerDeathArgs(Command[Settled]):
    """Remove the record of a death when all leases are revoked."""

    death_id: str


class ActLogged(Outcome, tag="Logged"):
    """The act is in the operator log."""


class LogActArgs(Command[ActLogged]):
    """Log an act of an operator that the engine carries out in many commits."""

    act: str
    namespace: str
    told: dict[str, int]


# Budgets and quota policies


class RollBudgetArgs(Command[Settled]):
    """Begin a budget's next period once it is due."""

    budget_identity: str


class CorrectBudgetUsageArgs(Command[Settled]):
    """Set a budget's usage to what its ledgers add up to."""

    budget_id: BudgetId
    period: int
    revision: int
    """The revision of the usage while the ledgers were added up."""
    usage: dict[str, int]


class CorrectQuotaCounterArgs(Command[Settled]):
    """Set a quota policy's counter to the number of its admissions."""

    quota_policy_id: QuotaPolicyId
    revision: int
    """The revision of the policy while the admissions were counted."""
    active: int


class LapseReservationsArgs(Command[Settled]):
    """Look whether the lease still holds under which the reservations of a ledger were made."""

    ledger_id: str


class ForgetLedgersArgs(Command[Settled]):
    """Remove some ledgers of a past period, or join some of the current one into that of ``FORGOTTEN``."""

    budget_identity: str
    period: int
    ledger_ids: tuple[str, ...]
    """Of the current period only those whose executions are gone."""
    last: bool
    """Whether the period has no others, or none to join for now."""


class PruneLedgersArgs(Command[Settled]):
    """Remove the ledgers of a budget's past periods, and join those of executions that are gone."""

    budget_identity: str


class ForgetQuotaKeyArgs(Command[Settled]):
    """Remove the records of a quota key that is no longer in use."""

    quota_identity: str


class UpdateQuotaKeysArgs(Command[Settled]):
    """Give all keys of a quota policy its changed limits."""

    quota_identity: str


class UpdateQuotaKeyArgs(Command[Settled]):
    """Give one key the limits of its policy: a step of ``UpdateQuotaKeysArgs``."""

    quota_identity: str
    """Of the key's copy."""


class SettleQuotaKeysArgs(Command[Settled]):
    """Record that the keys of a quota policy have its limits."""

    quota_identity: str
    limits_revision: int
    due_at: int


class SettleAdmissionArgs(Command[Settled]):
    """Take back an admission that no claim has used."""

    admission_id: str


class ApplyPendingReleaseArgs(Command[Settled]):
    """Tell a quota policy that an execution has given up the lease it was admitted to."""

    release_id: str


class ForgetPendingReleaseArgs(Command[Settled]):
    """Remove the message that the quota policy knows by now."""

    release_id: str


class BlockedForHeadroom(Outcome, tag="Settled"):
    """The execution is ``blocked``, is reclaimed ``later``, or there is ``room`` for it."""

    action: str
    subject: str = ""
    """The key of the budget or quota policy that a blocked one waits for."""


class BlockForHeadroomArgs(Command[BlockedForHeadroom]):
    """Block an execution for which there is no headroom, so that it leaves the claimable work."""

    execution_id: ExecutionId
    policies: dict[str, ExecutionPolicy] = msgspec.field(default_factory=dict)
    """The worker's own policies by execution kind, for executions that bring none."""


class UnblockWaiterArgs(Command[Settled]):
    """Unblock an execution that waits for a budget or a quota."""

    execution_id: ExecutionId
    waits_for: str


class RetryHeldBackArgs(Command[Settled]):
    """Unblock an execution that workers of another release could not continue."""

    execution_id: ExecutionId
    release: str = ""


class CancelForBudgetArgs(Command[Settled]):
    """Cancel an execution because a budget that it is attached to was breached."""

    execution_id: ExecutionId
    budget_id: BudgetId


class SettleBudgetHeadroomArgs(Command[Settled]):
    """Record that a budget's waiters were unblocked, or its work cancelled."""

    budget_identity: str
    turn: int
    woken: bool
    cancelled: bool


class RoomLeft(Outcome, tag="RoomLeft"):
    """How many more a quota policy would admit, up to a page, and what it believes about those waiting."""

    room: int
    turn: int
    waiting: bool
    due: bool
    """Whether those that wait are to be looked after now."""
    room_to_resume: int | None = None
    """Of a key: the room for work that comes back from a wait, which the window does not limit."""


class ReadRoomArgs(Command[RoomLeft]):
    """Read how many a quota policy would admit now."""

    quota_identity: str
    page: int


class SettleQuotaHeadroomArgs(Command[Settled]):
    """Record how many waiters of a quota were unblocked, and whether others are left."""

    quota_identity: str
    turn: int
    unblocked: int
    more: bool


class ReleaseBlockedWorkArgs(Command[Settled]):
    """Unblock the waiters of a budget or a quota, page by page, while there is room."""

    subject: str
    """The key of the budget or quota policy."""
    pages: int
