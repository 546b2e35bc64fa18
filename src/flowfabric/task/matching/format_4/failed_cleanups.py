"""Giving a retry the records of the calls that a failed attempt made after its failure.

Such a call has used up a number of its name, which a retry that takes another path would give to another
call. So the end of the attempt marks the record (see ``reactions``). From then on a retry need not reach it,
and calls of that name skip its number unless they take it:

- A call with the same function and arguments takes it, wherever that call comes. So does a call with any
  arguments, if the retry has failed at the same point.
- A record from after a caught failure also has a place. If its arguments do not identify it, or it follows
  an item of a loop that has succeeded, only a call at that place takes it.
- Any other call is compared with the free records, except those that each successful item has for itself.
  It is new if it comes from another line, or differs only in taking an argument or the result of a call that
  had failed. Otherwise it may be the same call, and the execution is held back.
- A call is not known to be equal if its closure has other data, or if it has other objects and comes from
  another line; see ``carried_values``. The execution is held back then.
- Equal calls at one place may each belong to another item. If the retry makes one more of them, or a new
  call that may depend on their results, the execution is held back too.

A branch that a reaction has started has used up a number too, so such numbers do not count as part of the
name. The same rules apply to the tries of a step.
"""

import operator
import re
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from typing import Any, Final

import msgspec

from flowfabric.core.journal.contract import Rule
from flowfabric.core.journal.roles import JournalKey, Role, shown_parts, split
from flowfabric.task.journal.checks import Repetition
from flowfabric.task.journal.entries import Entries, attachment_key
from flowfabric.task.journal.step_values import NO_RESULT
from flowfabric.task.matching.fingerprints import value_digest
from flowfabric.task.matching.format_4.carried_values import Carried

VALUES_MAX: Final = 16
"""The number of arguments up to which two calls are compared argument by argument."""
_NUMBER: Final = re.compile(r"(?<=[/\[])\d+")


class Place(msgspec.Struct, frozen=True, array_like=True):
    """Where a call came after a caught failure. The failed function's calls divide a loop into items.

    Attributes:
        after: the key of the latest such call before it, if its branch made any.
        until: the key of the next one, if there was one.
        is_certain: whether the call at ``after`` has succeeded, so that a retry comes to this place.
        is_routine: whether the handler makes this call for each item that has succeeded.
    """

    after: JournalKey | None
    until: JournalKey | None
    is_certain: bool
    is_routine: bool


class CleanupCall(msgspec.Struct, frozen=True, array_like=True):
    """A call that was made during an exception or after a failure, as its marker stores it.

    Attributes:
        function: a digest of a step's function, or 0 for any other call.
        is_exact: whether the fingerprint covers all that the call is given.
        values: the digests of its first arguments.
        site: a digest of the lines of the handler's code that made the call.
        point: a digest of the failed calls behind the reaction and of the progress so far, or 0.
        path: the path of the branch that reacted. The call may be in a branch that this one started.
        has_purpose: whether an integration has stated what the step is for.
        place: None for a call that was made while the exception was passing.
        carried: the digests of a step's closure variables and objects.
        release: the code for which ``site`` is valid.
    """

    name: str
    ordinal: int
    fingerprint: int
    function: int
    is_exact: bool
    values: tuple[int, ...]
    site: int
    point: int
    path: str
    has_purpose: bool = False
    place: Place | None = None
    carried: Carried = Carried()
    release: str = ""


class FailedCleanups:
    """The marked records of one journal.

    Args:
        journal: the journal.
        ordinals: how often this run has used each name so far.

    Attributes:
        marked: the marked calls, by name and ordinal.
    """

    def __init__(self, journal: Entries, ordinals: Mapping[str, int]) -> None:
        self._journal, self._ordinals = journal, ordinals
        self.marked: dict[str, dict[int, CleanupCall]] = {}
        self._in_branches: dict[str, dict[tuple[int, int], list[CleanupCall]]] = {}
        """The marked calls in branches that a reaction has started, by name without numbers and by call."""
        self._offers: dict[str, dict[object, deque[int]]] = {}
        """By name, the marked ordinals in order, under each of the keys by which ``choose`` finds them."""
        self._taken: dict[str, set[int]] = defaultdict(set)
        self._retried_values: set[int] = set()
        """The digests of the arguments and results of the failed calls that this run has made again."""
        self._assumed: dict[tuple[str, int], dict[int, CleanupCall]] = defaultdict(dict)
        """The records that were taken for their position alone, by unnumbered name and function.

        Each fingerprint has its latest record, and the latest of all comes last.
        """
        self._counts: Counter[object] = Counter()
        """The numbers of marked calls, by unnumbered name and function, and by these and the fingerprint."""
        self._most_alike = 0
        """The greatest number of equal marked calls, among those in ``_assumed`` that have a result."""
        self._first_hidden: dict[tuple[str, int], Sequence[Any]] = {}
        self._with_other_objects: set[tuple[str, int]] = set()
        """The names and functions whose calls in this run were not all given the same objects."""

    def concerns(self, name: str) -> bool:
        """Return whether a call with this name may have to take or skip a marked record."""
        return name in self.marked or (bool(self._in_branches) and _unnumbered(name) in self._in_branches)

    def choose(
        self, call: CleanupCall, hidden: Sequence[Any], *, is_reacting: bool, repetition: Repetition
    ) -> tuple[JournalKey, int]:
        """Return the journal key for a call, and its name's new count of used ordinals.

        Args:
            call: the call. Its ordinal is the number of its name's ordinals that were used or skipped.
            hidden: the objects that the call is given, and that its fingerprint does not cover.
            is_reacting: whether an exception is passing.
            repetition: what it means to make the call once more.

        Raises:
            HeldBackInterrupt: it is unknown whether a marked record belongs to the call.
        """
        journal, name, count = self._journal, call.name, call.ordinal
        while count in self.marked.get(name, ()):
            count += 1
        first = self._first_hidden.setdefault(_kind(call), hidden)
        if len(first) != len(hidden) or any(map(operator.is_not, first, hidden, strict=True)):
            self._with_other_objects.add(_kind(call))
        own, doubtful = self._wherever(call, count, is_reacting=is_reacting)
        if own is None:
            own, placed = self._among_placed(call, count, repetition)
            doubtful = placed or doubtful
        if own is not None:
            return self._take(own, repetition), count
        if (name, count) in journal.recorded:
            return (name, count), count + 1
        if (other := self._in_other_branch(call)) is not None:
            if not self._carries_other(other, call):
                # The call's own number stays free, so that a re-run chooses the same.
                return self._take(other, repetition), count + 1
            doubtful = other
        if journal.repeats_failures:
            if doubtful is not None:
                return self._take(doubtful, repetition), count
        elif doubtful is not None or self._is_extra(call):
            journal.leased.hold_back(
                Rule.ARGUMENTS.cited(
                    "an earlier attempt went on after a failure and made the call "
                    f"{shown_parts(journal.full_names.get(name, name))[1]!r}. The failure has gone, "
                    "and it is unknown whether this use of the name is that call again",
                    "Give each use plain arguments that name its item and stay the same, or a name of "
                    "its own if it must run again",
                )
            )
        return (name, count), count + 1

    def note_values(self, journal_key: JournalKey, values: Iterable[Any]) -> None:
        """Note a call's arguments or results, if the call had failed in an earlier attempt."""
        if attachment_key(journal_key, Role.RETRY, 0) in self._journal.recorded:
            self._retried_values.update(filter(None, map(value_digest, values)))

    def add(self, call: CleanupCall) -> None:
        """Add a marked call."""
        self.marked.setdefault(call.name, {})[call.ordinal] = call
        self._offers.pop(call.name, None)
        self._counts.update((_kind(call), (_kind(call), call.fingerprint)))
        if split(call.name)[0] != call.path:
            calls = self._in_branches.setdefault(_unnumbered(call.name), {})
            calls.setdefault((call.fingerprint, call.function), []).append(call)

    def rewind(self, name: str) -> None:
        """Offer a name's records again, to the next try of a step."""
        self._taken.pop(name, None)
        self._offers.pop(name, None)
        for kind in [kind for kind in self._assumed if kind[0] == _unnumbered(name)]:
            del self._assumed[kind]
        if not self._assumed:
            self._most_alike = 0

    def _offered(self, name: str, key: object) -> Iterator[int]:
        """Return, in order, the ordinals under a key of ``_offers`` that no call has taken."""
        if name not in self._offers:
            offers = self._offers[name] = defaultdict(deque)
            for ordinal, call in sorted(self.marked.get(name, {}).items()):
                identity = (call.fingerprint, call.function) if _may_move(call) else None
                for own in filter(None, (identity, call.point, "placed" if call.place else "cleanup")):
                    offers[own].append(ordinal)
        ordinals, taken = self._offers[name].get(key, deque()), self._taken[name]
        while ordinals and ordinals[0] in taken:
            ordinals.popleft()
        return (ordinal for ordinal in ordinals if ordinal not in taken)

    def _wherever(
        self, call: CleanupCall, count: int, *, is_reacting: bool
    ) -> tuple[CleanupCall | None, CleanupCall | None]:
        """Return a record below ``count`` that the call takes at any place, or else one that it may take."""
        identity, doubtful = (call.fingerprint, call.function), None
        # A rollback repeats the failed attempt's cleanup, whatever its arguments are now.
        cleanup = "cleanup" if is_reacting and self._journal.repeats_failures else None
        for key in (identity, cleanup, call.point):
            for ordinal in takewhile(lambda ordinal: ordinal < count, self._offered(call.name, key)):
                one = self.marked[call.name][ordinal]
                if key is not identity or not self._carries_other(one, call):
                    return one, None
                doubtful = doubtful or one
        return None, doubtful

    def _among_placed(
        self, call: CleanupCall, count: int, repetition: Repetition
    ) -> tuple[CleanupCall | None, CleanupCall | None]:
        """Return the call's own record below ``count``, or else the first record that may be its own."""
        doubtful = None
        for ordinal in self._offered(call.name, "placed"):
            one = self.marked[call.name][ordinal]
            if ordinal >= count or one.function != call.function:
                continue
            is_here, is_equal = self._is_at(one), one.fingerprint == call.fingerprint
            # Only a routine call is known to belong to its item. The retry may make any other at another one.
            is_loose = not _is_routine(one)
            if is_equal and (is_here or (is_loose and one.is_exact and not self._has_result(one))):
                if not self._carries_other(one, call):
                    return one, None
                doubtful = doubtful or one
            is_candidate = is_here or (is_loose and not self._journal.repeats_failures)
            matters = repetition is Repetition.HARMFUL or (repetition is Repetition.ASKS_AGAIN and is_equal)
            if doubtful is None and is_candidate and matters and self._may_be_same(one, call):
                doubtful = one
        return None, doubtful

    def _in_other_branch(self, call: CleanupCall) -> CleanupCall | None:
        """Return an equal marked call in a branch that has another number now."""
        calls = self._in_branches.get(_unnumbered(call.name), {}) if self._in_branches else {}
        for one in calls.get((call.fingerprint, call.function), ()):
            is_free = one.name != call.name and one.ordinal not in self._taken[one.name]
            is_same = bool(call.fingerprint) if one.place is None else _may_move(one) or self._is_at(one)
            if is_free and is_same and call.name.startswith(one.path):
                return one
        return None

    def _carries_other(self, marked: CleanupCall, call: CleanupCall) -> bool:
        """Return whether a call with a marked call's fingerprint may still be another call."""
        if self._journal.repeats_failures:
            return False
        has_other_objects = marked.carried.objects != call.carried.objects and _is_other_line(marked, call)
        return has_other_objects or marked.carried.has_other_data(call.carried)

    def _may_be_same(self, marked: CleanupCall, call: CleanupCall) -> bool:
        """Return whether a call may be a marked one whose arguments have changed."""
        assert marked.place is not None
        if _is_other_line(marked, call):
            return False
        # A call that is made for each item has at least as many records as this one.
        may_have_wrong_result = self._most_alike >= self._counts[_kind(marked)]
        return marked.place.is_routine or may_have_wrong_result or not self._is_for_retried(marked, call)

    def _is_extra(self, call: CleanupCall) -> bool:
        """Return whether a loop makes one more call like the recorded ones. Any of them may be new."""
        if not (assumed := self._assumed.get(_kind(call))):
            return False
        last = assumed.get(call.fingerprint) or next(reversed(assumed.values()))
        if _is_other_line(last, call) or not self._is_at(last):
            return False
        if last.fingerprint == call.fingerprint:
            return True
        return _kind(call) in self._with_other_objects and not self._is_for_retried(last, call)

    def _is_for_retried(self, marked: CleanupCall, call: CleanupCall) -> bool:
        """Return whether a call differs from a marked one only in values of calls that had failed."""
        if not len(marked.values) == len(call.values) < VALUES_MAX:
            return False
        changed = {new for old, new in zip(marked.values, call.values, strict=True) if old != new}
        return bool(changed) and changed <= self._retried_values

    def _has_result(self, marked: CleanupCall) -> bool:
        entry = self._journal.recorded.get((marked.name, marked.ordinal))
        return not marked.function or entry is None or entry.value != NO_RESULT

    def _is_at(self, marked: CleanupCall) -> bool:
        """Return whether this run is at the place of a marked call."""
        place = marked.place
        assert place is not None
        has_begun = place.after is None or self._is_reached(place.after)
        return has_begun and not (place.until is not None and self._is_reached(place.until))

    def _is_reached(self, journal_key: JournalKey) -> bool:
        name, ordinal = journal_key
        if ordinal in self.marked.get(name, ()):
            return ordinal in self._taken[name]
        return ordinal < self._ordinals.get(name, 0)

    def _take(self, marked: CleanupCall, repetition: Repetition) -> JournalKey:
        self._taken[marked.name].add(marked.ordinal)
        if not (marked.place is None or marked.place.is_routine or repetition is Repetition.HARMLESS):
            kind = _kind(marked)
            self._assumed[kind].pop(marked.fingerprint, None)
            self._assumed[kind][marked.fingerprint] = marked
            if self._has_result(marked):
                self._most_alike = max(self._most_alike, self._counts[kind, marked.fingerprint])
        return marked.name, marked.ordinal


def _is_other_line(marked: CleanupCall, call: CleanupCall) -> bool:
    return marked.site != call.site and marked.release == call.release


def _is_routine(marked: CleanupCall) -> bool:
    return marked.place is not None and marked.place.is_routine


def _may_move(marked: CleanupCall) -> bool:
    """Return whether an equal call takes a record wherever that call comes."""
    return marked.place is None or (marked.is_exact and not marked.place.is_certain)


def _kind(call: CleanupCall) -> tuple[str, int]:
    return _unnumbered(call.name), call.function


def _unnumbered(name: str) -> str:
    path, own = split(name)
    return _NUMBER.sub("", path) + own
