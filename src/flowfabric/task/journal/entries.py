"""Reading and writing the journal entries of one handler run."""

from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Any, NoReturn

from flowfabric.codec import Undecodable
from flowfabric.contracts.journal import (
    JournalEntry,
    ReadJournalArgs,
    RecordSleepArgs,
    RecordStepArgs,
)
from flowfabric.contracts.limits import TEXT_CHARS_MAX
from flowfabric.core.journal.contract import Rule, shown_call, type_misfit
from flowfabric.core.journal.roles import (
    CALLS,
    KINDS,
    REPORTS,
    RESULTS,
    SUFFIXES,
    JournalKey,
    Role,
    role_of,
    unescape,
)
from flowfabric.reruns.branches import current_cancel_scopes, journal_name, recording
from flowfabric.task.journal.checks import Checks
from flowfabric.task.journal.step_values import coded_step_bytes, step_bytes, step_value
from flowfabric.task.leases.engine import LeasedEngine


class Entries:
    """The journal entries of earlier runs, with methods that add entries under the run's lease.

    Attributes:
        recorded: the entries by key. An entry that this run writes is added only if the run needs to look
            that entry up again.
        full_names: the names with their whole paths, by the digests that stand for them in this run's keys.
        work: the fields that identify this run in every command.
        now_ms: the latest reading of the store's clock.
        repeats_failures: whether a stored failure is raised again even if it was marked for a retry. A
            rollback needs this in order to follow the same code path as the failed attempt.
        has_read_state: whether the handler has read the stored state of its lock.
        has_written: whether this run has added an entry through this object.
        checks: the matcher, which sets this attribute.
    """

    checks: Checks
    has_read_state = has_written = False
    _read_until = 0
    """The time of the latest entry that ``read_again`` has read."""

    def __init__(self, leased: LeasedEngine, entries: Iterable[JournalEntry]) -> None:
        self.leased = leased
        self.recorded = {(entry.name, entry.ordinal): entry for entry in entries}
        self.full_names: dict[str, str] = {}
        self.repeats_failures = False
        self._selections: dict[object, tuple[int, dict[object, list[JournalEntry]]]] = {}
        """For each function given to ``select``, the number of entries that it has seen, and its groups."""
        self._adopt_claim()

    def _adopt_claim(self) -> None:
        self.claim = claim = self.leased.lease.claim
        self.work: dict[str, Any] = {
            "execution_id": claim.execution_id,
            "fence": claim.fence,
            "attempt_index": claim.attempt_index,
        }
        self.now_ms = claim.lease_expires_at - claim.lease_ttl_ms

    def get(self, journal_key: JournalKey, role: Role) -> JournalEntry | None:
        """Return the journal entry with this key, or None if there is none.

        If the entry has another role, the execution is held back until its code changes.
        """
        entry = self.recorded.get(journal_key)
        if entry is not None and (entry.role != role if entry.role else entry.kind is not KINDS[role]):
            recorded = entry.role or entry.kind
            self.leased.hold_back(
                Rule.NAMES.cited(
                    f"{journal_key[0]!r} is a {role}, and the journal has a {recorded} there",
                    "Restore the old call, and give the new one another name",
                )
            )
        return entry

    def count(self, journal_key: JournalKey, role: Role) -> int:
        """Return how many attachments with this role, such as retry markers, a call has."""
        count = 0
        while attachment_key(journal_key, role, count) in self.recorded:
            count += 1
        return count

    def select(self, group_of: Callable[[JournalEntry], object], group: object) -> Sequence[JournalEntry]:
        """Return the entries that a module-level function assigns to a group. It sees each entry once."""
        seen, groups = self._selections.get(group_of, (0, {}))
        added = list(islice(reversed(self.recorded.values()), len(self.recorded) - seen))
        for entry in reversed(added):
            groups.setdefault(group_of(entry), []).append(entry)
        self._selections[group_of] = len(self.recorded), groups
        return groups.get(group, ())

    def release_entries(self) -> None:
        """Drop the entries, because the run has ended."""
        self.recorded.clear()
        self._selections = {}

    def full_name(self, journal_key: JournalKey) -> str:
        """Return the ``full_name`` to store with an entry: empty, unless the entry's name is a digest."""
        full_name = self.full_names.get(journal_key[0], "")
        return full_name if len(full_name) <= TEXT_CHARS_MAX else ""

    def shown(self, journal_key: JournalKey) -> str:
        """Return a call's name as messages quote it."""
        name, ordinal = journal_key
        entry = self.recorded.get(journal_key)
        return shown_call(unescape(self.full_names.get(name) or (entry and entry.full_name) or name), ordinal)

    def hold_back_for(self, journal_key: JournalKey) -> Callable[[str], NoReturn]:
        """Return the function that holds the run back if a call's stored exception cannot be used."""
        leased, call = self.leased, self.shown(journal_key)
        remedy = f"Keep the exception's class importable, or catch the exception inside the step {call}"
        return lambda problem: leased.hold_back(Rule.NAMES.cited(problem, remedy))

    def value_of(self, entry: JournalEntry, returns: Any) -> Any:
        """Decode a recorded value. If the value has the wrong type, the execution is held back."""
        try:
            value = step_value(entry, returns)
        except Undecodable as error:
            self.leased.hold_back(
                type_misfit(f"the recorded result of step {entry.name!r} does not fit its type: {error}")
            )
        if self.recorded:
            self.checks.note_received(value, returns, (entry.name, entry.ordinal))
        return value

    def keep(self, entry: JournalEntry) -> JournalEntry:
        """Add a newly written entry to ``recorded``, so that later lookups in this run find it."""
        self.recorded[entry.name, entry.ordinal] = entry
        return self._note(entry)

    def _note(self, entry: JournalEntry) -> JournalEntry:
        self.now_ms, self.has_written = max(self.now_ms, entry.recorded_at), True
        if self.leased.resident is not None:
            self.leased.resident.note_entry(entry)
        return entry

    async def now(self) -> int:
        """Read the store's clock, in milliseconds."""
        self.now_ms = await self.leased.now()
        return self.now_ms

    async def read_again(self) -> None:
        """Bring ``recorded`` up to date, including the entries that this run has written."""
        # An entry can be committed after one with a later time. Then the count differs, and all are read.
        for since in (self._read_until, 0):
            read = ReadJournalArgs(
                execution_id=self.work["execution_id"], with_order=True, since=since, with_total=since > 0
            )
            page = await self.leased.execute(read)
            for entry in page.entries:
                self.recorded[entry.name, entry.ordinal] = entry
                self._read_until = entry.recorded_at
            self.now_ms = max(self.now_ms, self._read_until)
            if not since or page.total == len(self.recorded):
                return

    async def record_value(
        self, journal_key: JournalKey, role: Role, value: Any, returns: Any, **fields: Any
    ) -> JournalEntry:
        """Encode and record a value. ``fields`` are extra fields of ``RecordStepArgs``."""
        return await self.record_bytes(
            journal_key, role, step_bytes(journal_key[0], value, returns), **fields
        )

    async def record_result(
        self, journal_key: JournalKey, role: Role, value: Any, returns: Any, **fields: Any
    ) -> JournalEntry:
        """Record a value through the app's codecs. The engine must not need to read it."""
        if not self.leased.has_codecs:
            return await self.record_bytes(
                journal_key, role, step_bytes(journal_key[0], value, returns), **fields
            )
        with recording():
            packed = await coded_step_bytes(self.leased, journal_key[0], value, returns)
        return await self.record_bytes(journal_key, role, packed, **fields)

    async def record_bytes(
        self,
        journal_key: JournalKey,
        role: Role,
        value: bytes,
        *,
        is_finished_work: bool = False,
        **fields: Any,
    ) -> JournalEntry:
        """Record a value that is already encoded. See ``Lease.require_write`` for ``is_finished_work``."""
        command = RecordStepArgs(
            **self.work,
            name=journal_key[0],
            ordinal=journal_key[1],
            value=value,
            role=str(role),
            full_name=self.full_name(journal_key) if self.full_names else "",
            follows_state=self.has_read_state and role in RESULTS,
            **fields,
        )
        # Only a race or another group can cancel the write, and most steps are in none.
        if current_cancel_scopes():
            with recording():
                recorded = await self.leased.execute(command, is_finished_work=is_finished_work)
        else:
            recorded = await self.leased.execute(command, is_finished_work=is_finished_work)
        if recorded.must_stop:
            self.leased.lease.note_late_record(journal_key)
        return self._note(recorded.entry)

    async def record_marker(
        self, journal_key: JournalKey, role: Role, value: Any = None, **fields: Any
    ) -> None:
        """Record a marker entry about another call, unless the marker already exists."""
        if journal_key not in self.recorded:
            self.keep(await self.record_value(journal_key, role, value, Any, **fields))

    async def record_sleep(
        self, journal_key: JournalKey, role: Role, wake_at: int, **fields: Any
    ) -> JournalEntry:
        """Record a sleep's wake-up time.

        If the sleep is already recorded, the original time stays in effect.
        """
        command = RecordSleepArgs(
            **self.work,
            name=journal_key[0],
            ordinal=journal_key[1],
            wake_at=wake_at,
            role=str(role),
            full_name=self.full_name(journal_key),
            **fields,
        )
        return self.keep((await self.leased.execute(command)).entry)


def has_recorded_calls(entries: Iterable[JournalEntry]) -> bool:
    """Return whether a journal shows a call other than a report. If not, the handler works outside steps."""
    roles = (CALLS - REPORTS) | {Role.TRY, Role.FAILURE, Role.DEADLINE, Role.QUESTION}
    return any(role_of(entry) in roles for entry in entries)


def label_of(journal_key: JournalKey) -> str:
    """Format a journal key as ``name[ordinal]``.

    The label is used in event keys and in the names of related entries.
    """
    return f"{journal_key[0]}[{journal_key[1]}]"


def attachment_key(journal_key: JournalKey, role: Role, ordinal: int) -> JournalKey:
    """Return the key of a journal entry that holds extra data about a call, such as its failure."""
    return journal_name(label_of(journal_key), SUFFIXES[role]), ordinal
