"""The storage format of the event log, in which the events of a commit are packed into one entry.

Each event has its own sequence number, and an entry is stored under the number of its last event. A cursor is
therefore always an event's number, and an event written in the old storage format 1 is a valid entry with one
event. An index lists the entries of each *topic*: an execution, an event family, or a family within one
namespace. The events of a bulk action's executions have topics of their own, so that reading the other
operator actions does not pass over them.
"""

import logging
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

import msgspec

from flowfabric import errors
from flowfabric.core.events import UNTRIMMED_FAMILIES, Event, Family, StoredEvent, is_part_of_bulk
from flowfabric.stores.keys import stored_name

log = logging.getLogger("flowfabric.retention")

ENTRY_EVENTS_MAX: Final = 256
"""The maximum number of events per log entry. Reading any event requires unpacking its whole entry."""
COMPRESSED_FROM_BYTES: Final = 1_024
FIRST_ENTRIES: Final = 8
"""The number of log entries in the first page of a read.

A fixed number is used because the read has not yet seen what fraction of the events match its filter.
"""
ENTRIES_MAX: Final = 128
"""The maximum number of log entries read in one page."""
TOPICS_MAX: Final = 64
"""The maximum number of executions whose log entries one read asks for."""
TRIMMED_AT_ONCE: Final = 10_000
BULK: Final = "bulk"
"""The topic that replaces ``operator`` for the events of a bulk action's executions."""

_ZLIB: Final = b"\x78"
"""The first byte of zlib data. No msgpack array or map starts with this byte."""
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Event | list[Event | None]).decode
EMPTY_ENTRY: Final = _encode([])
"""The log entry without events, with which trimming replaces a damaged entry."""


class Entry(NamedTuple):
    """An encoded log entry that has not been assigned a sequence number yet."""

    events: int
    data: bytes
    topics: set[str]


class Rewrite(NamedTuple):
    """A change to one log entry.

    ``data`` is the entry's new content, or None to delete the entry. ``topics`` are the index topics under
    which the entry must no longer be listed. ``before`` is the content from which ``data`` was derived.
    """

    sequence: int
    data: bytes | None
    topics: set[str]
    before: bytes


def entries_of(events: Sequence[Event]) -> list[Entry]:
    """Pack the events of a commit into log entries."""
    parts = [events[first : first + ENTRY_EVENTS_MAX] for first in range(0, len(events), ENTRY_EVENTS_MAX)]
    return [Entry(len(part), _pack(part), topics_of(part)) for part in parts]


def topics_of(events: Sequence[Event | None]) -> set[str]:
    """Return the topics under which an entry with these events is indexed."""
    topics = set(map(stored_name, {event.execution_id for event in events if event}))
    for family, namespace in {(event.family, event.namespace) for event in events if event}:
        names = {family.value} if family is not Family.OPERATOR else _operator_topics(events, namespace)
        for name in names:
            topics |= {name, f"{name}:{namespace}"}
    return topics


def _operator_topics(events: Sequence[Event | None], namespace: str) -> set[str]:
    return {
        BULK if is_part_of_bulk(event) else event.family.value
        for event in events
        if event and event.family is Family.OPERATOR and event.namespace == namespace
    }


def family_topics(families: Collection[Family], namespace: str | None = None) -> list[str]:
    """Return the topics that together list all entries with events of these families."""
    names = [family.value for family in families] + [BULK] * (Family.OPERATOR in families)
    return names if namespace is None else [f"{name}:{namespace}" for name in names]


def unpack(data: bytes) -> list[Event | None]:
    """Decode a log entry into its events, with None for each trimmed event."""
    try:
        events = _decode(zlib.decompress(data) if data.startswith(_ZLIB) else data)
    except (zlib.error, msgspec.DecodeError) as error:
        raise errors.StoreCorrupt(record="an entry of the event log", reason=error) from error
    return events if isinstance(events, list) else [events]


def _pack(events: Sequence[Event | None]) -> bytes:
    data = _encode(events)
    return data if len(data) < COMPRESSED_FROM_BYTES else zlib.compress(data, 1)


class PackedLog(ABC):
    """A base class that implements reading and trimming for an event log with several events per entry."""

    @abstractmethod
    async def read_entries(self, topics: list[str] | None, after: int, limit: int) -> list[tuple[int, bytes]]:
        """Return the first log entries after sequence number ``after``, from a single snapshot.

        Only entries with at least one of ``topics`` are returned, unless ``topics`` is None.
        """

    @abstractmethod
    async def rewrite_entries(self, rewrites: list[Rewrite], trimmed: int, upto: int) -> None:
        """Atomically apply the rewrites and advance the log's trim position from ``trimmed`` to ``upto``.

        Do nothing if the trim position is no longer ``trimmed``, or if an entry that is to get new data no
        longer has its ``before``. Otherwise one rewrite could bring back what another has erased.
        """

    @abstractmethod
    async def last_event(self) -> int: ...

    @abstractmethod
    async def trimmed_events(self) -> int: ...

    async def read_events(
        self,
        after: int,
        *,
        families: frozenset[Family] | None = None,
        namespace: str | None = None,
        execution_id: str | None = None,
        limit: int = 100,
    ) -> list[StoredEvent]:
        wanted = frozenset(Family) if families is None else families
        topics: list[str] | None = None
        if execution_id is not None:
            topics = [stored_name(execution_id)]
        elif namespace is not None or families is not None:
            topics = family_topics(wanted, namespace)
        matches: list[StoredEvent] = []
        read, size = 0, min(limit, FIRST_ENTRIES)
        while wanted:
            entries = await self.read_entries(topics, after, size)
            for last, data in entries:
                try:
                    events = unpack(data)
                except errors.StoreCorrupt as error:
                    # Add the entry's sequence number to the error, so that trimming can skip the corrupt
                    # entry.
                    raise errors.StoreCorrupt(**error.details, sequence=last) from error
                matches += [
                    StoredEvent(sequence=sequence, event=event)
                    for sequence, event in enumerate(events, last - len(events) + 1)
                    if event is not None
                    and execution_id in (None, event.execution_id)
                    and sequence > after
                    and event.family in wanted
                    and namespace in (None, event.namespace)
                ]
                if len(matches) >= limit:
                    return matches[:limit]
            if not entries or len(entries) < size:
                break
            after, read = entries[-1][0], read + size
            size = min((limit - len(matches)) * read // max(len(matches), 1) + 1, ENTRIES_MAX)
        return matches

    async def events_of(self, execution_ids: Sequence[str]) -> dict[str, list[Event]]:
        """Return all events of each execution. An entry that several of them share is unpacked once."""
        found: dict[str, list[Event]] = {}
        for first in range(0, len(execution_ids), TOPICS_MAX):
            part: dict[str, list[Event]] = {own: [] for own in execution_ids[first : first + TOPICS_MAX]}
            topics, after = [*map(stored_name, part)], 0
            while entries := await self.read_entries(topics, after, ENTRIES_MAX):
                for _, data in entries:
                    for event in unpack(data):
                        if event is not None and event.execution_id in part:
                            part[event.execution_id].append(event)
                after = entries[-1][0]
            found |= part
        return found

    async def read_operator_log(self, before: int, *, namespace: str | None, limit: int) -> list[StoredEvent]:
        """Return the latest operator events before a sequence number, newest first; see ``Store``."""
        topics = [Family.OPERATOR.value if namespace is None else f"{Family.OPERATOR.value}:{namespace}"]
        matches: list[StoredEvent] = []
        # An entry has the number of its last event, so the next entry may begin before `before`.
        entries, end = await self.read_entries(topics, before - 1, 1), before
        while True:
            for last, data in reversed(entries):
                matches += [
                    StoredEvent(sequence=last - offset, event=event)
                    for offset, event in enumerate(reversed(unpack(data)))
                    if event is not None
                    and last - offset < before
                    and event.family is Family.OPERATOR
                    and namespace in (None, event.namespace)
                    and not is_part_of_bulk(event)
                ]
                if len(matches) >= limit:
                    return matches[:limit]
            if end <= 1:
                return matches
            entries, end = await self._last_entries(topics, end, limit - len(matches))

    async def _last_entries(
        self, topics: list[str], end: int, count: int
    ) -> tuple[list[tuple[int, bytes]], int]:
        """Return at least the last ``count`` entries before ``end``, and the end of the remaining entries.

        Entries can only be read forwards, so this bisects the sequence numbers.
        """
        found: list[tuple[int, bytes]] = []
        floor = after = 0
        while len(found) < count and end - 1 > floor:
            page = [entry for entry in await self.read_entries(topics, after, count + 1) if entry[0] < end]
            if len(page) > count:
                floor = page[0][0]
            else:
                found, end = page + found, after + 1
            after = (floor + end - 1) // 2
        return found, end

    async def trim_events(self, upto: int, *, sparing: frozenset[Family] = frozenset()) -> None:
        upto = min(upto, await self.last_event())
        while (trimmed := await self.trimmed_events()) < upto:
            entries = await self.read_entries(None, trimmed, min(upto - trimmed, ENTRIES_MAX))
            end = min(upto, entries[-1][0], entries[0][0] + TRIMMED_AT_ONCE) if entries else upto
            await self.rewrite_entries(
                await self._trim_rewrites(entries, sparing, trimmed, end), trimmed, end
            )

    async def forget_events(self, family: Family, upto: int) -> None:
        while True:
            trimmed = await self.trimmed_events()
            entries = await self.read_entries(family_topics([family]), 0, ENTRIES_MAX)
            if not (
                rewrites := await self._trim_rewrites(entries, set(Family) - {family}, 0, min(upto, trimmed))
            ):
                return
            await self.rewrite_entries(rewrites, trimmed, trimmed)

    async def rewrite_events(self, execution_ids: Sequence[str], change: Callable[[Event], Event]) -> None:
        """Replace each event of the given executions by ``change(event)``; see ``Store``."""
        wanted = set(execution_ids)
        for first in range(0, len(execution_ids), TOPICS_MAX):
            topics, after = [*map(stored_name, execution_ids[first : first + TOPICS_MAX])], 0
            while entries := await self.read_entries(topics, after, ENTRIES_MAX):
                rewrites = []
                for last, data in entries:
                    events = unpack(data)
                    changed = [change(one) if one and one.execution_id in wanted else one for one in events]
                    if changed != events:
                        rewrites.append(Rewrite(last, _pack(changed), set(), data))
                # Move on only once a read shows the result, because a concurrent rewrite cancels this one.
                if rewrites:
                    trimmed = await self.trimmed_events()
                    await self.rewrite_entries(rewrites, trimmed, trimmed)
                else:
                    after = entries[-1][0]

    async def _trim_rewrites(
        self, entries: list[tuple[int, bytes]], sparing: Collection[Family], after: int, upto: int
    ) -> list[Rewrite]:
        """Return the changes to log entries that delete the events numbered in ``(after, upto]``.

        Events of the event families in ``sparing`` are kept.
        """
        rewrites = []
        for last, data in entries:
            try:
                events = unpack(data)
            except errors.StoreCorrupt as error:
                log.warning("trimming skips damaged entry %d of the event log: %s", last, error)
                # Leave the corrupt entry in place if it holds events of a family that is exempt from
                # trimming. Readers of that family must get the corruption error instead of silently missing
                # events.
                topics = family_topics(UNTRIMMED_FAMILIES.intersection(sparing))
                spared = await self.read_entries(topics, last - 1, 1) if topics else []
                if last <= upto and not (spared and spared[0][0] == last):
                    # Empty the entry instead of deleting it: the index still lists it under topics that
                    # can no longer be determined.
                    rewrites.append(Rewrite(last, EMPTY_ENTRY, set(family_topics(list(Family))), data))
            else:
                kept = [
                    None if event and after < sequence <= upto and event.family not in sparing else event
                    for sequence, event in enumerate(events, last - len(events) + 1)
                ]
                if kept != events:
                    lost = topics_of(events) - topics_of(kept)
                    rewrites.append(Rewrite(last, _pack(kept) if any(kept) else None, lost, data))
            if last >= upto:
                break
        return rewrites
