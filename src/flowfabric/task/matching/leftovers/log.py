"""The stored facts about a journal's leftovers, as a log of records that every run reads from its start.

A failed attempt appends its ``Leftover`` and ``FailedCall`` records, which count once its ``FailedAttempt``
follows. The retry appends the result of its rehearsal, and a ``Choice`` for each leftover that it reuses,
before its next new call begins. So re-runs and forks of the retry choose the same, whatever their values are.
"""

import asyncio
import itertools
import re
from collections import Counter, defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, TypeAlias

import msgspec

from flowfabric.contracts.journal import ChangedCall, JournalEntry
from flowfabric.core.journal.roles import LEFTOVERS_NAME, JournalKey, Role, split
from flowfabric.reruns.sync.threads import uninterrupted
from flowfabric.task.journal.entries import Entries
from flowfabric.task.journal.step_values import step_value
from flowfabric.task.matching.call_values import Values

ENTRY_BYTES: Final = 200_000
"""The size from which further records go into the next journal entry."""
_NUMBER: Final = re.compile(r"(?<=[/\[])\d+")


class Leftover(msgspec.Struct, frozen=True, array_like=True, tag="leftover"):
    """A call that has followed a failure. A later record for the same key replaces this one.

    Attributes:
        key: the key of the call's journal entry.
        use: the call's name, and how often its run had used that name before.
        function: a digest of a step's function, or 0 for any other call.
        values: the call's values; see ``values_of_call``.
        site: a digest of the lines that have led to the call.
        code: a digest of the functions that have those lines.
        path: the path of the branch that went on after the failure. The call may be in a branch below it.
        error: the class name of the exception that the caller was handling.
        cause: a digest of the failures so far, or 0.
        progress: the number of calls that had returned.
        is_ordered: False for a call from a thread pool.
        is_cleanup: whether the exception that was being handled has ended the attempt.
        is_item: whether it is the failed call again, for a further item of a loop.
        after: the key of the latest such call before it that has succeeded.
        is_routine: whether its line has made a call for each item that has succeeded.
    """

    key: JournalKey
    use: JournalKey
    function: int
    values: tuple[Values, ...]
    site: int
    code: int
    path: str
    error: str
    cause: int
    progress: int
    is_ordered: bool
    is_cleanup: bool = False
    is_item: bool = False
    after: JournalKey | None = None
    is_routine: bool = False

    @property
    def kind(self) -> int | str:
        """The call's function, or else its own name."""
        return self.function or split(self.use[0])[1]


class FailedCall(msgspec.Struct, frozen=True, array_like=True, tag="failed call"):
    """A call that the retry makes again. ``markers`` are the keys of the entries that say so."""

    key: JournalKey
    kind: int | str
    values: Values
    markers: list[JournalKey]


class FailedAttempt(msgspec.Struct, frozen=True, array_like=True, tag="failed attempt"):
    """The end of an attempt, or of a step's try.

    Attributes:
        size: the number of records before this one that belong to it.
        order: the key of the first edit of the event order that is meant for the retry. None for a try.
    """

    size: int
    release: str
    attempt_index: int
    replay_count: int
    retry_count: int
    input_revision: int
    order: JournalKey | None
    has_timed_out: bool


class Measurement(msgspec.Struct, frozen=True, array_like=True, tag="measurement"):
    """A leftover's call as a rehearsal has repeated it.

    Attributes:
        digests: the ``plain_digest`` of its values.
        varying: the paths of the values that have changed.
        is_opaque: whether one of them stands for several values, or may come from an edit of the code.
    """

    key: JournalKey
    site: int
    digests: list[int]
    varying: list[int]
    is_opaque: bool


class Rehearsed(msgspec.Struct, frozen=True, array_like=True, tag="rehearsed"):
    """The end of the latest failed attempt's rehearsal, and the release that has run it."""

    release: str


class Choice(msgspec.Struct, frozen=True, array_like=True, tag="choice"):
    """The key that a retry has given to a use of a name. ``reported_site`` is set if an event says so."""

    use: JournalKey
    key: JournalKey
    is_exact: bool
    reported_site: int | None


Record: TypeAlias = Leftover | FailedCall | FailedAttempt | Measurement | Rehearsed | Choice


@dataclass(eq=False)
class Line:
    """The facts about the calls that one line of code has made after one failure.

    Attributes:
        release: the code for which ``site`` is valid.
        varying: the paths of the values that change by themselves.
        was_missed: whether a rehearsal has ended without reaching the line.
        failed: the failed calls, if the line has made the same call for further items.
    """

    site: int
    release: str
    varying: set[int] = field(default_factory=set)
    is_measured: bool = False
    is_opaque: bool = False
    was_missed: bool = False
    failed: list[FailedCall] = field(default_factory=list)


class LeftoverLog:
    """The state that a journal's records add up to.

    Attributes:
        marked: the leftovers, by the name and the ordinal of their keys.
        last_ordinals: the highest of those ordinals for each name.
        numbers: the position of each leftover in the log, by its key.
        lines: the line of each leftover, by its key.
        keys: the key of each use of a name, as the failed attempt or a ``Choice`` has left it.
        choices: the choices that still hold, by key. A leftover without one is *free*.
        failed: each failed call by key, with the lines of its further items.
        rehearsed: the ``Measurement.digests`` of each leftover.
        reports: the number of events for each site.
        unrehearsed: the records of the latest failed attempt, until it has been rehearsed.
    """

    def __init__(self, entries: Iterable[JournalEntry] = ()) -> None:
        self.marked: dict[str, dict[int, Leftover]] = {}
        self.last_ordinals: dict[str, int] = {}
        self.numbers: dict[JournalKey, int] = {}
        self.lines: dict[JournalKey, Line] = {}
        self.keys: dict[JournalKey, JournalKey] = {}
        self.choices: dict[JournalKey, Choice] = {}
        self.failed: dict[JournalKey, tuple[FailedCall, set[Line]]] = {}
        self.rehearsed: dict[JournalKey, list[int]] = {}
        self.reports: Counter[int | None] = Counter()
        self.unrehearsed: tuple[FailedAttempt, list[Leftover], list[FailedCall]] | None = None
        self._open: list[Leftover | FailedCall] = []
        self._unstored: deque[tuple[Record, ChangedCall | None]] = deque()
        self._writing = asyncio.Lock()
        self._count, self._numbers = 0, itertools.count()
        for entry in sorted(entries, key=lambda entry: entry.ordinal):
            self.read(entry)

    def read(self, entry: JournalEntry) -> None:
        """Apply the records of the next entry."""
        self._count = entry.ordinal + 1
        for record in msgspec.json.decode(step_value(entry, str), type=list[Record]):
            self.apply(record)

    def leftover(self, key: JournalKey | None) -> Leftover | None:
        """Return the leftover with a key, if there is one."""
        return None if key is None else self.marked.get(key[0], {}).get(key[1])

    def append(self, *records: Record, event: ChangedCall | None = None) -> None:
        """Apply records. The next ``store`` writes them, and publishes a record's event in its commit."""
        for record in records:
            self.apply(record)
            self._unstored.append((record, event))

    async def store(self, journal: Entries) -> None:
        """Write the new records. The codecs apply, because digests reveal short values."""
        async with self._writing:
            while self._unstored:
                parts, size, event = [], 0, None
                while self._unstored and size < ENTRY_BYTES and event is None:
                    record, event = self._unstored.popleft()
                    parts.append(msgspec.json.encode(record).decode())
                    size += len(parts[-1])
                key, self._count = (LEFTOVERS_NAME, self._count), self._count + 1
                text = f"[{','.join(parts)}]"
                await uninterrupted(journal.record_result(key, Role.LEFTOVERS, text, str, changed_call=event))

    def apply(self, record: Record) -> None:
        """Apply a record without storing it."""
        match record:
            case Leftover() | FailedCall():
                self._open.append(record)
            case FailedAttempt():
                self._end_attempt(record)
            case Measurement():
                line, self.rehearsed[record.key] = self.lines[record.key], record.digests
                line.varying.update(record.varying)
                line.site, line.is_measured = record.site, True
                line.is_opaque |= record.is_opaque
            case Rehearsed():
                for one in self.unrehearsed[1] if self.unrehearsed else ():
                    line = self.lines[one.key]
                    line.was_missed = not line.is_measured
                    line.release = record.release if line.is_measured else line.release
                self.unrehearsed = None
            case Choice():
                self._assign(record.use, record.key)
                self.choices[record.key] = record
                self.reports[record.reported_site] += 1

    def _end_attempt(self, attempt: FailedAttempt) -> None:
        records, self._open = self._open[-attempt.size :], []
        leftovers = [one for one in records if isinstance(one, Leftover)]
        failed = [one for one in records if isinstance(one, FailedCall)]
        lines: dict[object, Line] = {}
        item_lines: dict[int | str, set[Line]] = defaultdict(set)
        for one in leftovers:
            self._assign(one.use, one.key)
            self.marked.setdefault(one.key[0], {})[one.key[1]] = one
            self.last_ordinals[one.key[0]] = max(one.key[1], self.last_ordinals.get(one.key[0], 0))
            self.numbers[one.key] = next(self._numbers)
            self.rehearsed.pop(one.key, None)
            line = self.lines[one.key] = lines.setdefault(
                (one.kind, one.site), Line(one.site, attempt.release)
            )
            if one.is_item:
                item_lines[one.kind].add(line)
        for call in failed:
            self.failed[call.key] = call, item_lines[call.kind]
            for line in item_lines[call.kind]:
                line.failed.append(call)
        if attempt.order is not None:
            self.unrehearsed = attempt, leftovers, failed

    def _assign(self, use: JournalKey, key: JournalKey) -> None:
        """Give a key to a use, and take it from the use that had it."""
        earlier = self.choices.pop(key, None) or self.leftover(key)
        if earlier is not None and self.keys.get(earlier.use) == key:
            del self.keys[earlier.use]
        self.keys[use] = key


def unnumbered(name: str) -> str:
    """Return a name without the numbers of its branches."""
    path, own = split(name)
    return _NUMBER.sub("", path) + own
