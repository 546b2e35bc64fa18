"""Creating a fork and copying the original's journal into it. The fork is blocked until that is done."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from flowfabric import errors
from flowfabric.contracts.executions import TRACE_TAGS, CreateExecutionArgs, DeclaredPart
from flowfabric.contracts.forks import FORKED_FROM_TAG
from flowfabric.contracts.journal import CompensationState
from flowfabric.contracts.schedules import SCHEDULE_TAG
from flowfabric.core.commands import CopyJournalArgs
from flowfabric.core.policies import renewed_deadline
from flowfabric.core.records import Execution, JournalRecord, Key, Notes, Payload, key_for
from flowfabric.core.registry import no_subject, rule
from flowfabric.core.rules.executions.cancel import cancel
from flowfabric.core.rules.notes import notes_of
from flowfabric.core.rules.rollback.forks import share_compensations
from flowfabric.core.rules.shared.locks import refuse_changed_state
from flowfabric.core.rules.shared.operator_log import log_action
from flowfabric.core.rules.shared.transitions import (
    add_blocker,
    mark_transition,
    pause_blocker,
    remove_blocker,
)
from flowfabric.core.rules.submissions import create_execution

if TYPE_CHECKING:
    from collections.abc import Iterable

    from flowfabric.core.work import Work

COPYING: Final = pause_blocker("its journal is being copied; if this stays, cancel it and fork again")
TAGS_LEFT_OUT: Final = frozenset({SCHEDULE_TAG, *TRACE_TAGS.values()})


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
        LaneClosed: the original's lane does not accept submissions.
        ReplayNotAllowed: see ``refuse_undone`` and ``refuse_changed_state``.
    """
    original = work.execution(args.request.execution_id)
    fork = work.read(Execution, args.fork_id)
    if fork is not None and COPYING not in fork.blockers:
        return False
    entries = [entry for entry in work.read_all(JournalRecord, args.entries) if entry is not None]
    if len(entries) < len(args.entries):
        raise errors.Contention(execution_id=original.execution_id)
    if fork is None:
        refuse_undone(original, entries, args.request.step)
        refuse_changed_state(work, original, "Submit it again instead of forking it.")
        fork = _create_fork(work, original, args)
    elif _is_undone(original, entries):
        cancel(work, work.edit(fork), "its original was rolled back while its journal was copied", "fork")
        return False
    copies = [
        replace(entry, execution_id=args.fork_id, generation=0, position=position)
        for position, entry in enumerate(entries, args.offset)
    ]
    fork = work.edit(fork)
    existing = work.read_all(JournalRecord, [copy.identity for copy in copies])
    new = [copy for copy, stored in zip(copies, existing, strict=True) if stored is None]
    for copy in new:
        work.add(copy)
    if registered := [copy for copy in new if copy.compensation is CompensationState.REGISTERED]:
        share_compensations(work, original, fork, registered)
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
            f"The steps before {step!r} have been, or will be, undone by a rollback. "
            "Fork from an earlier step, or replay the execution.",
            execution_id=original.execution_id,
        )


def _is_undone(original: Execution, entries: Iterable[JournalRecord]) -> bool:
    """Return whether a rollback has undone, or will undo, any of the journalled steps in ``entries``.

    Entries from an earlier generation count as undone, because the original may have been rolled back and
    then replayed.
    """
    is_rolled_back = original.rollback is not None or original.is_undone_elsewhere
    return any(
        is_rolled_back or entry.generation != original.journal_generation
        for entry in entries
        if entry.compensation is not None
    )


def _create_fork(work: Work, original: Execution, args: CopyJournalArgs) -> Execution:
    request = args.request
    data, encoding = request.input_payload, request.payload_encoding
    if data is None:
        payload = work.read(Payload, original.execution_id)
        if payload is None:
            raise errors.StoreCorrupt(record=key_for(Payload, original.execution_id))
        data, encoding = payload.data, original.payload_encoding
    tags = {key: value for key, value in original.tags.items() if key not in TAGS_LEFT_OUT}
    creation = CreateExecutionArgs(
        execution_id=args.fork_id,
        namespace=original.namespace,
        lane_id=original.lane_id,
        execution_kind=original.execution_kind,
        input_payload=data,
        payload_encoding=encoding,
        priority=original.priority,
        creator_identity=work.envelope.actor,
        tags={**tags, FORKED_FROM_TAG: original.execution_id},
        policy=original.policy,
        quota_key=original.quota_key or None,
        declared_parts=() if request.input_payload is None else (DeclaredPart.INPUT,),
    )
    use = original.lock
    # A handler may derive another lock from a new input, so its worker requests that lock.
    if use is not None and not (use.is_handler_lock and request.input_payload is not None):
        creation = replace(creation, lock=use.name, is_handler_lock=use.is_handler_lock)
    create_execution(work, creation)
    fork = work.edit(work.execution(args.fork_id))
    if use is not None and fork.lock is not None and args.entries:
        fork.lock = replace(fork.lock, revision=use.revision)
    elif args.entries:
        fork.forked_lock = use or original.forked_lock
    # Copy the priority again. An operator may have set it to 0, and ``create_execution`` replaces 0 with the
    # policy's priority.
    fork.priority, fork.hook_of = original.priority, original.hook_of
    fork.deadline_at = renewed_deadline(original, work.now)
    if original.submitted_deadline_at is not None:
        fork.submitted_deadline_at = fork.deadline_at
    add_blocker(fork, COPYING)
    fork.inputs_of = original.inputs_of if original.flow_id is None else original.execution_id
    if args.entries:
        fork.set_version(original.version)
        fork.journal_format = original.journal_format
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
