"""What a handler notes about its execution."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from flowfabric.codec import encode_value
from flowfabric.contracts.journal import JournalKind
from flowfabric.contracts.limits import NAME_CHARS_MAX
from flowfabric.contracts.notes import WriteNotesArgs
from flowfabric.core.merge_patch import EMPTY_DOCUMENT, patch_document
from flowfabric.task.branches import is_inside_step

if TYPE_CHECKING:
    from flowfabric.task.task import Task


class TaskNotes:
    """The handler's copy of the notes. Nobody else writes them while it holds the lease."""

    def __init__(self, document: bytes | None) -> None:
        self.document = document or EMPTY_DOCUMENT
        self._writing = asyncio.Lock()
        """Keeps the copy and the store in one order when branches write."""

    async def write(self, task: Task, notes: dict[str, Any]) -> None:
        """Change the notes: once outside of steps, and inside of one whenever it runs."""
        patch, _ = encode_value(notes)
        name, ordinal = None, 0
        if not is_inside_step():
            keys = ", ".join(map(repr, sorted(notes)))[: NAME_CHARS_MAX // 2]
            name, ordinal = task._next_place(f"note {keys}", alike="from threads")
            if task._entry(name, ordinal, JournalKind.STEP) is not None:
                return
        await task._go_on()
        async with self._writing:
            await task._leased.execute(
                WriteNotesArgs(**task._leased_work, notes=patch, journal_name=name, journal_ordinal=ordinal)
            )
            self.document = patch_document(self.document, patch)
