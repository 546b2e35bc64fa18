"""The entries that a kept journal has from before a correction of the input.

They keep their results, even if their calls have other arguments now. But if the correction has moved an
item, as by removing the one before it, a result would go to another item, and an item would be repeated.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import NoReturn

from flowfabric.contracts.executions import JOURNAL_MISFIT, JOURNAL_REMEDY
from flowfabric.contracts.journal import JournalEntry
from flowfabric.core.journal.roles import JournalKey, Role, shown_parts
lazy from flowfabric.task.journal.entries import Entries


class Correction:
    """The comparison of one handler run's calls with the entries of earlier inputs."""

    def __init__(self, journal: Entries, entries: Sequence[JournalEntry]) -> None:
        self._journal, self._revision = journal, journal.claim.input_revision
        earlier = [entry for entry in entries if entry.input_revision != self._revision]
        self._latest_at = max((entry.recorded_at for entry in earlier), default=0)
        self._unmatched: dict[int, set[JournalKey]] = defaultdict(set)
        """By fingerprint, the earlier entries that no call with the same arguments has taken."""
        for entry in () if journal.claim.trusts_journal else earlier:
            if entry.fingerprint and entry.role != Role.COMPENSATION:
                self._unmatched[entry.fingerprint].add((entry.name, entry.ordinal))

    def is_checked(self, entry: JournalEntry) -> bool:
        """Return whether an entry comes from an earlier input, and no operator has vouched for it."""
        return entry.input_revision != self._revision and not self._journal.claim.trusts_journal

    def compare(self, journal_key: JournalKey, fingerprint: int) -> None:
        """Hold the execution back if a call has the arguments with which another call was recorded.

        A new call is compared once all recorded calls that can be reached before it have been.
        """
        unmatched = self._unmatched.get(self._journal.leased.stored_fingerprint(fingerprint))
        if not unmatched:
            return
        if journal_key in unmatched:
            unmatched.remove(journal_key)
        else:
            self.require_trusted(journal_key)

    def require_trusted(self, journal_key: JournalKey) -> None:
        """Hold the execution back for a moved item, unless its entry is of this input or is trusted."""
        if (entry := self._journal.recorded.get(journal_key)) is None or self.is_checked(entry):
            self.refuse_moved_item(journal_key)

    def refuse_moved_item(self, journal_key: JournalKey) -> NoReturn:
        """Hold the execution back, because the items of a call, or of the calls with its name, have moved."""
        name = shown_parts(self._journal.full_names.get(journal_key[0], journal_key[0]))[1]
        self._journal.leased.hold_back(
            f"{JOURNAL_MISFIT}: items of {name!r} have changed their positions, so some would be handled "
            f"twice and others never. Correct an item in its place. {JOURNAL_REMEDY}"
        )

    def wake_at(self, sleep: JournalEntry, duration_ms: int) -> int:
        """Return the end of a recorded sleep. An unfinished one of an earlier input has the new duration."""
        wake_at = sleep.wake_at or 0
        is_unfinished = sleep.input_revision != self._revision and wake_at > self._latest_at
        return sleep.recorded_at + duration_ms if is_unfinished else wake_at
