"""Giving a retry the records of the calls that a failed attempt made after its failure.

Such a call has used up a number of its name, which a retry that takes another path would give to another
call. So the end of the attempt marks the record (see ``reactions``). From then on a retry need not reach it,
and calls of that name skip its number unless they take it:

- A call with the same function and arguments takes it, wherever that call comes. So does a call with any
  arguments, if the retry has failed at the same point.
- A record from after a caught failure also has a place. If its arguments do not identify it, only a call at
  that place takes it. A call there with other arguments may be the same call or another; unless that is
  known, the execution is held back.

A branch that a reaction has started has used up a number too, so such numbers do not count as part of the
name. The same rules apply to the tries of a step.
"""

from __future__ import annotations

import re
from collections import defaultdict, deque
from typing import TYPE_CHECKING, Final

import msgspec

from flowfabric.core.roles import JournalKey, shown_parts, split

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from flowfabric.contracts.journal import JournalEntry
    from flowfabric.task.journal.entries import Entries

_NUMBER: Final = re.compile(r"(?<=[/\[])\d+")


class Place(msgspec.Struct, frozen=True, array_like=True):
    """Where a call came after a caught failure. The failed function's calls divide a loop into items.

    Attributes:
        after: the key of the latest such call before it, if its branch made any.
        until: the key of the next one, if there was one.
        is_routine: whether the handler makes this call for each item that has succeeded.
        release: the code for which the call's ``site`` is valid.
    """

    after: JournalKey | None
    until: JournalKey | None
    is_routine: bool
    release: str


class CleanupCall(msgspec.Struct, frozen=True, array_like=True):
    """A call that was made during an exception or after a failure, as its marker stores it.

    Attributes:
        function: a digest of a step's function, or 0 for any other call.
        is_exact: whether the fingerprint covers all that the call is given.
        site: a digest of the lines of the handler's code that made the call.
        point: a digest of the failed calls behind the reaction and of the progress so far, or 0.
        path: the path of the branch that reacted. The call may be in a branch that this one started.
        place: None for a call that was made while the exception was passing.
    """

    name: str
    ordinal: int
    fingerprint: int
    function: int
    is_exact: bool
    site: int
    point: int
    path: str
    place: Place | None = None


class FailedCleanups:
    """The marked records of one journal.

    Args:
        journal: the journal.
        markers: its entries with the role ``FAILED_CLEANUP``.
        ordinals: how often this run has used each name so far.
        release: an id of the running code.

    Attributes:
        marked: the marked calls, by name and ordinal.
    """

    def __init__(
        self, journal: Entries, markers: Iterable[JournalEntry], ordinals: Mapping[str, int], release: str
    ) -> None:
        self._journal, self._ordinals, self._release = journal, ordinals, release
        self.marked: dict[str, dict[int, CleanupCall]] = {}
        self._in_branches: dict[str, dict[tuple[int, int], list[CleanupCall]]] = {}
        """The marked calls in branches that a reaction has started, by name without numbers and by call."""
        self._offers: dict[str, dict[object, deque[int]]] = {}
        """By name, the marked ordinals in order, under each of the keys by which ``choose`` finds them."""
        self._taken: dict[str, set[int]] = defaultdict(set)
        for marker in markers:
            self.add(journal.value_of(marker, CleanupCall))

    def concerns(self, name: str) -> bool:
        """Return whether a call with this name may have to take or skip a marked record."""
        return name in self.marked or (bool(self._in_branches) and _unnumbered(name) in self._in_branches)

    def choose(self, call: CleanupCall, *, is_reacting: bool, may_repeat: bool) -> tuple[JournalKey, int]:
        """Return the journal key for a call, and its name's new count of used ordinals.

        Args:
            call: the call. Its ordinal is the number of its name's ordinals that were used or skipped.
            is_reacting: whether an exception is passing.
            may_repeat: whether making the call once more does no harm, as with a note.

        Raises:
            HeldBackInterrupt: it is unknown whether a marked record belongs to the call.
        """
        journal, name, count = self._journal, call.name, call.ordinal
        while count in self.marked.get(name, ()):
            count += 1
        # A rollback repeats the failed attempt's cleanup, whatever its arguments are now.
        keys = (
            (call.fingerprint, call.function),
            "cleanup" if is_reacting and journal.repeats_failures else None,
        )
        for key in (*keys, call.point):
            if (ordinal := next(self._offered(name, key), count)) < count:
                return self._take(name, ordinal), count

        doubtful = None
        for one in (self.marked[name][ordinal] for ordinal in self._offered(name, "placed")):
            assert one.place is not None
            if one.ordinal < count and one.function == call.function and self._is_at(one.place):
                if one.fingerprint == call.fingerprint:
                    return self._take(name, one.ordinal), count
                if doubtful is None and (one.site == call.site or one.place.release != self._release):
                    doubtful = one
        if (name, count) in journal.recorded:
            return (name, count), count + 1
        if (other := self._in_other_branch(call)) is not None:
            # The call's own number stays free, so that a re-run chooses the same.
            return self._take(other.name, other.ordinal), count + 1
        if doubtful is None or may_repeat:
            return (name, count), count + 1
        assert doubtful.place is not None
        if not (doubtful.place.is_routine or journal.repeats_failures):
            journal.leased.hold_back(
                f"an earlier attempt made the call {shown_parts(journal.full_names.get(name, name))[1]!r} "
                "with other arguments, after a failure that has now gone, and it is unknown whether to make "
                "it again. To make it again, give it a name that says what has changed; to keep its result, "
                "give it the earlier arguments"
            )
        return self._take(name, doubtful.ordinal), count

    def add(self, call: CleanupCall) -> None:
        """Add a marked call."""
        self.marked.setdefault(call.name, {})[call.ordinal] = call
        self._offers.pop(call.name, None)
        if split(call.name)[0] != call.path:
            calls = self._in_branches.setdefault(_unnumbered(call.name), {})
            calls.setdefault((call.fingerprint, call.function), []).append(call)

    def rewind(self, name: str) -> None:
        """Offer a name's records again, to the next try of a step."""
        self._taken.pop(name, None)
        self._offers.pop(name, None)

    def _offered(self, name: str, key: object) -> Iterator[int]:
        """Return, in order, the ordinals under a key of ``_offers`` that no call has taken."""
        if name not in self._offers:
            offers = self._offers[name] = defaultdict(deque)
            for ordinal, call in sorted(self.marked.get(name, {}).items()):
                identity = (call.fingerprint, call.function) if call.is_exact or call.place is None else None
                for own in filter(None, (identity, call.point, "placed" if call.place else "cleanup")):
                    offers[own].append(ordinal)
        ordinals, taken = self._offers[name].get(key, deque()), self._taken[name]
        while ordinals and ordinals[0] in taken:
            ordinals.popleft()
        return (ordinal for ordinal in ordinals if ordinal not in taken)

    def _in_other_branch(self, call: CleanupCall) -> CleanupCall | None:
        """Return an equal marked call in a branch that has another number now."""
        calls = self._in_branches.get(_unnumbered(call.name), {}) if self._in_branches else {}
        for one in calls.get((call.fingerprint, call.function), ()):
            is_free = one.name != call.name and one.ordinal not in self._taken[one.name]
            if one.place is None:
                is_same = bool(call.fingerprint)
            else:
                is_same = one.is_exact or (one.place.is_routine and self._is_at(one.place))
            if is_free and is_same and call.name.startswith(one.path):
                return one
        return None

    def _is_at(self, place: Place) -> bool:
        has_begun = place.after is None or self._is_reached(place.after)
        return has_begun and not (place.until is not None and self._is_reached(place.until))

    def _is_reached(self, journal_key: JournalKey) -> bool:
        name, ordinal = journal_key
        if ordinal in self.marked.get(name, ()):
            return ordinal in self._taken[name]
        return ordinal < self._ordinals.get(name, 0)

    def _take(self, name: str, ordinal: int) -> JournalKey:
        self._taken[name].add(ordinal)
        return name, ordinal


def _unnumbered(name: str) -> str:
    path, own = split(name)
    return _NUMBER.sub("", path) + own
