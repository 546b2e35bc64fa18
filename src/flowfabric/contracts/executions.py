"""Commands that create, end, delay, replay and tag executions."""

from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome
from flowfabric.contracts.budgets import AmountByDimension
from flowfabric.contracts.ids import (
    OPERATOR_OVERRIDE,
    TEXT_PATTERN,
    Amount,
    AttemptId,
    AttemptIndex,
    CancelSource,
    DurationMs,
    ExecutionId,
    FenceWrites,
    IdempotencyKey,
    JsonText,
    LaneId,
    LeaseEpoch,
    LeaseFence,
    LeaseId,
    Name,
    Namespace,
    OptionalName,
    Places,
    PrefixedTags,
    Priority,
    RunTags,
    TagKey,
    Text,
    TimestampMs,
)
from flowfabric.contracts.inputs import InputBinding
from flowfabric.contracts.journal import (
    CachedEntries,
    FailedStep,
    JournalEntry,
    NewSleep,
    RetriedTries,
    WaitingCalls,
)
from flowfabric.contracts.limits import PAYLOAD_BYTES_MAX, RESULT_BYTES_MAX, TAGS_MAX, TRACEBACK_BYTES_MAX
from flowfabric.contracts.overlap import OverlapAction, OverlapPolicy
from flowfabric.contracts.partitions import PartitionIndex
from flowfabric.contracts.policy import ExecutionPolicy, check_capabilities
from flowfabric.contracts.rounds import NextRound
from flowfabric.contracts.states import LifecyclePhase, PublicState
from flowfabric.contracts.tenants import require_run_tags
from flowfabric.contracts.words import Word
from flowfabric.errors import InvalidInput

Payload: TypeAlias = Annotated[bytes, Meta(max_length=PAYLOAD_BYTES_MAX)]
ResultPayload: TypeAlias = Annotated[bytes, Meta(max_length=RESULT_BYTES_MAX)]
Percent: TypeAlias = Annotated[int, Meta(ge=0, le=100)]


TRACE_TAGS: Final = {"traceparent": "w3c.traceparent", "tracestate": "w3c.tracestate"}
"""Maps each W3C trace header to the tag that carries its value from submitter to worker."""


class ExecutionCreated(Outcome, tag="Created"):
    """The run was created."""

    execution_id: ExecutionId
    public_state: PublicState


class ExecutionDuplicate(Outcome, tag="Duplicate"):
    """The run already exists. ``execution_id`` is the id of the existing run."""

    execution_id: ExecutionId


CreateExecutionResult: TypeAlias = ExecutionCreated | ExecutionDuplicate


class DeclaredPart(Word):
    """A part of a submission that is supplied or validated by the handler's published declaration."""

    INPUT = "input"
    """The input is checked against the declared schema."""
    POLICY = "policy"
    """The declared policy supplies the fields that the submission's policy leaves unset."""
    LANE = "lane"
    """The declared lane replaces ``lane_id``."""
    PRIORITY = "priority"
    """The declared priority replaces ``priority``."""


class CreateExecutionArgs(Command[CreateExecutionResult]):
    """Create a run. The priority is clamped to 0..9000."""

    execution_id: ExecutionId
    namespace: Namespace
    lane_id: LaneId
    execution_kind: Name
    input_payload: Payload
    payload_encoding: OptionalName | None = None
    priority: Priority
    creator_identity: OptionalName
    idempotency_key: IdempotencyKey | None = None
    tags: RunTags = msgspec.field(default_factory=dict)
    policy: ExecutionPolicy | None = None
    delay_until: TimestampMs | None = None
    execution_deadline_at: TimestampMs | None = None
    partition_id: PartitionIndex | None = None
    now: TimestampMs | None = None
    quota_key: OptionalName | None = None
    """A key, such as a customer id.

    The run's quota policy enforces its limits separately for each key.
    """
    declared_parts: Annotated[tuple[DeclaredPart, ...], Meta(max_length=len(DeclaredPart))] = (
        DeclaredPart.INPUT,
        DeclaredPart.POLICY,
    )
    """The parts of this submission that the kind's handler declaration validates or supplies.

    Empty if the submitting process has the handler's code, and so needs no declaration.
    """
    uncompared_tags: Annotated[tuple[TagKey, ...], Meta(max_length=TAGS_MAX)] = ()
    """The tags, such as a request id, that may differ when the idempotency key is repeated."""
    lock: Name | None = None
    """The lock that the execution holds from its first claim to its end."""
    is_handler_lock: bool = False
    """Whether ``lock`` comes from the handler, so that it is not part of the submission's content."""
    has_computed_lock: bool = False
    """Whether the submitter has derived the lock from the input, so that a new input needs a new lock."""
    input_name: OptionalName = ""
    """The parameter that a plain input was given for by name. It is not part of the submission's content."""
    overlap: OverlapPolicy | None = None
    """The policy for open executions with the same lock and kind. Children, members and schedules queue.

    With any action but ``queue``, the result may name another id than ``execution_id``.
    """
    carried_tags: Annotated[tuple[TagKey, ...], Meta(max_length=TAGS_MAX)] = ()
    """The tags, such as a user, whose values must be equal for ``overlap`` to return another execution."""
    submitted_by: ExecutionId | None = None
    """The execution whose handler submits this one. ``overlap`` ignores that execution.

    A store at its memory limit accepts such a submission.
    """
    is_detached_child: bool = False
    """Whether the execution is a detached child of ``submitted_by``, which even a closed lane accepts."""
    inherited_fields: Annotated[tuple[Name, ...], Meta(max_length=16)] = ()
    """The fields, here or in the policy, that the handler has supplied. A repeated key ignores them."""
    positional_names: Annotated[tuple[Name, ...], Meta(max_length=256)] | None = None
    """The handler's positional parameters, if the submitter knows that a plain input lists the arguments.

    They let a repeated key recognise the same arguments in another encoding.
    """
    call_digests: Annotated[tuple[Annotated[bytes, Meta(max_length=256)], ...], Meta(max_length=2)] = ()
    """The digests of the arguments, if the engine cannot compute them: the input is coded, or has a set."""
    deadline_ms: DurationMs | None = None
    """The duration from which ``execution_deadline_at`` was computed, if any. A replay or a fork gets it."""
    origin: OptionalName = ""
    """A unique name for the handler's call that submits the execution, the same if a restore repeats it.

    If given, the step keys derive from it, and not from the execution's id and time of creation.
    """
    input_digest: Annotated[bytes, Meta(max_length=256)] = b""
    """What stands for the input in the step keys if it has a set, whose order differs between processes."""
    submitter_fence: LeaseFence | None = None
    """The lease of ``submitted_by``, with which a worker's token may submit a detached child in a batch."""
    may_be_awaited: bool = False
    """Whether retention keeps the execution that the submission gets until ``submitted_by`` has ended."""
    input_binding: InputBinding | None = None
    """The parameters for which the submitter has checked the input. By default, the declared ones."""
    reduced_digest: Annotated[bytes, Meta(max_length=256)] = b""
    """The digest of the arguments without the fields that have their class's default, if there are any."""
    default_checksums: Annotated[
        tuple[Annotated[int, Meta(ge=0, lt=2**52)], ...], Meta(max_length=65_536)
    ] = ()
    """The checksums of those classes' defaults. The reduced digest is not compared if one has changed."""
    needs_quota_key: bool = False
    """Whether a worker computes the quota key, because the handler's template could not be filled."""
    places: Places | None = None
    """How many executions may hold the lock while this one does. By default the declared number, or one."""

    @property
    def overlaps(self) -> bool:
        """Whether the submission does anything but queue for its lock."""
        return self.overlap is not None and self.overlap.action is not OverlapAction.QUEUE

    def validate(self) -> None:
        """Check the tags, the required capabilities and the overlap policy."""
        if self.tags:
            require_run_tags(self.tags)
        if self.overlap is not None:
            self.overlap.validate()
        if self.policy is not None and self.policy.routing_requirements is not None:
            check_capabilities(self.policy.routing_requirements.required_capabilities)


class ExecutionCompleted(Outcome, tag="Completed", omit_defaults=True):
    """The run completed successfully."""

    execution_id: ExecutionId
    public_state: PublicState
    unread_signals: tuple[str, ...] | None = None
    """The names of signals that the execution accepted but never consumed, if any."""


CompleteExecutionResult: TypeAlias = ExecutionCompleted


class CompleteExecutionArgs(Command[CompleteExecutionResult]):
    """Complete a run successfully. Without a fence, ``source`` must be ``operator_override``."""

    execution_id: ExecutionId
    fence: LeaseFence | None = None
    attempt_index: AttemptIndex
    result_payload: ResultPayload | None = None
    result_encoding: OptionalName | None = None
    source: CancelSource = OPERATOR_OVERRIDE
    now: TimestampMs | None = None
    unreached_steps: Text = ""
    """The names of journalled steps that the handler's final run did not reach, reported in an event."""
    writes_state: bool = False
    """Whether ``state_payload`` replaces the state of the execution's lock. None deletes the state."""
    state_payload: ResultPayload | None = None
    state_encoding: OptionalName | None = None
    state_set_after: Amount = 0
    """The digest of the last call with a new name before the handler first set the state, or 0."""
    next_round: NextRound | None = None
    """If set, the execution restarts instead of completing."""


class RetryScheduled(Outcome, tag="RetryScheduled"):
    """The attempt failed and a retry is scheduled."""

    delay_until: TimestampMs
    next_attempt_index: AttemptIndex


class TerminalFailed(Outcome, tag="TerminalFailed"):
    """The attempt failed and no retry is left."""


FailExecutionResult: TypeAlias = RetryScheduled | TerminalFailed


class FailExecutionArgs(Command[FailExecutionResult]):
    """End the current attempt with a failure. The run's policy determines whether it is retried."""

    execution_id: ExecutionId
    fence: LeaseFence | None = None
    attempt_index: AttemptIndex
    failure_reason: Text
    failure_category: OptionalName
    retry_policy_json: JsonText = ""
    next_attempt_policy_json: JsonText = ""
    """An execution policy, as JSON, to apply if a retry is scheduled.

    It only fills in the fields that the execution's own policy leaves unset, as a handler's policy does when
    the execution is claimed.
    """
    retry_after_ms: Amount | None = None
    """How long to wait before the next attempt, in place of the policy's backoff."""
    is_final: bool = False
    """If true, do not retry, even if the policy allows it."""
    source: CancelSource = OPERATOR_OVERRIDE
    failure_step: OptionalName = ""
    """The step that raised the error, if one did."""
    failure_traceback: Annotated[str, Meta(max_length=TRACEBACK_BYTES_MAX, pattern=TEXT_PATTERN)] = ""
    failed_step: FailedStep | None = None


class ExecutionCancelled(Outcome, tag="Cancelled"):
    """The run is cancelled, or will be once its rollback has finished.

    ``cancelled_from`` is the lifecycle phase that the run was in when it was cancelled.
    """

    execution_id: ExecutionId
    public_state: PublicState
    cancelled_from: LifecyclePhase | None = None


CancelExecutionResult: TypeAlias = ExecutionCancelled


class CancelExecutionArgs(Command[CancelExecutionResult]):
    """Cancel a run that has not ended."""

    execution_id: ExecutionId
    reason: Text
    source: CancelSource = OPERATOR_OVERRIDE
    lease_id: LeaseId | None = None
    lease_epoch: LeaseEpoch | None = None
    attempt_id: AttemptId | None = None
    now: TimestampMs | None = None
    rollback: bool = True
    """Whether to run the execution's compensations before it ends.

    If false, the execution ends immediately, even if a rollback is in progress.
    """


class ExecutionDelayed(Outcome, tag="Delayed", omit_defaults=True):
    """The run is delayed and its lease is released."""

    execution_id: ExecutionId
    public_state: PublicState
    entry: JournalEntry | None = None
    """The journal entry of the command's ``sleep``, if it has one."""


DelayExecutionResult: TypeAlias = ExecutionDelayed


class DelayExecutionArgs(Command[DelayExecutionResult]):
    """Release a run's lease, and delay the run until ``delay_until``.

    The next claim continues the same attempt.
    """

    execution_id: ExecutionId
    fence: LeaseFence | None = None
    attempt_index: AttemptIndex
    delay_until: TimestampMs
    source: CancelSource = OPERATOR_OVERRIDE
    now: TimestampMs | None = None
    is_cached: bool = False
    """Whether the worker keeps the execution's journal in memory, and so should get its next claim."""
    cached_entries: CachedEntries = ()
    """Entries that the worker keeps. If a failover has lost one of them, ``is_cached`` has no effect."""
    sleep: NewSleep | None = None
    """A sleep until ``delay_until`` to record in the same commit. This requires ``fence``."""
    retried_tries: RetriedTries | None = None
    """The failing calls, which replace those that the run lists. None leaves that list as it is."""
    expects_cleanup: bool | None = None
    """See ``SuspendBranchesArgs``. None leaves the stored flag unchanged."""
    has_seen_cleanup: bool = False
    """See ``SuspendBranchesArgs``."""
    waiting_calls: WaitingCalls = ()
    """See ``SuspendBranchesArgs``."""

    def validate(self) -> None:
        """Require a fence for recording a sleep."""
        if self.sleep is not None and self.fence is None:
            raise InvalidInput(
                field="fence", value=None, rule="required to record a sleep", rule_is="condition"
            )


class ExecutionHeldBack(Outcome, tag="HeldBack"):
    """The run is waiting for a worker that has a different release of the code.

    It is tried again at ``retry_at`` even if no such worker has registered by then.
    """

    execution_id: ExecutionId
    public_state: PublicState
    retry_at: TimestampMs


HoldBackExecutionResult: TypeAlias = ExecutionHeldBack


INPUT_MISFIT: Final = "the input does not fit the handler's type"
"""The start of the reason with which a worker holds back an execution whose input it cannot decode."""
JOURNAL_MISFIT: Final = "the corrected input does not fit the journal"
"""The start of the reason if a new input would change a compensation, or the lock that the journal needs."""
JOURNAL_REMEDY: Final = (
    "Replay it with the old input and keep_journal, or with trust_journal if the journal is still right"
)
"""The end of such a reason."""
FROM_START: Final = "Replay it without the journal (keep_journal=False, --from-start)"
"""The advice if a replay cannot keep the journal."""
JOURNAL_CHOICE: Final = (
    "The run has started with its old input. Pass keep_journal=True (--keep-journal) to keep the results "
    "that it has recorded, or keep_journal=False (--from-start) to run every step again."
)
"""The error message for a replay with a new input but without ``keep_journal``."""


class HoldBackExecutionArgs(Command[HoldBackExecutionResult]):
    """Release the lease of a run that this worker's version of the handler cannot continue.

    This does not count as a failure or use up a retry: the next claim continues the same attempt. The delay
    before that claim grows each time this command is used on the run.
    """

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    reason: Text
    """A human-readable description of the mismatch between the code and the execution."""
    release: OptionalName = ""
    """An identifier of the code release that this worker runs.

    When a worker with a different release registers, the held-back execution is retried immediately.
    """
    has_begun: bool = True
    """Whether any run of the handler has made progress on the execution.

    If false, the execution's handler version is cleared, and the next claim sets it again.
    """
    if_waived: Text = ""
    """The effect of a waiver, if only strictness holds the execution back."""
    expects_cleanup: bool = False
    """Whether the handler has been left inside a block with clean-up steps, which a cancellation must run."""


class MovedToWaitingChildren(Outcome, tag="Moved"):
    """The run is now waiting for its dependencies, and its lease has been released."""

    execution_id: ExecutionId
    public_state: PublicState


MoveToWaitingChildrenResult: TypeAlias = MovedToWaitingChildren


class MoveToWaitingChildrenArgs(Command[MoveToWaitingChildrenResult]):
    """Release a run's lease, and block the run until its dependencies are met.

    The next claim continues the same attempt.
    """

    execution_id: ExecutionId
    fence: LeaseFence | None = None
    attempt_index: AttemptIndex
    source: CancelSource = OPERATOR_OVERRIDE
    now: TimestampMs | None = None


class PriorityChanged(Outcome, tag="Changed"):
    """The run's priority, and with it its position in the queue, was changed."""

    execution_id: ExecutionId


ChangePriorityResult: TypeAlias = PriorityChanged


class ChangePriorityArgs(Command[ChangePriorityResult]):
    """Change the priority of a waiting run. The value is clamped to 0..9000."""

    execution_id: ExecutionId
    new_priority: Priority
    lane_id: LaneId | None = None
    now: TimestampMs | None = None


class ProgressUpdated(Outcome, tag="Updated"):
    """The progress was stored. Reporting progress does not extend the lease."""


UpdateProgressResult: TypeAlias = ProgressUpdated


class UpdateProgressArgs(Command[UpdateProgressResult]):
    """Report an attempt's progress. Fields left unset keep their previous values."""

    execution_id: ExecutionId
    lease_id: LeaseId
    lease_epoch: LeaseEpoch
    attempt_id: AttemptId
    progress_pct: Percent | None = None
    progress_message: Text | None = None
    now: TimestampMs | None = None
    writes: FenceWrites | None = None


class ExpireReason(Word):
    """The time limit that was exceeded."""

    ATTEMPT_TIMEOUT = "attempt_timeout"
    EXECUTION_DEADLINE = "execution_deadline"


class ExecutionExpired(Outcome, tag="Expired"):
    """The timeout or deadline had passed and was enforced."""

    execution_id: ExecutionId


class ExecutionAlreadyTerminal(Outcome, tag="AlreadyTerminal"):
    """Nothing was changed, because the run has ended, does not exist or is not past its deadline."""


ExpireExecutionResult: TypeAlias = ExecutionExpired | ExecutionAlreadyTerminal


class ExpireExecutionArgs(Command[ExpireExecutionResult]):
    """Enforce a run's attempt timeout or deadline, after checking again that it has passed."""

    execution_id: ExecutionId
    expire_reason: ExpireReason


class ExecutionReplayed(Outcome, tag="Replayed"):
    """The run that had ended will start again in a new attempt."""

    public_state: PublicState
    keeps_journal: bool = False
    """Whether its recorded steps return their stored results instead of running again."""


ReplayExecutionResult: TypeAlias = ExecutionReplayed


class ReplayExecutionArgs(Command[ReplayExecutionResult]):
    """Replay an ended run. By default it keeps its journal, unless it has completed or was rolled back."""

    execution_id: ExecutionId
    keep_journal: bool | None = None
    """Whether to keep the journal, or None for the default. A new input needs a choice."""
    now: TimestampMs | None = None
    reason: Text = ""
    """The reason for the replay, recorded in the operator log."""
    generation: Amount | None = None
    """The expected replay count. If set, the execution is replayed only if its replay count matches.

    This prevents concurrent requests from replaying the same failure twice.
    """
    limits: AmountByDimension | None = None
    """New spending limits for the given dimensions. Other dimensions keep their limits."""
    input_payload: Payload | None = None
    """An input that replaces the stored one. An execution that is held back for its input accepts it too."""
    payload_encoding: OptionalName | None = None
    input_name: OptionalName = ""
    """The parameter that the new input is for; see ``CreateExecutionArgs.input_name``."""
    lock: OptionalName | None = None
    """The lock for the new input. An empty name leaves the choice to the handler."""
    quota_key: OptionalName | None = None
    """The quota key for the new input. By default the handler computes it, or the old key stays."""
    trust_journal: bool = False
    """Whether to keep the journal although a compensation, the lock or the lock's state has changed."""
    has_computed_lock: bool = False
    """Whether ``lock`` was derived from the new input, so that a further input needs a new lock."""
    handler_lock: Name | None = None
    """The handler's lock for the new input, if the caller can compute it. Otherwise a worker does."""
    input_binding: InputBinding | None = None
    """The parameters for which the caller has checked the new input, if it has the handler."""
    tenant: Name | None = None
    """The tenant that the run belongs to from now on. By default it keeps its tenant."""

    def validate(self) -> None:
        """Reject a lock or a quota key without an input."""
        require_input_for(self.input_payload, lock=self.lock, quota_key=self.quota_key)


def require_input_for(payload: bytes | None, **options: str | None) -> None:
    """Raise ``InvalidInput`` if a correction has one of these options, but no new input."""
    for name, value in options.items():
        if value is not None and payload is None:
            raise InvalidInput(
                field=name, value=value, rule="given together with a new input", rule_is="condition"
            )


class DelayedPromoted(Outcome, tag="Promoted"):
    """The delay has passed, and the run is now waiting for a worker."""

    execution_id: ExecutionId


class DelayedNotPromoted(Outcome, tag="AlreadySatisfied"):
    """The run was not made claimable. ``reason`` explains why."""

    reason: str


PromoteDelayedResult: TypeAlias = DelayedPromoted | DelayedNotPromoted


class PromoteDelayedArgs(Command[PromoteDelayedResult]):
    """Make a delayed run claimable once its delay has passed."""

    execution_id: ExecutionId
    now: TimestampMs | None = None


class TagsSet(Outcome, tag="Ok"):
    """The tags were stored. ``count`` is the number of tags in the request."""

    count: Amount


SetExecutionTagsResult: TypeAlias = TagsSet


class SetExecutionTagsArgs(Command[SetExecutionTagsResult]):
    """Add or replace tags on a run. Other tags are unchanged."""

    execution_id: ExecutionId
    tags: PrefixedTags

    def validate(self) -> None:
        """Reject an empty set of tags."""
        if not self.tags:
            raise InvalidInput(field="tags", value="{}", rule="at least one tag")
