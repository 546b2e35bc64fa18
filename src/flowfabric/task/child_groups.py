"""The groups of children that one run of a handler has submitted, or found in its journal."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from flowfabric.contracts.children import (
    ChildGroupEntry,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from flowfabric.client.submissions import Submissions
    from flowfabric.contracts.journal import JournalEntry


class Children:
    """What one run of a handler knows of its children.

    Attributes:
        submissions: makes their commands and runs.
        sending: submissions on their way. They outlive a branch that is cancelled, so that no child is
            submitted that nobody knows of.
    """

    def __init__(self, journal: Iterable[JournalEntry], submissions: Submissions) -> None:
        self.submissions = submissions
        self.sending: set[asyncio.Task[Any]] = set()
        self._unread = iter(list(journal))
        self._in_branches: dict[str, ChildGroupEntry] = {}

    def sent(self, sending: asyncio.Task[Any]) -> None:
        """A submission is over. If its branch was cancelled meanwhile, its failure concerns nobody."""
        self.sending.discard(sending)
        if not sending.cancelled():
            sending.exception()

    def add(self, entry: ChildGroupEntry | None) -> None:
        """Keep a group in mind that is cancelled with its branch."""
        if entry is not None and entry.lineage:
            self._in_branches[entry.first_child_id] = entry

    def take_groups_of(self, branches: Collection[str]) -> list[ChildGroupEntry]:
        """The groups of these branches, each of them once."""
        for recorded in self._unread:
            self.add(ChildGroupEntry.read(recorded.value))
        labels = set(branches)
        found = [key for key, entry in self._in_branches.items() if labels.intersection(entry.lineage)]
        return [self._in_branches.pop(key) for key in found]
