"""Tracking the groups of child executions that one handler run has submitted or found in its journal."""

import asyncio
from collections.abc import Collection, Iterable
from typing import Any

from flowfabric.contracts.children import (
    ChildGroupEntry,
)
from flowfabric.contracts.journal import JournalEntry
from flowfabric.core.journal.roles import Role, role_of


class Children:
    """The groups of child executions that are known to one handler run.

    Attributes:
        sending: the submissions that are in progress. A submission continues even if its branch is cancelled,
            so that every submitted child is tracked.
    """

    def __init__(self, journal: Iterable[JournalEntry]) -> None:
        self.sending: set[asyncio.Task[Any]] = set()
        self._unread = iter(list(journal))
        self._in_branches: dict[str, ChildGroupEntry] = {}
        """The groups that branches have submitted, by the id of their first child."""
        self._ids_by_branch: dict[str, list[str]] = {}

    def sent(self, sending: asyncio.Task[Any]) -> None:
        """Stop tracking a submission of child executions once the submission has finished.

        The submission's error is ignored if the submitting branch was cancelled meanwhile.
        """
        self.sending.discard(sending)
        if not sending.cancelled():
            sending.exception()

    def add(self, entry: ChildGroupEntry | None) -> None:
        """Remember a group of children, so that they can be cancelled with the branch that submitted them."""
        if entry is not None and entry.lineage:
            self._in_branches[entry.first_child_id] = entry
            for branch in entry.lineage:
                self._ids_by_branch.setdefault(branch, []).append(entry.first_child_id)

    def take_groups_of(self, branches: Collection[str]) -> list[ChildGroupEntry]:
        """Remove and return the child groups that these branches submitted."""
        for recorded in self._unread:
            if role_of(recorded) in (Role.CHILDREN, Role.RESUBMISSION):
                self.add(ChildGroupEntry.read(recorded.value))
        child_ids = [child_id for branch in branches for child_id in self._ids_by_branch.pop(branch, ())]
        return [self._in_branches.pop(child_id) for child_id in child_ids if child_id in self._in_branches]
