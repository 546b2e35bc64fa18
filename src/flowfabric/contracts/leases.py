"""Commands that grant, claim, renew, expire, revoke and reclaim leases on executions."""

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.handles import Handle
from flowfabric.contracts.ids import (
    Amount,
    AttemptId,
    AttemptIndex,
    Capabilities,
    DurationMs,
    ExecutionId,
    JournalFormats,
    JsonText,
    Kinds,
    LaneId,
    LeaseEpoch,
    LeaseFence,
    LeaseId,
    Name,
    OptionalName,
    Text,
    TimestampMs,
    Versions,
    WorkerId,
    WorkerInstanceId,
)
from flowfabric.contracts.inputs import InputBinding
from flowfabric.contracts.journal import EDITION, FORMAT_4, JOURNAL_FORMAT, JournalEntry, Ordinal
from flowfabric.contracts.limits import (
    CLAIM_BATCH_MAX,
    ENCODINGS_MAX,
    GRANT_TTL_MS_MAX,
    LEASE_HISTORY_GRACE_MS,
    LEASE_TTL_MS_MAX,
    PAGE_ROWS_MAX,
)
from flowfabric.contracts.pages import PageLimit, cap_limit
from flowfabric.contracts.partitions import Partition, PartitionKey, parse_partition_key
from flowfabric.contracts.policy import ExecutionPolicy, check_capabilities
from flowfabric.contracts.rollback import RollbackCause, RollbackInfo
from flowfabric.contracts.states import AttemptType, TerminalOutcome
from flowfabric.contracts.steps import RUNNING_STEPS_MAX, StepInProgress
from flowfabric.errors import InvalidInput

LeaseTtlMs: TypeAlias = Annotated[int, Meta(ge=1, le=LEASE_TTL_MS_MAX)]
GrantTtlMs: TypeAlias = Annotated[int, Meta(ge=1, le=GRANT_TTL_MS_MAX)]


def _check_journal_formats(formats: frozenset[int]) -> None:
    if formats and min(formats) > JOURNAL_FORMAT:
        rule = f"with a format up to {JOURNAL_FORMAT}; upgrade the server first"
        raise InvalidInput(field="journal_formats", value=str(sorted(formats)), rule=rule)


# Grants


class ClaimGrant(Value):
    """A short-lived permission for one worker to claim a run."""

    execution_id: ExecutionId
    partition_key: PartitionKey
    grant_key: str
    expires_at_ms: TimestampMs

    def partition(self) -> Partition:
        """Parse the partition key."""
        return parse_partition_key(self.partition_key)


class ResumeGrant(ClaimGrant):
    """A short-lived permission for one worker to resume an interrupted attempt."""

    lane_id: LaneId


class ReclaimGrant(ClaimGrant):
    """A short-lived permission for one worker to take over a run whose lease has expired."""

    lane_id: LaneId


class ClaimGrantIssued(Outcome, tag="Granted"):
    """The worker may claim the run until the grant expires."""

    execution_id: ExecutionId


IssueClaimGrantOutcome: TypeAlias = ClaimGrantIssued
IssueClaimGrantResult: TypeAlias = IssueClaimGrantOutcome
"""The second name that the contracts give ``IssueClaimGrantOutcome``."""


class IssueClaimGrantArgs(Command[IssueClaimGrantOutcome]):
    """Reserve one waiting run for one worker."""

    execution_id: ExecutionId
    lane_id: LaneId
    worker_id: WorkerId
    worker_instance_id: WorkerInstanceId
    partition: Partition | None = None
    capability_hash: OptionalName | None = None
    route_snapshot_json: JsonText | None = None
    admission_summary: Text | None = None
    worker_capabilities: Capabilities = frozenset()
    grant_ttl_ms: GrantTtlMs
    now: TimestampMs | None = None
    journal_formats: JournalFormats = frozenset()
    """The journal formats that the worker reads; 1 and 2 if empty. See ``ClaimBatchArgs``."""

    def validate(self) -> None:
        """Check the worker's capabilities and journal formats."""
        check_capabilities(self.worker_capabilities, "worker")
        _check_journal_formats(self.journal_formats)


class EligibleExecutions(Value):
    """Run ids in the order in which they would be claimed."""

    executions: tuple[ExecutionId, ...]


class ScanEligibleArgs(Command[EligibleExecutions]):
    """List the runs in a lane that are waiting for a worker, without reserving any of them."""

    lane_id: LaneId
    partition: Partition | None = None
    limit: PageLimit

    def __post_init__(self) -> None:
        cap_limit(self)


class NoWork(Outcome, tag="NoWork"):
    """The lane has no run that this worker can claim."""


class WorkGranted(Outcome, tag="Granted"):
    """A run was chosen and reserved for this worker."""

    grant: ClaimGrant


ClaimForWorkerOutcome: TypeAlias = NoWork | WorkGranted


class ClaimForWorkerArgs(Command[ClaimForWorkerOutcome]):
    """Choose one run of a lane for a worker and reserve it."""

    lane_id: LaneId
    worker_id: WorkerId
    worker_instance_id: WorkerInstanceId
    worker_capabilities: Capabilities = frozenset()
    grant_ttl_ms: GrantTtlMs
    journal_formats: JournalFormats = frozenset()
    """The journal formats that the worker reads; 1 and 2 if empty. See ``ClaimBatchArgs``."""

    def validate(self) -> None:
        """Check the worker's capabilities and journal formats."""
        check_capabilities(self.worker_capabilities, "worker")
        _check_journal_formats(self.journal_formats)


# Claims


class ClaimedExecution(Outcome, tag="Claimed"):
    """The worker owns a new attempt of the run."""

    execution_id: ExecutionId
    lease_id: LeaseId
    lease_epoch: LeaseEpoch
    attempt_index: AttemptIndex
    attempt_id: AttemptId
    attempt_type: AttemptType
    lease_expires_at: TimestampMs
    handle: Handle


ClaimExecutionResult: TypeAlias = ClaimedExecution


class ClaimExecutionArgs(Command[ClaimExecutionResult]):
    """Exchange a grant for a lease on a new attempt.

    ``attempt_policy_json`` is the handler's policy, which is stored if the run has no policy.
    """

    execution_id: ExecutionId
    worker_id: WorkerId
    worker_instance_id: WorkerInstanceId
    lane_id: LaneId
    lease_id: LeaseId
    lease_ttl_ms: LeaseTtlMs
    attempt_id: AttemptId
    expected_attempt_index: AttemptIndex
    attempt_policy_json: JsonText = ""
    attempt_timeout_ms: DurationMs | None = None
    execution_deadline_at: TimestampMs | None = None
    now: TimestampMs | None = None


class ClaimedResumedExecution(Outcome, tag="Claimed"):
    """The worker has claimed the interrupted attempt and continues it, with a new lease epoch."""

    execution_id: ExecutionId
    lease_id: LeaseId
    lease_epoch: LeaseEpoch
    attempt_index: AttemptIndex
    attempt_id: AttemptId
    lease_expires_at: TimestampMs
    handle: Handle


ClaimResumedExecutionResult: TypeAlias = ClaimedResumedExecution


class ClaimResumedExecutionArgs(Command[ClaimResumedExecutionResult]):
    """Exchange a grant for a lease on an interrupted attempt."""

    execution_id: ExecutionId
    worker_id: WorkerId
    worker_instance_id: WorkerInstanceId
    lane_id: LaneId
    lease_id: LeaseId
    lease_ttl_ms: LeaseTtlMs
    current_attempt_index: AttemptIndex
    remaining_attempt_timeout_ms: DurationMs | None = None
    now: TimestampMs | None = None


class GrantedAndClaimed(Outcome, tag="Claimed"):
    """The worker has claimed the run, and either starts a new attempt or resumes an interrupted one."""

    execution_id: ExecutionId
    lease_id: LeaseId
    lease_epoch: LeaseEpoch
    attempt_index: AttemptIndex
    attempt_id: AttemptId
    attempt_type: AttemptType
    resumed: bool
    lease_expires_at: TimestampMs
    handle: Handle


IssueGrantAndClaimResult: TypeAlias = GrantedAndClaimed


class IssueGrantAndClaimArgs(Command[IssueGrantAndClaimResult]):
    """Claim a specific run in one step, without checking the worker's capabilities."""

    execution_id: ExecutionId
    lane_id: LaneId
    worker_id: WorkerId
    worker_instance_id: WorkerInstanceId
    lease_id: LeaseId | None = None
    attempt_id: AttemptId | None = None
    lease_ttl_ms: LeaseTtlMs
    attempt_policy_json: JsonText = ""
    now: TimestampMs | None = None
    journal_formats: JournalFormats = frozenset()
    """The journal formats that the worker reads; 1 and 2 if empty. See ``ClaimBatchArgs``."""

    def validate(self) -> None:
        """Check the worker's journal formats."""
        _check_journal_formats(self.journal_formats)


class ClaimedWork(Value):
    """A claimed run, with all the data that its handler needs to start."""

    execution_id: ExecutionId
    lease_id: LeaseId
    lease_epoch: LeaseEpoch
    attempt_index: AttemptIndex
    attempt_id: AttemptId
    attempt_type: AttemptType
    lease_expires_at: TimestampMs
    lease_ttl_ms: LeaseTtlMs
    lane_id: LaneId
    execution_kind: str
    input_payload: bytes
    payload_encoding: str | None = None
    tags: dict[str, str] = msgspec.field(default_factory=dict)
    resumed: bool = False
    policy: ExecutionPolicy | None = None
    execution_deadline_at: TimestampMs | None = None
    attempt_timeout_at: TimestampMs | None = None
    generation: Amount = 0
    """The number of the execution's current journal.

    A replay starts a new journal unless it was asked to keep the existing entries.
    """
    notes: bytes | None = None
    """The notes written by earlier runs of the handler, as JSON."""
    has_compensations: bool = False
    rollback: RollbackInfo | None = None
    """The pending rollback, or None if there is none.

    If set, the worker must run the compensations and then complete the execution.
    """
    replay_count: Amount = 0
    retry_count: Amount = 0
    """The number of failed attempts since the last replay."""
    lost_leases: Amount = 0
    """The number of times in a row that a worker died or lost its lease while running this execution.

    Once this has happened twice, the worker should run no other executions alongside this one, because it may
    be causing the crashes.
    """
    version: Amount = 1
    """The handler version with which the execution first ran."""
    journal: tuple[JournalEntry, ...] | None = None
    """The journal entries of earlier runs, or None if the worker must read them separately."""
    journal_format: Amount = 2
    """The journal's format, which the worker must keep to. The claim that began the journal has chosen it."""
    closed_budget_ids: tuple[str, ...] = ()
    """The ids of the execution's budgets that have reached a hard limit.

    If this is not empty, the handler may only notify approvers and spend amounts that it has already
    reserved.
    """
    approval_groups: tuple[str, ...] = ()
    """The labels of the steps and groups of concurrent branches that are waiting for an approval.

    This field is filled in only if ``closed_budget_ids`` is not empty.
    """
    stale_quota_key: str | None = None
    """The quota key, if it comes from an input that has since been replaced; see ``ChangeQuotaKeyArgs``."""
    cached_by: str = ""
    """The instance id of the worker that released the previous lease, if that worker caches the journal."""
    wait_entry: JournalEntry | None = None
    """The entry that has ended the latest wait, if it was read ahead for the worker in ``cached_by``."""
    lock: str | None = None
    """The lock that the run holds."""
    places: int = 1
    """How many runs may hold that lock at once."""
    state_revision: str = ""
    """The revision of the lock's state, or an empty string if the lock has no state."""
    created_at: TimestampMs = 0
    key_seed: str = ""
    """What replaces the id and creation time in ``idempotency_key``, if the execution has an origin."""
    input_name: str = ""
    """The parameter that a plain input was given for, if it was given by name."""
    input_revision: Amount = 0
    """A number that grows whenever the input is corrected; 0 for the submitted input."""
    has_unchecked_input: bool = False
    """Whether the input has replaced the one that earlier runs accepted, so that it must be validated."""
    trusts_journal: bool = False
    """Whether a replay or a fork has accepted that the present input may change compensations."""
    is_strictness_waived: bool = False
    """Whether an operator has let the execution continue as with ``strict=False``."""
    journal_lock: str | None = None
    """The lock on whose state the journal relies, while the lock for a new input is not yet computed."""
    suits_any_empty_lock: bool = False
    """Whether the journal may go on under another lock than ``journal_lock``, if that one has no state."""
    is_masked: bool = False
    """Whether a server has masked secrets in this data. It never does so for a worker."""
    input_binding: InputBinding | None = None
    """The parameters for which the input was accepted. None if they were not recorded."""
    rollback_cause: RollbackCause | None = None
    lost_alone: Amount = 0
    """How many of ``lost_leases`` it lost while it ran alone. Executions with fewer should run first."""
    lost_steps: tuple[str, ...] = ()
    """The journal names of the shielded steps that have lost their lease, and have not been tried again."""
    edition: Amount = 1
    """The edition of the rules by which the handler runs; see ``ClaimBatchArgs``."""
    runs_cleanup: bool = False
    """Whether the rollback first runs the steps of the handler's ``finally`` blocks and context managers."""
    has_seen_cleanup: bool = False
    """Whether a worker has seen a call in those blocks, so that the rollback has to reach them."""
    last_signal: tuple[int, int] | None = None
    """See ``NextRound.last_signal``."""
    waiting_calls: tuple[int, ...] = ()
    """In a rollback, the steps with such blocks that were waiting; see ``SuspendBranchesArgs``."""

    @property
    def has_earlier_rules(self) -> bool:
        """Whether a release up to 0.2.0 has had a part in the run, which therefore ends by its rules."""
        return self.edition < EDITION

    @property
    def waits_end_at(self) -> int | None:
        """The deadline that a wait of the handler must not pass. A rollback has none."""
        return self.execution_deadline_at if self.rollback is None else None

    @property
    def has_fixed_result(self) -> bool:
        """Whether the handler has returned already, so that only its ``on_end`` functions remain."""
        return self.rollback is not None and self.rollback.outcome is TerminalOutcome.SUCCESS

    @property
    def idempotency_key(self) -> str:
        """The prefix of all ids that must be the same in every run of the current journal.

        An id can be used again after its execution is gone, so the time of creation is part of it.
        An execution that a restore can cause to be created again has a seed instead.
        """
        if self.key_seed and self.journal_format >= FORMAT_4:
            return f"{self.key_seed}/{self.generation}"
        key = f"{self.execution_id}/{self.generation}"
        return f"{key}.{self.created_at}" if self.journal_format >= FORMAT_4 else key

    @property
    def fence(self) -> LeaseFence:
        """The fencing token (lease id, lease epoch and attempt id) that the worker sends with its writes."""
        return LeaseFence(lease_id=self.lease_id, lease_epoch=self.lease_epoch, attempt_id=self.attempt_id)


class ReadNextClaimArgs(Command[ClaimedWork]):
    """Read the data that the next claim of a run would return, for a dry run of its handler.

    The run is not claimed, so the result does not permit any writes.
    """

    execution_id: ExecutionId


class ClaimBatchResult(Value):
    """The runs that the worker claimed. Empty if none were available."""

    claims: tuple[ClaimedWork, ...] = ()


class ClaimBatchArgs(Command[ClaimBatchResult]):
    """Claim up to ``limit`` runs from the given lanes.

    The claimed runs may be new, resumed after a wait, or taken over after their lease expired.
    """

    lanes: Annotated[tuple[LaneId, ...], Meta(min_length=1, max_length=PAGE_ROWS_MAX)]
    worker_id: WorkerId
    worker_instance_id: WorkerInstanceId
    worker_capabilities: Capabilities = frozenset()
    limit: Annotated[int, Meta(ge=1, le=CLAIM_BATCH_MAX)] = 1
    lease_ttl_ms: LeaseTtlMs
    policies: dict[Name, ExecutionPolicy] = msgspec.field(default_factory=dict)
    """The worker's policies by execution kind, applied to executions that have no policy of their own."""
    kinds: Kinds = frozenset()
    """The execution kinds to claim. If empty, the worker claims executions of every kind."""
    versions: Versions = msgspec.field(default_factory=dict)
    """The worker's handler version for each kind, 1 by default.

    The worker does not claim executions that were started by a later handler version.
    """
    with_journals: bool = False
    """Whether to include the journal of a resumed execution in the claim, if the journal is short."""
    reports_stops: bool = False
    """Whether the worker reports, with ``ReportStopArgs``, when a handler stops after losing its lease.

    If true, the execution can keep its quota slot after the lease is lost, until the handler has stopped.
    """
    encodings: Annotated[frozenset[Name], Meta(max_length=ENCODINGS_MAX)] = frozenset()
    """The input encodings that the worker can read, among those that it could mistake for a plain value.

    An execution whose input has the encoding ``json+arguments`` is claimed only by a worker that lists it.
    """
    journal_formats: JournalFormats = frozenset()
    """The journal formats that the worker reads. It claims no execution whose journal has begun in another.

    A journal that this claim begins has the latest of these formats that the engine knows. If empty, they are
    1 to 3 for a claim with ``encodings``, and otherwise 1 and 2.
    """
    watches_timeouts: bool = False
    """Whether the worker reports an attempt's timeout, or renews the lease, as soon as it has passed.

    If true, a worker that does neither is taken to be dead, and its execution is reclaimed.
    """
    kinds_with_task: Kinds = frozenset()
    """The kinds whose handlers can call steps. If such a run is cancelled or expires, it ends only after the
    worker has sent ``BeginRollbackArgs``, or the lease has expired.
    """
    process_kinds: Kinds = frozenset()
    """The kinds whose executions each need a process of the worker's pool."""
    process_limit: Annotated[int, Meta(ge=1, le=CLAIM_BATCH_MAX)] = 1
    """The number of executions of ``process_kinds`` at which the claim ends, even below ``limit``."""
    lane_order: Annotated[tuple[LaneId, ...], Meta(max_length=PAGE_ROWS_MAX)] = ()
    """Lanes that do not take turns with each other: each is served only while those before it are empty."""
    edition: Amount = 1
    """The latest edition of the rules for handlers that the worker knows.

    A run has the earliest edition among the workers that have claimed it since its journal began.
    """

    def validate(self) -> None:
        """Check the worker's capabilities and journal formats."""
        check_capabilities(self.worker_capabilities, "worker")
        _check_journal_formats(self.journal_formats)


# Lease renewal, expiry and revocation


class LeaseRenewed(Outcome, tag="Renewed"):
    """The lease was extended until ``expires_at``."""

    expires_at: TimestampMs


RenewLeaseResult: TypeAlias = LeaseRenewed


class RenewLeaseArgs(Command[RenewLeaseResult]):
    """Extend a live lease. This command never revives an expired lease."""

    execution_id: ExecutionId
    attempt_index: AttemptIndex
    fence: LeaseFence | None = None
    lease_ttl_ms: LeaseTtlMs
    lease_history_grace_ms: DurationMs = LEASE_HISTORY_GRACE_MS
    alone: bool = False
    """Whether this is the only execution in the worker's process, and so would be to blame for a crash."""
    running_steps: Annotated[tuple[StepInProgress, ...], Meta(max_length=RUNNING_STEPS_MAX)] = ()
    """The steps that have been running longest. They replace those of the previous renewal."""
    waited_ms: DurationMs = 0
    """The total time under this lease spent waiting for a pool process. It extends the attempt's timeout."""
    shielded_steps: Annotated[tuple[Name, ...], Meta(max_length=RUNNING_STEPS_MAX)] = ()
    """The journal names of running steps for which a cancellation waits. It then refuses no renewal."""
    starts_shielded_step: Name | None = None
    """The journal name of such a step that is about to start. It is refused if the run is ending."""
    shielded_ordinals: Annotated[tuple[Ordinal, ...], Meta(max_length=RUNNING_STEPS_MAX)] = ()
    """The ordinals of ``shielded_steps``, by which the store leaves out those that are recorded by now."""
    expects_cleanup: bool = False
    """Whether a cancellation must run clean-up steps, until a wait or a failure says otherwise."""
    only_checks: bool = False
    """Whether to leave the lease as it is, and only find out whether a renewal would be refused."""
    is_cleaning_up: bool = False
    """Whether a stopped handler is finishing a step or a clean-up block, for which its rollback waits."""


class StopReported(Outcome, tag="Reported"):
    """The report that the handler has stopped (or is still running) was processed.

    The report has no effect if no quota slot was being held for the lease.
    """


ReportStopResult: TypeAlias = StopReported


class ReportStopArgs(Command[ReportStopResult]):
    """Report whether a handler has stopped running after its lease was taken away.

    The run's quota slot is freed once the handler has stopped, or once a full lease duration has passed
    without a report.
    """

    execution_id: ExecutionId
    fence: LeaseFence
    has_stopped: bool = True
    cleans_up: bool = False
    """Whether a stopped handler runs clean-up steps without a record, so no replay may keep the journal."""
    interrupted_steps: Annotated[tuple[Name, ...], Meta(max_length=RUNNING_STEPS_MAX)] = ()
    """The journal names of the steps that a cancellation or an expiry has interrupted."""


class LeaseMarkedExpired(Outcome, tag="MarkedExpired"):
    """The lease was past its expiry time and is now marked as expired."""


class LeaseMarkNotNeeded(Outcome, tag="AlreadySatisfied"):
    """The lease did not need to be marked as expired. ``reason`` explains why."""

    reason: str


MarkLeaseExpiredResult: TypeAlias = LeaseMarkedExpired | LeaseMarkNotNeeded


class MarkLeaseExpiredArgs(Command[MarkLeaseExpiredResult]):
    """Mark a lease as expired if it is past its expiry time."""

    execution_id: ExecutionId


class LeaseWasRevoked(Outcome, tag="Revoked"):
    """The lease was revoked. Its id and epoch are both serialised as strings."""

    lease_id: LeaseId
    lease_epoch: LeaseEpoch


class LeaseAlreadyGone(Outcome, tag="AlreadySatisfied"):
    """There was no live lease to revoke. ``reason`` explains why."""

    reason: str


RevokeLeaseResult: TypeAlias = LeaseWasRevoked | LeaseAlreadyGone


class RevokeLeaseArgs(Command[RevokeLeaseResult]):
    """Revoke a run's lease. An empty ``expected_lease_id`` matches any lease."""

    execution_id: ExecutionId
    expected_lease_id: OptionalName | None = None
    worker_instance_id: WorkerInstanceId | None = None
    reason: Text


# Reclaim


class NotReclaimable(Outcome, tag="NotReclaimable"):
    """The lease is still live, or this worker may not reclaim it. ``detail`` gives the cause."""

    execution_id: ExecutionId
    detail: str


class ReclaimCapExceeded(Outcome, tag="ReclaimCapExceeded"):
    """The run was reclaimed too often and has failed."""

    execution_id: ExecutionId
    reclaim_count: Amount


class ReclaimGranted(Outcome, tag="Granted"):
    """The worker may reclaim the run until the grant expires."""

    grant: ReclaimGrant


IssueReclaimGrantOutcome: TypeAlias = ReclaimGranted | NotReclaimable | ReclaimCapExceeded
IssueReclaimGrantResult: TypeAlias = IssueReclaimGrantOutcome
"""The second name that the contracts give ``IssueReclaimGrantOutcome``."""


class IssueReclaimGrantArgs(Command[IssueReclaimGrantOutcome]):
    """Reserve a run with an expired lease, so that one worker can reclaim it."""

    execution_id: ExecutionId
    worker_id: WorkerId
    worker_instance_id: WorkerInstanceId
    lane_id: LaneId
    capability_hash: OptionalName | None = None
    grant_ttl_ms: GrantTtlMs
    route_snapshot_json: JsonText | None = None
    admission_summary: Text | None = None
    worker_capabilities: Capabilities = frozenset()
    now: TimestampMs | None = None
    journal_formats: JournalFormats = frozenset()
    """The journal formats that the worker reads; 1 and 2 if empty. See ``ClaimBatchArgs``."""

    def validate(self) -> None:
        """Check the worker's capabilities and journal formats."""
        check_capabilities(self.worker_capabilities, "worker")
        _check_journal_formats(self.journal_formats)


class ExecutionReclaimed(Outcome, tag="Reclaimed"):
    """The worker owns a new attempt, and the previous attempt has ended."""

    new_attempt_index: AttemptIndex
    new_attempt_id: AttemptId
    new_lease_id: LeaseId
    new_lease_epoch: LeaseEpoch
    lease_expires_at: TimestampMs
    handle: Handle


class ReclaimGrantNotFound(Outcome, tag="GrantNotFound"):
    """This worker has no reclaim grant: none was issued, or the grant has been used or has expired."""

    execution_id: ExecutionId


ReclaimExecutionOutcome: TypeAlias = (
    ExecutionReclaimed | NotReclaimable | ReclaimCapExceeded | ReclaimGrantNotFound
)
ReclaimExecutionResult: TypeAlias = ReclaimExecutionOutcome
"""The second name that the contracts give ``ReclaimExecutionOutcome``."""


class ReclaimExecutionArgs(Command[ReclaimExecutionOutcome]):
    """Exchange a reclaim grant for a lease on a new attempt."""

    execution_id: ExecutionId
    worker_id: WorkerId
    worker_instance_id: WorkerInstanceId
    lane_id: LaneId
    capability_hash: OptionalName | None = None
    lease_id: LeaseId
    lease_ttl_ms: LeaseTtlMs
    attempt_id: AttemptId
    attempt_policy_json: JsonText = ""
    max_reclaim_count: Amount | None = None
    """The maximum number of reclaims, 1,000 by default. A limit in the execution's policy overrides it."""
    old_worker_instance_id: WorkerInstanceId | None = None
    current_attempt_index: AttemptIndex | None = None
    """The index of the interrupted attempt. This is only a hint; the engine uses the index that it stored."""
