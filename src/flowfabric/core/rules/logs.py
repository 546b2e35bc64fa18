"""Storing an execution's log records, each once and within bounds."""

import zlib
from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.logs import (
    LOG_ATTEMPTS_MAX,
    LOG_RECORDS_MAX,
    AppendLogsArgs,
    LogsAppended,
    NewLogRecord,
)
from flowfabric.core.records import AttemptLog, Execution, Key, LogMark, RunLog, StoredLogRecord, key_for
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.work import Frame, Trim, Work

MARKS_KEPT: Final = 128
"""The number of marks that are kept from the start of a log, and also from its end.

A worker recognises the repeats in between by itself; see ``flowfabric.task.leases.logs``.
"""
LEASES_KEPT: Final = 8


def _reads(args: AppendLogsArgs) -> tuple[Key, ...]:
    return key_for(Execution, args.execution_id), key_for(RunLog, args.execution_id)


@rule(AppendLogsArgs, subject=no_subject, reads=_reads)
def append_logs(work: Work, args: AppendLogsArgs) -> LogsAppended:
    """Append the log records that are neither sent again nor logged again by a re-run.

    Raises:
        ExecutionNotFound: the execution does not exist.
        StaleLease: the execution has never had this lease or attempt.
    """
    execution = work.execution(args.execution_id)
    if not 0 < args.lease_epoch <= execution.lease_epoch or args.attempt_index >= execution.attempt_count:
        raise errors.StaleLease(execution_id=args.execution_id, current_epoch=execution.lease_epoch)
    log = work.read(RunLog, args.execution_id) or RunLog(execution_id=args.execution_id)
    received = dict(log.received)
    before = received.get(args.lease_epoch, 0)
    unseen = args.records[max(0, before - args.first) :]
    if not unseen:
        return LogsAppended()
    log = work.edit(log)
    received[args.lease_epoch] = args.first + len(args.records)
    log.received = tuple(sorted(received.items())[-LEASES_KEPT:])
    log.dropped += max(0, args.first - before)
    if new := _without_repeats(log, unseen, args.attempt_index):
        _append(work, log, new, args.attempt_index)
    return LogsAppended()


def _without_repeats(log: RunLog, records: Sequence[NewLogRecord], attempt_index: int) -> list[NewLogRecord]:
    """Return the records that no earlier run has logged, and mark them. ``log`` must be an editable copy."""
    marks, new = {mark.place: mark for mark in log.marks}, []
    for record in records:
        if record.place:
            checksum, known = zlib.crc32(record.message.encode()), marks.get(record.place)
            marks[record.place] = LogMark(record.place, checksum, attempt_index)
            is_known = known and (known.attempt_index == attempt_index or known.checksum == checksum)
            if is_known and not record.is_new:
                continue
        new.append(record)
    ordered = tuple(marks.values())
    log.marks = ordered[:MARKS_KEPT] + ordered[MARKS_KEPT:][-MARKS_KEPT:]
    return new


def _append(work: Work, log: RunLog, records: Sequence[NewLogRecord], attempt_index: int) -> None:
    attempts = {attempt.attempt_index: attempt for attempt in log.attempts}
    own, stream = attempts.get(attempt_index, AttemptLog(attempt_index)), log.stream(attempt_index)
    if attempt_index not in attempts and len(attempts) == LOG_ATTEMPTS_MAX:
        if attempt_index < min(attempts):
            log.dropped += len(records)
            return
        oldest = attempts.pop(min(attempts))
        log.dropped += oldest.last - oldest.first + 1
        work.trim(Trim(log.stream(oldest.attempt_index), 0))
    for number, record in enumerate(records, own.last + 1):
        # Batches take different times to arrive, which must not make the timestamps run backwards.
        log.last_at = max(log.last_at, work.now - record.age_ms)
        stored = StoredLogRecord(
            log.last_at,
            record.severity,
            record.level,
            record.logger,
            record.message,
            record.step,
            record.step_digest,
        )
        work.append(Frame(stream, number, 0, msgspec.msgpack.encode(stored)))
    last = own.last + len(records)
    first = max(own.first, last - LOG_RECORDS_MAX + 1)
    if first > own.first:
        log.dropped += first - own.first
        work.trim(Trim(stream, LOG_RECORDS_MAX))
    attempts[attempt_index] = replace(own, first=first, last=last)
    log.attempts = tuple(attempts[index] for index in sorted(attempts))
