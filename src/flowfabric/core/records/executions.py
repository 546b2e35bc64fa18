"""Executions with their attempts, leases, inputs, results and idempotency keys."""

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
    """The instant at which the blocker goes away by itself. Every time blocker has one."""
    waits_for: str = ""
    """The id of the budget or quota policy whose headroom takes the blocker away."""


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
    """When an expired or revoked lease was found or made so."""
    reclaimable_at: int | None = None
    revoke_reason: str = ""
    alone: bool = False
    """Whether nothing else runs in the holder's process."""
    reports_stop: bool = False
    """Whether it has a place in a quota, and its holder says when the handler's code has stopped."""


class ReleasedLease(msgspec.Struct, rename=SHORT_NAMES, frozen=True, kw_only=True, gc=False):
    """The fence under which a lease was given up, and the answer its holder got."""

    lease_id: str
    epoch: int
    attempt_id: str
    operation: str
    outcome: bytes
    """May hold a waitpoint token, so it is never shown."""

    def __repr__(self) -> str:
        fence = f"{self.lease_id!r}, {self.epoch}, {self.attempt_id!r}"
        return f"ReleasedLease({fence}, operation={self.operation!r}, outcome=<{len(self.outcome)} bytes>)"


class Grant(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A short-lived ticket that lets one worker claim, resume or reclaim an execution."""

    kind: GrantKind
    worker_id: str
    worker_instance_id: str
    created_at: int
    expires_at: int
    capability_hash: str | None = None
    route_snapshot_json: str | None = None
    admission_summary: str | None = None


class Attempt(msgspec.Struct, rename=SHORT_NAMES, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """One run of an execution's handler.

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
    """What the attempt was put aside for: a suspension, a delay, or waiting for children."""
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
    """Leased time this attempt may still use; the part already used was subtracted at release."""
    timeout_at: int | None = None
    """When the attempt times out; set only while its lease is held."""
    generation: int = 0


class ChildSuccess(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """When a child has succeeded, and which of its results that gave."""

    generation: int
    attempt_count: int
    completed_at: int | None


class ParentLink(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """Whose handler has submitted an execution."""

    execution_id: str
    group: int
    position: int
    depth: int
    """How many ancestors it has; 0 if it is detached."""
    lease_epoch: int
    """Of the parent, when it asked for the child last. An earlier cancellation does not reach the child."""
    queue_lag_ms: int = 0
    is_wanted_again: bool = False
    """Whether it is replayed after its rollback, during which its parent came back to it."""
    first_success: ChildSuccess | None = None
    """Set when it is replayed after a success. Its parent sees this, whatever comes of the replay."""
    compensation_depth: int = 0
    """1 for a child that a rollback has submitted, 2 for a child of that one, and so on; else 0."""


class Rollback(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The end of an execution that waits for its compensations."""

    outcome: TerminalOutcome
    requested_at: int
    lease_epoch: int
    """That of the last lease under which the handler went forward."""
    failure_reason: str = ""
    failure_category: str = ""
    done: int = 0
    """How many compensations have run."""
    left: int = 0
    """How many it has left to executions that share them."""
    is_finished: bool = False


class PastAttempt(Record):
    """An attempt that another one has followed."""

    KIND = "attempt"

    execution_id: str
    attempt: Attempt

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.attempt.attempt_index}"


class Traceback(Record):
    """Where an attempt has failed. It is apart from the attempt, which every list loads."""

    KIND = "traceback"
    LARGE = True

    execution_id: str
    attempt_index: int
    text: str

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.attempt_index}"


class Execution(Record, rename=SHORT_NAMES):
    """One unit of work. Everything the contracts call its state is derived from this record."""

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
    """How many workers in a row have fallen silent while they ran it, without getting any further."""
    lost_alone: int = 0
    """How many of these ran nothing else, so that nothing else can have ended them."""
    signal_count: int = 0

    grant: Grant | None = None
    released: ReleasedLease | None = None
    retry_reason: str = ""
    policy: ExecutionPolicy | None = None
    required_capabilities: tuple[str, ...] = ()
    """What a worker must have, in order: a handler for the kind (see ``handler_for``), and capabilities.

    Programs that know nothing of kinds take the first for a capability that no worker offers. Work that they
    have created does not name its kind here before a worker without a handler for it has looked at it."""
    requirement: str = ""
    """Stands for the required capabilities in the index of claimable work if they are too long for it."""
    tags: dict[str, str] = {}
    flow_id: str | None = None
    flow_position: int = -1
    """The place among the members of the flow."""
    parent: ParentLink | None = None
    child_count: int = 0
    """How many children its journal has, without detached ones."""
    next_child: int = 0
    """The number of its next child. Numbers are never used again."""
    awaited_signals: tuple[str, ...] = ()
    """The names that wake it although its suspension has no room for their waits."""
    awaited_groups: tuple[int, ...] = ()
    """The groups of children of which any wakes it."""
    awaited_headroom: tuple[HeadroomWait, ...] = ()
    """The amounts of which any wakes it when it fits."""
    awaited_executions: tuple[str, ...] = ()
    """The executions of which any wakes it when it ends."""
    retained_executions: tuple[str, ...] = ()
    """The executions that it has waited for last. They are kept after the wake-up, for it to read them."""
    is_awaited: bool = False
    """Whether another execution has ever waited for its end."""
    waiters_due_at: int | None = None
    """When it has ended, until its waiters are woken."""
    shared_budget_ids: tuple[str, ...] = ()
    """Its budgets outside its namespace, which an unrestricted caller has attached."""
    adopts_budgets: bool = False
    """Whether its budgets are all its parent's, so that those of its handler are still to be added."""
    fork_ids: tuple[str, ...] = ()
    """Forks that read the results of its children or its upstream members, or share its compensations."""
    first_original_id: str | None = None
    """Set once it shares compensations: the execution that all of the sharers descend from by forks."""
    completed_journals: tuple[str, ...] = ()
    """In a first original: the sharers that have completed, so that their effects stay."""
    is_undone_elsewhere: bool = False
    """Whether a fork or its original has run a compensation of its journal, after it had ended."""
    deadline_at: int | None = None
    submitted_deadline_at: int | None = None
    """The deadline that its submission gave as an instant. Replays and forks derive theirs from it."""
    started_at: int | None = None
    completed_at: int | None = None
    suspension_id: str | None = None
    waitpoint_id: str | None = None
    open_waitpoint_ids: tuple[str, ...] = ()
    """The waitpoints that are pending or active."""
    published_waitpoint_ids: tuple[str, ...] = ()
    """The waitpoints that the journal has handed out, and whose wait has no outcome yet."""
    resumed_suspension_id: str | None = None
    """The suspension whose end the next, or the running, resumed claim continues."""
    resumption_journalled: bool = False
    """Whether the journal has the end of that suspension; earlier programs leave it to the claim."""
    failure_reason: str = ""
    failure_category: str = ""
    reason_id: str = ""
    """What similar failures have in common. Stored, so that its row outlives a change of the grouping."""
    indexed: bool = False
    """Whether it has rows in the indexes of tags and failures. Earlier releases wrote none."""
    inputs_of: str | None = None
    """In the fork of a member of a flow: that member, whose upstreams hand their results down to it."""
    restarted_at: int | None = None
    """Its first claim since the latest replay."""
    cancellation_reason: str = ""
    cancelled_by: str = ""
    cancelled_from: LifecyclePhase | None = None
    """The phase in which a cancelled execution was cancelled."""
    unresolved_dependencies: int = 0
    """Required dependencies whose upstream has not ended yet."""
    progress_pct: int | None = None
    progress_message: str | None = None
    progress_updated_at: int | None = None
    notes_version: int = 0
    """How often its notes were written since its journal began; with 0 it has none."""
    has_result: bool = False
    journal_generation: int = 0
    quota_key: str = ""
    compensations: int = 0
    """How many the journal has. With any, only success ends the execution at once."""
    rollback: Rollback | None = None
    admitted_round: int | None = None
    """The lease epoch that the quota policy has admitted, while that admission is held."""
    stopping_round: int | None = None
    """The latest admission that was left to code which had not stopped. No later claim takes it over."""
    held_back: bool = False
    """Whether there was no headroom for it when its turn came; until its next claim."""
    held_back_count: int = 0
    """How often in a row no worker's code could go on with it; each time the next try comes later."""
    held_back_by: str = ""
    """The release that could not go on with it last."""
    pause_reason: str | None = None
    """Set while an operator wants the execution held as soon as it is runnable again."""
    keyed_until: int | None = None
    """The end of the window of its idempotency key, which has to find it until then. It begins anew when
    the execution ends, and before that the key finds it in any case."""
    retention_from: int | None = None
    """From when on its retention counts: its end, or later if it was looked at too early."""
    removing_since: int | None = None
    """Set once its removal has begun. From then on it does not exist for anybody."""
    resumed_entry: str = ""
    """Ordinal and name of the journal entry that has ended its latest wait. Only a hint for reading ahead."""
    journal_format: int = 2
    """The store format whose rules name the branches in its journal. The journal's first claim sets it."""

    def __post_init__(self) -> None:
        if self.tags:
            self.tags = in_order(self.tags)

    @property
    def identity(self) -> str:
        return self.execution_id

    @property
    def limits(self) -> dict[str, int]:
        """How much it and its descendants may spend."""
        return {} if self.policy is None else self.policy.limits or {}

    @property
    def parent_id(self) -> str | None:
        """Whose child it is. A detached one is nobody's."""
        return self.parent.execution_id if self.parent is not None and self.parent.depth else None

    @property
    def journal_id(self) -> str:
        """Names its current journal. A replay without the journal begins another one."""
        return f"{self.execution_id}/{self.journal_generation}"

    @property
    def is_undoing(self) -> bool:
        """Whether it is rolled back, or works for the rollback of an ancestor. No budget holds it back."""
        return self.rollback is not None or (self.parent is not None and self.parent.compensation_depth > 0)

    @property
    def capabilities(self) -> tuple[str, ...]:
        """The capabilities that a worker must offer."""
        required = self.required_capabilities
        return required[1:] if required and required[0].startswith(HANDLER) else required

    @property
    def version(self) -> int:
        """The version of the handler that began the current journal; 0 until one has."""
        required = self.required_capabilities
        if required and VERSION_MARK in required[0]:
            return int(required[0].partition(VERSION_MARK)[2])
        return int(self.attempt is not None and self.attempt.generation >= self.journal_generation)

    @property
    def schedule(self) -> str | None:
        """The name of the schedule that submitted it."""
        return self.tags.get(SCHEDULE_TAG)

    @property
    def quota_id(self) -> str | None:
        """The id of the quota record that admits it: that of its key, if it has one."""
        policy_id = None if self.policy is None else self.policy.quota_policy_id
        return None if policy_id is None else quota_key_id_of(policy_id, self.quota_key)

    @property
    def counts_in_window(self) -> bool:
        """Whether its next claim takes a place in the quota's window. With a key only beginnings do."""
        return not self.quota_key or self.continuation is not Continuation.RESUME

    def begin_journal(self, version: int) -> None:
        """The first claim of a journal sets its format, and the version of its handler."""
        self.journal_format = JOURNAL_FORMAT
        if self.version != version:
            self.set_version(version)

    def set_version(self, version: int) -> None:
        """Require a handler of this version or a later one; with 0 the next claim sets the version.

        The version is part of the required handler, so it decides the scope in which workers find the work.
        It is left out where the attempt implies it: handlers without versions keep one scope.
        """
        handler, capabilities = handler_for(self.execution_kind), self.capabilities
        self.required_capabilities = (handler, *capabilities)
        if self.version != version:
            self.required_capabilities = (f"{handler}{VERSION_MARK}{version}", *capabilities)


HANDLER: Final = " "
"""Begins the requirement of a handler, and sorts before all capabilities: none of them has a space."""

VERSION_MARK: Final = "\x1e"
"""Stands between a required handler and its version. Control characters are refused in every name."""

KIND_BYTES_MAX: Final = 64
"""Longer kinds are required by their digest, since requirements stand in an index."""


def handler_for(kind: str) -> str:
    """What a worker offers that has a handler for this kind.

    >>> handler_for("invoice")
    ' invoice'
    """
    named = kind.encode()
    return HANDLER + (kind if len(named) <= KIND_BYTES_MAX else hashlib.sha256(named).hexdigest())


def kept_until(execution: Execution) -> int:
    """Until when an ended execution is kept at least, whatever the deployment's retention is."""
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
    """What the handler of a completed execution returned, per replay generation."""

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
    """Since when it is about to be freed: nothing may be created under it unless it is bound again."""
    outlived: bool = False
    """Whether its work has outlived the first window. Then ``expires_at`` is when to look at it again."""
    declared_digest: bytes = b""
    """The digest of a submission by name once its declaration was applied, if that is another one."""

    @property
    def identity(self) -> str:
        return reservation_identity(self.partition_tag, self.namespace, self.idempotency_key)


def reservation_identity(partition_tag: str, namespace: str, idempotency_key: str) -> str:
    """The identity of one reservation. Both names may hold any mark that separates others."""
    return f"{partition_tag}/{len(namespace)}/{namespace}/{idempotency_key}"


class Dedup(Record):
    """One remembered answer, where many callers may send the same thing."""

    KIND = "dedup"

    scope: str
    """Begins with the execution id."""
    dedup_key: str
    digest: bytes
    value: bytes
    """May hold a waitpoint token, so it is never shown."""
    expires_at: int

    @property
    def identity(self) -> str:
        return f"{self.scope}/{self.dedup_key}"

    def __repr__(self) -> str:
        size = len(self.value)
        return f"Dedup(identity={self.identity!r}, value=<{size} bytes>, expires_at={self.expires_at})"
