"""Notes: one small JSON document in which an execution describes itself."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from flowfabric.contracts.base import Command, Outcome, Value
from flowfabric.contracts.ids import AttemptIndex, ExecutionId, LeaseFence, Name
from flowfabric.contracts.journal import Ordinal
from flowfabric.contracts.limits import NOTES_BYTES_MAX


class NotesWritten(Outcome, tag="Written"):
    """The notes have the change."""


class WriteNotesArgs(Command[NotesWritten]):
    """Change the notes, under the fence. With a place in the journal it happens once for this place."""

    execution_id: ExecutionId
    fence: LeaseFence
    attempt_index: AttemptIndex
    notes: Annotated[bytes, Meta(max_length=NOTES_BYTES_MAX)]
    """A JSON merge patch."""
    journal_name: Name | None = None
    journal_ordinal: Ordinal = 0


class NotesDocument(Value):
    """The notes of an execution."""

    document: bytes
    """A JSON object."""


class ReadNotesArgs(Command[NotesDocument]):
    """Read the notes of an execution."""

    execution_id: ExecutionId
