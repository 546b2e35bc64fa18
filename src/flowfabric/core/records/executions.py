"""Records of executions and their attempts, leases, inputs, results and idempotency keys."""

from __future__ import annotations

import hashlib
from typing import Final

import msgspec

from flowfabric.contracts.branches import HeadroomWait
from flowfabric.contracts.ids import quota_key_id_of
from flowfabric.contracts.journal import JOURNAL_FORMAT
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.contracts.schedules import SCHEDULE_TAG
from flowfabric.contracts.states import (
    AttemptLifecycle,
    AttemptType,
    BlockingReason,
    LifecyclePhase,
    TerminalOutcome,
)
from flowfabric.core.records.base import SHORT_NAMES, Record, in_order
from flowfabric.core.vocabulary import BlockerKind, Continuation, GrantKind, LeaseState


class Blocker(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """One reason why a runnable execution may not be claimed."""

    kind: BlockerKind
    reason: BlockingReason
    detail: str = ""
    until_ms: int | None = None
    """When the blocker is removed automatically. Always set for a time blocker."""
    waits_for: str = ""
    """The id of the budget or quota policy that must have headroom for the blocker to be removed."""
    code: str = ""
    """The caller's free-form reason code, if it differs from ``reason``."""
    check_at: int | None = None
    """When to search the worker registry, once, for a capable worker that would lift this route blocker."""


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
    """When the lease was marked as expired or was revoked."""
    reclaimable_at: int | None = None
    revoke_reason: str = ""
    alone: bool = False
    """Whether the holder's process runs only this execution."""
    reports_stop: bool = False
    """Whether the lease holds a quota slot and its holder will report when the handler has stopped."""


class ReleasedLease(msgspec.Struct, rename=SHORT_NAMES, frozen=True, kw_only=True, gc=False):
    """The fence of a released lease, and the outcome that was returned to its holder."""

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
    """Identifies the cause of the attempt's interruption: a suspension, a delay or a wait for children."""
    stream_closed_at: int | None = None
    stream_closed_reason: str | None = None
    failure_reason: str = ""
    failure_category: str = ""
    failure_step: str = ""
    previous_attempt_index: int | None = None
    cause: str = ""
    """Why a retry, reclaim or replay attempt was opened."""
    policy_json: str = ""
    timeout_ms: int | None = None
    """The leased time that the attempt may still use. Time already used is subtracted at each release."""
    timeout_at: int | None = None
    """When the attempt times out; set only while its lease is held."""
    generation: int = 0


class ChildSuccess(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """When a child succeeded, and the generation and attempt count that identify its result."""

    generation: int
    attempt_count: int
    completed_at: int | None


class ParentLink(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A child execution's link to the parent that submitted it."""

    execution_id: str
    group: int
    position: int
    depth: int
    """The child's number of ancestors, or 0 if it is detached."""
    lease_epoch: int
    """The parent's lease epoch when it last submitted the child, which ignores older cancellations."""
    queue_lag_ms: int = 0
    is_wanted_again: bool = False
    """Whether to replay the child after its rollback, because the parent resubmitted it meanwhile."""
    first_success: ChildSuccess | None = None
    """The child's first success, set when it is replayed. The parent keeps seeing that result."""
    compensation_depth: int = 0
    """1 for a child submitted during a rollback, 2 for its children, and so on. Otherwise 0."""


class Rollback(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The progress of a rollback, and the outcome that the execution gets when the rollback finishes."""

    outcome: TerminalOutcome
    requested_at: int
    lease_epoch: int
    """The epoch of the last lease under which the handler ran normally, before the rollback."""
    failure_reason: str = ""
    failure_category: str = ""
    done: int = 0
    """How many compensations have run."""
    left: int = 0
    """The number of compensations skipped because other executions share them."""
    is_finished: bool = False


class PastAttempt(Record):
    """An attempt that has been superseded by a later attempt."""

    KIND = "attempt"

    execution_id: str
    attempt: Attempt

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.attempt.attempt_index}"


class Traceback(Record):
    """A failed attempt's traceback, stored separately because list queries load the attempt."""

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
    """The number of consecutive workers lost while running this execution without making progress."""
    lost_alone: int = 0
    """How many of ``lost_leases`` ran only this execution, which is therefore the likely cause."""
    signal_count: int = 0

    grant: Grant | None = None
    released: ReleasedLease | None = None
    retry_reason: str = ""
    policy: ExecutionPolicy | None = None
    required_capabilities: tuple[str, ...] = ()
    """The requirements for a worker: a handler for the kind (see ``handler_for``), then capabilities.

    Releases that predate routing by kind treat the first entry as a capability that no worker offers.
    Executions that they created lack that entry until a worker without a matching handler tries to claim
    them.
    """
    requirement: str = ""
    """A digest that replaces the required capabilities in the ``eligible`` index if they are too long."""
    tags: dict[str, str] = {}
    flow_id: str | None = None
    flow_position: int = -1
    """The execution's position among the members of its flow."""
    parent: ParentLink | None = None
    child_count: int = 0
    """The number of attached children in the execution's journal."""
    next_child: int = 0
    """The number that the execution's next child gets. Child numbers are never reused."""
    awaited_signals: tuple[str, ...] = ()
    """Signal names that wake the execution even though their waits did not fit in its suspension."""
    awaited_groups: tuple[int, ...] = ()
    """The child groups that the execution waits for. It wakes when any of them is decided."""
    awaited_headroom: tuple[HeadroomWait, ...] = ()
    """The reservations that the execution waits for. It wakes when any of them fits its budget."""
    awaited_executions: tuple[str, ...] = ()
    """The other executions that this execution waits for. It wakes when any of them ends."""
    retained_executions: tuple[str, ...] = ()
    """The executions most recently awaited. Retention keeps them so that their results can still be read."""
    is_awaited: bool = False
    """Whether another execution has ever waited for this execution to end."""
    waiters_due_at: int | None = None
    """The execution's end time, set until the executions that await it have been woken."""
    shared_budget_ids: tuple[str, ...] = ()
    """Budgets from another namespace that an unrestricted caller attached to the execution."""
    adopts_budgets: bool = False
    """Whether the execution has only its parent's budgets, so that its handler's must still be added."""
    fork_ids: tuple[str, ...] = ()
    """Forks that read this execution's child or upstream results, or that share its compensations."""
    first_original_id: str | None = None
    """The root of the execution's fork tree. Set once the execution shares compensations."""
    completed_journals: tuple[str, ...] = ()
    """In the root of a fork tree: the sharing journals that completed, whose effects must not be undone."""
    is_undone_elsewhere: bool = False
    """Whether a fork or the original ran one of this execution's compensations after it had ended."""
    deadline_at: int | None = None
    submitted_deadline_at: int | None = None
    """The absolute deadline given at submission. Replays and forks derive their deadlines from it."""
    started_at: int | None = None
    completed_at: int | None = None
    suspension_id: str | None = None
    waitpoint_id: str | None = None
    open_waitpoint_ids: tuple[str, ...] = ()
    """The ids of the execution's pending and active waitpoints."""
    published_waitpoint_ids: tuple[str, ...] = ()
    """The waitpoints that were published through the journal and whose waits have no outcome yet."""
    resumed_suspension_id: str | None = None
    """The suspension from which the current or next claim resumes."""
    resumption_journalled: bool = False
    """Whether the resumed suspension's outcome is journalled. Earlier releases leave that to the claim."""
    failure_reason: str = ""
    failure_category: str = ""
    reason_id: str = ""
    """The id of the failure group. It is stored so that index rows survive changes to the grouping rules."""
    indexed: bool = False
    """Whether the execution has rows in the tag and failure indexes. Earlier releases wrote none."""
    inputs_of: str | None = None
    """For a fork of a flow member: the id of that member, whose upstream results the fork reads."""
    restarted_at: int | None = None
    """When the execution was first claimed after its latest replay."""
    cancellation_reason: str = ""
    cancelled_by: str = ""
    cancelled_from: LifecyclePhase | None = None
    """The phase in which a cancelled execution was cancelled."""
    unresolved_dependencies: int = 0
    """The number of required dependencies whose upstream has not ended yet."""
    progress_pct: int | None = None
    progress_message: str | None = None
    progress_updated_at: int | None = None
    notes_version: int = 0
    """The number of writes to the notes since the current journal began. 0 means there are no notes."""
    has_result: bool = False
    journal_generation: int = 0
    quota_key: str = ""
    compensations: int = 0
    """The number of compensations in the journal. If there are any, only success skips the rollback."""
    rollback: Rollback | None = None
    admitted_round: int | None = None
    """The lease epoch that the quota policy admitted, set while the execution holds that admission."""
    stopping_round: int | None = None
    """The latest admission still held by a handler that had not stopped. Later claims cannot reuse it."""
    held_back: bool = False
    """Whether the execution found no headroom at the head of its queue. Cleared by the next claim."""
    held_back_count: int = 0
    """How many consecutive times workers' code could not continue the execution. The delay grows with it."""
    held_back_by: str = ""
    """The release that most recently could not continue the execution."""
    pause_reason: str | None = None
    """Set while an operator's pause is pending. The pause applies once the execution is runnable again."""
    keyed_until: int | None = None
    """The end of the idempotency window, until which the execution's key must still resolve to it.

    The window restarts when the execution ends. Before that, the key always resolves.
    """
    retention_from: int | None = None
    """The start of the retention period: the end time, or later if a retention check postponed it."""
    removing_since: int | None = None
    """Set once deletion has begun. From then on, the execution is treated as nonexistent."""
    resumed_entry: str = ""
    """The ordinal and name of the journal entry that ended the latest wait. Only a prefetch hint."""
    journal_format: int = 2
    """The store format version that determines branch names in the journal. Set by its first claim."""

    def __post_init__(self) -> None:
        if self.tags:
            self.tags = in_order(self.tags)

    @property
    def identity(self) -> str:
        return self.execution_id

    @property
    def limits(self) -> dict[str, int]:
        """The spending limits for the execution and its descendants together."""
        return {} if self.policy is None else self.policy.limits or {}

    @property
    def parent_id(self) -> str | None:
        """The parent's id, or None if the execution has no parent or is detached."""
        return self.parent.execution_id if self.parent is not None and self.parent.depth else None

    @property
    def journal_id(self) -> str:
        """The id of the current journal. A replay that discards the journal starts a new journal."""
        return f"{self.execution_id}/{self.journal_generation}"

    @property
    def is_undoing(self) -> bool:
        """Whether the execution is rolling back or serves an ancestor's rollback.

        Budgets then never block it.
        """
        return self.rollback is not None or (self.parent is not None and self.parent.compensation_depth > 0)

    @property
    def capabilities(self) -> tuple[str, ...]:
        """The capabilities that a worker must offer."""
        required = self.required_capabilities
        return required[1:] if required and required[0].startswith(HANDLER) else required

    @property
    def version(self) -> int:
        """The handler version that started the current journal, or 0 if no handler has run yet."""
        required = self.required_capabilities
        if required and VERSION_MARK in required[0]:
            return int(required[0].partition(VERSION_MARK)[2])
        return int(self.attempt is not None and self.attempt.generation >= self.journal_generation)

    @property
    def schedule(self) -> str | None:
        """The name of the schedule that submitted the execution, if any."""
        return self.tags.get(SCHEDULE_TAG)

    @property
    def quota_id(self) -> str | None:
        """The id of the quota record that admits the execution: its quota key's record, if it has a key."""
        policy_id = None if self.policy is None else self.policy.quota_policy_id
        return None if policy_id is None else quota_key_id_of(policy_id, self.quota_key)

    @property
    def counts_in_window(self) -> bool:
        """Whether the next claim counts in the quota's rate window. With a quota key, resuming does not."""
        return not self.quota_key or self.continuation is not Continuation.RESUME

    def begin_journal(self, version: int) -> None:
        """Set the journal format and the handler version, on a journal's first claim."""
        self.journal_format = JOURNAL_FORMAT
        if self.version != version:
            self.set_version(version)

    def set_version(self, version: int) -> None:
        """Require a handler of this version or later. With 0, the next claim sets the version.

        The version is part of the handler requirement, so it determines the index scope in which workers find
        the execution. It is omitted where the attempt implies it, so that unversioned handlers use a single
        scope.
        """
        handler, capabilities = handler_for(self.execution_kind), self.capabilities
        self.required_capabilities = (handler, *capabilities)
        if self.version != version:
            self.required_capabilities = (f"{handler}{VERSION_MARK}{version}", *capabilities)


HANDLER: Final = " "
"""The prefix of a handler requirement. It sorts before all capabilities, which cannot contain spaces."""

VERSION_MARK: Final = "\x1e"
"""The separator between a required handler and its version. Names cannot contain control characters."""

KIND_BYTES_MAX: Final = 64
"""Kind names longer than this are replaced by a digest in requirements, which must fit in an index."""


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
    """The input of an execution. Written once."""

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


class Reservation(Record):
    """An idempotency key that is bound to one execution and to the digest of its request."""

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
    """When the key was marked for release. No execution may be created under it until it is bound again."""
    outlived: bool = False
    """Whether the execution outlasted the key's first window. ``expires_at`` is then the next check time."""
    declared_digest: bytes = b""
    """The digest of a submission by name after applying its declaration, if it differs from ``digest``."""

    @property
    def identity(self) -> str:
        return reservation_identity(self.partition_tag, self.namespace, self.idempotency_key)


def reservation_identity(partition_tag: str, namespace: str, idempotency_key: str) -> str:
    """Return a key reservation's identity. The length prefix is needed because names may contain ``/``."""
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

    @property
    def identity(self) -> str:
        return f"{self.scope}/{self.dedup_key}"

    def __repr__(self) -> str:
        size = len(self.value)
        return f"Dedup(identity={self.identity!r}, value=<{size} bytes>, expires_at={self.expires_at})"
