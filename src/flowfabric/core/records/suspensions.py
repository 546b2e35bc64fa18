"""Suspensions, waitpoints and signals."""

import msgspec

from flowfabric.contracts.questions import ApprovalTerms
from flowfabric.core.records.base import Key, Record, key_for
from flowfabric.core.records.executions import Execution
from flowfabric.core.records.rounds import RoundRecord


class Suspension(RoundRecord):
    """One suspension of an execution: its resume condition, the progress towards it, and how it ended."""

    KIND = "suspension"

    execution_id: str
    suspension_id: str
    namespace: str
    lane_id: str
    attempt_index: int
    waitpoint_ids: tuple[str, ...]
    """The ids of the suspension's waitpoints, in the order given. The first is the primary waitpoint."""
    waitpoint_keys: tuple[str, ...]
    reason_code: str
    requested_by: str
    condition: bytes
    """The resume condition, encoded as msgpack."""
    policy: bytes
    """The resume policy, encoded as msgpack."""
    created_at: int
    timeout_at: int | None = None
    timeout_behavior: str = "fail"
    continuation_metadata_pointer: str | None = None
    satisfiers: dict[str, tuple[str, ...]] = {}
    """Maps each condition node's path to the signals, waitpoints or sources counted for that node."""
    satisfier_signals: tuple[int, ...] = ()
    """The sequence numbers of the signals that counted towards the resume condition."""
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
    """The fields of a buffered signal that are needed to evaluate a resume condition."""

    sequence: int
    signal_id: str
    signal_name: str
    source_type: str
    source_identity: str
    waitpoint_key: str = ""
    """The key of the waitpoint at which the signal was still buffered when the execution ended, if any."""
    only_for: str = ""
    """The id of the only waitpoint that may consume the signal.

    It is set if the signal answers that waitpoint's question, and is empty if the signal is not restricted to
    one waitpoint.
    """


class PageSummary(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The number of a ``MailboxPage``, and how many signals of each name it holds."""

    number: int
    names: tuple[tuple[str, int], ...]


class Vote(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A person's latest answer to an approval request.

    ``sequence`` is the number of the signal that holds the answer's payload.
    """

    by: str
    approved: bool
    sequence: int


class DiscardedVote(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A vote that no longer counts."""

    vote: Vote
    cause: str
    """One of ``replaced`` (by the same person), ``edit``, ``revoked`` and ``invalid``."""
    reason: str = ""
    """For an invalid vote, the handler's error."""


class Question(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A question that people answer through a waitpoint. If ``terms`` is set, it is an approval request."""

    namespace: str
    name: str
    asked_at: int
    text: str = ""
    choices: tuple[tuple[str, str], ...] = ()
    """The possible answers, as pairs of a label and the JSON payload that is sent for that answer."""
    deadline: int | None = None
    terms: ApprovalTerms | None = None
    place: tuple[str, int] = ("", 0)
    """The journal key (name and ordinal) under which the approval's decision is recorded."""
    votes: tuple[Vote, ...] = ()
    revoked: tuple[str, ...] = ()
    proposed: str = ""
    """The arguments of the call that is to be approved, as JSON, before any edit."""
    editable: bool = False
    edited: str = ""
    """The arguments that the latest edit gave, as JSON, or an empty string if there was no edit."""
    edited_by: str = ""
    discarded: tuple[DiscardedVote, ...] = ()
    """The latest votes that have stopped counting.

    This and ``edited_by`` are only shown, and decide nothing.
    """

    @property
    def arguments(self) -> str:
        """The current arguments of the call that is to be approved, as JSON, or an empty string."""
        return self.edited or self.proposed


class WaitUse(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The journal key, the start and the timeout of the latest wait at a waitpoint."""

    name: str
    ordinal: int
    since: int
    timeout_at: int | None = None


class Lifetime(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How long a published waitpoint accepts answers. It starts again when a replay reopens the waitpoint."""

    duration_ms: int
    ends_at: int
    replay_count: int
    expiry_count: int = 0
    """The number of waits that have timed out since ``ends_at``."""


class Waitpoint(RoundRecord):
    """An endpoint that receives signals for an execution."""

    KIND = "waitpoint"

    execution_id: str
    waitpoint_id: str
    waitpoint_key: str
    attempt_index: int
    state: str
    """The waitpoint's state: ``pending``, ``active`` or ``closed``."""
    token_kid: str
    token_digest: str
    """A digest of the token's signature. The token is not stored, but recomputed from the signing key."""
    created_at: int
    token_fingerprint: str = ""
    suspension_id: str | None = None
    required_signal_names: tuple[str, ...] = ()
    payload_schema: str = ""
    """The JSON Schema for signal payloads. Empty if any payload is accepted."""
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
    """Signals that arrived while the waitpoint was pending, or that are kept for its next suspension."""
    groups: tuple[str, ...] = ()
    """The groups of concurrent branches in the handler that this waitpoint belongs to.

    The waitpoint is closed when any of these groups ends.
    """
    pages: tuple[PageSummary, ...] = ()
    """The pages that hold the rest of a mailbox's signals, oldest first. Only a mailbox has pages."""
    wait: WaitUse | None = None
    """The latest wait here, or None before the first.

    ``suspend_branches`` sets it, for a single wait too. ``suspend_execution`` clears it, because the times of
    its wait are those of the suspension.
    """
    lifetime: Lifetime | None = None
    """The limit that holds during waits too. ``expires_at`` is replaced when a wait begins."""

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.waitpoint_id}"


class MailboxPage(Record):
    """Some of the unread signals of a mailbox that is too full for one record."""

    KIND = "mailbox_page"

    execution_id: str
    waitpoint_id: str
    """The id of the waitpoint record that stores the mailbox."""
    number: int
    buffered: tuple[BufferedSignal, ...] = ()

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.waitpoint_id}/{self.number}"


class Signal(RoundRecord):
    """One delivered signal. An execution's signals are numbered consecutively."""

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
    """The id of the only waitpoint that may consume the signal.

    It is set if the signal answers that waitpoint's question, and is empty if the signal is not restricted to
    one waitpoint.
    """
    journal_generation: int = 0
    """The journal that has read the signal or, while it is unread, the one during which it arrived."""

    @property
    def identity(self) -> str:
        return f"{self.execution_id}/{self.sequence}"


def wait_keys(execution: Execution) -> list[Key]:
    """Return the keys of an execution's open suspension and open waitpoints."""
    waitpoints = [
        key_for(Waitpoint, f"{execution.execution_id}/{waitpoint_id}")
        for waitpoint_id in execution.open_waitpoint_ids
    ]
    if execution.suspension_id is None:
        return waitpoints
    return [key_for(Suspension, f"{execution.execution_id}/{execution.suspension_id}"), *waitpoints]
