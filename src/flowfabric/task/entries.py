"""Reading and writing the journal entries of one handler run."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from flowfabric.codec import Undecodable
from flowfabric.contracts.journal import (
    JournalEntry,
    JournalKind,
    ReadJournalArgs,
    RecordSleepArgs,
    RecordStepArgs,
)
from flowfabric.handlers.branches import journal_name, recording
from flowfabric.task.step_values import step_bytes, step_value

if TYPE_CHECKING:
    from collections.abc import Iterable

    from flowfabric.task.lease import LeasedEngine

Place = tuple[str, int]
"""The name of an entry in the journal, and its ordinal."""

FAILED: Final = " failed"
"""Follows a place in the name of its stored failure."""
BEGUN_ANEW: Final = " begun anew"
"""Follows a place in the name of the note that its failure with the same ordinal is retried."""
WAITS_AGAIN: Final = " waits again"
"""Follows the place of a wait in the name of the note that its outcome does not count."""
CLOSED: Final = " closed"
"""Follows a place in the name of the note that its failure has left no wait and no child open."""


class Entries:
    """The entries that earlier runs have recorded, and the commands that add more under the lease.

    Attributes:
        recorded: the entries by place. Of this run's own, only those are added that it looks up again.
        work: the fields of every command about this run.
        now_ms: the latest reading of the store's clock.
        repeats_failures: whether failures that were retried are raised again, as a rollback needs it.
    """

    def __init__(self, leased: LeasedEngine, entries: Iterable[JournalEntry]) -> None:
        claim = leased.lease.claim
        self.leased = leased
        self.recorded = {(entry.name, entry.ordinal): entry for entry in entries}
        self.work: dict[str, Any] = {
            "execution_id": claim.execution_id,
            "fence": claim.fence,
            "attempt_index": claim.attempt_index,
        }
        self.now_ms = claim.lease_expires_at - claim.lease_ttl_ms
        self.repeats_failures = False

    def get(self, place: Place, kind: JournalKind) -> JournalEntry | None:
        """The entry at a place. One of another kind holds the execution back."""
        entry = self.recorded.get(place)
        if entry is not None and entry.kind is not kind:
            self.leased.hold_back(f"{place[0]!r} is a {kind}, and the journal has a {entry.kind} there")
        return entry

    def count(self, place: Place, suffix: str) -> int:
        """How many entries with a suffix are beside a place."""
        count = 0
        while beside(place, suffix, count) in self.recorded:
            count += 1
        return count

    def value_of(self, entry: JournalEntry, returns: Any) -> Any:
        """Decode a recorded value. One of another type holds the execution back for code that can read it."""
        try:
            return step_value(entry, returns)
        except Undecodable as error:
            self.leased.hold_back(f"what step {entry.name!r} has recorded does not fit its type: {error}")

    def keep(self, entry: JournalEntry) -> JournalEntry:
        """Add an entry of this run to those that are looked up."""
        self.recorded[entry.name, entry.ordinal] = entry
        self.now_ms = max(self.now_ms, entry.recorded_at)
        return entry

    async def now(self) -> int:
        """Read the store's clock, in milliseconds."""
        self.now_ms = await self.leased.now()
        return self.now_ms

    async def read_again(self) -> None:
        """Read the entries that this run has recorded, too."""
        read = ReadJournalArgs(execution_id=self.work["execution_id"], with_order=True)
        for entry in (await self.leased.execute(read)).entries:
            self.keep(entry)

    async def record_value(self, place: Place, value: Any, returns: Any, **fields: Any) -> JournalEntry:
        """Record a value; ``fields`` are further ones of the command."""
        return await self.record_bytes(place, step_bytes(place[0], value, returns), **fields)

    async def record_bytes(self, place: Place, value: bytes, **fields: Any) -> JournalEntry:
        """Record a value that is encoded already."""
        command = RecordStepArgs(**self.work, name=place[0], ordinal=place[1], value=value, **fields)
        with recording():
            recorded = await self.leased.execute(command)
        self.leased.lease.must_stop |= recorded.must_stop
        self.now_ms = max(self.now_ms, recorded.entry.recorded_at)
        return recorded.entry

    async def record_note(self, place: Place, value: Any = None, **fields: Any) -> None:
        """Record a note about another place, unless it is there."""
        if place not in self.recorded:
            self.keep(await self.record_value(place, value, Any, **fields))

    async def record_sleep(self, place: Place, wake_at: int, **fields: Any) -> JournalEntry:
        """Record when a sleep ends. One that is on record keeps its first instant."""
        command = RecordSleepArgs(**self.work, name=place[0], ordinal=place[1], wake_at=wake_at, **fields)
        return self.keep((await self.leased.execute(command)).entry)


def label_of(place: Place) -> str:
    """A place as one text: its key in the order, and the prefix of the entries about it."""
    return f"{place[0]}[{place[1]}]"


def beside(place: Place, suffix: str, ordinal: int) -> Place:
    """The place of an entry about another place."""
    return journal_name(label_of(place), suffix), ordinal
