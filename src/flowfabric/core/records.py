"""What the engine remembers: one struct per kind of record.

A record's key is ``"<kind>/<id>"``. Keys that belong to an execution contain the execution id,
and with it the partition tag, so everything one command writes shares a partition.

The rule this module keeps: nested values are frozen and containers are replaced, never changed
in place. A shallow copy of a record is therefore a full copy. Fields are only ever added, with
a default, so that records written by another version can be read.
"""

from __future__ import annotations

import hashlib
import uuid
from collections import Counter
from functools import cache, lru_cache
from typing import Any, ClassVar, Final, TypeVar

import msgspec

from flowfabric.contracts.branches import HeadroomWait
from flowfabric.contracts.budgets import EnforcementMode, OnHardLimit, OnSoftLimit
from flowfabric.contracts.bulk import BulkRefusal, BulkState, StartBulkArgs
from flowfabric.contracts.executions import CreateExecutionArgs
from flowfabric.contracts.flows import AllOfEdges, EdgeDependencyPolicy, EdgeGroupState
from flowfabric.contracts.ids import flow_partition, hyphenate, quota_key_id_of
from flowfabric.contracts.journal import CompensationState, FailedTry, ProcessUsage
from flowfabric.contracts.partitions import (
    BUDGET_PARTITIONS,
    QUOTA_PARTITIONS,
    Partition,
    partition_index,
)
from flowfabric.contracts.policy import ExecutionPolicy
from flowfabric.contracts.questions import ApprovalTerms
from flowfabric.contracts.schedules import SCHEDULE_TAG, ScheduledRun, ScheduleOmission, ScheduleTiming
from flowfabric.contracts.states import (
    AttemptLifecycle,
    AttemptType,
    BlockingReason,
    LaneState,
    LifecyclePhase,
    TerminalOutcome,
)
from flowfabric.core.vocabulary import BlockerKind, Continuation, GrantKind, LeaseState

Key = str


class LastRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The latest command that changed a record, and what it was answered."""

    request_id: str
    outcome: bytes
    """May hold a waitpoint token, so it is never shown."""
    operation: str = ""
    """The command's type. The same id with another command is another request."""

    def __repr__(self) -> str:
        shown = f"request_id={self.request_id!r}, operation={self.operation!r}"
        return f"LastRequest({shown}, outcome=<{len(self.outcome)} bytes>)"


class Record(msgspec.Struct, kw_only=True, omit_defaults=True, gc=False):
    """Base of all records."""

    KIND: ClassVar[str]
    LARGE: ClassVar[bool] = False
    """True for records that hold payloads: stores keep them apart from the small ones."""

    last_request: LastRequest | None = None
    earlier_requests: tuple[LastRequest, ...] = ()
    """Those before it whose commands would act anew if they were repeated, the latest last."""

    @property
    def key(self) -> Key:
        """The record's unique key."""
        return f"{self.KIND}/{self.identity}"

    @property
    def identity(self) -> str:
        """The part of the key after the kind."""
        raise AssertionError


class Blocker(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """One reason why a runnable execution may not be claimed."""

    kind: BlockerKind
    reason: BlockingReason
    detail: str = ""
    until_ms: int | None = None
    """The instant at which the blocker goes away by itself. Every time blocker has one."""
    waits_for: str = ""
    """The id of the budget or quota policy whose headroom takes the blocker away."""


class Lease(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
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


class ReleasedLease(msgspec.Struct, frozen=True, kw_only=True, gc=False):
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


class Attempt(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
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


def in_order(tags: dict[str, str]) -> dict[str, str]:
    """Tags in the order of their keys, in which everybody reads them."""
    return dict(sorted(tags.items())) if len(tags) > 1 else tags


class Execution(Record):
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
    adopts_budgets: bool = False
    """Whether its budgets are all its parent's, so that those of its handler are still to be added."""
    fork_ids: tuple[str, ...] = ()
    """Forks that read the results of its children."""
    deadline_at: int | None = None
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

    def __post_init__(self) -> None:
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


class Suspension(Record):
    """One episode of waiting: the condition, what has satisfied it so far, and how it ended."""

    KIND = "suspension"

    execution_id: str
    suspension_id: str
    namespace: str
    lane_id: str
    attempt_index: int
    waitpoint_ids: tuple[str, ...]
    """In binding order; the first is the primary one."""
    waitpoint_keys: tuple[str, ...]
    reason_code: str
    requested_by: str
    condition: bytes
    """The resume condition, msgpack."""
    policy: bytes
    """The resume policy, msgpack."""
    created_at: int
    timeout_at: int | None = None
    timeout_behavior: str = "fail"
    continuation_metadata_pointer: str | None = None
    satisfiers: dict[str, tuple[str, ...]] = {}
    """Node path in the condition -> what has satisfied it."""
    satisfier_signals: tuple[int, ...] = ()
    """Sequence numbers of the signals that contributed."""
    last_signal_at: int | None = None
    satisfied_at: int | None = None
    closed_at: int | None = None
    close_reason: str = ""
    closer_signal_id: str | None = None

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.suspension_id}"

    @property
    def timed_out(self) -> bool:
        """True if the deadline ended the suspension."""
        return self.close_reason.startswith("timed_out")


class BufferedSignal(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a condition looks at in a signal that waits for a suspension."""

    sequence: int
    signal_id: str
    signal_name: str
    source_type: str
    source_identity: str
    waitpoint_key: str = ""
    """Of the waitpoint that had it before, if the work ended while it waited there."""


class Vote(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A person's latest answer to an approval. Its payload is in the signal with this sequence number."""

    by: str
    approved: bool
    sequence: int


class Question(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """What a waitpoint asks of people. With terms it is an approval."""

    namespace: str
    name: str
    asked_at: int
    text: str = ""
    choices: tuple[tuple[str, str], ...] = ()
    """Labels, each with the JSON that it sends."""
    deadline: int | None = None
    terms: ApprovalTerms | None = None
    place: tuple[str, int] = ("", 0)
    """Where the decision goes in the journal."""
    votes: tuple[Vote, ...] = ()
    revoked: tuple[str, ...] = ()


class Waitpoint(Record):
    """A place where signals for an execution arrive."""

    KIND = "waitpoint"

    execution_id: str
    waitpoint_id: str
    waitpoint_key: str
    attempt_index: int
    state: str
    """``pending``, ``active`` or ``closed``."""
    token_kid: str
    token_digest: str
    """A digest of the token's signature; the token itself is computed again from the key."""
    created_at: int
    token_fingerprint: str = ""
    suspension_id: str | None = None
    required_signal_names: tuple[str, ...] = ()
    payload_schema: str = ""
    """The JSON Schema of what is asked for; empty if anything will do."""
    question: Question | None = None
    activated_at: int | None = None
    satisfied_at: int | None = None
    closed_at: int | None = None
    expires_at: int | None = None
    close_reason: str = ""
    signal_count: int = 0
    matched_signal_count: int = 0
    last_signal_at: int | None = None
    buffered: tuple[BufferedSignal, ...] = ()
    """Signals that came while the waitpoint was pending, and those kept for its next suspension."""
    groups: tuple[str, ...] = ()
    """The handler's groups of branches that it is closed with."""

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.waitpoint_id}"


class Signal(Record):
    """One delivered signal. Sequence numbers are gap-free per execution."""

    KIND = "signal"
    LARGE = True

    execution_id: str
    sequence: int
    signal_id: str
    waitpoint_id: str
    waitpoint_key: str
    signal_name: str
    signal_category: str
    source_type: str
    source_identity: str
    target_scope: str
    accepted_at: int
    effect: str
    payload: bytes | None = None
    payload_encoding: str | None = None
    correlation_id: str | None = None
    idempotency_key: str | None = None
    created_at: int | None = None

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.sequence}"


class StreamMeta(Record):
    """The state of one attempt's frame stream."""

    KIND = "stream"

    execution_id: str
    attempt_index: int
    created_at: int
    last_ms: int = 0
    last_seq: int = -1
    frame_count: int = 0
    """Frames ever appended; trimming does not lower it."""
    durable_retained: int = 0
    """Frames of each part that are still kept."""
    summary_retained: int = 0
    live_retained: int = 0
    total_bytes: int = 0
    last_frame_at: int | None = None
    trimmed_at: int | None = None
    """When frames of any part were last trimmed."""
    removed: int = 0
    """Durable frames that the execution's limit has removed. Readers are told of them."""
    live_rate_hz: float | None = None
    live_last_at: int | None = None
    live_expires_at: int | None = None
    summary_version: int = 0

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.attempt_index}"


class StreamSummary(Record):
    """The rolling document of a stream in summary mode, as JSON."""

    KIND = "summary"
    LARGE = True

    execution_id: str
    attempt_index: int
    document: bytes
    version: int
    patch_kind: str
    first_applied_ms: int
    last_updated_ms: int

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.attempt_index}"


class Notes(Record):
    """What an execution says about itself, as a JSON object."""

    KIND = "notes"
    LARGE = True

    execution_id: str
    document: bytes

    @property
    def identity(self) -> str:
        return self.execution_id


class JournalRecord(Record):
    """One recorded step, wait or sleep of an execution, per replay generation."""

    KIND = "journal"
    LARGE = True

    execution_id: str
    generation: int
    name: str
    ordinal: int
    kind: str
    recorded_at: int
    value: bytes | None = None
    wake_at: int | None = None
    timed_out: bool = False
    position: int = 0
    """In a fork: its place among the entries that were copied."""
    is_checked: bool = False
    failed_try: FailedTry | None = None
    compensation: CompensationState | None = None
    started_at: int | None = None
    process: ProcessUsage | None = None

    @property
    def identity(self) -> str:
        return journal_identity(self.execution_id, self.generation, self.name, self.ordinal)


def journal_identity(execution_id: str, generation: int, name: str, ordinal: int) -> str:
    """The identity of one journal entry."""
    return f"{execution_id}/{generation}/{ordinal}/{name}"


class Flow(Record):
    """What is asked of a flow: its graph, whether it is sealed, whether it was cancelled.

    How its members have ended is kept apart, so that a claim, which looks at this record, does not
    collide with the end of another member.
    """

    KIND = "flow"

    flow_id: str
    namespace: str
    flow_kind: str
    created_at: int
    last_mutation_at: int
    graph_revision: int = 0
    node_count: int = 0
    edge_count: int = 0
    short_joins: int = 0
    """How many joins ask for more successes than they have upstreams so far."""
    submission_sha256: bytes = b""
    """A digest of the command that made it as a whole; empty if it was built step by step."""
    sealed_at: int | None = None
    """From then on the graph takes no members and no edges."""
    tags: dict[str, str] = {}
    cancelled_at: int | None = None
    cancel_reason: str | None = None
    cancellation_policy: str | None = None
    indexed: bool = False
    """Whether it has a row in the index by submission. Earlier releases wrote none."""
    removing_since: int | None = None
    """Set once its removal has begun. From then on it does not exist for anybody."""

    def __post_init__(self) -> None:
        self.tags = in_order(self.tags)

    @property
    def identity(self) -> str:
        return flow_identity(self.flow_id)


@lru_cache(maxsize=4_096)
def flow_identity(flow_id: str) -> str:
    """The identity of a flow. Like that of its members it begins with the partition."""
    return f"{{fp:{flow_partition(flow_id)}}}:{flow_id}"


class FlowProgress(Record):
    """How the members of a flow have ended."""

    KIND = "flow_progress"

    flow_id: str
    namespace: str
    outcomes: dict[str, int] = {}
    """How many members have ended in which way."""
    counted_at: int | None = None
    """When a member was counted last."""
    retention_from: int | None = None
    """When its retention begins to count at the earliest; moved on when it was looked at too early."""
    lost_sinks: int = 0
    """How many members that no other depends on have ended without success."""

    @property
    def identity(self) -> str:
        return flow_identity(self.flow_id)


class FlowMember(Record):
    """One place in a flow, numbered from 0 without gaps."""

    KIND = "flow_member"

    flow_id: str
    position: int
    execution_id: str
    name: str = ""
    counted: str = ""
    """As what the member is counted in the flow's progress; empty until it has ended."""
    lost_sink: bool = False
    """Whether the member is counted as one of the lost sinks."""
    cancel_requested_at: int | None = None
    """Set while the cancelled flow has still to cancel this member."""

    @property
    def identity(self) -> str:
        return f"{flow_identity(self.flow_id)}/{self.position}"


class Link(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One end of an edge: its id, and the execution at the other end."""

    edge_id: str
    execution_id: str


class FlowNode(Record):
    """The edges at both sides of a member, in the order in which they were staged."""

    KIND = "flow_node"

    execution_id: str
    flow_id: str
    incoming: tuple[Link, ...] = ()
    outgoing: tuple[Link, ...] = ()

    @property
    def identity(self) -> str:
        return self.execution_id


class Edge(Record):
    """One dependency: the downstream waits for the success of the upstream."""

    KIND = "edge"

    flow_id: str
    namespace: str
    edge_id: str
    upstream_execution_id: str
    downstream_execution_id: str
    created_at: int
    staged_revision: int
    """The graph's revision with this edge in it."""
    data_passing_ref: str | None = None
    applied_at: int | None = None
    state: str = "pending"
    """``pending``, ``satisfied`` or ``impossible``. Only a pending edge moves its group's counts."""
    upstream_outcome: str = ""
    upstream_generation: int = 0
    """The replay generation of the upstream that resolved the edge."""

    @property
    def identity(self) -> str:
        return f"{flow_identity(self.flow_id)}/{self.edge_id}"


class EdgeGroup(Record):
    """The join before one member. The counts are those of its edges."""

    KIND = "edge_group"

    execution_id: str
    flow_id: str
    policy: EdgeDependencyPolicy = AllOfEdges()
    total: int = 0
    satisfied: int = 0
    failed: int = 0
    skipped: int = 0
    state: EdgeGroupState = EdgeGroupState.PENDING
    decided_at: int | None = None

    @property
    def identity(self) -> str:
        return self.execution_id


class ChildGroup(Record):
    """The children that one call of a handler has submitted, and which of them have ended."""

    KIND = "child_group"

    execution_id: str
    """The parent."""
    parent_created_at: int
    first: int
    """The number of its first child."""
    size: int
    lease_epoch: int
    """Of the parent, when it opened the group."""
    generation: int = 0
    """How often the parent had been replayed when it sent the group last."""
    concurrency: int | None = None
    waits_for_all: bool = False
    result_name: str | None = None
    submitted: int = 0
    started: int = 0
    """How many children the concurrency has let through."""
    ended: bytes = b""
    """A bit for each position."""
    failed: int | None = None
    """The position of the child whose failure has decided the group."""
    has_failures: bool = False
    is_stopped: bool = False
    """Whether its children are being cancelled, so that none is let through."""
    abandoned_in: int | None = None
    """How many attempts the parent had made when its handler cancelled the group."""
    replays_failures: bool = False
    """Whether children that have failed run again, and not only those that their parent has cancelled."""
    is_final: bool = False
    """Whether the parent never runs these children again."""

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.first}"

    @property
    def ended_count(self) -> int:
        """How many children have ended."""
        return int.from_bytes(self.ended).bit_count()

    @property
    def running(self) -> int:
        """How many children were let through and have not ended."""
        return self.started - (int.from_bytes(self.ended) & ((1 << self.started) - 1)).bit_count()

    @property
    def is_decided(self) -> bool:
        """Whether the parent has nothing left to wait for."""
        return self.failed is not None or self.ended_count == self.size

    def has_ended(self, position: int) -> bool:
        """Whether the child at a position has ended."""
        return bool(int.from_bytes(self.ended) >> position & 1)

    def mark(self, position: int, *, has_ended: bool) -> None:
        """Note whether the child at a position has ended."""
        bits = int.from_bytes(self.ended) & ~(1 << position) | has_ended << position
        self.ended = bits.to_bytes((bits.bit_length() + 7) // 8)

    def child_id(self, position: int) -> str:
        """The id of the child at a position."""
        return child_id(self.execution_id, self.parent_created_at, self.first + position)


def child_id(parent_id: str, parent_created_at: int, number: int) -> str:
    """The id of a child, in its parent's partition. The instant tells apart parents that have had one id."""
    partition, _, own = parent_id.rpartition(":")
    # Siblings sort by their number, which orders those of one millisecond in every queue.
    return f"{partition}:{str(uuid.uuid5(uuid.UUID(own), str(parent_created_at)))[:-8]}{number:08x}"


class ChildCancellation(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The order to cancel children, from the number in ``Message.position`` to before ``behind``."""

    behind: int
    reason: str
    lease_epoch: int
    spares_detached: bool
    rollback: bool = True


class Message(Record):
    """What one commit owes to other records of its partition. It is removed when it is delivered."""

    KIND = "message"

    execution_id: str
    """The member it is about; the identity of the flow if it is about a whole flow."""
    about: str
    """``changed``: it ended, or runs again. ``unneeded``: a join does not wait for it any more.
    ``cancelled``: the members of the flow are to be cancelled. ``children``: see ``cancellation``.
    ``headroom``: what the execution has begun to wait for may fit already."""
    cause: str
    """Makes the identity unique."""
    due_at: int
    position: int = 0
    """How many of the outgoing edges, or of the flow's members, were seen to before."""
    cancellation: ChildCancellation | None = None

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.cause}/{self.position}"


class Budget(Record):
    """What a budget allows, and whether what it is attached to may be claimed.

    The counters are kept apart: a claim rests on this record, and must not collide with each
    report of usage.
    """

    KIND = "budget"

    budget_id: str
    namespace: str
    created_at: int
    last_updated_at: int
    name: str = ""
    scope_type: str = ""
    scope_id: str = ""
    enforcement_mode: EnforcementMode = EnforcementMode.STRICT
    on_hard_limit: OnHardLimit = OnHardLimit.DENY
    on_soft_limit: OnSoftLimit = OnSoftLimit.WARN
    reset_interval_ms: int = 0
    hard_limits: dict[str, int] = {}
    soft_limits: dict[str, int] = {}
    period: int = 0
    """How often the budget was reset. Usage and ledgers belong to one period."""
    last_reset_at: int | None = None
    next_reset_at: int | None = None
    oldest_period: int = 0
    """The first period of which ledgers may be left."""
    joining_at: int | None = None
    """When the ledgers of executions that are gone are next joined into one."""
    closed_at: int | None = None
    """Since when nothing that the budget is attached to is claimed."""
    closed_dimension: str = ""
    cancelling_at: int | None = None
    """Executions created up to then are still to be cancelled."""
    waking_at: int | None = None
    """Set while executions that wait for headroom are still to be let go."""
    largest_wanted: dict[str, int] = {}
    """The largest reservations that ever had to wait. While they fit, nobody can be waiting."""
    turn: int = 0
    """Counts how often there was something to do for those that wait."""

    @property
    def identity(self) -> str:
        return budget_identity(self.budget_id)


def budget_identity(budget_id: str) -> str:
    """The identity of a budget, which that of everything about it begins with."""
    return f"{{b:{flow_partition(budget_id, BUDGET_PARTITIONS)}}}:{budget_id}"


class BudgetUsage(Record):
    """What was spent in the current period: the sum of its ledgers."""

    KIND = "budget_usage"

    budget_id: str
    namespace: str
    usage: dict[str, int] = {}
    reserved: dict[str, int] = {}
    """The part of the usage that is not settled yet."""
    breach_count: int = 0
    soft_breach_count: int = 0
    last_breach_at: int | None = None
    last_breach_dimension: str = ""
    revision: int = 0
    """Counts the changes of the usage."""

    @property
    def identity(self) -> str:
        return budget_identity(self.budget_id)


class UsageReservation(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """Amounts that are counted for a paid call and not settled yet."""

    reservation_id: str
    amounts: dict[str, int]
    lease_epoch: int
    known_dimensions_only: bool = False
    step: str = ""
    has_lapsed: bool = False
    """Whether its lease has ended, so that it is shown as spent."""


class ExecutionCost(Record):
    """What an execution has spent or reserved. It is kept apart, so spending never collides with a lease."""

    KIND = "cost"

    execution_id: str
    namespace: str
    parent_id: str | None = None
    limits: dict[str, int] = {}
    """Like the parent a copy from the execution, so that a reservation reads one record for each ancestor."""
    own: dict[str, int] = {}
    tree: dict[str, int] = {}
    steps: dict[str, dict[str, int]] = {}
    reservations: tuple[UsageReservation, ...] = ()

    @property
    def identity(self) -> str:
        return self.execution_id


class BudgetLedger(Record):
    """What one spender has spent of a budget in one period."""

    KIND = "budget_ledger"

    budget_id: str
    namespace: str
    period: int
    spender: str
    """An execution id, or ``ADMIN``, or ``FORGOTTEN``."""
    spent: dict[str, int] = {}
    """With what is reserved."""
    reservations: tuple[UsageReservation, ...] = ()
    lease_expires_at: int = 0
    """When to look whether the spender still holds the lease of its open reservations."""
    is_ranked: bool = False
    """Whether it stands in the index of spenders; what earlier releases have written does not."""

    @property
    def open_reservations(self) -> tuple[UsageReservation, ...]:
        """Those whose calls may still run."""
        return tuple(one for one in self.reservations if not one.has_lapsed)

    @property
    def reserved(self) -> dict[str, int]:
        """The sum of the open reservations."""
        return dict(sum((Counter(one.amounts) for one in self.open_reservations), Counter[str]()))

    @property
    def identity(self) -> str:
        return ledger_identity(self.budget_id, self.period, self.spender)


ADMIN: Final = "admin"
"""The spender of what is reported outside of any execution."""

FORGOTTEN: Final = "forgotten"
"""The spender of what was spent by executions that are gone."""


def ledger_identity(budget_id: str, period: int, spender: str) -> str:
    """The identity of one spender's ledger in one period."""
    return f"{budget_identity(budget_id)}/{period}/{spender}"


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
    """How many were ever admitted. The next one takes this place, modulo the limit, in the window."""
    active: int = 0
    """How many admissions there are on record."""
    revision: int = 0
    """Counts the changes of ``active``."""
    waiting: bool = False
    """Whether executions may be waiting. Set before the first one is held back."""
    waking_at: int | None = None
    """When executions that wait are to be looked after."""
    turn: int = 0
    """Counts how often there was something to do for those that wait."""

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

    @property
    def identity(self) -> str:
        return admission_identity(self.quota_policy_id, self.admitted_id)


def admission_identity(quota_policy_id: str, execution_id: str) -> str:
    """The identity of an execution's admission."""
    return f"{quota_identity(quota_policy_id)}/{execution_id}"


class GivenBack(Record):
    """An admission that its execution does not need any more, until the quota policy knows."""

    KIND = "given_back"

    execution_id: str
    quota_policy_id: str
    round: int
    due_at: int

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.round}"


class RunQueue(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """Times of a schedule that wait, and the executions that have to end before the first of them begins."""

    times: tuple[int, ...] = ()
    running: tuple[str, ...] = ()


class Schedule(Record):
    """When executions are submitted, and how far that has come. They are in its partition."""

    KIND = "schedule"

    namespace: str
    name: str
    timing: ScheduleTiming = ScheduleTiming()
    execution_kind: str = ""
    lane_id: str = ""
    version: int = 0
    """Of the handler that declares it; 0 if it was created by a command."""
    ended: bool = False
    """Whether that version has no schedule. The record stays for the sake of its version and its pause."""
    pause_reason: str | None = None
    next_at: int | None = None
    """The first time that has been neither queued, missed nor skipped."""
    due_at: int | None = None
    """When there is something to do next."""
    queue: RunQueue = RunQueue()
    backfill: RunQueue = RunQueue()
    served: tuple[tuple[int, int], ...] = ()
    """The times that have run; see ``timetable.Spans``."""
    missed: int = 0
    skipped: int = 0
    runs: tuple[ScheduledRun, ...] = ()
    omissions: tuple[ScheduleOmission, ...] = ()

    @property
    def identity(self) -> str:
        return schedule_identity(self.namespace, self.name)


class ScheduleTemplate(Record):
    """What a schedule submits. It holds the input, so it is kept apart from what each tick writes."""

    KIND = "schedule_template"
    LARGE = True

    namespace: str
    name: str
    submission: CreateExecutionArgs
    delay_ms: int = 0

    @property
    def identity(self) -> str:
        return schedule_identity(self.namespace, self.name)


def schedule_identity(namespace: str, name: str) -> str:
    """The identity of a schedule and of its template."""
    digest = hashlib.sha256(f"schedule/{len(namespace)}/{namespace}/{name}".encode()).digest()[:16]
    return f"{{fp:{partition_index(digest)}}}:{hyphenate(digest.hex())}"


class WorkerRegistration(Record):
    """A worker that has said that it is there, and what it offers."""

    KIND = "worker"

    namespace: str
    worker_id: str
    worker_instance_id: str
    lanes: tuple[str, ...]
    capabilities: tuple[str, ...]
    """Sorted."""
    ttl_ms: int
    registered_at: int
    last_heartbeat_at: int
    expires_at: int
    concurrency: int | None = None
    host: str | None = None
    pid: int | None = None
    draining: bool = False
    kinds: tuple[str, ...] = ()
    """What it has handlers for, sorted; empty for a worker that takes everything."""
    versions: dict[str, int] = {}
    """The versions of its handlers, where they are not 1."""

    @property
    def identity(self) -> str:
        return worker_identity(self.namespace, self.worker_instance_id)


class WorkerDeath(Record):
    """A worker whose leases are to be revoked. It is removed when that is done."""

    KIND = "worker_death"

    namespace: str
    worker_instance_id: str
    died_at: int
    reason: str
    silent_ms: int | None = None
    """Set when the worker was only silent: a lease that was renewed within this time shows that it lives."""

    @property
    def identity(self) -> str:
        return f"{worker_identity(self.namespace, self.worker_instance_id)}/{self.died_at}"


def worker_identity(namespace: str, worker_instance_id: str) -> str:
    """The identity of one worker. Both names may hold any mark that separates others."""
    name = f"{len(namespace)}/{namespace}/{worker_instance_id}"
    return f"{{fp:{partition_index(name.encode())}}}:{name}"


class SigningKey(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """One HMAC key. ``expires_at`` is None for the current key and fixed once it is rotated out."""

    kid: str
    secret: bytes
    installed_at: int
    expires_at: int | None = None

    def __repr__(self) -> str:
        return f"SigningKey(kid={self.kid!r}, expires_at={self.expires_at!r})"


class RetiredKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A key that was removed. Its id stays bound to its secret, of which only a digest is left."""

    kid: str
    secret_digest: bytes


class Keyring(Record):
    """All waitpoint signing keys of a store. One record."""

    KIND = "keyring"

    current_kid: str
    keys: tuple[SigningKey, ...]
    retired: tuple[RetiredKey, ...] = ()

    @property
    def identity(self) -> str:
        return KEYRING_ID


KEYRING_ID: Final = "{fp:0}:waitpoint"


class BulkProgress(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """How far a bulk action has come."""

    cursor: str | None = None
    passes: int = 0
    """How often the cursor has reached the end."""
    batch: dict[str, int] = {}
    """The executions of the round that has begun, with the generation at which each was chosen."""
    in_flight: tuple[str, ...] = ()
    """The replays that count against ``at_once``."""
    done: int = 0
    refused: int = 0
    refusals: tuple[BulkRefusal, ...] = ()


class Bulk(Record):
    """An act on every execution that fits a filter."""

    KIND = "bulk"

    namespace: str
    request: StartBulkArgs
    started_by: str
    started_at: int
    due_at: int
    """When the duty does its next round, or removes it."""
    state: BulkState = BulkState.RUNNING
    ended_at: int | None = None
    progress: BulkProgress = msgspec.field(default_factory=BulkProgress)
    revision: int = 0

    @property
    def identity(self) -> str:
        return spread_identity(self.request.bulk_id)

    @property
    def is_over(self) -> bool:
        """Whether it has ended, and so has its last round."""
        return self.state is not BulkState.RUNNING and not self.progress.batch


class TallyRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How many executions of a lane completed, or failed, in one minute of an hour."""

    minute: int
    lane_id: str
    has_failed: bool
    count: int


class Tally(Record):
    """The ends that one process has committed in one namespace and hour."""

    KIND = "tally"

    tally_id: str
    namespace: str
    hour_at: int
    rows: tuple[TallyRow, ...]

    @property
    def identity(self) -> str:
        return spread_identity(self.tally_id)


def spread_identity(name: str) -> str:
    """The identity of a record that belongs to no other, in the partition of its own name."""
    return f"{Partition(index=partition_index(name.encode())).key}:{name}"


class Lane(Record):
    """What an operator has said about a lane. A lane without a record is active."""

    KIND = "lane"

    namespace: str
    lane_id: str
    state: LaneState
    changed_at: int
    changed_by: str = ""
    reason: str = ""

    @property
    def identity(self) -> str:
        return lane_identity(self.namespace, self.lane_id)


@lru_cache(1_024)
def lane_identity(namespace: str, lane_id: str) -> str:
    """The identity of one lane's record. Both names may hold any mark that separates others."""
    name = f"{len(namespace)}/{namespace}/{lane_id}"
    return f"{Partition(index=partition_index(name.encode())).key}:{name}"


AnyRecord = TypeVar("AnyRecord", bound=Record)

RECORD_TYPES: Final[dict[str, type[Record]]] = {
    record_type.KIND: record_type
    for record_type in (
        Execution,
        PastAttempt,
        Traceback,
        Bulk,
        Tally,
        Payload,
        ExecutionResult,
        Reservation,
        Dedup,
        Suspension,
        Waitpoint,
        Signal,
        StreamMeta,
        StreamSummary,
        Notes,
        JournalRecord,
        Flow,
        FlowProgress,
        FlowMember,
        FlowNode,
        Edge,
        EdgeGroup,
        ChildGroup,
        Message,
        Schedule,
        ScheduleTemplate,
        WorkerRegistration,
        WorkerDeath,
        Keyring,
        Budget,
        BudgetUsage,
        BudgetLedger,
        ExecutionCost,
        QuotaPolicy,
        QuotaWindow,
        Admission,
        GivenBack,
        Lane,
    )
}

encode_record = msgspec.msgpack.Encoder().encode
"""Turn a record into the bytes that stores keep."""


@cache
def decoder_of(kind: Any) -> msgspec.msgpack.Decoder[Any]:
    """What reads the msgpack form of a type.

    It is made when it is needed first: making those of all records and outcomes takes longer than
    importing the engine does otherwise, and most processes need few.
    """
    return msgspec.msgpack.Decoder(kind)


def kind_of(key: Key) -> str:
    """The kind part of a key."""
    return key.partition("/")[0]


def decode_record(key: Key, data: bytes) -> Record:
    """Read a record back.

    Raises:
        msgspec.DecodeError: the bytes are not a record of the key's kind.
    """
    record: Record = decoder_of(RECORD_TYPES[kind_of(key)]).decode(data)
    return record


def key_for(record_type: type[Record], identity: str) -> Key:
    """The key of the record of this type with this identity."""
    return f"{record_type.KIND}/{identity}"


def wait_keys(execution: Execution) -> list[Key]:
    """The records of what an execution waits for."""
    waitpoints = [
        key_for(Waitpoint, f"{execution.execution_id}/{found}") for found in execution.open_waitpoint_ids
    ]
    if execution.suspension_id is None:
        return waitpoints
    return [key_for(Suspension, f"{execution.execution_id}/{execution.suspension_id}"), *waitpoints]
