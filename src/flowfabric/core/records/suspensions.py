"""Suspensions, waitpoints and signals."""

from __future__ import annotations

import msgspec

from flowfabric.contracts.questions import ApprovalTerms
from flowfabric.core.records.base import Key, Record, key_for
from flowfabric.core.records.executions import Execution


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
    only_for: str = ""
    """The waitpoint whose question it answers, if no other may take it."""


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
    only_for: str = ""
    """See ``BufferedSignal``."""

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.sequence}"


def wait_keys(execution: Execution) -> list[Key]:
    """The records of what an execution waits for."""
    waitpoints = [
        key_for(Waitpoint, f"{execution.execution_id}/{found}") for found in execution.open_waitpoint_ids
    ]
    if execution.suspension_id is None:
        return waitpoints
    return [key_for(Suspension, f"{execution.execution_id}/{execution.suspension_id}"), *waitpoints]
