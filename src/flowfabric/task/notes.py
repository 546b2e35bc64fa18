"""Writing an execution's notes from its handler."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from flowfabric.codec import encode_value
from flowfabric.contracts.journal import JournalKind
from flowfabric.contracts.limits import NAME_CHARS_MAX
from flowfabric.contracts.notes import WriteNotesArgs
from flowfabric.core.merge_patch import patch_document
from flowfabric.handlers.branches import is_inside_step

if TYPE_CHECKING:
    from flowfabric.task.base import TaskBase


async def write_notes(task: TaskBase, notes: dict[str, Any]) -> None:
    """Update the execution's notes.

    Outside steps, the update is journalled, so re-runs skip it. Inside a step, the notes are written every
    time the step runs.
    """
    patch, _ = encode_value(notes)
    journal, journal_key = task._journal, None
    if not is_inside_step():
        keys = ", ".join(map(repr, sorted(notes)))[: NAME_CHARS_MAX // 2]
        journal_key = journal.next_key(f"note {keys}", alike="from threads")
    async with (
        journal.unjournalled("note")
        if journal_key is None
        else journal.call(journal_key, is_optional=True) as call
    ):
        if journal_key is not None and (entry := journal.find(journal_key, JournalKind.STEP)) is not None:
            call.ended_at(entry.recorded_at, is_wait=False)
            return
        await task._begin()
        name, ordinal = journal_key or (None, 0)
        async with task._notes.writing:
            await task._leased.execute(
                WriteNotesArgs(**journal.work, notes=patch, journal_name=name, journal_ordinal=ordinal)
            )
            task._notes.document = patch_document(task._notes.document, patch)
