"""The records of the calls that a failed attempt made while its exception was passing, as in ``finally``.

Such a call has used up a number of its name, which a retry that gets further would give to another call. So
the end of the attempt marks the record, and from then on:

- only a call with the same name and the same fingerprint takes it, wherever that call comes;
- all other calls of that name skip its number;
- a retry need not reach it.

The same applies to the tries of a step.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from flowfabric.core.roles import JournalKey, Role
from flowfabric.task.journal.entries import attachment_key

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from flowfabric.contracts.journal import JournalEntry
    from flowfabric.task.journal.entries import Entries
    from flowfabric.task.journal.failures import Failure


class FailedCleanups:
    """The marked records of one journal, and the calls that this run has made during an exception.

    Attributes:
        marked: the fingerprints of the marked records, by name and ordinal.
    """

    def __init__(self, journal: Entries, markers: Iterable[JournalEntry]) -> None:
        self._journal = journal
        self.marked: dict[str, dict[int, int]] = {}
        self._taken: dict[str, set[int]] = {}
        self._made: list[tuple[BaseException, int, JournalKey, int]] = []
        for marker in markers:
            name, ordinal, fingerprint = journal.value_of(marker, tuple[str, int, int])
            self.marked.setdefault(name, {})[ordinal] = fingerprint

    def choose(self, name: str, count: int, fingerprint: int, *, takes_any: bool) -> tuple[int, int]:
        """Return the ordinal for a call, and the name's new count of used ordinals.

        Args:
            name: the call's journal name.
            count: how many ordinals of that name this run has used or skipped.
            fingerprint: the call's fingerprint.
            takes_any: whether the call repeats a failed attempt's cleanup, whatever its arguments are now.
        """
        marked, taken = self.marked.get(name, {}), self._taken.setdefault(name, set())
        while count in marked:
            count += 1
        passed = sorted(ordinal for ordinal in marked if ordinal < count and ordinal not in taken)
        same = [ordinal for ordinal in passed if marked[ordinal] == fingerprint]
        if candidates := same or (passed if takes_any else []):
            taken.add(candidates[0])
            return candidates[0], count
        return count, count + 1

    def note_call(self, error: BaseException, tick: int, journal_key: JournalKey, fingerprint: int) -> None:
        """Remember a call that the handler has made while it was handling an exception."""
        self._made.append((error, tick, journal_key, fingerprint))

    def rewind(self, name: str) -> None:
        """Offer a name's records again, to the next try of a step."""
        self._taken.pop(name, None)

    async def mark(self, path: str, reasons: Sequence[BaseException], retried: Collection[Failure]) -> None:
        """Mark the calls that were made during the exception that has ended an attempt, or a step's try.

        Args:
            path: the prefix of the names inside that step, or an empty string.
            reasons: that exception, and the exceptions that led to it.
            retried: the failures whose calls are made again. Those keep their place.
        """
        ids, failed = set(map(id, reasons)), {failure.journal_key for failure in retried}
        failed_at = min((failure.tick for failure in retried), default=None)
        writes = []
        for error, tick, (name, ordinal), fingerprint in self._made:
            is_cancelled = isinstance(error, asyncio.CancelledError) and failed_at is not None
            is_cleanup = not ids.isdisjoint(_contexts(error)) or (is_cancelled and tick > (failed_at or 0))
            is_inside = self._journal.full_names.get(name, name).startswith(path)
            is_new = (name, ordinal) not in failed and ordinal not in self.marked.get(name, ())
            if is_cleanup and is_inside and is_new:
                self.marked.setdefault(name, {})[ordinal] = fingerprint
                marker = attachment_key((name, ordinal), Role.FAILED_CLEANUP, 0)
                writes.append((marker, Role.FAILED_CLEANUP, (name, ordinal, fingerprint)))
        await asyncio.gather(*(self._journal.record_marker(*write) for write in writes))


def _contexts(error: BaseException | None) -> set[int]:
    """Return the ids of an exception, and of those that were being handled when it was raised."""
    ids: set[int] = set()
    while error is not None and id(error) not in ids:
        ids.add(id(error))
        error = error.__context__
    return ids
