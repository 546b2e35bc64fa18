"""Creating a fork and copying the original's journal into it. The fork is blocked until that is done."""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.executions import TRACE_TAGS
from flowfabric.contracts.forks import FORKED_FROM_TAG
from flowfabric.contracts.journal import CompensationState
from flowfabric.contracts.limits import SUBMIT_BYTES_MAX
from flowfabric.contracts.schedules import SCHEDULE_TAG
from flowfabric.contracts.tenants import TENANT_TAG
from flowfabric.core.commands import CopyJournalArgs
from flowfabric.core.merges import inherited_overlap
from flowfabric.core.policies import renewed_deadline
from flowfabric.core.records import Execution, JournalRecord, Key, Notes, Payload, Signal, key_for
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.corrections import (
    corrected_submission,
    is_new_input,
    next_revision,
    refuse_journal,
    submission_of,
)
from flowfabric.core.rules.executions.cancel import cancel
from flowfabric.core.rules.journal import CLEANUP_ROLES
from flowfabric.core.rules.notes import notes_of
from flowfabric.core.rules.originals import depend_on_originals, refuse_fork_without_original
from flowfabric.core.rules.rollback.forks import share_compensations
from flowfabric.core.rules.shared.locks import refuse_second_state_change, relied_revision, request_after
from flowfabric.core.rules.shared.mailbox import buffered_signal, find_mailbox, open_mailbox, unread_names
from flowfabric.core.rules.shared.mailbox_pages import append_signal, count_by_name, signals_in
from flowfabric.core.rules.shared.operator_log import log_action
from flowfabric.core.rules.shared.transitions import (
    add_blocker,
    mark_transition,
    pause_blocker,
    remove_blocker,
)
from flowfabric.core.rules.submissions import create_execution
from flowfabric.core.work import Work

COPYING: Final = pause_blocker("its journal is being copied; if this stays, cancel it and fork again")
TAGS_LEFT_OUT: Final = frozenset({SCHEDULE_TAG, *TRACE_TAGS.values()})
SIGNALS_COPIED_MAX: Final = 256


def _reads(args: CopyJournalArgs) -> tuple[Key, ...]:
    executions = key_for(Execution, args.fork_id), key_for(Execution, args.request.execution_id)
    return *executions, *(key_for(JournalRecord, identity) for identity in args.entries)


@rule(CopyJournalArgs, subject=no_subject, reads=_reads)
def copy_journal(work: Work, args: CopyJournalArgs) -> bool:
    """Copy a batch of journal entries into a fork, creating the fork with the first batch.

    Return False if the fork accepts no more entries.

    Raises:
        ExecutionNotFound: the original execution does not exist.
        Contention: the original was replayed during the copy.
        IdempotencyConflict: the request id has created a fork with another input or other options.
        LaneClosed: the original's lane does not accept submissions.
        ReplayNotAllowed: see ``refuse_undone``, ``corrected_submission``, ``refuse_journal`` and
            ``_copy_mailbox``.
    """
    original = work.execution(args.request.execution_id)
    fork = work.read(Execution, args.fork_id)
    if fork is not None and work.envelope.differs_from(fork.fork_request_digest):
        raise errors.IdempotencyConflict(idempotency_key=work.envelope.request_id, execution_id=args.fork_id)
    if fork is not None and COPYING not in fork.blockers:
        return False
    entries = [entry for entry in work.read_all(JournalRecord, args.entries) if entry is not None]
    is_outdated = len(entries) < len(args.entries)
    if original.round is not None:
        is_outdated |= any(entry.generation != original.journal_generation for entry in entries)
        if fork is not None and (is_outdated or original.round.began_at > fork.created_at):
            cancel(work, work.edit(fork), "its original restarted while its journal was copied", "fork")
            return False
    if is_outdated:
        raise errors.Contention(execution_id=original.execution_id)
    if fork is None:
        refuse_fork_without_original(work, original, entries, is_whole=args.is_last)
        refuse_undone(original, entries, args.request.step)
        fork = _create_fork(work, original, args)
        _copy_mailbox(work, original, fork, may_skip=args.request.trust_journal)
    elif _is_undone(original, entries):
        cancel(work, work.edit(fork), "its original was rolled back while its journal was copied", "fork")
        return False
    copies = [
        replace(entry, execution_id=args.fork_id, generation=0, position=position, sequence=None)
        for position, entry in enumerate(entries, args.offset)
    ]
    fork = work.edit(fork)
    existing = work.read_all(JournalRecord, [copy.identity for copy in copies])
    new = [copy for copy, stored in zip(copies, existing, strict=True) if stored is None]
    for copy in new:
        work.add(copy)
    if registered := [copy for copy in new if copy.compensation is CompensationState.REGISTERED]:
        share_compensations(work, original, fork, registered)
    depend_on_originals(work, fork, new)
    if args.is_last:
        remove_blocker(fork, COPYING.kind)
        mark_transition(work, fork)
    return True


def refuse_undone(original: Execution, entries: Iterable[JournalRecord], step: str) -> None:
    """Reject a fork that would rely on steps that a rollback has undone or will undo.

    Raises:
        ReplayNotAllowed: one of the entries has a compensation that has run or will run.
    """
    if _is_undone(original, entries):
        raise errors.ReplayNotAllowed(
            f"The steps before {step!r} have been, or will be, undone by a rollback or by on_end. "
            "Fork from an earlier step, or replay the run.",
            execution_id=original.execution_id,
        )


def _is_undone(original: Execution, entries: Iterable[JournalRecord]) -> bool:
    """Return whether a rollback has undone, or will undo, any of the journalled steps in ``entries``.

    Entries from an earlier generation count as undone, because the original may have been rolled back and
    then replayed.
    """
    is_rolled_back = original.has_full_rollback or original.is_undone_elsewhere
    if original.has_cleaned_up:
        # A clean-up block does not say which step it undoes.
        return any(entry.role in CLEANUP_ROLES or entry.compensation is not None for entry in entries)
    return any(
        is_rolled_back
        or (entry.is_on_end and original.has_fixed_result)
        or entry.generation != original.journal_generation
        for entry in entries
        if entry.compensation is not None
    )


def _tags_of_fork(original: Execution, tenant: str | None) -> dict[str, str]:
    tags = {key: value for key, value in original.tags.items() if key not in TAGS_LEFT_OUT}
    tags[FORKED_FROM_TAG] = original.execution_id
    return tags if tenant is None else {**tags, TENANT_TAG: tenant}


def _create_fork(work: Work, original: Execution, args: CopyJournalArgs) -> Execution:
    request = args.request
    if request.input_payload is not None:
        submission = corrected_submission(work, original, request)
    elif (payload := work.read(Payload, original.execution_id)) is not None:
        submission = submission_of(original, payload.data)
    else:
        raise errors.StoreCorrupt(record=key_for(Payload, original.execution_id))
    # The original may have used the state only after the entries that the fork gets.
    former = original.lock or original.forked_lock
    if former is not None:
        former = replace(former, follows_state=args.follows_state, stopping=())
        is_relied_on = args.entries and not request.trust_journal
        former = replace(former, revision=relied_revision(original, former) if is_relied_on else None)
    if not request.trust_journal:
        refuse_journal(
            work,
            original,
            submission,
            relied=None if former is None or former.revision is None else former,
            has_compensations=args.has_compensations,
            advice="Fork from an earlier step, submit it again",
        )
        if args.keeps_state_change:
            refuse_second_state_change(original, submission.lock)
    tags = _tags_of_fork(original, request.tenant)
    create_execution(
        work, replace(submission, execution_id=args.fork_id, tags=tags, creator_identity=work.envelope.actor)
    )
    fork = work.edit(work.execution(args.fork_id))
    is_corrected = is_new_input(original, submission)
    fork.input_revision = next_revision(original) if is_corrected else original.input_revision
    fork.has_unchecked_input = is_corrected or original.has_unchecked_input
    fork.trusts_journal, fork.fork_request_digest = request.trust_journal, work.envelope.request_digest
    fork.trusted_revision = fork.input_revision if request.trust_journal else original.trusted_revision
    is_stale = request.quota_key is None and (is_corrected or original.has_stale_quota_key)
    fork.has_stale_quota_key = is_stale and fork.quota_id is not None
    if fork.lock is None:
        fork.forked_lock = former
    else:
        fork.lock = request_after(work, former, fork.lock.name, is_handler_lock=fork.lock.is_handler_lock)
    # Copy the priority again. An operator may have set it to 0, and ``create_execution`` replaces 0 with the
    # policy's priority.
    fork.priority, fork.hook_of = original.priority, original.hook_of
    fork.deadline_at = renewed_deadline(original, work.now)
    if original.submitted_deadline_at is not None:
        fork.submitted_deadline_at = fork.deadline_at
        fork.submitted_deadline_ms = original.submitted_deadline_ms
    add_blocker(fork, COPYING)
    fork.overlap, fork.fixed_inputs = inherited_overlap(original), original.fixed_inputs
    fork.inputs_of = original.inputs_of if original.flow_id is None else original.execution_id
    if args.entries:
        fork.set_version(original.version)
        fork.journal_format, fork.edition = original.journal_format, original.edition
        fork.secret_arguments = original.secret_arguments
        fork.needs_format_5, fork.earlier_ends = original.needs_format_5, original.earlier_ends
        if (notes := notes_of(work, original)) is not None:
            fork.notes_version = 1
            work.add(Notes(execution_id=args.fork_id, document=notes))
    # If the fork reads or shares records of the original, list the fork on the original, so that retention
    # does not delete the original too early.
    may_share = original.next_child or original.compensations or FORKED_FROM_TAG in original.tags
    if fork.inputs_of or (args.entries and may_share):
        work.edit(original).fork_ids = (*original.fork_ids, args.fork_id)
    log_action(
        work, "forked", execution=original, fork_id=args.fork_id, step=request.step, reason=request.reason
    )
    return fork


def _copy_mailbox(work: Work, original: Execution, fork: Execution, *, may_skip: bool) -> None:
    """Give a fork its original's unread signals, except answers to the original's own waitpoints.

    Raises:
        ReplayNotAllowed: the signals do not fit into one commit, and ``may_skip`` is false.
    """
    source = find_mailbox(work, original) if original.has_mailbox else None
    count = count_by_name(source, reserved=False).total()
    if source is None or not count:
        return
    unread = signals_in(work, source) if count <= SIGNALS_COPIED_MAX else ()
    identities = [f"{original.execution_id}/{one.sequence}" for one in unread if not one.only_for]
    signals = [signal for signal in work.read_all(Signal, identities) if signal is not None]
    if count > SIGNALS_COPIED_MAX or sum(len(one.payload or b"") for one in signals) > SUBMIT_BYTES_MAX:
        if may_skip:
            return
        raise errors.ReplayNotAllowed(
            f"The run's {count} unread signals ({', '.join(unread_names(source))}) are too many or too "
            "large to copy. Replay it with its journal, or pass trust_journal to fork without them.",
            execution_id=original.execution_id,
        )
    mailbox = open_mailbox(work, fork)
    for sequence, signal in enumerate(signals, 1):
        copy = replace(
            signal,
            execution_id=fork.execution_id,
            sequence=sequence,
            last_round=0,
            journal_generation=0,
            waitpoint_id=mailbox.waitpoint_id,
            waitpoint_key=mailbox.waitpoint_key,
        )
        work.add(copy)
        append_signal(work, mailbox, buffered_signal(copy))
    fork.signal_count = mailbox.signal_count = len(signals)
    mailbox.last_signal_at = work.now
