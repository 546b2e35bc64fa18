"""The mailbox of an execution: signals that were sent by name while nothing waited for them.

The rules this module keeps:

- The n-th wait for a name gets the n-th signal of that name, in the order of their arrival.
- Work that ends while it waits leaves here what it has received and not used. Its end reports all that
  is left.
- An answer that was sent to a question's waitpoint, or through a link, is never taken by another waitpoint.
- The mailbox belongs to one generation of the journal: a replay that keeps the journal finds what was
  left in it, any other replay finds an empty one.
"""

from __future__ import annotations

import uuid
from functools import lru_cache
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.states import WaitpointState
from flowfabric.core.conditions import Arrival, awaits
from flowfabric.core.questions import is_approval
from flowfabric.core.records import BufferedSignal, Signal, Waitpoint

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from flowfabric.contracts.conditions import ResumeCondition
    from flowfabric.core.conditions import Satisfiers
    from flowfabric.core.records import Execution
    from flowfabric.core.work import Work

MAILBOX: Final = "mailbox"
"""Why the mailbox is closed for all who would use it as a waitpoint."""

NAMES_REPORTED_MAX: Final = 10

_MAILBOXES: Final = uuid.UUID("1a5c740c-172a-4f75-9b41-73efad1e4607")


@lru_cache(1_024)
def mailbox_identity(execution_id: str, generation: int) -> str:
    """The identity of the record that is the mailbox of one generation of the journal."""
    return f"{execution_id}/{uuid.uuid5(_MAILBOXES, f'{execution_id}/{generation}')}"


def find_mailbox(work: Work, execution: Execution) -> Waitpoint | None:
    """The mailbox, which hardly any execution has; do not change it."""
    identity = mailbox_identity(execution.execution_id, execution.journal_generation)
    return work.read_new(Waitpoint, identity)


def unread_signals(work: Work, execution: Execution) -> tuple[BufferedSignal, ...]:
    """The signals that the execution has accepted and no wait has taken."""
    mailbox = find_mailbox(work, execution)
    return () if mailbox is None else mailbox.buffered


def names_of(signals: Iterable[BufferedSignal]) -> tuple[str, ...]:
    """The first few of their different names, to be shown."""
    return tuple(dict.fromkeys(signal.signal_name for signal in signals))[:NAMES_REPORTED_MAX]


def open_mailbox(work: Work, execution: Execution) -> Waitpoint:
    """The mailbox, as a copy that may be changed; it is made when it is first needed.

    It is stored as a waitpoint that is closed and has no token, so nobody else can wait at it, and
    programs that know no mailbox leave it alone.
    """
    found = find_mailbox(work, execution)
    if found is not None:
        return work.edit(found)
    identity = mailbox_identity(execution.execution_id, execution.journal_generation)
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
    """Hand a signal over to the waitpoint that has waited for it; its record then says so."""
    mailbox = open_mailbox(work, execution)
    mailbox.buffered = tuple(kept for kept in mailbox.buffered if kept.sequence != signal.sequence)
    record = work.read(Signal, f"{execution.execution_id}/{signal.sequence}")
    assert record is not None
    record = work.edit(record)
    record.waitpoint_id, record.waitpoint_key = waitpoint.waitpoint_id, waitpoint.waitpoint_key


def keep_unused(
    work: Work, execution: Execution, waitpoint_key: str, signals: Iterable[BufferedSignal]
) -> None:
    """Keep signals that a waitpoint has received and that no wait has used when it was closed."""
    unused = tuple(replace(signal, waitpoint_key=waitpoint_key) for signal in signals)
    if unused:
        mailbox = open_mailbox(work, execution)
        mailbox.buffered = tuple(sorted((*mailbox.buffered, *unused), key=attrgetter("sequence")))


def hold_answer(work: Work, execution: Execution, waitpoint: Waitpoint, *, was_open: bool) -> None:
    """Keep the answer that was sent by name to a withdrawn question from answering the next one."""
    name = None if waitpoint.question is None or is_approval(waitpoint) else waitpoint.question.name
    for signal in unread_signals(work, execution):
        is_for_it = was_open or signal.waitpoint_key == waitpoint.waitpoint_key
        if signal.signal_name == name and is_for_it and not signal.only_for:
            mailbox, held = open_mailbox(work, execution), replace(signal, only_for=waitpoint.waitpoint_id)
            mailbox.buffered = tuple(held if one == signal else one for one in mailbox.buffered)
            return


def waitpoint_for(
    signal: BufferedSignal,
    condition: ResumeCondition,
    satisfiers: Satisfiers,
    waitpoints: Sequence[Waitpoint],
    *,
    is_early: bool = False,
) -> Waitpoint | None:
    """The waitpoint that a signal is meant for which was sent by name; None if none waits for it.

    The one that had it before comes first, then who asks for the name, then the one whose key it is,
    then the one that takes any signal.

    Args:
        signal: what was sent.
        condition: what the suspension of the waitpoints waits for.
        satisfiers: what has met the condition so far.
        waitpoints: in the order in which they are to be served.
        is_early: whether it was accepted before anything waited, so that nobody can be asked any more
            which waitpoint is meant: then it is the first.

    Raises:
        InvalidInput: several waitpoints that take any signal are open, and none has the name as its key.
    """
    taking = [waitpoint for waitpoint in waitpoints if _takes(waitpoint, signal, condition, satisfiers)]
    for found in (
        [waitpoint for waitpoint in taking if waitpoint.waitpoint_key == signal.waitpoint_key],
        [waitpoint for waitpoint in taking if waitpoint.required_signal_names],
        [waitpoint for waitpoint in taking if waitpoint.waitpoint_key == signal.signal_name],
    ):
        if found:
            return found[0]
    if len(taking) > 1 and not is_early:
        keys = ", ".join(sorted(waitpoint.waitpoint_key for waitpoint in taking))
        raise errors.InvalidInput(
            field="signal_name", value=repr(signal.signal_name), rule=f"one waitpoint's key of: {keys}"
        )
    return taking[0] if taking else None


def _takes(
    waitpoint: Waitpoint, signal: BufferedSignal, condition: ResumeCondition, satisfiers: Satisfiers
) -> bool:
    if is_approval(waitpoint):  # what was sent before the question is no answer to it
        return False
    if signal.only_for not in ("", waitpoint.waitpoint_id):
        return False
    names = waitpoint.required_signal_names
    if waitpoint.state != WaitpointState.ACTIVE or (names and signal.signal_name not in names):
        return False
    return awaits(condition, satisfiers, arrival_of(signal, waitpoint))


def buffered_signal(signal: Signal) -> BufferedSignal:
    """What is kept of a signal that is on record for a wait that may begin."""
    return BufferedSignal(
        sequence=signal.sequence,
        signal_id=signal.signal_id,
        signal_name=signal.signal_name,
        source_type=signal.source_type,
        source_identity=signal.source_identity,
        only_for=signal.only_for,
    )


def arrival_of(signal: BufferedSignal, waitpoint: Waitpoint) -> Arrival:
    """What a condition looks at in a signal that has come to a waitpoint."""
    return Arrival(
        signal_id=signal.signal_id,
        signal_name=signal.signal_name,
        source_type=signal.source_type,
        source_identity=signal.source_identity,
        waitpoint_id=waitpoint.waitpoint_id,
        waitpoint_key=waitpoint.waitpoint_key,
    )
