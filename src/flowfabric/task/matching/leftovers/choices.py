"""The rule by which a retry's call reuses a leftover, runs, or holds the execution back.

- A call reuses the first free leftover with the same name, function and values.
- A value that was measured to change by itself does not count, for the line at which it was measured.
- A leftover stays with the item of a loop that it has followed.
- If calls look alike and the retry needs more of them, or needs one earlier, the execution is held back.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from flowfabric.core.journal.contract import Rule
from flowfabric.core.journal.roles import JournalKey, Role, shown_parts
from flowfabric.task.journal.checks import Repetition
from flowfabric.task.journal.journal import Journal
from flowfabric.task.journal.step_values import NO_RESULT
from flowfabric.task.matching.call_values import ATTRIBUTE, CLOSURE, differences, plain_digest
from flowfabric.task.matching.leftovers.index import Alike, LineIndex
from flowfabric.task.matching.leftovers.log import Leftover, LeftoverLog, Line

_ALIKE: Final = Rule.ARGUMENTS.cited(
    "its calls look alike", "Give each call a plain argument that names its item, or a name of its own"
)
_UNMEASURED: Final = Rule.RETRIES.cited(
    "it has other values now, which may have changed by themselves",
    "Take clocks and random numbers from a step, or give the call another name if it must run again",
)


class Match(NamedTuple):
    """A leftover that looks like a call. ``is_exact`` is False if a value that does not count differs."""

    leftover: Leftover
    is_exact: bool


class Chooser:
    """The decisions of one handler run.

    Attributes:
        assumed: the leftovers that were reused since the latest item of the failed call, and that nothing
            ties to an item.
        failed_digests: the digests among the values of the failed calls that this run has made again.
    """

    def __init__(self, journal: Journal, log: LeftoverLog) -> None:
        self.assumed: set[JournalKey] = set()
        self.failed_digests: set[int] = set()
        self._journal, self._log = journal, log
        self._reached: set[JournalKey] = set()
        self._doubtful_results: dict[int | str, range] = {}
        """For the kinds among ``assumed`` that have results, how many calls of a line may use one each."""

    def choose(
        self, call: Leftover, lines: list[LineIndex], repetition: Repetition, *, needs_exact: bool
    ) -> Match | None:
        """Return the leftover that a call reuses, or None if the call runs.

        Raises:
            HeldBackInterrupt: it is unknown whether a failed attempt has made the call.
        """
        similar = [
            (own.line, alike, plain_digest(values))
            for values in call.values
            for own in lines
            if (alike := own.find(values)) is not None
        ]
        matches = sorted(
            self._matches(call, similar, needs_exact=needs_exact), key=lambda one: not one[0].is_exact
        )
        offered = next((match for match, _ in matches if self._is_offered(match.leftover)), None)
        if repetition is Repetition.HARMLESS or (offered is not None and offered.is_exact):
            return offered
        self._require_own_record_unused(call, similar)
        if offered is not None:
            line = self._log.lines[offered.leftover.key]
            is_doubtful = line.is_opaque and not offered.leftover.is_item
            return self._in_doubt(call, offered.leftover, line) if is_doubtful else offered
        if matches:
            return self._before_its_item(call, *matches[0])
        if any(
            alike.members[-1].key in self.assumed and self._is_at(line, call) for line, alike, _ in similar
        ):
            self._hold_back(call, _ALIKE)
        self._doubtful_results.pop(call.kind, None)
        return self._among_other_values(call, lines) if repetition is Repetition.HARMFUL else None

    def may_repeat(self, call: Leftover, lines: list[LineIndex]) -> bool:
        """Return whether a call's name has a free leftover, except one that a later item has for itself."""
        free = (one for own in lines for one in own.all.first_free(call.use[0]))
        return any(self._is_offered(one) or not one.is_routine for one in free)

    def note_reuse(self, match: Match, lines: list[LineIndex], repetition: Repetition) -> None:
        """Take note of a reused leftover, also if an earlier run has chosen it."""
        one = match.leftover
        self._reached.add(one.key)
        is_tied = one.is_cleanup or one.is_item or one.is_routine or not one.is_ordered
        if is_tied or repetition is Repetition.HARMLESS or self._is_interchangeable(match):
            return
        self.assumed.add(one.key)
        if self._has_result(one):
            count = sum(len(alike.members) for own in lines if (alike := own.find(one.values[0])))
            if counts := range(1 if repetition is Repetition.ASKS_AGAIN else 2, count + 1):
                self._doubtful_results[one.kind] = counts

    def begin_item(self) -> None:
        """Note that the failed call is made for a further item."""
        self.assumed.clear()
        self._doubtful_results.clear()

    def forget(self, leftovers: list[Leftover]) -> None:
        """Note that the next try of a step has yet to reach these leftovers."""
        for one in leftovers:
            self._reached.discard(one.key)
            self.assumed.discard(one.key)
            self._doubtful_results.pop(one.kind, None)

    def _matches(
        self, call: Leftover, similar: list[tuple[Line, Alike, int]], *, needs_exact: bool
    ) -> Iterator[tuple[Match, Alike]]:
        """Yield the first free leftovers whose values equal a call's, as far as they count."""
        for line, alike, digest in similar:
            is_same_line = self._is_at(line, call)
            may_vary = is_same_line and not needs_exact and any(not path & ATTRIBUTE for path in line.varying)
            for wanted in (digest, None) if may_vary else (digest,):
                for one in alike.first_free(call.use[0], wanted):
                    # Another line, or the handling of another failure, is a further use of the name.
                    # A cancelled task handles its cancellation, whichever failure has caused that.
                    is_cancelled_again = call.use == one.use and call.error == one.error == "CancelledError"
                    is_other_failure = call.error and one.error and call.cause != one.cause
                    is_other_use = not is_same_line or (is_other_failure and not is_cancelled_again)
                    has_other_object = self._has_other_attributes(call, one)
                    if not (has_other_object and (is_other_use or not self._is_offered(one))):
                        yield Match(one, is_exact=wanted is not None and not has_other_object), alike

    def _require_own_record_unused(self, call: Leftover, similar: list[tuple[Line, Alike, int]]) -> None:
        """Hold the execution back if a leftover with exactly a call's values has gone to another call."""
        for line, alike, digest in similar:
            one = alike.by_digest.get(digest)
            choice = (
                None
                if one is None or self._has_other_attributes(call, one)
                else self._log.choices.get(one.key)
            )
            if choice is not None and not choice.is_exact and self._is_at(line, call):
                self._hold_back(call, _ALIKE)

    def _before_its_item(self, call: Leftover, match: Match, alike: Alike) -> Match | None:
        """Decide on a call whose equal leftover belongs to an item that the retry has not reached."""
        is_routine = match.leftover.is_routine
        if self._is_interchangeable(match) and not (is_routine and len(alike.members) > 1):
            return match
        if not is_routine and self._is_at(self._log.lines[match.leftover.key], call):
            self._hold_back(call, _ALIKE)
        return None

    def _among_other_values(self, call: Leftover, lines: list[LineIndex]) -> Match | None:
        """Decide on a call whose values differ from those of all free leftovers."""
        for own in lines:
            one = next(own.all.first_free(call.use[0]), None)
            if one is None or one.function != call.function or not self._is_offered(one):
                continue
            if self._is_at(own.line, call):
                if any(len(own.all.members) in counts for counts in self._doubtful_results.values()):
                    self._hold_back(call, _ALIKE)  # Its values may come from another item's result.
                if not (own.line.is_measured or one.is_item):
                    return self._in_doubt(call, one, own.line)
        return None

    def _in_doubt(self, call: Leftover, one: Leftover, line: Line) -> Match | None:
        """Decide on a call that differs from its line's leftover in values that could not be measured.

        After the same failures, the same use of a name is the same call. So is a thread's, whose name is
        unique. Other arguments for a cleanup, or those of a failed call, make a new call.
        """
        is_same_point = call.cause == one.cause != 0 and call.progress == one.progress
        if call.use == one.use and (is_same_point or not (one.is_ordered or one.is_cleanup)):
            return Match(one, is_exact=False)
        changed = {path for path in differences(call.values[0], one.values[0]) if not path & ATTRIBUTE}
        is_new_cleanup = one.is_cleanup and any(not path & CLOSURE for path in changed)
        is_failed_item = all(call.values[0].get(path) in self.failed_digests for path in changed)
        if (line.was_missed or line.is_opaque) and not (is_new_cleanup or is_failed_item):
            self._hold_back(call, _UNMEASURED)
        return None

    def _is_at(self, line: Line, call: Leftover) -> bool:
        """Return whether a call may come from a line. The lines of another release are unknown."""
        return line.site == call.site or line.release != self._journal.release

    def _is_offered(self, one: Leftover) -> bool:
        return one.after is None or one.after in self._reached

    def _has_other_attributes(self, call: Leftover, one: Leftover) -> bool:
        changed = differences(call.values[0], one.values[0]) - self._log.lines[one.key].varying
        return any(path & ATTRIBUTE for path in changed)

    def _is_interchangeable(self, match: Match) -> bool:
        """Return whether it makes no difference for which of several equal calls a leftover stands."""
        has_objects = any(path & ATTRIBUTE for path in match.leftover.values[0])
        return match.is_exact and not (has_objects or self._has_result(match.leftover))

    def _has_result(self, one: Leftover) -> bool:
        entry = self._journal.recorded.get(one.key)
        return (
            entry is not None
            and entry.role not in (Role.USAGE, Role.COMPENSATION)
            and entry.value != NO_RESULT
        )

    def _hold_back(self, call: Leftover, cause: str) -> None:
        """Hold the execution back, unless a rollback is re-running the handler, which starts no call."""
        journal, name = self._journal, call.use[0]
        if not journal.repeats_failures:
            shown = shown_parts(journal.full_names.get(name, name))[1]
            journal.leased.hold_back(
                f"an earlier attempt went on after a failure, and it is unknown whether it has made the call "
                f"{shown!r} already: {cause}"
            )
