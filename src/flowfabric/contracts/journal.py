"""The journal: what handlers that run again have done already, by name and ordinal."""

from __future__ import annotations

from typing import Annotated, Final, TypeAlias

from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.ids import (
    Amount,
    AttemptIndex,
    ExecutionId,
    LeaseFence,
    Name,
    Text,
    TimestampMs,
    WaitpointId,
)
from flowfabric.contracts.limits import (
    BRANCH_WAITS_MAX,
    JOURNAL_BYTES_MAX,
    SIGNALS_PER_EXECUTION_MAX,
    U32_MAX,
)
from flowfabric.contracts.signals import ResumeSignal
from flowfabric.contracts.words import Word

JOURNAL_FORMAT: Final = 3
"""The store format whose rules name the branches in new journals."""

Ordinal: TypeAlias = Annotated[int, Meta(ge=0, le=U32_MAX)]
StepValue: TypeAlias = Annotated[bytes, Meta(max_length=JOURNAL_BYTES_MAX)]


class JournalKind(Word):
    """What a journal entry remembers."""

    STEP = "step"
    WAIT = "wait"
    SLEEP = "sleep"


class CompensationState(Word):
    """What a journal entry says about a compensation."""

    REGISTERED = "registered"
    DONE = "done"


class FailedTry(Value):
    """One try of a step that has failed. It is recorded as the sleep until the next one."""

    step: Name
    number: Amount
    """Which try of its series it was, from 1."""
    series: Annotated[tuple[Amount, ...], Meta(max_length=BRANCH_WAITS_MAX)] = ()
    """The same for all tries that count against one limit."""
    error: Text
    is_last: bool = False
    """Whether its error has reached the handler."""
    is_hinted: bool = False
    """Whether the error has named the time of the next try."""


class ProcessUsage(Value):
    """What one try has used of a process. Of one that was killed, only the id is known."""

    pid: Amount
    cpu_ms: Amount | None = None
    peak_bytes: Amount | None = None

    def __str__(self) -> str:
        cpu = "killed" if self.cpu_ms is None else f"{self.cpu_ms / 1_000:g} s of CPU"
        memory = "" if self.peak_bytes is None else f", {self.peak_bytes >> 20} MiB at most"
        return f"pid {self.pid}, {cpu}{memory}"


class JournalEntry(Value):
    """One thing that a handler has done; ``ordinal`` counts the uses of the name."""

    name: str
    ordinal: Ordinal
    kind: JournalKind
    value: bytes | None = None
    recorded_at: TimestampMs
    wake_at: TimestampMs | None = None
    signals: tuple[ResumeSignal, ...] = ()
    timed_out: bool = False
    """Whether a wait ended because its deadline struck."""
    is_checked: bool = False
    """Whether the signals of a wait had the type that it asked for when they were accepted."""
    started_at: TimestampMs | None = None
    """When a step began; of one that was tried several times, when this try did."""
    failed_try: FailedTry | None = None
    compensation: CompensationState | None = None
    process: ProcessUsage | None = None
    fingerprint: Amount = 0
    """A digest of a step's name and plain arguments; 0 if there is none."""


class JournalPage(Value):
    """Every entry of the current generation, in the order in which they were recorded."""

    entries: tuple[JournalEntry, ...] = ()
    generation: Amount = 0


class StepRecorded(Outcome, tag="Recorded"):
    """The entry is in the journal; it is the earlier one when it had been recorded before."""

    entry: JournalEntry
    must_stop: bool = False
    """Whether a rollback waits for the handler to stop."""


RecordStepResult: TypeAlias = StepRecorded


class RecordStepArgs(Command[RecordStepResult]):
    """Record a step's result, under the fence."""

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    name: Name
    ordinal: Ordinal
    value: StepValue
    took_ms: Amount | None = None
    """For how long the step has run."""
    compensation: CompensationState | None = None
    ends_group: Name | None = None
    """A group of branches that is over with this entry, so that its waits are closed."""
    unused_signals: Annotated[tuple[Amount, ...], Meta(max_length=SIGNALS_PER_EXECUTION_MAX)] = ()
    """The sequence numbers of signals that its losers have received. They go back to the mailbox."""
    given_up: Annotated[tuple[Name, ...], Meta(max_length=SIGNALS_PER_EXECUTION_MAX)] = ()
    """Further groups of waits, and ids of waitpoints, that are closed with this entry."""
    fingerprint: Amount = 0
    """A digest of the step's name and plain arguments."""
    withdrawn_question: WaitpointId | None = None
    """The waitpoint of a question that has changed. It is closed, and no other wait gets its answers."""


class RecordSleepArgs(Command[RecordStepResult]):
    """Record when a sleep ends, under the fence."""

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    name: Name
    ordinal: Ordinal
    wake_at: TimestampMs
    failed_try: FailedTry | None = None
    took_ms: Amount | None = None
    """For how long that try has run."""
    process: ProcessUsage | None = None
    """Makes it the record of a try in a process, which nobody waits for."""


class ReadJournalArgs(Command[JournalPage]):
    """Read the journal of the current generation."""

    execution_id: ExecutionId
    with_order: bool = False
    """Include the entries in which workers record the order of concurrent calls."""


class StepInfo(Value):
    """A journal entry without its value."""

    name: str
    ordinal: Ordinal
    recorded_at: TimestampMs


class StepsPage(Value):
    """Journal entries by the millisecond in which they were recorded."""

    steps: tuple[StepInfo, ...]
    next_cursor: str | None = None


class ListStepsArgs(Command[StepsPage]):
    """List what the current journal has recorded from an instant on, without loading any value."""

    execution_id: ExecutionId
    since: TimestampMs = 0
    cursor: Text | None = None
