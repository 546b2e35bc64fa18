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
from flowfabric.reruns.branches import journal_name, recording
from flowfabric.task.journal.step_values import coded_step_bytes, step_bytes, step_value
from flowfabric.task.leases.lease import Stop

if TYPE_CHECKING:
    from collections.abc import Iterable

    from flowfabric.task.leases.engine import LeasedEngine

JournalKey = tuple[str, int]
"""The key of a journal entry: a name, and an ordinal that counts the earlier uses of that name."""

FAILED: Final = " failed"
"""The suffix of the entry that stores a call's failure."""
RETRIED: Final = " begun anew"
"""The suffix of the journal entry that marks a failed call as retried.

The marker's key has the same ordinal as the key of the entry that stores the failure.
"""
WAITS_AGAIN: Final = " waits again"
"""The suffix of the journal entry that marks a wait's outcome as discarded, so that the wait restarts."""
CLOSED: Final = " closed"
"""The suffix of the journal entry that marks a failed call as cleaned up.

The cleanup closes the call's waits and cancels its children.
"""


class Entries:
    """The journal entries of earlier runs, with methods that add entries under the run's lease.

    Attributes:
        recorded: the entries by key. An entry that this run writes is added only if the run needs to look
            that entry up again.
        work: the fields that identify this run in every command.
        now_ms: the latest reading of the store's clock.
        repeats_failures: whether a stored failure is raised again even if it was marked for a retry. A
            rollback needs this in order to follow the same code path as the failed attempt.
    """

    def __init__(self, leased: LeasedEngine, entries: Iterable[JournalEntry]) -> None:
        self.leased = leased
        self.recorded = {(entry.name, entry.ordinal): entry for entry in entries}
        self.repeats_failures = False
        self._adopt_claim()

    def _adopt_claim(self) -> None:
        self.claim = claim = self.leased.lease.claim
        self.work: dict[str, Any] = {
            "execution_id": claim.execution_id,
            "fence": claim.fence,
            "attempt_index": claim.attempt_index,
        }
        self.now_ms = claim.lease_expires_at - claim.lease_ttl_ms

    def get(self, journal_key: JournalKey, kind: JournalKind) -> JournalEntry | None:
        """Return the journal entry with this key, or None if there is none.

        If the entry is not of the expected ``kind``, the execution is held back until its code changes.
        """
        entry = self.recorded.get(journal_key)
        if entry is not None and entry.kind is not kind:
            self.leased.hold_back(f"{journal_key[0]!r} is a {kind}, and the journal has a {entry.kind} there")
        return entry

    def count(self, journal_key: JournalKey, suffix: str) -> int:
        """Return how many auxiliary entries with this suffix, such as retry markers, a call has."""
        count = 0
        while companion_key(journal_key, suffix, count) in self.recorded:
            count += 1
        return count

    def value_of(self, entry: JournalEntry, returns: Any) -> Any:
        """Decode a recorded value. If the value has the wrong type, the execution is held back."""
        try:
            return step_value(entry, returns)
        except Undecodable as error:
            self.leased.hold_back(
                f"the recorded result of step {entry.name!r} does not fit its type: {error}"
            )

    def keep(self, entry: JournalEntry) -> JournalEntry:
        """Add a newly written entry to ``recorded``, so that later lookups in this run find it."""
        self.recorded[entry.name, entry.ordinal] = entry
        return self._note(entry)

    def _note(self, entry: JournalEntry) -> JournalEntry:
        self.now_ms = max(self.now_ms, entry.recorded_at)
        if self.leased.resident is not None:
            self.leased.resident.note_entry(entry)
        return entry

    async def now(self) -> int:
        """Read the store's clock, in milliseconds."""
        self.now_ms = await self.leased.now()
        return self.now_ms

    async def read_again(self) -> None:
        """Reload the journal from the store, including the entries that this run has written."""
        read = ReadJournalArgs(execution_id=self.work["execution_id"], with_order=True)
        for entry in (await self.leased.execute(read)).entries:
            self.recorded[entry.name, entry.ordinal] = entry
            self.now_ms = max(self.now_ms, entry.recorded_at)

    async def record_value(
        self, journal_key: JournalKey, value: Any, returns: Any, **fields: Any
    ) -> JournalEntry:
        """Encode and record a value. ``fields`` are extra fields of ``RecordStepArgs``."""
        return await self.record_bytes(journal_key, step_bytes(journal_key[0], value, returns), **fields)

    async def record_result(
        self, journal_key: JournalKey, value: Any, returns: Any, **fields: Any
    ) -> JournalEntry:
        """Record a value through the app's codecs. The engine must not need to read it."""
        if not self.leased.has_codecs:
            return await self.record_bytes(journal_key, step_bytes(journal_key[0], value, returns), **fields)
        with recording():
            packed = await coded_step_bytes(self.leased, journal_key[0], value, returns)
        return await self.record_bytes(journal_key, packed, **fields)

    async def record_bytes(
        self, journal_key: JournalKey, value: bytes, *, is_finished_work: bool = False, **fields: Any
    ) -> JournalEntry:
        """Record a value that is already encoded. See ``Lease.require_write`` for ``is_finished_work``."""
        command = RecordStepArgs(
            **self.work, name=journal_key[0], ordinal=journal_key[1], value=value, **fields
        )
        with recording():
            recorded = await self.leased.execute(command, is_finished_work=is_finished_work)
        if recorded.must_stop:
            self.leased.lease.note_stop(Stop.ROLLBACK)
        return self._note(recorded.entry)

    async def record_note(self, journal_key: JournalKey, value: Any = None, **fields: Any) -> None:
        """Record a marker entry about another call, unless the marker already exists."""
        if journal_key not in self.recorded:
            self.keep(await self.record_value(journal_key, value, Any, **fields))

    async def record_sleep(self, journal_key: JournalKey, wake_at: int, **fields: Any) -> JournalEntry:
        """Record a sleep's wake-up time.

        If the sleep is already recorded, the original time stays in effect.
        """
        command = RecordSleepArgs(
            **self.work, name=journal_key[0], ordinal=journal_key[1], wake_at=wake_at, **fields
        )
        return self.keep((await self.leased.execute(command)).entry)


def label_of(journal_key: JournalKey) -> str:
    """Format a journal key as ``name[ordinal]``.

    The label is used in event keys and in the names of related entries.
    """
    return f"{journal_key[0]}[{journal_key[1]}]"


def companion_key(journal_key: JournalKey, suffix: str, ordinal: int) -> JournalKey:
    """Return the key of a journal entry that holds extra data about a call, such as its failure."""
    return journal_name(label_of(journal_key), suffix), ordinal
