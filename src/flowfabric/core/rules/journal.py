"""The journal: the stored results of steps, sleeps and waits, which a handler reuses when it re-runs.

An entry's key is (name, ordinal of that name) within the execution's journal generation. An entry is written
once: recording it again returns the first entry. Only a step's latest failed try can be replaced.

Recording an ordinary step checks the execution's version but does not write the execution, so steps do not
conflict with lease renewals.
"""

from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.journal import (
    FORMAT_5,
    CachedEntry,
    CompensationState,
    FailedTry,
    JournalEntry,
    JournalKind,
    RecordSleepArgs,
    RecordStepArgs,
    RecordStepResult,
    StepRecorded,
)
from flowfabric.contracts.keyring import WaitpointToken
from flowfabric.contracts.signals import ResumeSignal
from flowfabric.contracts.suspensions import CreatePendingWaitpointArgs
from flowfabric.core.journal.journal_pointer import parse_journal_pointer
from flowfabric.core.journal.roles import Role, checked_role
from flowfabric.core.records import (
    Execution,
    JournalRecord,
    Key,
    Signal,
    Suspension,
    Waitpoint,
    decoder_of,
    journal_identity,
    key_for,
)
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.shared.mailbox import buffered_signal, find_mailbox, move_to_mailbox, pin_answer
from flowfabric.core.rules.shared.mailbox_pages import has_signal
lazy from flowfabric.core.rules.call_reports import report_calls
lazy from flowfabric.core.rules.rollback.compensations import report_compensations
lazy from flowfabric.core.rules.shared.failing import note_ended_calls, note_failed_try, note_progress
lazy from flowfabric.core.rules.shared.fencing import acknowledge_by_era, check_lease, fenced, is_stopping
lazy from flowfabric.core.rules.shared.locks import note_use_of_state
lazy from flowfabric.core.rules.shared.lost_steps import note_entry
lazy from flowfabric.core.rules.shared.transitions import close_waitpoints, reset_lost_leases
lazy from flowfabric.core.work import Work

TIMED_OUT: Final = "timed_out"
"""The prefix of the close reason of a suspension that timed out."""
CLEANUP_ROLES: Final = (Role.STEP, Role.CHILDREN, Role.SUBMISSION, Role.RUN_CALL)
"""The roles of the entries that count as clean-up work: steps, children, submissions and calls to runs."""
GIVEN_UP: Final = "given_up"
"""The close reason of a waitpoint that the handler has stopped waiting on."""
NAMED_BYTES_MAX: Final = 65_536
"""The size of the largest value whose entry a fence may name. Commands that commit nothing load the entry."""

_encode = msgspec.msgpack.Encoder().encode
_encode_json = msgspec.json.Encoder().encode


def _reads(args: RecordStepArgs | RecordSleepArgs) -> tuple[Key, ...]:
    return (key_for(Execution, args.execution_id),)


@rule(RecordStepArgs, subject=no_subject, reads=_reads)
def record_step(work: Work, args: RecordStepArgs) -> RecordStepResult:
    """Record a step's result in the journal. If the step is already recorded, keep the first result.

    Raises:
        ExecutionNotFound: the execution does not exist.
        ExecutionNotActive, LeaseRevoked, StaleLease: the caller does not hold the lease.
        JournalMismatch: the journal key holds a wait, a sleep, or an entry with another role.
        InvalidInput: the role is not that of a step's entry.
    """
    return _record(work, args, JournalKind.STEP, value=args.value)


@rule(RecordSleepArgs, subject=no_subject, reads=_reads)
def record_sleep(work: Work, args: RecordSleepArgs) -> RecordStepResult:
    """Record a sleep's wake-up time in the journal. If the sleep is already recorded, keep the first time.

    Raises:
        ExecutionNotFound: the execution does not exist.
        ExecutionNotActive, LeaseRevoked, StaleLease: the caller does not hold the lease.
        JournalMismatch: the journal key holds a step, a wait, or an entry with another role.
        InvalidInput: the role is not that of a sleep's entry.
    """
    recorded = _record(
        work, args, JournalKind.SLEEP, value=args.value, wake_at=args.wake_at, failed_try=args.failed_try
    )
    if args.needs_format_5 and (execution := work.execution(args.execution_id)).worker_format < FORMAT_5:
        work.edit(execution).needs_format_5 = True
    return recorded


def _record(  # noqa: C901 - every step passes here, so each condition spares it a call
    work: Work,
    args: RecordStepArgs | RecordSleepArgs,
    kind: JournalKind,
    *,
    value: bytes | None = None,
    wake_at: int | None = None,
    failed_try: FailedTry | None = None,
) -> StepRecorded:
    execution = work.execution(args.execution_id)
    must_stop = is_stopping(execution)
    lease, attempt = (check_lease if must_stop else fenced)(work, execution, args.fence)
    if attempt.attempt_index != args.attempt_index:
        raise errors.StaleLease(execution_id=args.execution_id, current_epoch=lease.epoch)
    role = checked_role(args.role, kind)
    entry, era = _entry_at(work, execution, args.name, args.ordinal), 0
    if entry is None or (failed_try and entry.failed_try and failed_try.omitted > entry.failed_try.omitted):
        step, sleep = (args, None) if isinstance(args, RecordStepArgs) else (None, args)
        ended_at = max(work.now - step.age_ms, lease.acquired_at) if step and step.age_ms else work.now
        entry = JournalRecord(
            execution_id=execution.execution_id,
            generation=execution.journal_generation,
            input_revision=execution.input_revision,
            name=args.name,
            ordinal=args.ordinal,
            kind=kind,
            recorded_at=work.now,
            sequence=_sequence(work, execution),
            value=value,
            wake_at=wake_at,
            failed_try=failed_try,
            compensation=None if step is None else step.compensation,
            process=None if sleep is None else sleep.process,
            fingerprint=0 if step is None else step.fingerprint,
            basis=0 if step is None else step.basis,
            changed_arguments=() if step is None else step.changed_arguments,
            is_optional=step is not None and step.is_optional,
            started_at=None if args.took_ms is None else max(ended_at - args.took_ms, lease.acquired_at),
            ended_at=None if ended_at == work.now else ended_at,
            role=role,
            full_name=args.full_name,
        )
        if step is not None and step.follows_state:
            entry.follows_state = True
            note_use_of_state(work, execution)
        work.add(entry)
        if entry.compensation is CompensationState.REGISTERED:
            entry.is_on_end = step is not None and step.is_on_end
            entry.attempt_index = args.attempt_index
            _count_compensation(work, work.edit(execution), entry)
        if step is not None:
            _apply_step_effects(work, execution, step)
        if execution.has_shielded:
            note_entry(work, execution, entry)
        if (failed_try or execution.failing) and not must_stop:
            _update_failing(work, args, entry)
        if execution.expects_compensation or execution.rollback:
            _update_cleanup(work, work.execution(args.execution_id), role, step)
        if execution.has_unchecked_input and execution.rollback is None:
            work.edit(execution).has_unchecked_input = False
        if execution.lost_leases and entry.process is None and role not in (Role.CAUGHT_UP, Role.ENDING):
            reset_lost_leases(work.edit(execution))
        if failed_try is None and len(value or b"") <= NAMED_BYTES_MAX:
            era = acknowledge_by_era(work)
    elif entry.kind != kind or (role and entry.role and entry.role != role):
        raise errors.JournalMismatch(
            name=args.name,
            ordinal=args.ordinal,
            recorded_kind=entry.role or entry.kind,
            requested_kind=role or kind,
        )
    return StepRecorded(entry=journal_entry(entry), must_stop=must_stop, era=era)


def _update_cleanup(work: Work, execution: Execution, role: str, step: RecordStepArgs | None) -> None:
    """Update ``expects_cleanup``, ``has_seen_cleanup`` and ``has_cleaned_up`` for a new entry."""
    if execution.is_opening and role in (Role.STEP, Role.SLEEP, Role.TRY):
        execution = work.edit(execution)
        execution.expect_cleanup(is_expected=False)
    if execution.has_seen_cleanup and role in (*CLEANUP_ROLES, Role.FAILURE):
        execution = work.edit(execution)
        execution.has_seen_cleanup = False  # The handler has reached the block, or may have left it.
    is_in_rerun = execution.rollback is not None and not is_stopping(execution)
    is_cleanup = role in CLEANUP_ROLES and (is_in_rerun or (step is not None and step.is_cleanup))
    if is_cleanup and not (execution.has_cleaned_up or execution.compensations):
        work.edit(execution).has_cleaned_up = True


def _update_failing(work: Work, args: RecordStepArgs | RecordSleepArgs, entry: JournalRecord) -> None:
    """Note what a new entry shows: a failed try, the end of failing calls, or the handler's progress."""
    if isinstance(args, RecordStepArgs):
        labels = filter(None, (f"{args.name}[{args.ordinal}]", args.ends_group, *args.given_up))
        note_ended_calls(work, work.execution(args.execution_id), labels)
    elif args.failed_try is not None:
        note_failed_try(work, work.execution(args.execution_id), entry)
    if entry.role in (Role.STEP, Role.SLEEP):
        note_progress(work, work.execution(args.execution_id))


def _sequence(work: Work, execution: Execution) -> tuple[int, int] | None:
    """Return a new entry's place among the numbered writes, or None if it is concurrent with them."""
    if work.presented_writes is not None:
        execution_id, writes = work.presented_writes
        if execution_id == execution.execution_id and writes.number:
            return execution.lease_epoch, writes.number
    return (execution.lease_epoch + 1, 0) if execution.lease is None else None


def _count_compensation(work: Work, execution: Execution, entry: JournalRecord) -> None:
    execution.compensations += 1
    execution.on_end_count += entry.is_on_end
    execution.needs_format_5 |= entry.is_on_end
    if execution.compensations == 1:
        report_compensations(work, execution)


def _apply_step_effects(work: Work, execution: Execution, step: RecordStepArgs) -> None:
    """Make the changes that are committed together with a step's new entry."""
    if execution.has_shielded and (lease := execution.lease) and step.name in lease.shielded_steps:
        edited = work.edit(execution)
        edited.lease = edited.lease and replace(
            edited.lease, shielded_steps=_without(lease.shielded_steps, step.name)
        )
        if (pending := edited.rollback) is not None and step.name in pending.shielded_steps:
            edited.rollback = replace(pending, shielded_steps=_without(pending.shielded_steps, step.name))
    if step.compensation is CompensationState.DONE and (rollback := execution.rollback) is not None:
        work.edit(execution).rollback = replace(
            rollback,
            done=rollback.done + 1,
            repeatable=rollback.repeatable + step.is_repeatable,
            received_signals=step.received_signals,
        )
    if step.ends_group or step.given_up or step.unused_signals:
        _end_waits(work, execution, step)
    if step.withdrawn_question is not None:
        _withdraw_question(work, execution, step.withdrawn_question)
    is_reported = step.changed_call or step.drifted_calls or step.doubtful_compensation
    if is_reported or step.undone_step or step.background_failure:
        report_calls(work, execution, step)


def _without(names: tuple[str, ...], name: str) -> tuple[str, ...]:
    index = names.index(name)
    return names[:index] + names[index + 1 :]


def _end_waits(work: Work, execution: Execution, args: RecordStepArgs) -> None:
    """Close the waits that the handler has cancelled, and return their signals to the mailbox."""
    execution_id = execution.execution_id
    waitpoints = work.read_all(
        Waitpoint, [f"{execution_id}/{waitpoint_id}" for waitpoint_id in execution.open_waitpoint_ids]
    )
    ended = {args.ends_group, *args.given_up}
    if cancelled_ids := tuple(
        waitpoint.waitpoint_id
        for waitpoint in waitpoints
        if waitpoint and ended & {waitpoint.waitpoint_id, *waitpoint.groups}
    ):
        close_waitpoints(work, work.edit(execution), cancelled_ids, GIVEN_UP)
    if args.unused_signals:
        mailbox = find_mailbox(work, execution)
        signals = work.read_all(
            Signal,
            [
                f"{execution_id}/{sequence}"
                for sequence in sorted(set(args.unused_signals))
                if mailbox is None or not has_signal(work, mailbox, sequence)
            ],
        )
        move_to_mailbox(work, execution, "", [buffered_signal(signal) for signal in signals if signal])


def _withdraw_question(work: Work, execution: Execution, waitpoint_id: str) -> None:
    waitpoint = work.read(Waitpoint, f"{execution.execution_id}/{waitpoint_id}")
    if waitpoint is None:
        return
    execution, was_open = work.edit(execution), waitpoint_id in execution.open_waitpoint_ids
    close_waitpoints(work, execution, (waitpoint_id,), GIVEN_UP)
    execution.published_waitpoint_ids = tuple(
        published_id for published_id in execution.published_waitpoint_ids if published_id != waitpoint_id
    )
    pin_answer(work, execution, waitpoint, was_open=was_open)


def _entry_at(work: Work, execution: Execution, name: str, ordinal: int) -> JournalRecord | None:
    identity = journal_identity(execution.execution_id, execution.journal_generation, name, ordinal)
    return work.read_new(JournalRecord, identity)


def has_entries(work: Work, execution: Execution, cached: Sequence[CachedEntry]) -> bool:
    """Return whether the journal has these entries, which it lacks only if a failover has lost them.

    A failover loses the latest commits. So the entries exist as long as the commit of this rule does.
    """
    execution_id, generation = execution.execution_id, execution.journal_generation
    identities = [journal_identity(execution_id, generation, one.name, one.ordinal) for one in cached]
    stored = [entry and entry.recorded_at for entry in work.read_all(JournalRecord, identities)]
    return stored == [one.recorded_at for one in cached]


def journal_resumption(work: Work, execution: Execution) -> None:
    """Journal the outcome of the wait that suspended the current attempt, if it is not journalled yet.

    This is needed only if an earlier FlowFabric release ended the wait. Those releases journalled the outcome
    when the execution was next claimed.
    """
    if execution.resumption_journalled:
        return
    if execution.resumed_suspension_id is None or execution.attempt is None:
        return
    identity = f"{execution.execution_id}/{execution.resumed_suspension_id}"
    suspension = work.read(Suspension, identity)
    # An earlier attempt's suspension was journalled when that attempt resumed. A replay may since have
    # started a new journal generation, to which the suspension does not belong.
    if suspension is not None and suspension.attempt_index == execution.attempt.attempt_index:
        journal_wait(work, execution, suspension)


def journal_waitpoint(
    work: Work, execution: Execution, args: CreatePendingWaitpointArgs, token: WaitpointToken
) -> None:
    """Journal a waitpoint that a handler publishes, as a step whose result is the waitpoint."""
    assert args.journal_name is not None
    published = _encode_json(
        {"waitpoint_id": args.waitpoint_id, "waitpoint_key": args.waitpoint_key, "token": token.value}
    )
    work.add(
        JournalRecord(
            execution_id=execution.execution_id,
            generation=execution.journal_generation,
            input_revision=execution.input_revision,
            name=args.journal_name,
            ordinal=args.journal_ordinal,
            kind=JournalKind.STEP,
            recorded_at=work.now,
            sequence=_sequence(work, execution),
            value=_encode((published, "json")),
            role=Role.WAITPOINT.value,
        )
    )


def journalled_waitpoint(work: Work, execution: Execution, args: CreatePendingWaitpointArgs) -> str | None:
    """Return the id of the waitpoint already published under the command's journal key, or None.

    Raises:
        JournalMismatch: the journal key holds a different kind of entry.
    """
    name, ordinal = args.journal_name, args.journal_ordinal
    entry = None if name is None else _entry_at(work, execution, name, ordinal)
    if entry is None:
        return None
    waitpoint_id = published_waitpoint_id(entry)
    if waitpoint_id is None or entry.role not in ("", Role.WAITPOINT):
        raise errors.JournalMismatch(
            name=name, ordinal=ordinal, recorded_kind=entry.kind, requested_kind="waitpoint"
        )
    return waitpoint_id


def published_waitpoint_id(entry: JournalRecord) -> str | None:
    """Return the id of the waitpoint that is an entry's value, or None if it has any other value."""
    try:
        published, _ = msgspec.msgpack.decode(entry.value or b"", type=tuple[bytes, str])
        return msgspec.json.decode(published, type=_Published).waitpoint_id
    except msgspec.MsgspecError, UnicodeError:
        return None


class _Published(msgspec.Struct):
    waitpoint_id: str
    token: str


def journal_wait(
    work: Work,
    execution: Execution,
    suspension: Suspension,
    waitpoints: Sequence[Waitpoint] = (),
    *,
    is_checked: bool = False,
) -> None:
    """Journal a finished suspension's outcome, unless it is already journalled or has no journal key."""
    pointer = parse_journal_pointer(suspension.continuation_metadata_pointer)
    if pointer is None:
        return
    identity = journal_identity(
        execution.execution_id, execution.journal_generation, pointer.name, pointer.ordinal
    )
    execution.resumed_entry = f"{pointer.ordinal}/{pointer.name}"
    if work.read_new(JournalRecord, identity) is not None:
        return
    # A wait beside other branches may have lasted through several suspensions.
    uses = (waitpoint.wait for waitpoint in waitpoints if waitpoint.wait is not None)
    starts = (use.since for use in uses if (use.name, use.ordinal) == (pointer.name, pointer.ordinal))
    timed_out = suspension.close_reason.startswith(TIMED_OUT)
    work.add(
        JournalRecord(
            execution_id=execution.execution_id,
            generation=execution.journal_generation,
            input_revision=execution.input_revision,
            name=pointer.name,
            ordinal=pointer.ordinal,
            kind=pointer.kind,
            recorded_at=work.now,
            sequence=_sequence(work, execution),
            started_at=min(starts, default=suspension.created_at),
            value=_encode(satisfying_signals(work, suspension)),
            timed_out=timed_out,
            expiry_count=_count_expiry(work, waitpoints) if timed_out else 0,
            is_checked=is_checked,
            role=(Role.WAIT if pointer.kind is JournalKind.WAIT else Role.SLEEP).value,
        )
    )


def _count_expiry(work: Work, waitpoints: Sequence[Waitpoint]) -> int:
    """Count a timeout at its expired waitpoints, and return the lowest count: 0 if any has not expired."""
    counts = []
    for waitpoint in waitpoints:
        if (lifetime := waitpoint.lifetime) is None or lifetime.ends_at > work.now:
            return 0
        counts.append(lifetime.expiry_count + 1)
        work.edit(waitpoint).lifetime = replace(lifetime, expiry_count=counts[-1])
    return min(counts, default=0)


def journal_once(
    work: Work,
    execution: Execution,
    journal_key: tuple[str, int],
    value: object,
    role: str,
    *,
    is_checked: bool = False,
    fingerprint: int = 0,
    basis: int = 0,
    full_name: str = "",
    follows_state: bool = False,
    started_at: int | None = None,
) -> bool:
    """Write a journal entry unless ``journal_key`` already has one, and return whether it was written.

    ``value`` is a step's result as a ``(bytes, encoding)`` pair, or the signals that a wait received.
    """
    record = JournalRecord(
        execution_id=execution.execution_id,
        generation=execution.journal_generation,
        input_revision=execution.input_revision,
        name=journal_key[0],
        ordinal=journal_key[1],
        kind=JournalKind.WAIT if role == Role.WAIT else JournalKind.STEP,
        recorded_at=work.now,
        sequence=_sequence(work, execution),
        started_at=started_at,
        value=msgspec.msgpack.encode(value),
        is_checked=is_checked,
        fingerprint=fingerprint,
        basis=basis,
        role=str(role),
        full_name=full_name,
        follows_state=follows_state,
    )
    if follows_state:
        note_use_of_state(work, execution)
    if is_new := work.read_new(JournalRecord, record.identity) is None:
        work.add(record)
    return is_new


def satisfying_signals(work: Work, suspension: Suspension) -> tuple[ResumeSignal, ...]:
    """Return the signals that met the suspension's condition, in order of arrival."""
    sequences = sorted(suspension.satisfier_signals)
    signals = work.read_all(Signal, [f"{suspension.execution_id}/{sequence}" for sequence in sequences])
    return tuple(resume_signal(signal) for signal in signals if signal is not None)


def resume_signal(signal: Signal) -> ResumeSignal:
    """Convert a stored signal to the form that the resumed handler receives."""
    return ResumeSignal(
        signal_id=signal.signal_id,
        signal_name=signal.signal_name,
        signal_category=signal.signal_category,
        source_type=signal.source_type,
        source_identity=signal.source_identity,
        correlation_id=signal.correlation_id,
        accepted_at=signal.accepted_at,
        payload=signal.payload,
        payload_encoding=signal.payload_encoding,
        waitpoint_id=signal.waitpoint_id,
        waitpoint_key=signal.waitpoint_key,
        sequence=signal.sequence,
    )


def journal_entry(record: JournalRecord) -> JournalEntry:
    """Convert a journal record to its public form, decoding the signals of a wait."""
    signals: tuple[ResumeSignal, ...] = ()
    if record.kind == JournalKind.WAIT and record.value:
        signals = decoder_of(tuple[ResumeSignal, ...]).decode(record.value)
    return JournalEntry(
        name=record.name,
        ordinal=record.ordinal,
        kind=record.kind if type(record.kind) is JournalKind else JournalKind(record.kind),
        value=record.value,
        recorded_at=record.recorded_at,
        wake_at=record.wake_at,
        signals=signals,
        timed_out=record.timed_out,
        expiry_count=record.expiry_count,
        is_checked=record.is_checked,
        started_at=record.started_at,
        failed_try=record.failed_try,
        compensation=record.compensation,
        process=record.process,
        fingerprint=record.fingerprint,
        basis=record.basis,
        role=record.role,
        full_name=record.full_name,
        input_revision=record.input_revision,
        is_on_end=record.is_on_end,
        sequence=record.sequence,
        attempt_index=record.attempt_index,
        changed_arguments=record.changed_arguments,
        is_optional=record.is_optional,
    )
