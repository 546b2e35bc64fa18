"""The journal, which records a handler's completed calls so that re-runs can skip them.

An entry's key is the name of the call and an ordinal, which numbers the calls that share that name.
"""

from typing import Annotated, Final, TypeAlias

from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.ids import (
    Amount,
    AttemptIndex,
    ExecutionId,
    LeaseFence,
    Name,
    OptionalName,
    Text,
    TimestampMs,
    WaitpointId,
)
from flowfabric.contracts.limits import (
    BRANCH_WAITS_MAX,
    CONFIRMED_ENTRIES_MAX,
    FAILING_CALLS_MAX,
    JOURNAL_BYTES_MAX,
    SIGNALS_PER_EXECUTION_MAX,
    U32_MAX,
    WAITING_CALLS_MAX,
)
from flowfabric.contracts.signals import ResumeSignal
from flowfabric.contracts.words import Word

JOURNAL_FORMAT: Final = 7
"""The format of the journals that this release begins. Compare a journal's format with a fixed one only."""
FORMAT_3: Final = 3
"""The journal format that introduced the current branch names, start times of steps, and named arguments."""
FORMAT_4: Final = 4
"""The journal format that introduced the escaping of users' names that look like the engine's."""
FORMAT_5: Final = 5
"""The journal format in which a retry matches a failed attempt's records by their values."""
FORMAT_6: Final = 6
"""The journal format that introduced shielded steps."""
FORMAT_7: Final = 7
"""The journal format that introduced the hold-backs for varying questions and unenforceable schemas."""
EDITION: Final = 2
"""The rules that this release applies to the handlers of the runs that it begins. Up to 0.2.0, they were 1.

Unlike a journal format, an edition keeps no worker from a run: one with an earlier edition lowers the run's.
"""
DRIFTED_CALLS_MAX: Final = 100
CHANGED_ARGUMENTS_MAX: Final = 100

Ordinal: TypeAlias = Annotated[int, Meta(ge=0, le=U32_MAX)]
StepValue: TypeAlias = Annotated[bytes, Meta(max_length=JOURNAL_BYTES_MAX)]


class JournalKind(Word):
    """The kind of call that a journal entry records."""

    STEP = "step"
    WAIT = "wait"
    SLEEP = "sleep"


class CompensationState(Word):
    """Whether a journal entry registers a compensation or records that the compensation has run."""

    REGISTERED = "registered"
    DONE = "done"


class FailedTry(Value):
    """A failed try of a step. It is stored in the journal entry for the backoff sleep before the next try."""

    step: Name
    number: Amount
    """The number of this try, starting at 1, among the tries that count against the same retry limit."""
    series: Annotated[tuple[Amount, ...], Meta(max_length=BRANCH_WAITS_MAX)] = ()
    """The identifier shared by all tries that count against the same retry limit."""
    error: Text
    is_last: bool = False
    """Whether this was the final try, whose error was raised to the handler."""
    is_hinted: bool = False
    """Whether the error itself specified when to retry, as ``Retry(after=...)`` does."""
    omitted: Amount = 0
    """The number of earlier tries that this entry stands for too. It replaces an entry with fewer."""
    free: Amount = 0
    """How many of the tries up to ``number`` have used no retry, because their 429 has held a budget."""
    refused_since: TimestampMs | None = None
    """The time of the first of those."""


class FailedStep(Value):
    """The try of a step that has made an attempt fail, and that has no journal entry."""

    name: Name
    ordinal: Ordinal
    took_ms: Amount
    age_ms: Amount
    """The time since the try ended. Unlike a timestamp, it does not depend on the worker's clock."""


class ChangedCall(Value):
    """The journal key of a retry's call whose values differ from those in a failed attempt's record."""

    name: Name
    ordinal: Ordinal
    is_reused: bool
    """Whether the record was reused, because only a header or a value that changes by itself differs.

    Otherwise the call runs again.
    """


class DriftedCall(Value):
    """The journal key of a recorded call to which unchanged code has given other arguments."""

    name: Name
    ordinal: Ordinal


class UndoneStep(Value):
    """The journal key of a step that the handler has given up, and that is undone at the run's end."""

    name: Name
    ordinal: Ordinal


class BackgroundFailure(Value):
    """A call whose error has ended a task that the handler did not await."""

    call: Text
    """The call's name, as messages quote it."""
    error_class: Name


class ProcessUsage(Value):
    """The CPU time and memory used by one try in a subprocess. A killed process reports only its pid."""

    pid: Amount
    cpu_ms: Amount | None = None
    peak_bytes: Amount | None = None

    def __str__(self) -> str:
        cpu = "killed" if self.cpu_ms is None else f"{self.cpu_ms / 1_000:g} s of CPU"
        memory = "" if self.peak_bytes is None else f", {self.peak_bytes >> 20} MiB at most"
        return f"pid {self.pid}, {cpu}{memory}"


class JournalEntry(Value):
    """A recorded step, wait or sleep. ``ordinal`` distinguishes repeated uses of the same name."""

    name: str
    ordinal: Ordinal
    kind: JournalKind
    value: bytes | None = None
    recorded_at: TimestampMs
    wake_at: TimestampMs | None = None
    signals: tuple[ResumeSignal, ...] = ()
    timed_out: bool = False
    """Whether the wait ended because it timed out."""
    expiry_count: Ordinal = 0
    """If the wait timed out on expired waitpoints, how many waits have done so, including this one."""
    is_checked: bool = False
    """Whether the wait's signals were validated against its payload schema when they were accepted."""
    started_at: TimestampMs | None = None
    """The time at which the wait or the step started or, if the step was retried, this try."""
    failed_try: FailedTry | None = None
    compensation: CompensationState | None = None
    process: ProcessUsage | None = None
    fingerprint: Amount = 0
    """A digest of the step's name and its plain-data arguments, or 0 if none was computed."""
    role: str = ""
    """The entry's meaning, such as ``step`` or ``failure``. Empty if an earlier release recorded it."""
    full_name: str = ""
    """The name with its whole path, if ``name`` is the digest of a name that is too long."""
    input_revision: Amount = 0
    """The revision of the input under which the entry was recorded."""
    basis: Amount = 0
    """A digest of the code and the data from which the call's arguments came, or 0 if they may vary."""
    is_on_end: bool = False
    """Whether the entry registers a compensation that also runs after success."""
    attempt_index: AttemptIndex | None = None
    """The attempt that has registered the compensation, if the entry is one and that is known."""
    sequence: tuple[Amount, Amount] | None = None
    """The lease's epoch and the write's number, which order the entries of one millisecond, if known."""
    changed_arguments: tuple[Amount, ...] = ()
    """If a step has changed its plain arguments, the digest of each as the step has left it."""
    is_optional: bool = False
    """Whether a re-run may omit the step: it ran in a thread pool, a callback or a stopped handler."""


class CachedEntry(Value):
    """The key and time of a journal entry that a worker keeps in memory."""

    name: Name
    ordinal: Ordinal
    recorded_at: TimestampMs


CachedEntries: TypeAlias = Annotated[tuple[CachedEntry, ...], Meta(max_length=CONFIRMED_ENTRIES_MAX)]


class RetriedTry(Value):
    """The key of the entry for the latest failed try of a step that a waiting handler is retrying."""

    name: Name
    ordinal: Ordinal


RetriedTries: TypeAlias = Annotated[tuple[RetriedTry, ...], Meta(max_length=FAILING_CALLS_MAX)]
WaitingCalls: TypeAlias = Annotated[tuple[Amount, ...], Meta(max_length=WAITING_CALLS_MAX)]


class NewSleep(Value):
    """The journal key of a sleep that is not recorded yet."""

    name: Name
    ordinal: Ordinal
    full_name: Text = ""
    """The name with its whole path, if ``name`` is its digest."""


class JournalPage(Value):
    """The entries in a run's current journal, in the order in which they were recorded."""

    entries: tuple[JournalEntry, ...] = ()
    generation: Amount = 0
    total: Amount | None = None
    """The number of entries in the whole journal, including internal entries, if it was requested."""
    is_masked: bool = False
    """Whether a server has masked secrets in these entries. It never does so for a worker."""


class StepRecorded(Outcome, tag="Recorded"):
    """The entry is in the journal. If the key was already recorded, ``entry`` is the existing entry."""

    entry: JournalEntry
    must_stop: bool = False
    """Whether the handler must stop so that a pending rollback can start."""
    era: Amount = 0
    """The store's era, if the entry stands for the write's number; see ``FenceWrites.accepts_era``."""


RecordStepResult: TypeAlias = StepRecorded


class RecordStepArgs(Command[RecordStepResult]):
    """Record a step's result in the journal. Requires the run's lease."""

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    name: Name
    ordinal: Ordinal
    value: StepValue
    took_ms: Amount | None = None
    """How long the step ran, in milliseconds."""
    age_ms: Amount = 0
    """The time since the step ended. A failure is recorded only when the handler makes its next call."""
    compensation: CompensationState | None = None
    ends_group: Name | None = None
    """The label of a group of concurrent branches, such as a race, whose outcome this entry records.

    Any waits that are still open in the group are closed.
    """
    unused_signals: Annotated[tuple[Amount, ...], Meta(max_length=SIGNALS_PER_EXECUTION_MAX)] = ()
    """The sequence numbers of signals that went unused because the receiving branches lost a race.

    These signals are returned to the execution's mailbox, where later waits can receive them.
    """
    given_up: Annotated[tuple[Name, ...], Meta(max_length=SIGNALS_PER_EXECUTION_MAX)] = ()
    """The waits that the handler has abandoned, as waitpoint ids or as labels of groups of waits.

    They are closed in the same commit that records this entry.
    """
    fingerprint: Amount = 0
    """A digest of the step's name and its plain-data arguments."""
    withdrawn_question: WaitpointId | None = None
    """The waitpoint id of a question that the handler has withdrawn in order to ask a revised version.

    The waitpoint is closed, and an answer to the withdrawn question is not delivered to any other wait.
    """
    role: OptionalName = ""
    """The entry's meaning; see ``JournalEntry.role``."""
    full_name: Text = ""
    """The name with its whole path, if ``name`` is its digest."""
    follows_state: bool = False
    """Whether the handler has read its lock's state, so that the entry may depend on it."""
    changed_call: ChangedCall | None = None
    """The call to report in a ``call_changed`` event, unless this entry is already recorded."""
    basis: Amount = 0
    """See ``JournalEntry.basis``."""
    drifted_calls: Annotated[tuple[DriftedCall, ...], Meta(max_length=DRIFTED_CALLS_MAX)] = ()
    """The calls to report in ``drift`` events, unless this entry is already recorded."""
    doubtful_compensation: OptionalName = ""
    """The name to report in an event of this name, if a compensation has run after a cut task group."""
    is_on_end: bool = False
    """See ``JournalEntry.is_on_end``."""
    is_repeatable: bool = False
    """Whether the compensation that has run is an ``on_end`` function from before the first step or wait."""
    received_signals: Amount = 0
    """With a compensation that has run, the number of signals that the journal's waits have received."""
    changed_arguments: Annotated[tuple[Amount, ...], Meta(max_length=CHANGED_ARGUMENTS_MAX)] = ()
    """See ``JournalEntry.changed_arguments``."""
    is_optional: bool = False
    """See ``JournalEntry.is_optional``."""
    is_cleanup: bool = False
    """Whether a stopped handler has run the step in a clean-up block."""
    undone_step: UndoneStep | None = None
    """The step to report in a ``step_undone`` event, unless this entry is already recorded."""
    background_failure: BackgroundFailure | None = None
    """The failure to report in an event of this name, unless this entry is already recorded."""


class RecordSleepArgs(Command[RecordStepResult]):
    """Record a sleep's wake-up time in the journal. Requires the run's lease."""

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    name: Name
    ordinal: Ordinal
    wake_at: TimestampMs
    failed_try: FailedTry | None = None
    took_ms: Amount | None = None
    """How long the failed try ran, in milliseconds."""
    process: ProcessUsage | None = None
    """The resource usage of a try that ran in a subprocess.

    If set, the journal entry only records this usage and does not represent a real sleep.
    """
    role: OptionalName = ""
    """The entry's meaning; see ``JournalEntry.role``."""
    full_name: Text = ""
    """The name with its whole path, if ``name`` is its digest."""
    value: StepValue | None = None
    """The exception of the failed try, if its step has a deadline."""
    needs_format_5: bool = False
    """Whether the entry belongs to a step with options that workers of earlier formats do not know."""


class ReadJournalArgs(Command[JournalPage]):
    """Read a run's current journal."""

    execution_id: ExecutionId
    with_order: bool = False
    """Whether to include the internal entries that record the order of concurrent calls."""
    since: TimestampMs = 0
    """Leave out the entries that were recorded before this time."""
    with_total: bool = False
    """Whether to count the entries of the whole journal."""


class StepInfo(Value):
    """A journal entry without its value."""

    name: str
    ordinal: Ordinal
    recorded_at: TimestampMs


class StepsPage(Value):
    """A page of journal entries without their values, sorted by recording time (to the millisecond)."""

    steps: tuple[StepInfo, ...]
    next_cursor: str | None = None


class ListStepsArgs(Command[StepsPage]):
    """List the current journal's entries recorded at or after ``since``, without loading their values."""

    execution_id: ExecutionId
    since: TimestampMs = 0
    cursor: Text | None = None
