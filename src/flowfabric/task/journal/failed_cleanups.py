"""The records of the calls that a failed attempt made in reaction to its failure.

These are the calls made while the exception was passing, as in ``finally``, and those that followed a caught
failure which the retry makes again, as after ``gather(return_exceptions=True)``. Such a call has used up a
number of its name, which a retry that takes another path would give to another call. So the end of the
attempt marks the record, and from then on:

- a call with the same name, function and fingerprint takes it, wherever that call comes;
- so does a call with the same name and any arguments, if the retry has failed at the same point;
- all other calls of that name skip its number;
- a retry need not reach it.

Outside ``except`` and ``finally``, a call of the function that has failed is the next item of a loop, and is
not marked. A branch that the reaction has started has used up a number too, so such numbers do not count as
part of the name. The same rules apply to the tries of a step.
"""

from __future__ import annotations

import asyncio
import re
from collections import defaultdict, deque
from typing import TYPE_CHECKING, Final, NamedTuple

from flowfabric.core.roles import JournalKey, Role, split
from flowfabric.task.journal.entries import attachment_key

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from flowfabric.contracts.journal import JournalEntry
    from flowfabric.reruns.branches import Branch
    from flowfabric.task.journal.entries import Entries
    from flowfabric.task.journal.failures import Failure

_NUMBER: Final = re.compile(r"(?<=[/\[])\d+")
_Stored = tuple[str, int, int, int, int, str]


class CleanupCall(NamedTuple):
    """A call that was made during an exception or after a failure, as its marker stores it."""

    name: str
    ordinal: int
    fingerprint: int
    function: int
    """A digest of a step's function, or 0 for any other call."""
    point: int
    """A digest of the failed calls behind the reaction and of the progress so far. 0 if no call failed."""
    path: str
    """The path of the branch that reacted. The call may be in a branch that this one started."""


class _Made(NamedTuple):
    """A call of this run, with the exception that was being handled and the value of ``next_tick``."""

    call: CleanupCall
    branch: Branch
    error: BaseException | None
    tick: int


class FailedCleanups:
    """The marked records of one journal, and the calls of this run that may have to be marked.

    Attributes:
        marked: the marked calls, by name and ordinal.
    """

    def __init__(self, journal: Entries, markers: Iterable[JournalEntry]) -> None:
        self._journal = journal
        self.marked: dict[str, dict[int, CleanupCall]] = {}
        self._in_branches: dict[tuple[str, int, int], list[CleanupCall]] = {}
        """The marked calls in branches that a reaction has started, by their signatures."""
        self._branch_names: set[str] = set()
        self._offers: dict[str, dict[object, deque[int]]] = {}
        """By name, the marked ordinals in order, under each of the keys by which ``choose`` finds them."""
        self._taken: dict[str, set[int]] = {}
        self._made: list[_Made] = []
        for marker in markers:
            self._add(CleanupCall(*journal.value_of(marker, _Stored)))

    def concerns(self, name: str) -> bool:
        """Return whether a call with this name may have to take or skip a marked record."""
        return name in self.marked or (bool(self._branch_names) and _unnumbered(name) in self._branch_names)

    def choose(self, call: CleanupCall, *, takes_any: bool) -> tuple[JournalKey, int]:
        """Return the journal key for a call, and its name's new count of used ordinals.

        Args:
            call: the call. Its ordinal is the number of its name's ordinals that were used or skipped.
            takes_any: whether the call repeats a failed attempt's cleanup, whatever its arguments are now.
        """
        name, count, marked = call.name, call.ordinal, self.marked.get(call.name, {})
        while count in marked:
            count += 1
        taken, offers = self._taken.setdefault(name, set()), self._offers_of(name)
        for key in ((call.fingerprint, call.function), None if takes_any else call.point):
            ordinals = offers.get(key, deque())
            while ordinals and ordinals[0] in taken:
                ordinals.popleft()
            if ordinals and ordinals[0] < count:
                taken.add(ordinals[0])
                return (name, ordinals[0]), count
        if call.fingerprint and self._in_branches and (name, count) not in self._journal.recorded:
            for one in self._in_branches.get(_signature(call), ()):
                taken = self._taken.setdefault(one.name, set())
                if one.name != name and name.startswith(one.path) and one.ordinal not in taken:
                    taken.add(one.ordinal)
                    # The call's own number stays free, so that a re-run chooses the same.
                    return (one.name, one.ordinal), count + 1
        return (name, count), count + 1

    def note_call(self, call: CleanupCall, branch: Branch, error: BaseException | None, tick: int) -> None:
        """Remember a call that the handler has made after a failure, or while it was handling ``error``."""
        self._made.append(_Made(call, branch, error, tick))

    def rewind(self, name: str) -> None:
        """Offer a name's records again, to the next try of a step."""
        self._taken.pop(name, None)
        self._offers.pop(name, None)

    async def mark(
        self, path: str, reasons: Sequence[BaseException], failed_at: int | None, retried: Sequence[Failure]
    ) -> None:
        """Mark the reactions to the failure that has ended an attempt, or a step's try.

        Args:
            path: the prefix of the names inside that step, or an empty string.
            reasons: that exception, and the exceptions that led to it.
            failed_at: the value of ``next_tick`` after which a cancellation is part of the failure, if any.
            retried: the failures whose calls are made again. Those calls keep their place.
        """
        journal, ids, writes = self._journal, set(map(id, reasons)), []
        retried_keys = {failure.journal_key for failure in retried}
        looping = {
            part for failure in retried for part in (failure.function, split(failure.journal_key[0])[1])
        }
        informed = {branch: failure.tick for failure in reversed(retried) for branch in failure.witnesses}
        for made in self._made:
            call, error = made.call, made.error
            is_cancelled = isinstance(error, asyncio.CancelledError) and failed_at is not None
            is_cleanup = not ids.isdisjoint(_contexts(error)) or (
                is_cancelled and made.tick > (failed_at or 0)
            )
            is_later = (call.function or split(call.name)[1]) not in looping and _follows(made, informed)
            is_inside = journal.full_names.get(call.name, call.name).startswith(path)
            journal_key = call.name, call.ordinal
            is_new = journal_key not in retried_keys and call.ordinal not in self.marked.get(call.name, ())
            if (is_cleanup or is_later) and is_inside and is_new:
                self._add(call)
                marker = attachment_key(journal_key, Role.FAILED_CLEANUP, 0)
                # The codecs apply, because short arguments could be guessed from their fingerprint.
                writes.append(journal.record_result(marker, Role.FAILED_CLEANUP, tuple(call), _Stored))
        await asyncio.gather(*writes)

    def _add(self, call: CleanupCall) -> None:
        self.marked.setdefault(call.name, {})[call.ordinal] = call
        self._offers.pop(call.name, None)
        if split(call.name)[0] != call.path:
            self._in_branches.setdefault(_signature(call), []).append(call)
            self._branch_names.add(_unnumbered(call.name))

    def _offers_of(self, name: str) -> dict[object, deque[int]]:
        if name not in self._offers:
            offers = self._offers[name] = defaultdict(deque)
            for ordinal, call in sorted(self.marked.get(name, {}).items()):
                for key in ((call.fingerprint, call.function), None, *filter(None, [call.point])):
                    offers[key].append(ordinal)
        return self._offers[name]


def _follows(made: _Made, informed: Mapping[Branch, int]) -> bool:
    """Return whether a call's branch knew of a failure, or was started by a branch that did.

    Args:
        made: the call.
        informed: for each branch that knew of a failure, the value of ``next_tick`` since which it did.
    """
    tick = made.tick
    for branch in made.branch.lineage():
        if branch.gate is not made.branch.gate:
            break
        if informed.get(branch, tick) < tick:
            return True
        tick = branch.begun_at
    return False


def _signature(call: CleanupCall) -> tuple[str, int, int]:
    return _unnumbered(call.name), call.fingerprint, call.function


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
