"""The records of the calls that a failed attempt made while its exception was passing, as in ``finally``.

Such a call has used up a number of its name, which a retry that gets further would give to another call. So
the end of the attempt marks the record, and from then on:

- a call with the same name and the same fingerprint takes it, wherever that call comes;
- so does a call with the same name and any arguments, if the retry has failed at the same point;
- all other calls of that name skip its number;
- a retry need not reach it.

A branch that the cleanup has started has used up a number too, so such numbers do not count as part of the
name. The same rules apply to the tries of a step.
"""

from __future__ import annotations

import asyncio
import re
from typing import TYPE_CHECKING, Final, NamedTuple

from flowfabric.core.roles import JournalKey, Role, split
from flowfabric.task.journal.entries import attachment_key

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Sequence

    from flowfabric.contracts.journal import JournalEntry
    from flowfabric.task.journal.entries import Entries

_NUMBER: Final = re.compile(r"(?<=[/\[])\d+")


class CleanupCall(NamedTuple):
    """A call that was made during an exception, as its marker stores it."""

    name: str
    ordinal: int
    fingerprint: int
    point: int
    """A digest of the failed calls behind the exception and of the progress so far. 0 if no call failed."""
    path: str
    """The path of the branch that had the exception. The call may be in a branch that this one started."""


class FailedCleanups:
    """The marked records of one journal, and the calls that this run has made during an exception.

    Attributes:
        marked: the marked calls, by name and ordinal.
    """

    def __init__(self, journal: Entries, markers: Iterable[JournalEntry]) -> None:
        self._journal = journal
        self.marked: dict[str, dict[int, CleanupCall]] = {}
        self._in_branches: dict[str, list[CleanupCall]] = {}
        """The marked calls in branches that a cleanup has started, by their names without branch numbers."""
        self._taken: dict[str, set[int]] = {}
        self._made: list[tuple[BaseException, int, CleanupCall]] = []
        for marker in markers:
            self._add(CleanupCall(*journal.value_of(marker, tuple[str, int, int, int, str])))

    def concerns(self, name: str) -> bool:
        """Return whether a call with this name may have to take or skip a marked record."""
        return name in self.marked or (bool(self._in_branches) and _unnumbered(name) in self._in_branches)

    def choose(self, call: CleanupCall, *, takes_any: bool) -> tuple[JournalKey, int]:
        """Return the journal key for a call, and its name's new count of used ordinals.

        Args:
            call: the call. Its ordinal is the number of its name's ordinals that were used or skipped.
            takes_any: whether the call repeats a failed attempt's cleanup, whatever its arguments are now.
        """
        name, count, marked = call.name, call.ordinal, self.marked.get(call.name, {})
        while count in marked:
            count += 1
        passed = [marked[ordinal] for ordinal in sorted(marked) if ordinal < count]
        passed = [one for one in passed if one.ordinal not in self._taken.get(name, ())]
        same = [one for one in passed if one.fingerprint == call.fingerprint]
        same = same or [one for one in passed if takes_any or (call.point and one.point == call.point)]
        if not same and call.fingerprint and (name, count) not in self._journal.recorded:
            same = [
                one
                for one in self._in_branches.get(_unnumbered(name), ())
                if one.fingerprint == call.fingerprint and one.name != name and name.startswith(one.path)
                if one.ordinal not in self._taken.get(one.name, ())
            ]
        if not same:
            return (name, count), count + 1
        taken = same[0]
        self._taken.setdefault(taken.name, set()).add(taken.ordinal)
        # After another name's record the call's own number stays free, so that a re-run chooses the same.
        return (taken.name, taken.ordinal), count + (taken.name != name)

    def note_call(self, error: BaseException, tick: int, call: CleanupCall) -> None:
        """Remember a call that the handler has made while it was handling an exception."""
        self._made.append((error, tick, call))

    def rewind(self, name: str) -> None:
        """Offer a name's records again, to the next try of a step."""
        self._taken.pop(name, None)

    async def mark(
        self,
        path: str,
        reasons: Sequence[BaseException],
        failed_at: int | None,
        retried: Container[JournalKey],
    ) -> None:
        """Mark the calls that were made during the exception that has ended an attempt, or a step's try.

        Args:
            path: the prefix of the names inside that step, or an empty string.
            reasons: that exception, and the exceptions that led to it.
            failed_at: the value of ``next_tick`` after which a cancellation is part of the failure, if any.
            retried: the failed calls that are made again. Those keep their place.
        """
        ids, writes = set(map(id, reasons)), []
        for error, tick, call in self._made:
            is_cancelled = isinstance(error, asyncio.CancelledError) and failed_at is not None
            is_cleanup = not ids.isdisjoint(_contexts(error)) or (is_cancelled and tick > (failed_at or 0))
            is_inside = self._journal.full_names.get(call.name, call.name).startswith(path)
            journal_key = call.name, call.ordinal
            is_new = journal_key not in retried and call.ordinal not in self.marked.get(call.name, ())
            if is_cleanup and is_inside and is_new:
                self._add(call)
                writes.append((attachment_key(journal_key, Role.FAILED_CLEANUP, 0), tuple(call)))
        await asyncio.gather(
            *(self._journal.record_marker(marker, Role.FAILED_CLEANUP, call) for marker, call in writes)
        )

    def _add(self, call: CleanupCall) -> None:
        self.marked.setdefault(call.name, {})[call.ordinal] = call
        if split(call.name)[0] != call.path:
            self._in_branches.setdefault(_unnumbered(call.name), []).append(call)


def _unnumbered(name: str) -> str:
    path, own = split(name)
    return _NUMBER.sub("", path) + own


def _contexts(error: BaseException | None) -> set[int]:
    """Return the ids of an exception, and of those that were being handled when it was raised."""
    ids: set[int] = set()
    while error is not None and id(error) not in ids:
        ids.add(id(error))
        error = error.__context__
    return ids
