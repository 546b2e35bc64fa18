"""An execution's notes: a JSON document that is kept as long as the execution's journal.

An execution without notes needs no extra read from the store.
"""

from flowfabric import errors
from flowfabric.contracts.limits import NOTES_BYTES_MAX
from flowfabric.contracts.notes import NotesDocument, NotesWritten, ReadNotesArgs, WriteNotesArgs
from flowfabric.contracts.replies import ReadNoteArgs, ReplyView
from flowfabric.core.journal.roles import Role
from flowfabric.core.payloads.merge_patch import EMPTY_DOCUMENT, patch_document
from flowfabric.core.records import Execution, Key, Notes, key_for
from flowfabric.core.registry import rule
from flowfabric.core.rules.journal import journal_once
from flowfabric.core.work import Work
lazy from flowfabric.core.rules.shared.fencing import fenced
lazy from flowfabric.core.rules.shared.replies import note_view
lazy from flowfabric.core.rules.streams import position_among_frames


def _notes_key(args: WriteNotesArgs | ReadNotesArgs | ReadNoteArgs) -> tuple[Key, ...]:
    return (key_for(Notes, args.execution_id),)


@rule(WriteNotesArgs, reads=_notes_key, idempotent=False)
def write_notes(work: Work, args: WriteNotesArgs) -> NotesWritten:
    """Merge a patch into an execution's notes.

    If the command has a journal key, the same commit also writes a journal entry.

    Raises:
        ExecutionNotActive, LeaseRevoked, StaleLease: see ``fenced``.
        InvalidInput: the patch is not a JSON object, or the notes would become too large.
    """
    execution = work.execution(args.execution_id)
    fenced(work, execution, args.fence, attempt_index=args.attempt_index, serves_step=True)
    if args.journal_name is not None:
        journal_key, value = (args.journal_name, args.journal_ordinal), (args.notes, "json")
        if not journal_once(
            work, execution, journal_key, value, Role.NOTES, follows_state=args.follows_state
        ):
            return NotesWritten()
    document = patch_document(notes_of(work, execution) or EMPTY_DOCUMENT, args.notes)
    if len(document) > NOTES_BYTES_MAX:
        raise errors.InvalidInput(
            field="notes", value=f"{len(document)} bytes", rule=f"at most {NOTES_BYTES_MAX} bytes in all"
        )
    # Notes from before a replay may still be stored, and a rule must read a record before replacing it.
    earlier = work.read(Notes, args.execution_id)
    execution = work.edit(execution)
    execution.notes_version += 1
    execution.last_mutation_at = work.now
    position = position_among_frames(work, execution, is_progress=False)
    notes = Notes(execution_id=args.execution_id, document=document, position=position)
    if execution.has_value_waiters:
        # Only a new index row is dispatched at once, so its time must differ from that of a pending one.
        notes.waiters_due_at = work.now - (earlier is not None and earlier.waiters_due_at == work.now)
    work.add(notes)
    return NotesWritten()


@rule(ReadNotesArgs, reads=_notes_key, query=True)
def read_notes(work: Work, args: ReadNotesArgs) -> NotesDocument:
    """Return an execution's current notes, or an empty document if it has none."""
    notes = work.read(Notes, args.execution_id) if work.execution(args.execution_id).notes_version else None
    if notes is None:
        return NotesDocument(document=EMPTY_DOCUMENT)
    return NotesDocument(document=notes.document, position=notes.position)


@rule(ReadNoteArgs, reads=_notes_key, query=True)
def read_note(work: Work, args: ReadNoteArgs) -> ReplyView:
    """Return one note, or whether it may still come."""
    return note_view(work.execution(args.execution_id), work.read(Notes, args.execution_id), args.name)


def notes_of(work: Work, execution: Execution) -> bytes | None:
    """Return the execution's notes document, or None if it has written no notes."""
    notes = work.read(Notes, execution.execution_id) if execution.notes_version else None
    return None if notes is None else notes.document
