"""A worker's copy of one execution's journal, which is brought up to date by reading only the new entries.

Entries are never changed or removed, except when a failover loses commits or the execution is deleted and its
id is used again. Both remove the copy's latest entries, so each read starts with those and compares them.
The index is ordered by time, and an entry can be committed after one with a later time, so the number of
entries is compared too. If either differs, the whole journal is read again. That also covers a failed try
that has replaced the one before it.
"""

from bisect import bisect_left
from collections.abc import Sequence
from operator import attrgetter
from typing import Final

from flowfabric.contracts.journal import JournalEntry, ReadJournalArgs
lazy from flowfabric.task.leases.engine import LeasedEngine

ENTRY_BYTES: Final = 512
"""The approximate memory that an entry or a signal needs in addition to its value."""


class JournalCopy:
    """The entries of one generation of an execution's journal, in the order of the store's index.

    Attributes:
        size: the approximate memory that the entries need, in bytes.
        reruns: how often the handler could not stay in memory since the journal has become long.
    """

    reruns = 0

    def __init__(self, generation: int, entries: Sequence[JournalEntry]) -> None:
        self.entries = list(entries)
        self.size = sum(map(size_of, entries))
        self._generation = generation

    @property
    def latest_at(self) -> int:
        """The time of the latest entry, or 0 if there is none."""
        return self.entries[-1].recorded_at if self.entries else 0

    def add(self, entries: Sequence[JournalEntry]) -> None:
        """Add entries that are known to be stored. They may be in any order, and in the copy already."""
        if not entries:
            return
        if replaced := {
            (one.name, one.ordinal) for one in entries if one.failed_try and one.failed_try.omitted
        }:
            self.entries = [one for one in self.entries if (one.name, one.ordinal) not in replaced]
            self.size = sum(map(size_of, self.entries))
        since = min(entry.recorded_at for entry in entries)
        start = bisect_left(self.entries, since, key=attrgetter("recorded_at"))
        latest = self.entries[start:]
        # The index orders the entries of one millisecond by their identities, which are text.
        by_row = {
            (entry.recorded_at, f"{entry.ordinal}/{entry.name}"): entry for entry in (*latest, *entries)
        }
        self.entries[start:] = [by_row[row] for row in sorted(by_row)]
        self.size += sum(map(size_of, by_row.values())) - sum(map(size_of, latest))

    async def update(self, leased: LeasedEngine, *, is_exact: bool) -> tuple[JournalEntry, ...] | None:
        """Add the new entries, and return those from ``latest_at`` on. Return None if the copy is invalid.

        Args:
            leased: the engine, used under the execution's lease.
            is_exact: whether to prove that no entry is missing. The store counts the entries for that, which
                takes longer for a longer journal.
        """
        claim, since = leased.lease.claim, self.latest_at
        if claim.generation != self._generation:
            return None
        page = await leased.execute(
            ReadJournalArgs(
                execution_id=claim.execution_id, with_order=True, since=since, with_total=is_exact
            )
        )
        start = bisect_left(self.entries, since, key=attrgetter("recorded_at"))
        read = {(entry.name, entry.ordinal): entry for entry in page.entries}
        latest = self.entries[start:]
        if (
            page.generation != self._generation
            or any(read.get((entry.name, entry.ordinal)) != entry for entry in latest)
            or (is_exact and page.total != start + len(page.entries))
        ):
            return None
        self.entries[start:] = page.entries
        self.size += sum(map(size_of, page.entries)) - sum(map(size_of, latest))
        return page.entries


def size_of(entry: JournalEntry) -> int:
    """Return the approximate memory that an entry needs, in bytes."""
    # A wait's signals are held twice: encoded in its value, and decoded.
    return ENTRY_BYTES * (1 + len(entry.signals)) + len(entry.value or b"") * (2 if entry.signals else 1)
