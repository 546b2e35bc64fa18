"""Records of executions and their attempts, leases, inputs, results and idempotency keys."""

import hashlib
from typing import Final

import msgspec

from flowfabric.contracts.branches import HeadroomWait
from flowfabric.contracts.ids import quota_key_id_of
from flowfabric.contracts.inputs import InputBinding
from flowfabric.contracts.journal import FORMAT_5, FORMAT_6
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.contracts.replies import AwaitedValue
from flowfabric.contracts.rounds import NextRound
from flowfabric.contracts.schedules import SCHEDULE_TAG
from flowfabric.contracts.states import (
    AttemptLifecycle,
    AttemptType,
    BlockingReason,
    LifecyclePhase,
    TerminalOutcome,
)
from flowfabric.contracts.steps import RunningStep
from flowfabric.core.records.base import SHORT_NAMES, Record, in_order
from flowfabric.core.records.failing import FailingCall
from flowfabric.core.records.locks import LockUse, OverlapUse, StoppingHandler, lock_identity
from flowfabric.core.records.retention import RetentionHold
from flowfabric.core.records.rounds import PendingRestart, Round
from flowfabric.core.vocabulary import BlockerKind, Continuation, GrantKind, LeaseState


class Blocker(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """One reason why a runnable execution may not be claimed."""

    kind: BlockerKind
    reason: BlockingReason
    detail: str = ""
    until_ms: int | None = None
    """The time at which the block ends automatically, or None. Always set if ``kind`` is ``TIME``."""
    waits_for: str = ""
    """The id of the budget or quota policy that the blocked execution is waiting for."""
    code: str = ""
    """The caller's free-form reason code, if it differs from ``reason``."""
    check_at: int | None = None
    """The time of a one-off check for a newly registered worker that can run the execution.

    This applies only if ``kind`` is ``ROUTE``. If such a worker exists, the execution is unblocked.
    """


class HoldBack(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A worker's report that it could not continue an execution."""

    reason: str
    if_waived: str = ""
    """The effect of a waiver. Empty unless only strictness holds the execution back."""


class Lease(msgspec.Struct, rename=SHORT_NAMES, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The right of one worker to run an attempt, until ``expires_at``."""

    lease_id: str
    epoch: int
    worker_id: str
    worker_instance_id: str
    acquired_at: int
    expires_at: int
    ttl_ms: int
    state: LeaseState = LeaseState.HELD
    last_renewed_at: int | None = None
    ended_at: int | None = None
    """The time at which the lease was marked as expired or was revoked."""
    reclaimable_at: int | None = None
    revoke_reason: str = ""
    alone: bool = False
    """Whether this is the only execution that the lease holder's process is running."""
    reports_stop: bool = False
    """Whether the lease holder will report when the handler has stopped running.

    True only if the lease occupies a quota slot.
    """
    running_steps: tuple[RunningStep, ...] = ()
    """The steps that the latest renewal reported as running."""
    watches_timeout: bool = False
    """Whether the attempt times out only once the holder reports that, or renews the lease after it."""
    waited_ms: int = 0
    """The time waited for a pool process that has already been added to the attempt's timeout."""
    is_shielded: bool = False
    """Whether a shielded step has started under this lease, so that the run ends only after its handler."""
    shielded_steps: tuple[str, ...] = ()
    """The journal names of the shielded steps that are known to be running."""
    takes_task: bool = False
    """Whether the handler can call steps, so that a cancellation or an expiry waits for its report."""


class ReleasedLease(msgspec.Struct, rename=SHORT_NAMES, frozen=True, kw_only=True, gc=False):
    """The fencing token of a released lease, and the outcome that was returned to the lease holder."""

    lease_id: str
    epoch: int
    attempt_id: str
    operation: str
    outcome: bytes
    """The encoded outcome. It may contain a waitpoint token, so ``repr`` omits it."""

    def __repr__(self) -> str:
        fence = f"{self.lease_id!r}, {self.epoch}, {self.attempt_id!r}"
        return f"ReleasedLease({fence}, operation={self.operation!r}, outcome=<{len(self.outcome)} bytes>)"


class Grant(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A short-lived permission for one worker to claim, resume or reclaim an execution."""

    kind: GrantKind
    worker_id: str
    worker_instance_id: str
    created_at: int
    expires_at: int
    capability_hash: str | None = None
    route_snapshot_json: str | None = None
    admission_summary: str | None = None
    journal_formats: tuple[int, ...] = ()
    """The journal formats that the worker stated, sorted. The claim may begin a journal in one of them."""


class FailedSpan(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The journal key and the times of the try of a step that has made an attempt fail."""

    name: str
    ordinal: int
    started_at: int
    ended_at: int


class Attempt(msgspec.Struct, rename=SHORT_NAMES, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """One attempt to run an execution's handler.

    The latest attempt is nested in its execution; earlier ones are ``PastAttempt`` records.
    """

    attempt_id: str
    attempt_index: int
    attempt_type: AttemptType
    state: AttemptLifecycle
    started_at: int
    worker_id: str
    worker_instance_id: str
    ended_at: int | None = None
    resumed_at: int | None = None
    suspended_at: int | None = None
    suspension_id: str = ""
    """The id of the wait that interrupted the attempt: a suspension, a delay or a wait for children."""
    stream_closed_at: int | None = None
    stream_closed_reason: str | None = None
    failure_reason: str = ""
    failure_category: str = ""
    failure_step: str = ""
    failed_span: FailedSpan | None = None
    """None if no step has raised the error, or if the journal has an entry for that try."""
    previous_attempt_index: int | None = None
    cause: str = ""
    """The reason why this attempt was started, if it is a retry, a reclaim or a replay."""
    policy_json: str = ""
    timeout_ms: int | None = None
    """The running time that remains before the attempt times out.

    Only time under a lease counts. The time used is subtracted whenever the lease is released.
    """
    timeout_at: int | None = None
    """The time at which the attempt times out. None unless a worker currently holds the lease."""
    generation: int = 0


class ChildSuccess(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A child execution's successful completion.

    ``generation`` (the replay count) and ``attempt_count`` identify the result that the child produced.
    """

    generation: int
    attempt_count: int
    completed_at: int | None


class FixedInputs(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The upstream results that the handler of a flow member, or of its fork, has read."""

    generations: tuple[int | None, ...]
    """For each incoming edge in order, the generation of the upstream's result, or None if it passed none."""
    attempt_count: int
    read_at: int


class ParentLink(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A child execution's link to the parent that submitted it."""

    execution_id: str
    group: int
    position: int
    depth: int
    """The child's number of ancestors, or 0 if it is detached."""
    lease_epoch: int
    """The parent's lease epoch when the parent last submitted this child.

    The child ignores cancellations that the parent requested under an earlier epoch.
    """
    queue_lag_ms: int = 0
    is_wanted_again: bool = False
    """Whether the parent resubmitted the child while the child was rolling back.

    If so, the child is replayed when its rollback finishes.
    """
    has_earlier_cancellation: bool = False
    """Whether the parent cancelled the child before it last submitted it, and has not done so since.

    Such a cancellation does not mean that the siblings are being cancelled too.
    """
    first_success: ChildSuccess | None = None
    """The child's first successful completion, recorded when the child is replayed.

    The parent continues to see the result of that first success.
    """
    compensation_depth: int = 0
    """How many levels the child is below an ancestor that is rolling back.

    The value is 1 for a child submitted during its parent's rollback, 2 for that child's children, and so on.
    It is 0 for a child that is not part of a rollback.
    """
    input_revision: int = 0
    """The revision of the parent's input from which the child's submission comes."""


class Rollback(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The progress of a rollback, and the outcome that the execution will have when the rollback finishes."""

    outcome: TerminalOutcome
    requested_at: int
    lease_epoch: int
    """The epoch of the last lease under which the handler ran normally, before the rollback."""
    failure_reason: str = ""
    failure_category: str = ""
    done: int = 0
    """The number of compensations that have run."""
    left: int = 0
    """The number of compensations skipped because other executions share them."""
    is_finished: bool = False
    is_trusted: bool = False
    failure_step: str = ""
    first_child: int = 0
    """After a success, the number of the first child that an ``on_end`` function submits."""
    restart: PendingRestart | None = None
    """Set if the success is that of a round, and another round follows."""
    repeatable: int = 0
    """How many of ``done`` are ``on_end`` functions from before the first step or wait."""
    received_signals: int = 0
    """The number of signals that the journal's waits have received, once a compensation has run."""
    needs_rerun: bool = False
    """Whether the handler is re-run even without a registered compensation, because it may reach one."""
    shielded_steps: tuple[str, ...] = ()
    """The shielded steps that were running, until they are recorded or their worker reports its stop."""
    has_run_blocks: bool = False
    """Whether the stopped handler has run its clean-up blocks, so that the re-run must not."""


class PastAttempt(Record):
    """An attempt that has been superseded by a later attempt."""

    KIND = "attempt"

    execution_id: str
    attempt: Attempt

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.attempt.attempt_index}"


class Traceback(Record):
    """A failed attempt's traceback.

    It is stored apart from the attempt, so that queries that list attempts or executions do not have to load
    it.
    """

    KIND = "traceback"
    LARGE = True

    execution_id: str
    attempt_index: int
    text: str

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.attempt_index}"


class Execution(Record, rename=SHORT_NAMES):
    """One unit of work. All of an execution's public state is derived from this record."""

    KIND = "execution"

    execution_id: str
    namespace: str
    lane_id: str
    execution_kind: str
    priority: int
    creator_identity: str
    created_at: int
    last_transition_at: int
    last_mutation_at: int
    payload_encoding: str | None = None
    input_sha256: bytes = b""

    phase: LifecyclePhase = LifecyclePhase.RUNNABLE
    blockers: tuple[Blocker, ...] = ()
    lease: Lease | None = None
    attempt: Attempt | None = None
    continuation: Continuation = Continuation.FIRST
    outcome: TerminalOutcome = TerminalOutcome.NONE
    suspended_reason: BlockingReason = BlockingReason.NONE

    lease_epoch: int = 0
    attempt_count: int = 0
    retry_count: int = 0
    reclaim_count: int = 0
    replay_count: int = 0
    lost_leases: int = 0
    """How many times in a row the execution has lost its worker without making progress."""
    lost_alone: int = 0
    """The number of ``lost_leases`` that were lost while the worker process was running only this execution.

    In those cases, this execution probably caused the process to die.
    """
    signal_count: int = 0
    has_mailbox: bool = False
    """Whether a mailbox has been written. It is only a hint to load the mailbox instead of assuming none."""

    grant: Grant | None = None
    released: ReleasedLease | None = None
    retry_reason: str = ""
    policy: ExecutionPolicy | None = None
    required_capabilities: tuple[str, ...] = ()
    """The requirements that a worker must meet to claim the execution.

    The first entry requires a handler for the execution's kind (see ``handler_for``), and the other entries
    are capabilities. Releases that predate routing by kind treat the first entry as a capability that no
    worker offers. Executions created by those releases lack the entry until a worker without a matching
    handler tries to claim them.
    """
    requirement: str = ""
    """A digest that stands for the required capabilities in the ``eligible`` index.

    Empty unless the capability list is too long for the index.
    """
    tags: dict[str, str] = {}
    flow_id: str | None = None
    flow_position: int = -1
    """The execution's position among the members of its flow."""
    parent: ParentLink | None = None
    child_count: int = 0
    """The number of children recorded in the execution's journal, excluding detached children."""
    next_child: int = 0
    """The number that the execution's next child gets. Child numbers are never reused."""
    awaited_signals: tuple[str, ...] = ()
    """The names of signals that the handler awaits but for which the suspension record had no room.

    A signal with one of these names still wakes the execution.
    """
    awaited_groups: tuple[int, ...] = ()
    """The child groups that the execution waits for.

    The execution wakes when the outcome of any of these groups is known.
    """
    awaited_headroom: tuple[HeadroomWait, ...] = ()
    """The budget reservations that the execution is waiting to make.

    The execution wakes when any of these reservations fits in its budget.
    """
    awaited_executions: tuple[str, ...] = ()
    """The other executions that this execution waits for. It wakes when any of them ends."""
    retained_executions: tuple[str, ...] = ()
    """The ids of the executions that this execution most recently waited for.

    They are not deleted by retention, so that this execution can still read their results.
    """
    is_awaited: bool = False
    """Whether another execution has ever waited for this execution to end."""
    waiters_due_at: int | None = None
    """The execution's end time, if other executions that await its end still have to be woken.

    Otherwise None.
    """
    shared_budget_ids: tuple[str, ...] = ()
    """The ids of the execution's budgets that belong to another namespace.

    Only a caller that is not restricted to one namespace can attach such budgets.
    """
    adopts_limits: bool = False
    """Whether the handler's cost limits still have to be added to those of a submission or a replay."""
    adopts_budgets: bool = False
    """Whether the budgets in the handler's policy still have to be added to the execution.

    True for a child that so far has only the budgets inherited from its parent.
    """
    fork_ids: tuple[str, ...] = ()
    """The ids of the forks that still depend on this execution.

    Such a fork reads the results of this execution's children or upstreams, or shares its compensations.
    """
    shared_children: tuple[tuple[str, bytes], ...] = ()
    """The single children in this fork's copied journal: each parent's id, and a bitmap of numbers."""
    undoes_cancellation: bool = False
    """Whether the latest replay followed a cancellation by a client, which may have included the children."""
    original_ids: tuple[str, ...] = ()
    """The ids of the executions whose children every re-run of this fork's journal reads."""
    first_original_id: str | None = None
    """The id of the execution from which this execution's chain of forks originally descends.

    None until this execution shares compensations with a fork, or with the execution that it was forked from.
    """
    completed_journals: tuple[str, ...] = ()
    """The ids of the journals that share compensations and whose executions have completed.

    The steps of these journals must not be undone. The list is stored only in the execution at the root of
    the fork tree.
    """
    is_undone_elsewhere: bool = False
    """Whether another execution ran one of this execution's compensations after this execution ended.

    The two executions share the compensation because they are related by forking.
    """
    deadline_at: int | None = None
    submitted_deadline_at: int | None = None
    """The absolute deadline given at submission. Replays and forks derive their deadlines from it."""
    submitted_deadline_ms: int | None = None
    """The duration as which that deadline was given. None for an instant, and before store format 4."""
    started_at: int | None = None
    completed_at: int | None = None
    suspension_id: str | None = None
    waitpoint_id: str | None = None
    open_waitpoint_ids: tuple[str, ...] = ()
    """The ids of the execution's pending and active waitpoints."""
    published_waitpoint_ids: tuple[str, ...] = ()
    """The ids of the waitpoints that the handler has published and whose waits have not ended yet.

    Only waitpoints that were published through the journal are listed.
    """
    resumed_suspension_id: str | None = None
    """The id of the suspension that the execution is resuming from, or will resume from when next claimed."""
    resumption_journalled: bool = False
    """Whether the outcome of the resumed suspension is already recorded in the journal.

    False if an earlier release ended the suspension. The next claim then records the outcome.
    """
    failure_reason: str = ""
    failure_category: str = ""
    reason_id: str = ""
    """The id of the group of similar failures that this execution's failure belongs to.

    The id is stored, not recomputed, so that index rows stay valid if the grouping rules change.
    """
    indexed: bool = False
    """Whether the execution is listed in the tag and failure indexes.

    False for executions written by earlier releases, which did not have these indexes.
    """
    kind_indexed: bool = False
    """Whether the execution is listed under its kind. False for executions written by earlier releases."""
    idempotency_key: str = ""
    """The key that the execution was submitted with. It stays here after its reservation has expired."""
    lists_keys: bool = False
    """Whether all further keys that are bound to the execution are listed; see ``rules.joined_keys``.

    False once an earlier release has written the record, because it drops this field.
    """
    inputs_of: str | None = None
    """The id of the flow member whose upstream results this execution reads as its inputs.

    None unless this execution is a fork of that flow member.
    """
    fixed_inputs: FixedInputs | None = None
    """None until the handler reads its upstream results. Discarded together with the journal."""
    restarted_at: int | None = None
    """The time at which the execution was first claimed after its latest replay."""
    cancellation_reason: str = ""
    cancelled_by: str = ""
    cancelled_from: LifecyclePhase | None = None
    """The phase that the execution was in when it was cancelled."""
    unresolved_dependencies: int = 0
    """The number of required dependencies whose upstream has not ended yet."""
    progress_pct: int | None = None
    progress_message: str | None = None
    progress_updated_at: int | None = None
    progress_position: tuple[int, ...] = ()
    """The position of the latest progress among the frames; see ``position_among_frames``."""
    notes_version: int = 0
    """The number of times the execution's notes were written since the current journal began.

    The value is 0 if there are no notes.
    """
    has_result: bool = False
    journal_generation: int = 0
    """The journal's number: the sum of ``fresh_replay`` and ``restart_count``."""
    drift_count: int = 0
    """The number of the journal's calls that unchanged code has given other arguments."""
    first_drift: tuple[str, int] | None = None
    """The full name and the ordinal of the first such call."""
    quota_key: str = ""
    key_indexed: bool = False
    """Whether the execution is queued by its quota key. False if an earlier release gave it the key."""
    compensations: int = 0
    """The number of compensations registered in the journal.

    If there are any, the execution rolls back before it ends with any outcome other than success.
    """
    rollback: Rollback | None = None
    admitted_round: int | None = None
    """The lease epoch of the claim for which the quota policy has admitted the execution.

    None while the execution holds no admission.
    """
    stopping_round: int | None = None
    """The lease epoch of the latest quota admission during which the handler outlived its lease.

    That handler may still occupy the quota slot, so later claims cannot reuse the admission.
    """
    stopping: tuple[StoppingHandler, ...] = ()
    """The handlers of a scheduled run that have lost their lease, and for which the schedule waits."""
    lacks_headroom: bool = msgspec.field(default=False, name="held_back")
    """Whether the execution reached the front of its queue but its budget or quota had no headroom.

    The next claim clears this flag.
    """
    first_budget_wait_at: int | None = None
    """The time at which the execution first waited for any budget."""
    budget_wait_times: dict[str, int] = {}
    """That time for each budget, which orders its later waits too. Empty in what 0.3.0 has stored.

    Otherwise each call of a run would wait behind the whole backlog, and all runs would end late.
    """
    wake_place: int = 0
    """The execution's place among those that a budget has woken together, until the next claim."""
    hold_back: HoldBack | None = None
    """Why the execution is held back, until it is claimed, remedied or stopped.

    It outlasts the blocker, which ends as soon as the next try is due.
    """
    held_back_count: int = 0
    """How many times in a row the execution was held back because a worker's code could not continue it.

    The delay before the next try grows with this count.
    """
    held_back_since: int = 0
    """The time of the first of those hold-backs, or 0 if it was not recorded."""
    held_back_by: str = ""
    """The release of the worker code that most recently could not continue the execution."""
    is_strictness_waived: bool = False
    """Whether an operator has let the current journal continue as with ``strict=False``."""
    has_unfit_input: bool = False
    """Whether the latest lease ended because the input does not fit the handler or the journal."""
    has_unchecked_input: bool = False
    """Whether the input was replaced, and no run of the handler has shown yet that it accepts the new one."""
    has_stale_quota_key: bool = False
    """Whether the input was replaced, so that a worker has yet to compute the quota key from the new one."""
    owes_admission: bool = False
    """Whether the latest claim only computed the lock or the quota key, so that the next one must count."""
    is_admission_counted: bool = False
    """Whether the latest admission counted in its quota's rate window."""
    input_revision: int = msgspec.field(default=0, name="input_generation")
    """A number that grows with each correction of the input, past the replay count; 0 before the first."""
    input_name: str = ""
    """The parameter that a plain input was given for, if it was given by name."""
    input_binding: InputBinding | None = None
    """The parameters for which the input was accepted. None if an earlier release accepted it."""
    has_computed_lock: bool = False
    """Whether the submitter has derived the lock, or its absence, from the input."""
    fork_request_digest: bytes = b""
    """The ``request_digest`` of the request that created the execution as a fork."""
    trusts_journal: bool = False
    """Whether the latest replay, or the fork that created the execution, had ``trust_journal``."""
    trusted_revision: int = 0
    """The latest ``input_revision`` with which the journal's compensations were trusted."""
    pause_reason: str | None = None
    """The operator's reason for a pause that has been requested but has not taken effect yet.

    The pause takes effect when the execution next becomes runnable. None if no pause is pending.
    """
    keyed_until: int | None = None
    """The time until which the idempotency key must continue to refer to this execution.

    The deduplication window starts again when the execution ends. The key never expires while the execution
    is unfinished.
    """
    retention_hold: RetentionHold | None = None
    retention_from: int | None = None
    """The date that formats 1 to 4 stored in place of a hold; see ``core.earlier_retention``."""
    removing_since: int | None = None
    """The time at which deletion of the execution began, or None.

    From that time on, the execution is treated as nonexistent.
    """
    is_deleted: bool = False
    """Whether the deletion was requested. Unlike retention, it also covers descendants, events and keys."""
    resumed_entry: str = ""
    """The journal key (ordinal and name) of the entry that ended the execution's latest wait.

    The value is used only as a hint for prefetching that entry.
    """
    journal_format: int = 2
    """The journal's format, which is that of the worker whose claim began the journal.

    It has no meaning while ``version`` is 0.
    """
    secret_arguments: tuple[str, ...] = ()
    """The names of the password fields in the calls that people were asked to approve.

    They are kept here because the journal, which a fork copies, has those calls without their schemas.
    """
    cached_by: str = ""
    """The instance id of the worker that released the latest lease, if that worker caches the journal."""
    lock: LockUse | None = None
    forked_lock: LockUse | None = None
    """The lock of a fork's original or of a replaced input, until a worker has computed the new lock."""
    overlap: OverlapUse | None = None
    hook_ids: tuple[str, ...] = ()
    """The ids of the latest runs of the execution's failure hook. It is kept until they have ended."""
    hook_of: str = ""
    """The id of the execution whose failure this execution handles."""
    due_at: int | None = None
    """The time at which the latest replay, the initial delay or the upstream members made the execution due.

    None if it was due when it was created.
    """
    ran_ms: int = 0
    """The time spent under leases that have ended, since the execution was created or last replayed."""
    replayed_by_bulk: str = ""
    """The id of the bulk action that made the latest replay, so that this action does not match it again."""
    delayed_until: int | None = None
    """The start time for which the execution was still waiting when it ended. A replay waits for it too."""
    key_seed: str = ""
    """The digest from which the step keys derive, if the execution has an origin; see ``core.origins``."""
    on_end_count: int = 0
    """The number of the ``compensations`` that also run after success."""
    awaited_values: tuple[AwaitedValue, ...] = ()
    """The replies and notes of ``awaited_executions`` that wake the execution before their ends do."""
    has_value_waiters: bool = False
    """Whether another execution has ever waited for a reply or a note of this one."""
    expects_compensation: bool = False
    """Whether a cancellation must re-run the handler, although it may have registered no compensation.

    Either the handler has clean-up steps to run, or the last round began with a compensation, and this one
    has yet to record a step or to wait.
    """
    earlier_ends: int = 0
    """How often the journal was replayed after its ``on_end`` functions had run."""
    has_shielded: bool = False
    """Whether a shielded step has started or an ancestor has stopped, whose rollback waits for this."""
    needs_format_5: bool = False
    """Whether the handler has used a feature that only workers of journal format 5 or later know."""
    restart_count: int = 0
    round: Round | None = None
    """None until the first restart."""
    places: int | None = None
    """How many executions may hold the lock while this one does. None counts as one."""
    failing: tuple[FailingCall, ...] = ()
    """The calls that will be tried again, in the order of their first failures; see ``FailingMarker``."""
    edition: int = 1
    """The earliest edition of the workers that have claimed the execution since a claim began its journal.

    A release up to 0.2.0 dropped the field when it wrote, so the execution then ends by its rules.
    It has no meaning while ``version`` is 0.
    """
    background_failures: tuple[tuple[str, str], ...] = ()
    """The step name and error class of the first failures in the handler's unawaited asyncio tasks."""
    undone_count: int = 0
    """The number of ``compensations`` that have run outside a rollback, for steps that were given up."""
    lost_steps: tuple[str, ...] = ()
    """The journal names of the shielded steps that have lost their lease; see ``rules.shared.lost_steps``."""
    left_step_names: tuple[tuple[str, bool], ...] = ()
    """The first own names in the journal's latest list of left steps, each with ``LeftStep.is_lost``."""
    expects_cleanup: bool = False
    """Whether clean-up steps are the reason for ``expects_compensation``."""
    has_seen_cleanup: bool = False
    """Whether a worker has seen a clean-up call, and no step has ended since."""
    has_cleaned_up: bool = False
    """Whether a clean-up block has recorded work after a stop, so that no replay may keep the journal."""
    interrupted_steps: tuple[str, ...] = ()
    """The journal names of the steps that the latest cancellation or expiry has interrupted."""
    waiting_calls: tuple[int, ...] = ()
    """See ``SuspendBranchesArgs``. It is kept until a worker continues the handler."""

    def __post_init__(self) -> None:
        if self.tags:
            self.tags = in_order(self.tags)

    @property
    def identity(self) -> str:
        return self.execution_id

    @property
    def limits(self) -> dict[str, int]:
        """The limits on the combined spending of the execution and its descendants."""
        return {} if self.policy is None else self.policy.limits or {}

    @property
    def parent_id(self) -> str | None:
        """The parent's id, or None if the execution has no parent or is detached."""
        return self.parent.execution_id if self.parent is not None and self.parent.depth else None

    @property
    def first_claimed_at(self) -> int | None:
        """The time of the first claim since the execution was created or last replayed, or None."""
        return self.restarted_at if self.replay_count else self.started_at

    @property
    def running_steps(self) -> tuple[RunningStep, ...]:
        """The steps that the worker has reported as running, unless it has lost its lease since."""
        return self.lease.running_steps if self.lease and self.lease.state is LeaseState.HELD else ()

    @property
    def waited_ms(self) -> int | None:
        """The time from becoming due to the first claim, or None if the execution has not been claimed."""
        claimed_at = self.first_claimed_at
        return None if claimed_at is None else max(0, claimed_at - (self.due_at or self.created_at))

    @property
    def if_waived(self) -> str:
        """The effect of a waiver, or an empty string if strictness cannot be waived now."""
        return "" if self.hold_back is None else self.hold_back.if_waived

    @property
    def journal_id(self) -> str:
        """The id of the current journal. A replay that discards the journal starts a new journal."""
        return f"{self.execution_id}/{self.journal_generation}"

    @property
    def mailbox_generation(self) -> int:
        """The number of the journal that began the mailbox. From the first restart on, the mailbox stays."""
        return self.journal_generation if self.round is None else self.round.mailbox_generation

    @property
    def fresh_replay(self) -> int:
        """The number of the latest replay that discarded the journal, or 0."""
        return self.journal_generation - self.restart_count

    @property
    def first_attempt(self) -> int:
        """The index of the attempt in which the current round began."""
        return 0 if self.round is None else self.round.first_attempt

    @property
    def first_child(self) -> int:
        """The number of the first child that no restart has found to be ended or detached."""
        return 0 if self.round is None else self.round.first_child

    @property
    def pending_restart(self) -> PendingRestart | None:
        """The restart that waits for the old round's ``on_end`` functions, if any."""
        return None if self.rollback is None else self.rollback.restart

    @property
    def is_ending(self) -> bool:
        """Whether the execution's outcome is decided, and only compensations remain."""
        restart = self.pending_restart
        return self.rollback is not None and (restart is None or restart.outcome is not TerminalOutcome.NONE)

    @property
    def worker_format(self) -> int:
        """The journal format that a worker must read in order to continue the execution."""
        if self.earlier_ends:
            return max(self.journal_format, FORMAT_6)
        return max(self.journal_format, FORMAT_5) if self.needs_format_5 else self.journal_format

    @property
    def has_fixed_result(self) -> bool:
        """Whether the handler has returned, and its rollback consists only of ``on_end`` functions."""
        return self.rollback is not None and self.rollback.outcome is TerminalOutcome.SUCCESS

    @property
    def may_compensate(self) -> bool:
        """Whether a cancellation may make the execution run compensations of its own."""
        if self.compensations > 0 or self.has_shielded:
            return True
        return self.expects_compensation and self.is_opening

    @property
    def is_opening(self) -> bool:
        """Whether ``expects_compensation`` comes from the last round, and not from clean-up steps."""
        return self.expects_compensation and self.restart_count > 0 and not self.expects_cleanup

    def expect_cleanup(self, *, is_expected: bool, is_seen: bool = False) -> None:
        """Store whether a cancellation must run clean-up steps. ``self`` must be an editable copy."""
        self.expects_cleanup = self.expects_compensation = is_expected
        self.has_seen_cleanup = is_seen

    @property
    def has_full_rollback(self) -> bool:
        """Whether a rollback has begun that undoes the handler's steps."""
        return self.rollback is not None and self.rollback.outcome is not TerminalOutcome.SUCCESS

    @property
    def is_undoing(self) -> bool:
        """Whether the execution is rolling back, or was submitted as part of an ancestor's rollback.

        Budgets never block the claim of such an execution.
        """
        return self.rollback is not None or (self.parent is not None and self.parent.compensation_depth > 0)

    def has_waited_for_other_budget(self, budget_id: str) -> bool:
        """Return whether the execution has waited for a budget other than this one."""
        return any(other != budget_id for other in self.budget_wait_times)

    def note_budget_wait(self, budget_id: str, now: int) -> None:
        """Record the start of the first wait for a budget. The execution must be an editable copy."""
        self.first_budget_wait_at = self.first_budget_wait_at or now
        since = now if self.budget_wait_times else self.first_budget_wait_at
        self.budget_wait_times = {budget_id: since} | self.budget_wait_times

    @property
    def is_spared_by_budgets(self) -> bool:
        """Whether no budget cancels the execution: it is undoing, and no further round follows."""
        return self.is_undoing and (self.pending_restart is None or self.is_ending)

    @property
    def capabilities(self) -> tuple[str, ...]:
        """The capabilities that a worker must offer."""
        required = self.required_capabilities
        return required[1:] if required and required[0][:1] == HANDLER else required

    @property
    def version(self) -> int:
        """The handler version that started the current journal, or 0 if no handler has run yet."""
        required = self.required_capabilities
        if required and VERSION_MARK in required[0]:
            return int(required[0].split(VERSION_MARK)[1])
        return int(self.attempt is not None and self.attempt.generation >= self.journal_generation)

    @property
    def schedule(self) -> str | None:
        """The name of the schedule that submitted the execution, if any."""
        return self.tags.get(SCHEDULE_TAG)

    @property
    def quota_id(self) -> str | None:
        """The id of the quota record that limits this execution, or None if it has no quota policy.

        If the execution has a quota key, this is the id of the per-key copy of the policy.
        """
        policy_id = None if self.policy is None else self.policy.quota_policy_id
        return None if policy_id is None else quota_key_id_of(policy_id, self.quota_key)

    @property
    def lock_id(self) -> str:
        """The identity of the execution's lock, or an empty string if it has none."""
        return "" if self.lock is None else lock_identity(self.namespace, self.lock.name)

    @property
    def ticket(self) -> str:
        """The ticket of the execution's latest request for its lock, or an empty string."""
        return "" if self.lock is None else f"{self.execution_id}~{self.lock.request_number}"

    @property
    def counts_in_window(self) -> bool:
        """Whether the execution's next claim counts towards its quota's rate limit.

        Every claim counts, except one that resumes an execution that has a quota key, or that only serves to
        compute that key from a replaced input.
        """
        if not self.quota_key or self.owes_admission:
            return True
        return self.continuation is not Continuation.RESUME and not self.has_stale_quota_key

    def begin_journal(self, version: int, journal_format: int) -> None:
        """Set the journal format and the handler version when a new journal begins."""
        self.journal_format = journal_format
        if self.version != version:
            self.set_version(version)

    def set_version(self, version: int) -> None:
        """Require a handler of this version or later. If ``version`` is 0, the next claim sets the version.

        The version is stored in the first entry of ``required_capabilities``, so it determines the part of
        the ``eligible`` index in which workers find the execution. It is left out if it can be inferred from
        the attempt, so that all executions of an unversioned handler stay in the same part of the index.
        """
        handler, capabilities = handler_for(self.execution_kind), self.capabilities
        self.required_capabilities = (handler, *capabilities)
        if self.version != version:
            self.required_capabilities = (f"{handler}{VERSION_MARK}{version}", *capabilities)

    def queue_by_format(self) -> None:
        """Add the journal's format to the handler requirement, until ``set_version`` is next called.

        The execution is then in a part of the ``eligible`` index that only workers of this format read. That
        is done only once another worker has come across it, so that a store whose workers are all alike has
        one queue for the new and the resumed executions of a handler.
        """
        parts = handler_for(self.execution_kind), str(self.version), str(self.worker_format)
        self.required_capabilities = (VERSION_MARK.join(parts), *self.capabilities)


HANDLER: Final = " "
"""The prefix of the entry in ``required_capabilities`` that names the required handler.

The prefix is a space, so the entry sorts before all capabilities, which cannot contain spaces.
"""

VERSION_MARK: Final = "\x1e"
"""The separator between a required handler, its version and its journal format. No name can contain it."""

KIND_BYTES_MAX: Final = 64
"""The maximum size of a kind's name in a handler requirement.

A longer name is replaced by a digest, because the requirement must fit in an index row.
"""


def handler_for(kind: str) -> str:
    """Return the requirement string that a worker with a handler for this kind satisfies.

    >>> handler_for("invoice")
    ' invoice'
    """
    encoded = kind.encode()
    return HANDLER + (kind if len(encoded) <= KIND_BYTES_MAX else hashlib.sha256(encoded).hexdigest())


def kept_until(execution: Execution) -> int:
    """Return the earliest time a finished execution may be deleted, regardless of the retention setting."""
    streams = None if execution.policy is None else execution.policy.stream_policy
    ttl_ms = 0 if streams is None else streams.retention_ttl_ms or 0
    return max((execution.completed_at or 0) + ttl_ms, execution.keyed_until or 0)


class Payload(Record):
    """The input of an execution.

    It changes only while no handler runs, and only in a commit that also writes the execution.
    """

    KIND = "payload"
    LARGE = True

    execution_id: str
    data: bytes

    @property
    def identity(self) -> str:
        return self.execution_id


class ExecutionResult(Record):
    """The value that an execution's handler returned, stored per replay generation."""

    KIND = "result"
    LARGE = True

    execution_id: str
    generation: int
    data: bytes
    encoding: str | None = None

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.generation}"


class PendingResult(Record):
    """A handler's result and state while its ``on_end`` functions run; see ``FixResultArgs``."""

    KIND = "pending_result"
    LARGE = True

    execution_id: str
    result_payload: bytes | None = None
    result_encoding: str | None = None
    writes_state: bool = False
    state_payload: bytes | None = None
    state_encoding: str | None = None
    state_set_after: int = 0
    next_round: NextRound | None = None

    @property
    def identity(self) -> str:
        return self.execution_id


class KeyReservation(Record):
    """An idempotency key that is bound to one execution and to the digest of the request that created it."""

    KIND = "reservation"

    partition_tag: str
    namespace: str
    idempotency_key: str
    execution_id: str
    digest: bytes
    created_at: int
    expires_at: int
    confirmed: bool = False
    closing_at: int | None = None
    """The time at which the key was marked for release because its execution was not created in time.

    No execution may be created with the key until the key is reserved again.
    """
    outlived: bool = False
    """Whether the key had to stay bound to its execution beyond the original expiry time.

    If so, ``expires_at`` is the time at which the reservation is next checked.
    """
    declared_digest: bytes = b""
    """The digest of the request after the published handler declaration was applied to it.

    This is used only for submissions by handler name. It is empty if it would equal ``digest``.
    """
    call_digests: tuple[bytes, ...] = ()
    """The digests of the request's arguments; see ``core.payloads.call_digests``. Empty before format 4."""
    option_digests: tuple[bytes, ...] = ()
    """The digests of the request without its input: as sent, as the caller gave it, and as declared."""
    given_digest: bytes = b""
    """The digest of the request without the options that its handler supplied. Empty before format 4."""
    default_checksums: tuple[int, ...] = ()
    """See ``CreateExecutionArgs``."""
    tenant: str | None = None
    """The request's tenant, with which a repeat is compared while the execution is still being created."""

    @property
    def identity(self) -> str:
        return key_reservation_identity(self.partition_tag, self.namespace, self.idempotency_key)


def key_reservation_identity(partition_tag: str, namespace: str, idempotency_key: str) -> str:
    """Return the identity of an idempotency key's reservation.

    The identity has a length prefix because names may contain ``/``.
    """
    return f"{partition_tag}/{len(namespace)}/{namespace}/{idempotency_key}"


class Dedup(Record):
    """A stored reply, used to deduplicate requests that several callers may send."""

    KIND = "dedup"

    scope: str
    """The scope of the deduplication key. It starts with the execution id."""
    dedup_key: str
    digest: bytes
    value: bytes
    """The encoded reply. It may contain a waitpoint token, so ``repr`` omits it."""
    expires_at: int
    sequence: int = 0
    """The number of the signal whose idempotency key this is, if any."""

    @property
    def identity(self) -> str:
        return f"{self.scope}/{self.dedup_key}"

    def __repr__(self) -> str:
        size = len(self.value)
        return f"Dedup(identity={self.identity!r}, value=<{size} bytes>, expires_at={self.expires_at})"
