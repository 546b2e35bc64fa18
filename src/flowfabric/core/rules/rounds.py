"""Deleting the records of an execution's earlier rounds.

Invariants:

- A record is deleted only after its ``last_round``. An unread signal and an open request are never deleted.
- A sender may repeat a call whose response was lost, so a signal's keys, a reply, and a waitpoint with a link
  stay for ``LINGER_MS`` longer.
"""

from typing import Final

from msgspec.structs import replace

from flowfabric.contracts.limits import SIGNAL_DEDUP_TTL_MS
from flowfabric.contracts.replies import REQUEST_CATEGORY
from flowfabric.core.commands import ForgetRoundRecordsArgs, Settled
from flowfabric.core.records import (
    ChildGroup,
    Dedup,
    Execution,
    JournalRecord,
    PastAttempt,
    Record,
    Reply,
    RoundRecord,
    Signal,
    Traceback,
    Waitpoint,
)
from flowfabric.core.registry import execution_subject, no_subject, rule
from flowfabric.core.rules.shared.mailbox import MAILBOX, find_mailbox, is_discarded
from flowfabric.core.rules.shared.mailbox_pages import signals_in
from flowfabric.core.rules.shared.shares import gather
from flowfabric.core.rules.signals.deliver import dedup_identities
lazy from flowfabric.core.work import Work

LINGER_MS: Final = SIGNAL_DEDUP_TTL_MS


@rule(ForgetRoundRecordsArgs, subject=no_subject, reads=lambda args: (execution_subject(args), *args.keys))
def forget_round_records(work: Work, args: ForgetRoundRecordsArgs) -> Settled:
    """Delete those of the given records that the current round does not need."""
    # An outdated copy only spares more records, so a busy execution need not conflict with each batch.
    execution = work.read_unchecked(Execution, args.execution_id)
    if execution is None or execution.round is None:
        return Settled(action="gone")
    records = [
        record
        for record in filter(None, map(work.peek, dict.fromkeys(args.keys)))
        if record.identity.startswith(f"{args.execution_id}/") and _is_past(execution, record)
    ]
    if signals := [record for record in records if isinstance(record, Signal)]:
        _forget_signals(work, execution, signals)
    for record in records:
        if not isinstance(record, Signal):
            _forget(work, execution, record)
    if args.swept is not None:
        _note_sweep(work, args.execution_id, *args.swept)
    return Settled(action="forgotten")


def _is_past(execution: Execution, record: Record) -> bool:
    match record:
        case JournalRecord():
            return record.generation < execution.journal_generation
        case PastAttempt():
            return record.attempt.attempt_index < execution.first_attempt
        case Traceback():
            return record.attempt_index < execution.first_attempt
    return isinstance(record, RoundRecord) and record.last_round < execution.restart_count


def _forget_signals(work: Work, execution: Execution, signals: list[Signal]) -> None:
    mailbox, current = find_mailbox(work, execution), execution.restart_count
    unread = set() if mailbox is None else {one.sequence for one in signals_in(work, mailbox)}
    requests = [one for one in signals if one.signal_category == REQUEST_CATEGORY]
    replies = work.read_all(Reply, [f"{one.execution_id}/{one.signal_id}" for one in requests])
    # A request's key must find its reply for as long as that is open or kept.
    asked = {reply.signal_id for reply in replies if reply and not 0 < reply.last_round < current}
    done = []
    for signal in signals:
        if signal.sequence in unread:
            work.edit(signal).last_round = 0  # No sweep meets it again until a round has read it.
        elif signal.signal_id in asked:
            work.edit(signal).last_round = current
        else:
            work.remove(signal)
            done.append(signal)
    # An earlier batch may have swept the reply, which its key must not outlast.
    left_ms = {reply.signal_id: reply.forget_at - work.now for reply in replies if reply and reply.forget_at}
    linger_ms = {
        one.signal_id.encode(): 0
        if is_discarded(work, execution, one)
        else left_ms.get(one.signal_id, LINGER_MS)
        for one in done
    }
    for dedup in work.read_all(Dedup, [name for one in done for name in dedup_identities(execution, one)]):
        if dedup is not None and dedup.value in linger_ms:
            work.edit(dedup).expires_at = min(dedup.expires_at, work.now + linger_ms[dedup.value])


def _is_kept(work: Work, execution: Execution, record: RoundRecord) -> bool:
    """Return whether a record of an earlier round is still in use."""
    match record:
        case Waitpoint():
            return record.close_reason == MAILBOX
        case Reply():
            return record.answered_at is None
        case ChildGroup():
            has_queue = record.concurrency and record.started < record.submitted and not record.is_stopped
            return bool(has_queue) or any(work.read_all(Execution, execution.fork_ids))
    return False


def _forget(work: Work, execution: Execution, record: Record) -> None:
    if not isinstance(record, RoundRecord):
        work.remove(record)
    elif record.forget_at is not None:
        if record.forget_at <= work.now:
            work.remove(record)
    elif _is_kept(work, execution, record):
        if record.last_round:
            work.edit(record).last_round = 0  # It now stays as long as the execution.
    elif isinstance(record, Reply) or (
        isinstance(record, Waitpoint) and (record.question or record.lifetime)
    ):
        work.edit(record).forget_at = work.now + LINGER_MS
    else:
        if isinstance(record, ChildGroup):
            gather(work, record)
        work.remove(record)


def _note_sweep(work: Work, execution_id: str, journals: int, attempts: int) -> None:
    execution = work.read(Execution, execution_id)
    if execution is not None and (last := execution.round) is not None:
        sweep_at = None if journals == execution.journal_generation else work.now
        work.edit(execution).round = replace(
            last, swept_journals=journals, swept_attempts=attempts, sweep_at=sweep_at
        )
