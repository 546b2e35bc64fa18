"""An execution's mailbox, which buffers signals that were sent by name before a matching wait began.

Invariants:

- The n-th wait for a name receives the n-th signal with that name, in order of arrival.
- If an execution ends during a wait, the signals that the wait received but did not use move to the mailbox.
  When an execution ends, it reports all signals left in its mailbox.
- An answer sent to a question's waitpoint, or through a link, is never delivered to another waitpoint.
- A restart keeps the mailbox, and so does a replay with the journal. Any other replay starts an empty one,
  unless the execution has restarted, because its input then builds on signals whose keys must stay.
"""

import uuid
from collections.abc import Iterable, Sequence
from functools import lru_cache
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.conditions import ResumeCondition
from flowfabric.contracts.states import WaitpointState
from flowfabric.core.conditions import Arrival, Satisfiers, awaits
from flowfabric.core.questions import is_approval
from flowfabric.core.records import BufferedSignal, Execution, Signal, Waitpoint
from flowfabric.core.rules.shared.mailbox_pages import count_by_name, has_signal, remove_signal, signals_in
lazy from flowfabric.core.work import Work

MAILBOX: Final = "mailbox"
"""The waitpoint key and close reason of the closed waitpoint record that stores a mailbox."""

NAMES_REPORTED_MAX: Final = 10

_MAILBOXES: Final = uuid.UUID("1a5c740c-172a-4f75-9b41-73efad1e4607")


@lru_cache(1_024)
def mailbox_identity(execution_id: str, generation: int) -> str:
    """Return the record identity of the mailbox for one ``Execution.mailbox_generation``."""
    return f"{execution_id}/{uuid.uuid5(_MAILBOXES, f'{execution_id}/{generation}')}"


def find_mailbox(work: Work, execution: Execution) -> Waitpoint | None:
    """Return the execution's mailbox, read-only, or None. Most executions have no mailbox."""
    identity = mailbox_identity(execution.execution_id, execution.mailbox_generation)
    return (work.read if execution.has_mailbox else work.read_new)(Waitpoint, identity)


def is_discarded(work: Work, execution: Execution, signal: Signal) -> bool:
    """Return whether a replay of a restarted execution has discarded the journal that read a signal."""
    if execution.round is None or signal.journal_generation not in execution.round.discarded_journals:
        return False
    mailbox = find_mailbox(work, execution)
    return mailbox is None or not has_signal(work, mailbox, signal.sequence)


def unread_names(mailbox: Waitpoint | None) -> tuple[str, ...]:
    """Return up to ``NAMES_REPORTED_MAX`` distinct names of the signals in a mailbox, for display."""
    return tuple(count_by_name(mailbox))[:NAMES_REPORTED_MAX]


def open_mailbox(work: Work, execution: Execution) -> Waitpoint:
    """Return an editable copy of the execution's mailbox, creating the mailbox if necessary.

    A mailbox is stored as a closed waitpoint without a token, so it cannot be used for a wait, and releases
    without mailbox support ignore it.
    """
    existing = find_mailbox(work, execution)
    if not execution.has_mailbox:
        work.edit(execution).has_mailbox = True
    if existing is not None:
        return work.edit(existing)
    identity = mailbox_identity(execution.execution_id, execution.mailbox_generation)
    mailbox = Waitpoint(
        execution_id=execution.execution_id,
        waitpoint_id=identity.rpartition("/")[2],
        waitpoint_key=MAILBOX,
        attempt_index=0,
        state=WaitpointState.CLOSED,
        token_kid="",
        token_digest="",
        created_at=work.now,
        closed_at=work.now,
        close_reason=MAILBOX,
    )
    work.add(mailbox)
    return mailbox


def take_from_mailbox(work: Work, execution: Execution, signal: BufferedSignal, waitpoint: Waitpoint) -> None:
    """Remove a signal from the mailbox, and record on the signal which waitpoint consumed it."""
    remove_signal(work, open_mailbox(work, execution), signal)
    record = work.read(Signal, f"{execution.execution_id}/{signal.sequence}")
    assert record is not None
    record = work.edit(record)
    record.waitpoint_id, record.waitpoint_key = waitpoint.waitpoint_id, waitpoint.waitpoint_key
    record.last_round, record.journal_generation = execution.restart_count, execution.journal_generation


def move_to_mailbox(
    work: Work, execution: Execution, waitpoint_key: str, signals: Iterable[BufferedSignal]
) -> None:
    """Move the unconsumed signals of a closing waitpoint to the mailbox."""
    unused = tuple(replace(signal, waitpoint_key=waitpoint_key) for signal in signals)
    if unused:
        mailbox = open_mailbox(work, execution)
        mailbox.buffered = tuple(sorted((*mailbox.buffered, *unused), key=attrgetter("sequence")))


def pin_answer(work: Work, execution: Execution, waitpoint: Waitpoint, *, was_open: bool) -> None:
    """Reserve an answer in the mailbox for the question it was sent to, after that question was withdrawn.

    Otherwise the answer could be delivered to the next question with the same name.
    """
    name = None if waitpoint.question is None or is_approval(waitpoint) else waitpoint.question.name
    mailbox = find_mailbox(work, execution)
    if name is None or mailbox is None:
        return
    for signal in signals_in(work, mailbox, (name,)):
        is_for_question = was_open or signal.waitpoint_key == waitpoint.waitpoint_key
        if signal.signal_name == name and is_for_question and not signal.only_for:
            remove_signal(work, work.edit(mailbox), signal)
            pinned = replace(signal, only_for=waitpoint.waitpoint_id)
            move_to_mailbox(work, execution, signal.waitpoint_key, (pinned,))
            return


def waitpoint_for(
    signal: BufferedSignal,
    condition: ResumeCondition,
    satisfiers: Satisfiers,
    waitpoints: Sequence[Waitpoint],
    *,
    is_early: bool = False,
) -> Waitpoint | None:
    """Choose the waitpoint for a signal that was sent by name, or return None if none accepts it.

    In order of preference: the waitpoint that held the signal before, a waitpoint that requires the signal's
    name, a waitpoint whose key equals that name, and a waitpoint that accepts any signal.

    Args:
        signal: the signal to route.
        condition: the resume condition of the waitpoints' suspension.
        satisfiers: the progress made so far towards meeting the condition.
        waitpoints: the candidate waitpoints, highest priority first.
        is_early: whether the signal was accepted before the wait began. It is then too late to ask the sender
            which waitpoint was meant, so an ambiguous signal goes to the first candidate.

    Raises:
        InvalidInput: several open waitpoints accept any signal, and none has the signal's name as its key.
    """
    accepting = [waitpoint for waitpoint in waitpoints if _accepts(waitpoint, signal, condition, satisfiers)]
    for candidates in (
        [waitpoint for waitpoint in accepting if waitpoint.waitpoint_key == signal.waitpoint_key],
        [waitpoint for waitpoint in accepting if waitpoint.required_signal_names],
        [waitpoint for waitpoint in accepting if waitpoint.waitpoint_key == signal.signal_name],
    ):
        if candidates:
            return candidates[0]
    if len(accepting) > 1 and not is_early:
        keys = ", ".join(sorted(waitpoint.waitpoint_key for waitpoint in accepting))
        raise errors.InvalidInput(
            field="signal_name", value=repr(signal.signal_name), rule=f"one waitpoint's key of: {keys}"
        )
    return accepting[0] if accepting else None


def _accepts(
    waitpoint: Waitpoint, signal: BufferedSignal, condition: ResumeCondition, satisfiers: Satisfiers
) -> bool:
    # A signal that was sent before the approval was requested does not count as an answer.
    if is_approval(waitpoint):
        return False
    if signal.only_for not in ("", waitpoint.waitpoint_id):
        return False
    names = waitpoint.required_signal_names
    if waitpoint.state != WaitpointState.ACTIVE or (names and signal.signal_name not in names):
        return False
    return awaits(condition, satisfiers, arrival_of(signal, waitpoint))


def buffered_signal(signal: Signal) -> BufferedSignal:
    """Convert a stored signal to the compact form that is buffered for a later wait."""
    return BufferedSignal(
        sequence=signal.sequence,
        signal_id=signal.signal_id,
        signal_name=signal.signal_name,
        source_type=signal.source_type,
        source_identity=signal.source_identity,
        only_for=signal.only_for,
    )


def arrival_of(signal: BufferedSignal, waitpoint: Waitpoint) -> Arrival:
    """Return the fields of a signal and its waitpoint that are needed to evaluate a resume condition."""
    return Arrival(
        signal_id=signal.signal_id,
        signal_name=signal.signal_name,
        source_type=signal.source_type,
        source_identity=signal.source_identity,
        waitpoint_id=waitpoint.waitpoint_id,
        waitpoint_key=waitpoint.waitpoint_key,
    )
