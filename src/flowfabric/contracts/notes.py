"""Notes: a small JSON document in which a handler describes the state of its execution."""

from typing import Annotated

from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.ids import AttemptIndex, ExecutionId, LeaseFence, Name
from flowfabric.contracts.journal import Ordinal
from flowfabric.contracts.limits import NOTES_BYTES_MAX


class NotesWritten(Outcome, tag="Written"):
    """The patch was applied to the run's notes."""


class WriteNotesArgs(Command[NotesWritten]):
    """Apply a patch to a run's notes. Requires the run's lease.

    If ``journal_name`` is given, the patch is recorded in the journal, so a re-run does not apply it again.
    """

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    notes: Annotated[bytes, Meta(max_length=NOTES_BYTES_MAX)]
    """The change to the notes, as a JSON merge patch."""
    journal_name: Name | None = None
    journal_ordinal: Ordinal = 0
    follows_state: bool = False
    """Whether the handler has read its lock's state, so that the change may depend on it."""


class NotesDocument(Value):
    """The notes of a run."""

    document: bytes
    """The notes, as an encoded JSON object."""
    position: tuple[int, ...] = ()
    """A key that sorts the latest write among the frames and the progress, or empty if that is unknown."""


class ReadNotesArgs(Command[NotesDocument]):
    """Read the notes of a run."""

    execution_id: ExecutionId
