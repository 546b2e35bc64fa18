"""Suspending and resuming executions, and the waitpoints they wait on."""

from typing import Annotated, TypeAlias

from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.conditions import (
    CompositeValidationError,
    ResumeCondition,
    Single,
    TimeoutOnly,
    check_matchers,
    referenced_waitpoint_keys,
    validate_composite,
)
from flowfabric.contracts.handles import Handle
from flowfabric.contracts.ids import (
    Amount,
    AttemptId,
    AttemptIndex,
    DurationMs,
    ExecutionId,
    FenceWrites,
    IdempotencyKey,
    LeaseEpoch,
    LeaseFence,
    LeaseId,
    Name,
    OptionalName,
    PositiveMs,
    SignalId,
    SuspensionId,
    Text,
    TimestampMs,
    WaitpointId,
)
from flowfabric.contracts.journal import Ordinal
from flowfabric.contracts.keyring import WaitpointToken
from flowfabric.contracts.limits import (
    CHOICES_MAX,
    PAYLOAD_SCHEMA_CHARS_MAX,
    PENDING_WAITPOINTS_PAGE,
    SUSPEND_PAST_TOLERANCE_MS,
    WAITPOINTS_PER_SUSPENSION_MAX,
)
from flowfabric.contracts.pages import PageLimit, cap_limit
from flowfabric.contracts.policy import TimeoutBehavior
from flowfabric.contracts.states import PublicState, WaitpointState
from flowfabric.contracts.words import OpenWord, Word, promote_to_word
from flowfabric.errors import InvalidInput


class SuspensionReasonCode(Word):
    """The predefined reasons for a suspension. ``SuspendExecutionArgs`` also accepts custom codes."""

    WAITING_FOR_SIGNAL = "waiting_for_signal"
    WAITING_FOR_APPROVAL = "waiting_for_approval"
    WAITING_FOR_CALLBACK = "waiting_for_callback"
    WAITING_FOR_TOOL_RESULT = "waiting_for_tool_result"
    WAITING_FOR_OPERATOR_REVIEW = "waiting_for_operator_review"
    PAUSED_BY_POLICY = "paused_by_policy"
    PAUSED_BY_BUDGET = "paused_by_budget"
    STEP_BOUNDARY = "step_boundary"
    MANUAL_PAUSE = "manual_pause"


class SuspensionRequester(Word):
    """The predefined values that identify the party that requested a suspension."""

    WORKER = "worker"
    OPERATOR = "operator"
    POLICY = "policy"
    SYSTEM_TIMEOUT_POLICY = "system_timeout_policy"


class ResumeTarget(Word):
    """The lifecycle phase that a run enters when it is resumed."""

    RUNNABLE = "Runnable"


class ResumePolicy(Value):
    """Options that apply when a suspension's resume condition is met."""

    resume_target: ResumeTarget = ResumeTarget.RUNNABLE
    consume_matched_signals: bool = True
    retain_signal_buffer_until_closed: bool = False
    resume_delay_ms: DurationMs | None = None
    close_waitpoint_on_resume: bool = True


PayloadSchema: TypeAlias = Annotated[str, Meta(max_length=PAYLOAD_SCHEMA_CHARS_MAX)]
"""A JSON Schema as text. The empty string allows payloads of any type."""


class Choice(Value):
    """A predefined answer to a question."""

    label: Name
    payload: Text
    """The JSON payload that is sent when this choice is selected."""


class Prompt(Value):
    """A question for people, attached to a wait. A wait with a prompt appears in the inbox."""

    signal_name: Name
    question: Text = ""
    choices: Annotated[tuple[Choice, ...], Meta(max_length=CHOICES_MAX)] = ()


class FreshWaitpoint(Value, tag="Fresh"):
    """A waitpoint that the suspension creates."""

    waitpoint_id: WaitpointId
    waitpoint_key: OptionalName
    payload_schema: PayloadSchema = ""
    prompt: Prompt | None = None


class UsePendingWaitpoint(Value, tag="UsePending"):
    """An existing pending waitpoint, which the suspension activates."""

    waitpoint_id: WaitpointId
    payload_schema: PayloadSchema = ""
    """The JSON Schema for signal payloads. If empty, the waitpoint keeps the schema it was created with."""
    prompt: Prompt | None = None


WaitpointBinding: TypeAlias = FreshWaitpoint | UsePendingWaitpoint


class UnreadableSignal(Value):
    """A signal that ended a wait, but whose payload the handler could not decode."""

    sequence: Amount
    reason: Text


class AdditionalWaitpointBinding(Value):
    """One of a suspension's additional waitpoints (any but the first), together with its token."""

    waitpoint_id: WaitpointId
    waitpoint_key: str
    waitpoint_token: WaitpointToken


class SuspendOutcomeDetails(Value):
    """The waitpoints of a suspension, and the tokens that are needed to send signals to them."""

    suspension_id: SuspensionId
    waitpoint_id: WaitpointId
    waitpoint_key: str
    waitpoint_token: WaitpointToken
    additional_waitpoints: tuple[AdditionalWaitpointBinding, ...] = ()


class ExecutionSuspended(Outcome, tag="Suspended"):
    """The run is suspended and its lease is released."""

    details: SuspendOutcomeDetails
    handle: Handle


class SuspendAlreadySatisfied(Outcome, tag="AlreadySatisfied"):
    """Buffered signals already met the condition, so the run is not suspended and keeps its lease."""

    details: SuspendOutcomeDetails


SuspendOutcome: TypeAlias = ExecutionSuspended | SuspendAlreadySatisfied
SuspendExecutionResult: TypeAlias = SuspendOutcome


class SuspendExecutionArgs(Command[SuspendOutcome]):
    """Suspend a run, releasing its lease until a signal, an operator or a timeout resumes it.

    The first waitpoint is the primary waitpoint. ``SuspendArgs`` is an alias of this command, used by callers
    that hold a handle instead of a fence.
    """

    execution_id: ExecutionId
    fence: LeaseFence | None = None
    attempt_index: AttemptIndex
    suspension_id: SuspensionId
    waitpoints: Annotated[tuple[WaitpointBinding, ...], Meta(max_length=WAITPOINTS_PER_SUSPENSION_MAX)]
    resume_condition: ResumeCondition
    resume_policy: ResumePolicy = ResumePolicy()
    reason_code: Annotated[OptionalName, OpenWord] = SuspensionReasonCode.WAITING_FOR_SIGNAL
    """The reason for the suspension: a ``SuspensionReasonCode`` or a custom code.

    With a custom code, the execution reports the blocking reason ``waiting_for_signal``.
    """
    requested_by: Annotated[OptionalName, OpenWord] = SuspensionRequester.WORKER
    timeout_at: TimestampMs | None = None
    timeout_behavior: TimeoutBehavior = TimeoutBehavior.FAIL
    continuation_metadata_pointer: Text | None = None
    instead_of: UnreadableSignal | None = None
    """A signal that ended the previous wait, but whose payload the handler could not decode.

    The engine sets that signal aside, and the wait continues with its original deadline.
    """
    idempotency_key: IdempotencyKey | None = None
    now: TimestampMs | None = None
    expects_cleanup: bool = False
    """See ``SuspendBranchesArgs``."""

    def __post_init__(self) -> None:
        promote_to_word(self, "reason_code", SuspensionReasonCode)
        promote_to_word(self, "requested_by", SuspensionRequester)

    @property
    def primary(self) -> WaitpointBinding:
        """The primary waitpoint, which is the first in ``waitpoints``."""
        return self.waitpoints[0]

    def validate(self) -> None:
        """Run all checks that do not depend on the current time."""
        validate_suspend(self)


SuspendArgs: TypeAlias = SuspendExecutionArgs


def validate_suspend(args: SuspendExecutionArgs, now_ms: int | None = None) -> None:
    """Validate a suspend command in a fixed order. The deadline is checked only if ``now_ms`` is given.

    Raises:
        InvalidInput: a check failed. The rule identifies it, such as ``waitpoint_key_mismatch``.
    """
    _check_bindings(args)
    if isinstance(args.resume_condition, TimeoutOnly) and args.timeout_at is None:
        raise _invalid_input("timeout_at", "timeout_only_without_deadline")
    check_matchers(args.resume_condition)
    _check_deadline(args.timeout_at, now_ms)
    try:
        validate_composite(args.resume_condition)
    except CompositeValidationError as error:
        raise _invalid_input("resume_condition", error.detail) from None


def _check_bindings(args: SuspendExecutionArgs) -> None:
    if not args.waitpoints:
        raise _invalid_input("waitpoints", "waitpoints_empty")
    primary, condition = args.primary, args.resume_condition
    if isinstance(primary, FreshWaitpoint):
        if isinstance(condition, Single) and condition.waitpoint_key != primary.waitpoint_key:
            raise _invalid_input("resume_condition", "waitpoint_key_mismatch")
        if not primary.waitpoint_key:
            raise _invalid_input("waitpoints", "waitpoint_binding_empty_key at waitpoints[0]")
    if len(args.waitpoints) > 1:
        _check_additional(args.waitpoints)
        _cross_check(args)


def _check_additional(waitpoints: tuple[WaitpointBinding, ...]) -> None:
    for index, binding in enumerate(waitpoints[1:], 1):
        location = f"at waitpoints[{index}]"
        if not isinstance(binding, FreshWaitpoint):
            raise _invalid_input("waitpoints", f"additional_waitpoint_binding_must_be_fresh {location}")
        if not binding.waitpoint_key:
            raise _invalid_input("waitpoints", f"additional_waitpoint_binding_empty_key {location}")


def _cross_check(args: SuspendExecutionArgs) -> None:
    bound = [b.waitpoint_key for b in args.waitpoints if isinstance(b, FreshWaitpoint)]
    referenced = referenced_waitpoint_keys(args.resume_condition)
    for key in referenced:
        # If the primary waitpoint is an existing pending waitpoint, its key is known only to the store. A key
        # that matches none of the new waitpoints may then be the primary's key, so it is accepted.
        if key not in bound and len(bound) == len(args.waitpoints):
            raise _invalid_input("waitpoints", f"referenced_waitpoint_key_missing_binding: {key}")
    for key in bound:
        if key not in referenced:
            raise _invalid_input("waitpoints", f"extra_binding_not_referenced_by_condition: {key}")


def _check_deadline(timeout_at: int | None, now_ms: int | None) -> None:
    if timeout_at is None or now_ms is None:
        return
    if timeout_at < now_ms - SUSPEND_PAST_TOLERANCE_MS:
        raise InvalidInput(field="timeout_at", value=timeout_at, rule="timeout_at_in_past")


def _invalid_input(field: str, rule: str) -> InvalidInput:
    return InvalidInput(field=field, rule=rule, rule_is="problem")


class ResumeTrigger(Word):
    """The cause of a suspended run being resumed."""

    SIGNAL = "signal"
    OPERATOR = "operator"
    AUTO_RESUME = "auto_resume"


class ExecutionResumed(Outcome, tag="Resumed"):
    """The run was resumed. The next worker to claim it continues the same attempt."""

    public_state: PublicState


ResumeExecutionResult: TypeAlias = ExecutionResumed


class ResumeExecutionArgs(Command[ResumeExecutionResult]):
    """Resume a suspended run without sending a signal."""

    execution_id: ExecutionId
    trigger_type: ResumeTrigger = ResumeTrigger.SIGNAL
    resume_delay_ms: DurationMs = 0


class PendingWaitpointCreated(Outcome, tag="Created"):
    """The pending waitpoint was created. It buffers signals until a suspension activates it."""

    waitpoint_id: WaitpointId
    waitpoint_key: str
    waitpoint_token: WaitpointToken


CreatePendingWaitpointResult: TypeAlias = PendingWaitpointCreated


class CreatePendingWaitpointArgs(Command[CreatePendingWaitpointResult]):
    """Create a pending waitpoint before suspending, so that no early signal is lost.

    If a journal key is given, the same commit records the waitpoint in the journal as a step result.
    """

    execution_id: ExecutionId
    lease_id: LeaseId
    lease_epoch: LeaseEpoch
    attempt_index: AttemptIndex
    attempt_id: AttemptId
    waitpoint_id: WaitpointId
    waitpoint_key: Name
    expires_in_ms: PositiveMs
    payload_schema: PayloadSchema = ""
    journal_name: Name | None = None
    journal_ordinal: Ordinal = 0
    expires_while_active: bool = False
    """Whether the expiry also holds during a wait. Otherwise the wait's timeout replaces it."""
    writes: FenceWrites | None = None


class WaitpointWasClosed(Outcome, tag="Closed"):
    """The waitpoint is closed and accepts no more signals."""


CloseWaitpointResult: TypeAlias = WaitpointWasClosed


class CloseWaitpointArgs(Command[CloseWaitpointResult]):
    """Close a waitpoint. The run id is needed to locate the waitpoint in the store."""

    execution_id: ExecutionId
    waitpoint_id: WaitpointId
    reason: Text = "proactive_close"


class SuspensionExpired(Outcome, tag="Expired"):
    """The suspension timed out and its timeout behaviour was applied."""

    behavior_applied: str


class SuspensionNotExpired(Outcome, tag="AlreadySatisfied"):
    """The suspension was not due to time out. ``reason`` explains why."""

    reason: str


ExpireSuspensionResult: TypeAlias = SuspensionExpired | SuspensionNotExpired


class ExpireSuspensionArgs(Command[ExpireSuspensionResult]):
    """Apply a suspension's timeout behaviour, after checking again that its deadline has passed."""

    execution_id: ExecutionId


class PendingWaitpointInfo(Value):
    """An open waitpoint. If ``required_signal_names`` is empty, it accepts signals of any name."""

    waitpoint_id: WaitpointId
    waitpoint_key: str
    state: WaitpointState
    required_signal_names: tuple[str, ...] = ()
    created_at: TimestampMs
    activated_at: TimestampMs | None = None
    expires_at: TimestampMs | None = None
    execution_id: ExecutionId
    token_kid: str
    token_fingerprint: str


class KeptSignal(Value):
    """A signal buffered in the run's mailbox because no wait has consumed it yet."""

    sequence: Amount
    signal_id: SignalId
    signal_name: str
    source_identity: str


class ListPendingWaitpointsResult(Value):
    """A page of open waitpoints, sorted by id."""

    entries: tuple[PendingWaitpointInfo, ...]
    next_cursor: WaitpointId | None = None
    mailbox: tuple[KeptSignal, ...] = ()
    """The first signals buffered in the execution's mailbox. Returned only on the first page."""


class ListPendingWaitpointsArgs(Command[ListPendingWaitpointsResult]):
    """List the pending and the active waitpoints of a run."""

    execution_id: ExecutionId
    after: WaitpointId | None = None
    limit: PageLimit | None = PENDING_WAITPOINTS_PAGE

    def __post_init__(self) -> None:
        cap_limit(self)


class ReadWaitpointTokenArgs(Command[WaitpointToken | None]):
    """Read an open waitpoint's token; ``None`` when it is closed or unknown."""

    execution_id: ExecutionId
    waitpoint_id: WaitpointId
